"""Measure what one slow or hung replica of four costs the others, with and without ``diloco.grace_s``.

The replicas run the real outer sync (``benchmarks/bare_run.py``). Their inner steps only wait, so two cores suffice.
"""

from __future__ import annotations

import json
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import click

from elastic_train.config import DilocoConfig
from scripts.benchmarks.bare_run import BareRun, BareSettings
from scripts.benchmarks.straggler_replica import Pace, run_replica
from scripts.testbed.command_line import CONTEXT, FAILED, JSON, PASSED, main

_REPLICAS = 4
_STRAGGLER = 3
_SLOWER = 5
_SYNC_EVERY = 20
_NUMEL = 2000
_WAIT_S = 3600.0
_GOAL = 0.95

_SECONDS = click.FloatRange(min=0, min_open=True)


@click.command(context_settings=CONTEXT)
@click.option("--syncs", default=30, show_default=True, type=click.IntRange(min=6), metavar="N", help="Of each run.")
@click.option("--step_s", default=0.05, show_default=True, type=_SECONDS, metavar="S", help="A healthy inner step.")
@click.option("--grace_s", default=0.4, show_default=True, type=_SECONDS, metavar="S")
@click.option("--hang_s", default=20.0, show_default=True, type=_SECONDS, metavar="S", help="Length of the hang.")
@click.option("--only_grace", is_flag=True, help="Leave out the slow and the hung run without a window.")
@JSON
def bench(syncs: int, step_s: float, grace_s: float, hang_s: float, only_grace: bool, as_json: bool) -> int:
    """Print the others' speed from the first commit on, as a ratio to a healthy run without a window."""
    healthy, cases = Pace(step_s), {"slow": Pace(_SLOWER * step_s), "hung": Pace(step_s, hang_s)}
    plain = DilocoConfig(sync_every=_SYNC_EVERY, timeout_s=30.0, bucket_mb=1, quorum_timeout_s=_WAIT_S)
    window = replace(plain, grace_s=grace_s)
    runs = {f"{name}_with_grace": (window, pace) for name, pace in {"healthy": healthy, **cases}.items()}
    if not only_grace:
        runs |= {f"{name}_without_grace": (plain, pace) for name, pace in cases.items()}
    usual, _ = _measure(plain, syncs, healthy, healthy)
    measured = {}
    for name, (diloco, pace) in runs.items():
        speed, counted = _measure(diloco, syncs, healthy, pace)
        measured[name] = {"speed": round(speed / usual, 3), "syncs_with_the_straggler": counted}
        click.echo(f"{name}: {measured[name]}")
    if as_json:
        click.echo(json.dumps({"syncs": syncs, "step_s": step_s, "grace_s": grace_s, "hang_s": hang_s, **measured}))
    return PASSED if all(measured[f"{name}_with_grace"]["speed"] >= _GOAL for name in cases) else FAILED


def _measure(diloco: DilocoConfig, syncs: int, healthy: Pace, straggler: Pace) -> tuple[float, int]:
    """Return the others' inner steps per second, and the number of syncs that had tokens of the straggler."""
    slots = range(_REPLICAS)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        steps = syncs * _SYNC_EVERY
        settings = BareSettings(diloco=diloco, steps=steps, numel=_NUMEL, folder=folder)
        run = BareRun(settings, stack)
        start = run.context.Barrier(_REPLICAS)
        for slot in slots:
            run.start(slot, 0, run_replica, straggler if slot == _STRAGGLER else healthy, start)
        hashes = {run.await_event("finished", _WAIT_S, replica=slot)["anchor_hash"] for slot in slots}
        events = run.events()
    if len(hashes) > 1:
        raise click.ClickException(f"the replicas ended with different anchors: {', '.join(sorted(hashes))}")
    commits = {slot: [e for e in events if (e["event"], e["replica"]) == ("committed", slot)] for slot in slots}
    counted = sum(bool(commit["tokens"]) for commit in commits.pop(_STRAGGLER))
    return sum((log[-1]["steps"] - log[0]["steps"]) / (log[-1]["t"] - log[0]["t"]) for log in commits.values()), counted


if __name__ == "__main__":
    main(bench)
