"""Test elastic_train on an accelerator. One is enough; without any, the same checks run on the CPU.

The parts of a sync and of a recovery are compared with what the CPU computes. Then a real run loses a replica.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from rich.table import Table

from scripts.testbed.command_line import CONTEXT, FAILED, JSON, PASSED, main, show_table

if TYPE_CHECKING:
    import torch

    from elastic_train.device import Device

CHECKS = ("codecs", "reduce_gloo", "reduce_nccl", "publication", "transfer", "channel", "survival")
"""In their order, the simplest first."""


@click.command(context_settings=CONTEXT)
@click.option(
    "--mib",
    default=256,
    show_default=True,
    type=click.IntRange(min=1),
    metavar="N",
    help="Size of the transferred state.",
)
@click.option(
    "--only", multiple=True, type=click.Choice(CHECKS), help="Run only this check; repeatable. [default: all]"
)
@click.option(
    "--hold_s",
    type=click.FloatRange(min=0),
    metavar="S",
    help="How long the run trains on after its last kill.  [default: 300 on an accelerator, else 0]",
)
@JSON
def check_device(mib: int, only: tuple[str, ...], hold_s: float | None, as_json: bool) -> int:
    """Check the parts of elastic_train that touch an accelerator's tensors, on the first one of this machine, or on
    its CPU. Only the last check needs Monarch and torchtitan.

    \b
    codecs       every compression decodes to the same bits on the accelerator and on the CPU, and encodes as well on
                 both; encoded_alike says whether to the same bits too
    reduce_gloo  two ranks with their parameters on the accelerator average them through the host: both get the same
                 anchor to the last bit, it is the mean of both, and the same as with parameters on the CPU
    reduce_nccl  the operations of a sync in an NCCL (or RCCL) group of one rank
    publication  a snapshot holds the stream's results at the time of publishing, copied beside what the stream
                 computes next, into page-locked memory
    transfer     a snapshot of the accelerator's tensors, fetched by a peer and taken over by its tensors, has the
                 same hash
    channel      a state of the accelerator that is fetched by process groups arrives as it was: by NCCL's (or RCCL's)
                 if there are two accelerators, by gloo's through the host if there is one; library says which
    survival     three replicas train on the one device, over NCCL or RCCL if torch allows it. One is killed inside a
                 reduction, at a quorum and between syncs, and the others must keep their processes. It reports the
                 medians of a sync and of a recovery, by stage. The run's folder stays if it fails

    With --json the last line has: device, kind (cpu, cuda, rocm), torch, mib, checks (name -> ok, seconds, and figures
    or error), failed (names), and from the last check survivors_kept, sync_s and recovery_s (null without its result).

    Exit code 0: all passed; 1: one failed; 2: wrong use; 130: interrupted.
    """
    import torch

    from elastic_train.device import detect
    from scripts.benchmarks import device_checks

    device = detect()
    place = torch.device("cpu") if device.kind == "cpu" else torch.device(device.type, 0)
    if hold_s is None:
        hold_s = 0.0 if device.kind == "cpu" else 300.0
    # All that is exchanged here stays on this machine.
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    checks: dict[str, Callable[[], dict[str, Any]]] = {
        "codecs": lambda: device_checks.check_codecs(place),
        "reduce_gloo": lambda: device_checks.check_reduce_gloo(place),
        "reduce_nccl": lambda: device_checks.check_reduce_nccl(place),
        "publication": lambda: device_checks.check_publication(place),
        "transfer": lambda: device_checks.check_transfer(place, mib << 20),
        "channel": lambda: device_checks.check_channel(place, mib << 20),
        "survival": lambda: _survival(device, hold_s),
    }
    results = {name: run_check(checks[name], place) for name in only or CHECKS}
    figures = {
        "device": "cpu" if device.kind == "cpu" else torch.cuda.get_device_name(place),
        "kind": device.kind,
        "torch": torch.__version__,
        "mib": mib,
        "checks": results,
        "failed": [name for name, result in results.items() if not result["ok"]],
        **{key: results.get("survival", {}).get(key) for key in ("survivors_kept", "sync_s", "recovery_s")},
    }
    if as_json:
        click.echo(json.dumps(figures))
    else:
        _show(figures)
    return FAILED if figures["failed"] else PASSED


def _survival(device: Device, hold_s: float) -> dict[str, Any]:
    from scripts.benchmarks.device_survival import check_survival

    folder = Path(tempfile.mkdtemp(prefix="check_device-"))
    click.echo(f"training three replicas in {folder}", err=True)
    figures = check_survival(device, folder / "run", hold_s)
    if not figures["survivors_kept"]:
        return figures | {"error": f"a replica that was not killed lost its process: see {folder}"}
    shutil.rmtree(folder)
    return figures


def run_check(check: Callable[[], Mapping[str, Any]], device: torch.device) -> dict[str, Any]:
    """The result of one check: ok, seconds, and its figures, or the error that it ended with."""
    import torch

    began = time.perf_counter()
    try:
        figures = dict(check())
        if device.type == "cuda":
            # Accelerator errors surface only here.
            torch.cuda.synchronize(device)
    except Exception as error:
        figures = {"error": f"{type(error).__name__}: {error}"}
    return {"ok": "error" not in figures, "seconds": round(time.perf_counter() - began, 3), **figures}


def _show(figures: Mapping[str, Any]) -> None:
    click.echo(f"{figures['device']} ({figures['kind']}), torch {figures['torch']}")
    table = Table("check", "", "seconds", "", box=None)
    for name, result in figures["checks"].items():
        said = ", ".join(f"{key} {value}" for key, value in result.items() if key not in ("ok", "seconds"))
        table.add_row(name, "ok" if result["ok"] else "FAILED", f"{result['seconds']:.2f}", said)
    show_table(table)


if __name__ == "__main__":
    main(check_device)
