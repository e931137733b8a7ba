"""The record of a failed incarnation, and how a process exited according to its wait status or to Monarch.

Separate from ``exception_causes``, because ReplicaActors need it and start without torch.
"""

from __future__ import annotations

import os
import re
import signal
from dataclasses import asdict, dataclass
from typing import Any

from elastic_train.event_types import MAY_FOLLOW_THE_DATA

EXIT_STATUS_TIMEOUT_S = 10.0
"""Timeout for the exit status of a dead process to arrive on a busy machine."""

_KILLED = re.compile(r"Killed\(sig=(\d+)\)")
_EXITED = re.compile(r"exited with non-zero code (-?\d+)")
_CRASHED = re.compile(r"crashed_ranks=\[([\d, ]*)\]")


@dataclass(frozen=True, kw_only=True)
class ReplicaFailure:
    """Why an incarnation ended before it had trained to the end."""

    cause: str
    rank: int | None
    step: int
    error: str
    """One line."""
    signal: str | None = None
    out_of_memory: bool | None = None
    """True if the kernel's out-of-memory killer sent the signal."""
    traceback: str | None = None
    detect_s: float = 0.0
    """Seconds from the last sign of life to the detection."""
    detected_at: float | None = None
    """Unix time of the detection on its host, which becomes the event's time; None: the controller has detected it."""
    host: str | None = None
    """Name of the failing host; None if the replica has several and it is unknown."""
    record: str = ""
    """The data record that the rank was reading; empty: none."""
    stacks: str | None = None
    """Folder with the stack dumps of all ranks, in the run folder."""
    doubt: int = 0
    """Higher if this is more likely a consequence of another failure; 0: a root cause."""

    @property
    def is_suspect(self) -> bool:
        """Whether the replica's data may be the cause, so that a peer that trains it would fail too."""
        # At step 0 it has had no batch that a peer could take over.
        is_in_a_step = self.cause == "exception" and self.step != 0
        return is_in_a_step or self.cause == "data_error" or bool(self.record and self.cause in MAY_FOLLOW_THE_DATA)

    def fields(self) -> dict[str, Any]:
        """Return the fields of the event ``failure_detected``."""
        fields = asdict(self)
        del fields["doubt"], fields["detected_at"]
        return fields


@dataclass(frozen=True, kw_only=True)
class ProcessEnd:
    """How a process exited."""

    cause: str
    """``signal`` or ``proc_exit``."""
    signal: str | None = None
    """Name of the signal, such as SIGKILL."""
    error: str


def end_from_status(status: int) -> ProcessEnd:
    """Return how a process ended, from its wait status (``os.waitpid``)."""
    if os.WIFSIGNALED(status):
        return _by_signal(os.WTERMSIG(status))
    return _by_exit(os.WEXITSTATUS(status))


def crashed_ranks(report: str) -> list[int]:
    """Return the crashed ranks in a Monarch supervision report."""
    match = _CRASHED.search(report)
    return [int(rank) for rank in match[1].split(",") if rank.strip()] if match else []


def end_from_report(report: str) -> ProcessEnd | None:
    """Parse a process exit from a Monarch supervision report; None if it has none."""
    if killed := _KILLED.search(report):
        return _by_signal(int(killed[1]))
    if exited := _EXITED.search(report):
        return _by_exit(int(exited[1]))
    if "process exited cleanly" in report:
        return _by_exit(0)
    return None


def _by_signal(number: int) -> ProcessEnd:
    try:
        name = signal.Signals(number).name
    except ValueError:
        name = f"signal {number}"
    return ProcessEnd(cause="signal", signal=name, error=f"killed by {name}")


def _by_exit(code: int) -> ProcessEnd:
    return ProcessEnd(cause="proc_exit", error=f"exited with code {code} before it had trained to the end")
