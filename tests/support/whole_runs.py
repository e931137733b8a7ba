"""Flags, faults and waits for tests that start ``elastic-train run``."""

import json
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

from scripts.testbed.launched_run import LaunchedRun
from tests.support.event_logs import check_invariants, named
from tests.support.paths import ROOT

LEISURELY = ("--diloco.sync_every", "3", "--debug.min_step_s", "0.4")
"""For runs that train while a test waits for something else: frequent syncs, and little use of the cores."""

_COMMIT_S = 300


def as_flags(settings: Mapping[str, object]) -> list[str]:
    """Return the arguments that set these config keys."""
    return [word for key, value in settings.items() for word in (f"--{key}", str(value))]


def inject(run: LaunchedRun, kind: str, *, replica: int, rank: int = 0) -> None:
    """Inject a fault from the command line. The run must accept it."""
    reply = run.command("inject", "--replica", str(replica), "--rank", str(rank), "--kind", kind)
    assert reply.returncode == 0, reply.stdout + reply.stderr


def wait_for_losses(run: LaunchedRun, timeout_s: float) -> dict[int, float]:
    """Wait until the run has succeeded. Return its evaluated losses by inner step, the oldest first."""
    assert run.wait(timeout_s) == 0, run.tail()
    check_invariants(run)
    evaluations = sorted(named(run, "validated"), key=lambda event: event["outer_step"])
    return {event["inner_step"]: event["loss"] for event in evaluations}


def wait_for_joint_commit(run: LaunchedRun, after: int = 0) -> None:
    """Wait until replicas 0 and 1 have each logged a commit of both, after the event with that ``seq``."""
    for slot in (0, 1):
        run.wait_for_event(
            "sync_committed",
            _COMMIT_S,
            lambda e, slot=slot: e["replica"] == slot and e["participants"] == [0, 1] and e["seq"] > after,
        )


def check_samples(run: LaunchedRun) -> tuple[int, dict[str, Any]]:
    command = [sys.executable, "-m", "scripts.check_samples", str(run.run_dir)]
    completed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert completed.stdout, completed.stderr
    return completed.returncode, json.loads(completed.stdout.splitlines()[-1])
