"""Stalls the file system of a run's folder, kills a rank meanwhile, and prints as JSON what the run made of it.

    python -m scripts.stall FOLDER --seconds 600 -- --scheduler.kind process

It needs root (``scripts/testbed/stalling_disk.py``). Exit code 1: the stall harmed the run.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path

from elastic_train.replica.health.process_watch import kill_process
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from scripts.testbed.stalling_disk import stalling_disk

_WITHIN_S = 300.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a new folder")
    parser.add_argument("--seconds", type=float, default=600.0, help="length of the stall")
    parser.add_argument("--frozen", action="store_true", help="a frozen ext4 instead of a stopped FUSE server")
    parser.add_argument("flags", nargs="*", help="further flags of the run")
    given = parser.parse_intermixed_args()
    flags = ("--orchestrator.replicas", "2", "--diloco.sync_every", "3", "--debug.min_step_s", "2")
    flags += ("--training.steps", "1000000", "--metrics.log_freq", "1", "--recovery.standby", "false", *given.flags)
    with (
        stalling_disk(given.folder, fuse=False if given.frozen else None) as disk,
        LaunchedRun("llama3_tiny.toml", disk.path / "run", flags, console=given.folder / "console") as run,
    ):
        run.wait_for_event("sync_committed", _WITHIN_S, lambda event: event["outer_step"] >= 2)
        rank = process_of_rank(run.events(), 1, 0)
        assert rank is not None
        with disk.stalled():
            began = time.time()
            time.sleep(given.seconds / 4)
            kill_process(rank)
            time.sleep(given.seconds * 3 / 4)
            ended = time.time()
        run.wait_for_event("sync_committed", _WITHIN_S, lambda event: event["t"] > ended)
        run.process.terminate()
        code, events = run.process.wait(_WITHIN_S), run.events()
    during = [event for event in events if began < event["t"] < ended]
    found = {
        "exit_code": code,
        "commits_in_stall": len({event["outer_step"] for event in during if event["event"] == "sync_committed"}),
        "failures": [(each["replica"], each["cause"]) for each in events if each["event"] == "failure_detected"],
        "back_after_s": next(
            (round(each["t"] - began - given.seconds / 4, 1) for each in during if each["event"] == "first_step"), None
        ),
        "missing_events": events[-1]["seq"] - len(events),
        "notes": [event["text"] for event in events if event["event"] == "note" and event["t"] > began],
    }
    print(json.dumps(found, indent=2))
    is_unharmed = len(found["failures"]) == 1 and found["back_after_s"] is not None and not found["missing_events"]
    return 0 if is_unharmed and code == 130 else 1


if __name__ == "__main__":
    sys.exit(main())
