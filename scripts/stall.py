"""Stall the file system of a run's folder, and check that the run is not harmed."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import click

from elastic_train.replica.health.process_watch import kill_process
from scripts.testbed.command_line import CONTEXT, FAILED, FLAGS, JSON, PASSED, main
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from scripts.testbed.stalling_disk import stalling_disk

_WITHIN_S = 300.0
_SYNC_EVERY, _STEP_S = 3, 2.0
_FIXED_FLAGS = (
    *("--orchestrator.replicas", "2", "--diloco.sync_every", str(_SYNC_EVERY), "--debug.min_step_s", str(_STEP_S)),
    *("--training.steps", "1000000", "--metrics.log_freq", "1", "--recovery.standby", "false"),
)
_KILLED_AFTER = 0.25
"""Share of the stall."""


@click.command(context_settings=CONTEXT)
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
@click.option("--seconds", default=600.0, show_default=True, type=click.FloatRange(min=60), help="Of the stall.")
@click.option("--frozen", is_flag=True, help="A frozen ext4 instead of a stopped FUSE server.")
@JSON
@FLAGS
def stall(folder: Path, seconds: float, frozen: bool, as_json: bool, flags: tuple[str, ...]) -> int:
    """Run two replicas on a file system in the new FOLDER, stall it, and kill a rank meanwhile. It needs root.

    Exit code 0: only that rank failed, it trained again during the stall, at least half of the usual syncs were
    committed, the stall was named and no event is missing; 1: not so; 2: wrong use; 130: interrupted.
    """
    figures = _run_with_stall(folder, seconds, frozen, flags)
    click.echo(json.dumps(figures, indent=None if as_json else 2))
    is_unharmed = (
        (figures["exit_code"], len(figures["failures"]), figures["missing_events"]) == (130, 1, 0)
        and figures["back_after_s"] is not None
        and figures["commits_in_stall"] >= seconds / (_SYNC_EVERY * _STEP_S) / 2
        and any("does not answer" in note for note in figures["notes"])
    )
    return PASSED if is_unharmed else FAILED


def _run_with_stall(folder: Path, seconds: float, frozen: bool, flags: tuple[str, ...]) -> dict[str, Any]:
    with (
        stalling_disk(folder, fuse=False if frozen else None) as disk,
        LaunchedRun("llama3_tiny.toml", disk.path / "run", (*_FIXED_FLAGS, *flags), console=folder / "console") as run,
    ):
        run.wait_for_event("sync_committed", _WITHIN_S, lambda event: event["outer_step"] >= 2)
        rank = process_of_rank(run.events(), 1, 0)
        assert rank is not None
        with disk.stalled():
            began = time.time()
            time.sleep(seconds * _KILLED_AFTER)
            killed = time.time()
            kill_process(rank)
            time.sleep(seconds * (1 - _KILLED_AFTER))
            ended = time.time()
        run.wait_for_event("sync_committed", _WITHIN_S, lambda event: event["t"] > ended)
        run.process.terminate()
        code, events = run.process.wait(_WITHIN_S), run.events()
    during = [event for event in events if began < event["t"] < ended]
    return {
        "exit_code": code,
        "commits_in_stall": len({event["outer_step"] for event in during if event["event"] == "sync_committed"}),
        "failures": [(event["replica"], event["cause"]) for event in events if event["event"] == "failure_detected"],
        "back_after_s": next(
            (round(event["t"] - killed, 1) for event in during if event["event"] == "first_step"), None
        ),
        "missing_events": events[-1]["seq"] - len(events),
        "notes": [event["text"] for event in events if event["event"] == "note" and event["t"] > began],
    }


if __name__ == "__main__":
    main(stall)
