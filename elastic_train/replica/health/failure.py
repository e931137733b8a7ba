"""Why an incarnation of a replica failed, as its supervisor tells it.

How a process ended, from a wait status or from what Monarch's supervision says about it.

Apart from ``causes``, because supervisors need it and start without torch.
"""

from __future__ import annotations

import os
import re
import signal
from dataclasses import asdict, dataclass
from typing import Any

PREEMPTED = "a process of it was told to end, by SIGTERM"
"""What the error of a replica with the cause ``preempted`` begins with."""

ASKED_TO_LEAVE = "it was asked to leave, from outside"
"""The same of one that a person has drained."""

TOLD_S = 10.0
"""How long it may take on a busy machine until the exit status of a process that has ended is known."""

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
    """True if the kernel sent the signal for want of memory."""
    traceback: str | None = None
    detect_s: float = 0.0
    """Seconds from the last sign of life to the detection."""
    host: str | None = None
    """Name of the host on which it failed; None: it cannot be said, as the replica has several."""
    record: str = ""
    """The data record that the rank was reading; empty: none."""
    stacks: str | None = None
    """Folder in the run folder that tells where the threads of all ranks stood."""
    doubt: int = 0
    """How much speaks for another failure as the cause of this one; 0: nothing."""

    def fields(self) -> dict[str, Any]:
        """The fields of the event ``failure_detected``."""
        fields = asdict(self)
        del fields["doubt"]
        return fields


@dataclass(frozen=True, kw_only=True)
class ProcessEnd:
    """How a process ended, as its supervisor reported it."""

    cause: str
    """``signal`` or ``proc_exit``."""
    signal: str | None = None
    """Name of the signal, such as SIGKILL."""
    error: str


def of_status(status: int) -> ProcessEnd:
    """How a process ended, from its wait status (``os.waitpid``)."""
    if os.WIFSIGNALED(status):
        return _by_signal(os.WTERMSIG(status))
    return _by_exit(os.WEXITSTATUS(status))


def crashed_ranks(report: str) -> list[int]:
    """The ranks that a report of Monarch's supervision speaks of."""
    found = _CRASHED.search(report)
    return [int(rank) for rank in found[1].split(",") if rank.strip()] if found else []


def of_process(report: str) -> ProcessEnd | None:
    """How a process ended according to Monarch's supervision; None if the report speaks of no process's end."""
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
