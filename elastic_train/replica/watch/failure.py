"""Why an incarnation of a replica failed, as its supervisor tells it."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

PREEMPTED = "a process of it was told to end, by SIGTERM"
"""What the error of a replica with the cause ``preempted`` begins with."""

ASKED_TO_LEAVE = "it was asked to leave, from outside"
"""The same of one that a person has drained."""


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
