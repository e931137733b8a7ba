"""Asks a launched run for changes, and waits for their effects."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from elastic_train.config import EnvironmentProblem
from elastic_train.events import Record
from elastic_train.observe.invariants import violations
from elastic_train.orchestrator.control_socket import send_request
from scripts.testbed.command_line import INTERRUPTED
from scripts.testbed.launched_run import LaunchedRun

WAIT_S = 300.0
"""Timeout of a start, a change or a stop."""


class ChangeFailed(RuntimeError):
    """A run has refused a request, or has not carried it out."""


RUN_FAILURES = (ChangeFailed, EnvironmentProblem, TimeoutError)
"""What the functions here raise if the run does not do as it is asked."""


def ask(run: LaunchedRun, op: str, **fields: Any) -> dict[str, Any]:
    """Send a request, and return the reply. Starting the command line for it would take a core from the ranks."""
    reply = send_request(run.run_dir, {"op": op, **fields})
    if not reply["ok"]:
        raise ChangeFailed(f"{op} was refused: {reply['text']}")
    return reply


def carry_out(run: LaunchedRun, op: str, **fields: Any) -> Record:
    """Send ``scale`` or ``set``, and return its ``request_ended``."""
    number = ask(run, op, **fields)["number"]
    ended = run.wait_for_event("request_ended", WAIT_S, lambda event: event["number"] == number)
    if not ended["ok"]:
        raise ChangeFailed(f"{op} was not carried out: {ended['text']}")
    return ended


def wait_for_commit(run: LaunchedRun, where: Callable[[Record], bool], timeout_s: float = WAIT_S) -> Record:
    """Return the first logged commit for which ``where`` is true."""
    return run.wait_for_event("sync_committed", timeout_s, where)


def wait_for_step(run: LaunchedRun, step: int, step_s: float) -> Record:
    """Return the first logged commit of that inner step or a later one. ``step_s`` is the usual time of a step."""
    return wait_for_commit(run, lambda commit: commit["inner_step"] >= step, WAIT_S + 5 * step * step_s)


def stop(run: LaunchedRun) -> list[str]:
    """Stop a run as ``elastic-train stop`` does. Return what was wrong with it."""
    run.process.terminate()
    exit_code = run.wait(WAIT_S)
    problems = [] if exit_code == INTERRUPTED else [f"exit code {exit_code}: {run.tail(1)}"]
    problems += [
        f"replica {event['replica']} failed: {event.get('error')}"
        for event in run.events()
        if event["event"] == "failure_detected" and event["cause"] != "preempted"
    ]
    return [*problems, *(text for texts in violations(run.events()).values() for text in texts)]
