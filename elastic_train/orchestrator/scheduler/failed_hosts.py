"""How long a scheduler avoids a host: longer each time that it was at fault."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection

MOST_DOUBLINGS = 6
"""On SLURM a job waits for an avoided host if no other is free, so that time must stay bounded."""


class FailedHosts:
    """The hosts that cool down, by name. Times are seconds of one clock."""

    def __init__(self, cool_down_s: float) -> None:
        self._cool_down_s = cool_down_s
        self._avoided_until: dict[str, float] = {}
        self._faults = Counter[str]()

    def record(self, names: Collection[str], now: float) -> None:
        """Avoid hosts that a replica has left. That alone proves nothing: it may have been preempted."""
        for name in names:
            self._avoid(name, now + self._cool_down_s)

    def blame(self, names: Collection[str], now: float) -> None:
        """Avoid hosts that were at fault, each twice as long as the last time."""
        for name in names:
            self._avoid(name, now + self._cool_down_s * 2 ** min(self._faults[name], MOST_DOUBLINGS))
            self._faults[name] += 1

    def avoided_until(self, name: str, now: float) -> float:
        """Return the end of a host's cool-down; -inf if it has none now."""
        until = self._avoided_until.get(name, -math.inf)
        return until if now < until else -math.inf

    def names(self, now: float) -> tuple[str, ...]:
        """Return the hosts that are still cooling down."""
        return tuple(sorted(name for name, until in self._avoided_until.items() if now < until))

    def forget(self) -> None:
        """Allow all hosts again, because there are no others."""
        self._avoided_until.clear()

    def forgive(self, name: str) -> None:
        """Take a host as mended."""
        self._avoided_until.pop(name, None)
        self._faults.pop(name, None)

    def _avoid(self, name: str, until: float) -> None:
        self._avoided_until[name] = max(until, self._avoided_until.get(name, until))
