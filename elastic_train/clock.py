"""Time as an argument.

Code that depends on time (backoff, deadlines, the event log) takes a clock. A test can then advance time, and a
decision can be replayed. Nothing below the command line reads the system clock directly.
"""

from __future__ import annotations

import time
from typing import Protocol


class Clock(Protocol):
    """A source of time."""

    def now(self) -> float:
        """Unix time in seconds: comparable between hosts, may jump."""
        ...

    def monotonic(self) -> float:
        """Seconds since an arbitrary moment: never runs backwards, for durations and deadlines."""
        ...


class SystemClock:
    """The machine's own clocks."""

    def now(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()


class ManualClock:
    """A clock that changes only when `advance` is called."""

    def __init__(self, now: float = 1_700_000_000.0) -> None:
        self._start = now
        self._elapsed = 0.0

    def now(self) -> float:
        return self._start + self._elapsed

    def monotonic(self) -> float:
        return self._elapsed

    def advance(self, seconds: float) -> None:
        """Move both readings forward. Raise ValueError for a negative step."""
        if seconds < 0:
            raise ValueError(f"a clock cannot be advanced by {seconds} s")
        self._elapsed += seconds
