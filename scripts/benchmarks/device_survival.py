"""A real run of three replicas on one device. One is killed three times, and the others must keep their processes."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from elastic_train.device import Device
from elastic_train.events import Record
from elastic_train.exchange.nccl import can_reconfigure
from elastic_train.orchestrator.visible_devices import find
from elastic_train.replica.health.process_watch import is_alive
from scripts.testbed.launched_run import LaunchedRun, process_of_rank

POINTS = ("reduce", "quorum", "step")
"""Inside a reduction, at a quorum, between syncs."""

_SURVIVORS, _VICTIM = (0, 1), 2
_WAIT_S = 600.0
_STAGES = {
    "detect": "failure_detected",
    "start": "procs_started",
    "build_and_warm_up": "heal_started",
    "transfer": "heal_finished",
    "first_step": "first_step",
}
"""The stages of a recovery, each with the event that ends it."""


def check_survival(device: Device, run_dir: Path, hold_s: float) -> dict[str, Any]:
    """Return the figures of the run, which trains on for ``hold_s`` after the last recovery: watchdogs strike late."""
    backend = "nccl" if device.kind == "rocm" or (device.kind == "cuda" and can_reconfigure()) else "gloo"
    settings = {
        "training.steps": 1_000_000,
        "diloco.backend": backend,
        "diloco.sync_every": 5,
        # Several buckets, so that the others wait inside an operation when the first is done.
        "diloco.bucket_mb": 1,
        "recovery.forgive_after_s": 0.01,
    }
    flags = [word for key, value in settings.items() for word in (f"--{key}", str(value))]
    with LaunchedRun("llama3_tiny.toml", run_dir, flags, prefix=_on_one_accelerator()) as run:
        _await_sync_of_all(run, after=0.0)
        processes = [process_of_rank(run.events(), slot, 0) for slot in _SURVIVORS]
        recoveries = [_kill(run, point) for point in POINTS]
        _await_sync_of_all(run, after=time.time() + hold_s)
        kept = all(process is not None and is_alive(process) for process in processes)
        commits = [event for event in run.events() if event["event"] == "sync_committed"]
    sync = _medians([{"quorum": commit["wait_s"], "exchange": commit["reduce_s"]} for commit in commits])
    recovery = _medians(recoveries)
    return {
        "backend": backend,
        "survivors_kept": kept,
        "sync_s": round(sum(sync.values()), 3),
        "sync_stages_s": sync,
        "recovery_s": round(sum(recovery.values()), 3),
        "recovery_stages_s": recovery,
    }


def _on_one_accelerator() -> list[str]:
    """The launcher hands out the entries of the variable, so each replica gets the same accelerator."""
    found = find(os.environ)
    if not found.ids:
        return []
    return ["env", f"{found.variable}={','.join(found.ids[:1] * 3)}", "NCCL_P2P_DISABLE=1", "NCCL_SHM_DISABLE=1"]


def _await_sync_of_all(run: LaunchedRun, after: float) -> None:
    bound_s = _WAIT_S + max(0.0, after - time.time())
    run.wait_for_event("sync_committed", bound_s, lambda event: event["t"] > after and len(event["participants"]) == 3)


def _kill(run: LaunchedRun, point: str) -> dict[str, float]:
    """Kill the victim at a point and wait until it is back. Return the seconds of each stage."""
    asked_at = time.time()
    run.command(
        "inject", "--replica", str(_VICTIM), "--rank", "0", "--kind", "kill", "--point", point
    ).check_returncode()

    def is_new(event: Record) -> bool:
        return bool(event["replica"] == _VICTIM and event["t"] > asked_at)

    times = [run.wait_for_event(name, _WAIT_S, is_new)["t"] for name in ("fault_injected", *_STAGES.values())]
    _await_sync_of_all(run, after=times[-1])
    return {stage: times[number + 1] - times[number] for number, stage in enumerate(_STAGES)}


def _medians(rows: Sequence[dict[str, float]]) -> dict[str, float]:
    return {name: round(statistics.median(row[name] for row in rows), 3) for name in rows[0]}
