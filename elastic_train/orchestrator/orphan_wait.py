"""Lets the replicas of a run whose controller has died write their last commit, before another run goes on from it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from elastic_train import runtime
from elastic_train.clock import Clock
from elastic_train.config import RunConfig
from elastic_train.orchestrator.resume_candidates import checkpoint_folder, resumed_run
from elastic_train.replica.checkpoint.storage import checkpoints_in
from elastic_train.replica.orphan_mark import NOTICE_S, POLL_S, watch_orphans
from elastic_train.run_state.run_log import read_events_state
from elastic_train.run_state.state import RunState
from elastic_train.storage.store_path import Location


def await_orphans(
    config: RunConfig,
    resume: Location,
    progress: Callable[[str], None],
    clock: Clock,
    sleep: Callable[[float], None] = runtime.sleep,  # noqa: TID251
    *,
    is_requeue: bool = False,
) -> None:
    """Return when no replica of the run that ``resume`` names can write a checkpoint any more.

    Args:
        progress: gets the reason of a wait.
        is_requeue: whether it is an earlier run of this job. Its controller may have died even if no log says so.
    """
    if (run := resumed_run(resume)) is None:
        return
    folder = checkpoint_folder(run, config.checkpoint.folder)
    watch, reported = watch_orphans(folder, clock), set[str]()
    deadline = clock.monotonic() + _unnoticed_s(config, run, folder, is_requeue)
    while watch.poll_alive() or clock.monotonic() < deadline:
        if watch.has_changed:
            # They have noticed, and the mark tells when they are done.
            deadline = 0.0
        reason = (
            f"the disk of {folder} is full: free some room, so that the replicas can write a checkpoint"
            if watch.lacks_room
            else f"the controller of {run} has not ended its run: waiting for its replicas to write a checkpoint"
        )
        if reason not in reported:
            progress(reason)
            reported.add(reason)
        sleep(POLL_S)


def _unnoticed_s(config: RunConfig, run: Location, folder: Location, is_requeue: bool) -> float:
    """Return how long replicas of the run may not yet know that they have lost their controller."""
    # A host that loses its power closes no connection.
    lease_s = 0.0 if config.scheduler.is_on_this_machine else config.recovery.isolation_timeout_s
    if not isinstance(run, Path):
        return NOTICE_S + lease_s if is_requeue else 0.0
    with contextlib.suppress(OSError):
        run_state = read_events_state(run, RunState)
        if run_state.status == "running" and run_state.committed_step:
            is_stored = any(step >= run_state.committed_step for step, _ in checkpoints_in(folder))
            return NOTICE_S + (0.0 if is_stored else lease_s)
    return 0.0
