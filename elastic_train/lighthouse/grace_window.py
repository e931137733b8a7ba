"""The grace window of ``diloco.grace_s``: when the replicas stop waiting for one that is late.

It is only a timer. Any quorum may try to commit (``commit_log``), so a wrong verdict here costs time and nothing else.

A rank that waits for its peers says so several times in a window (``diloco/common/grace.py``): for a quorum, in a
collective, for the votes, or for a probe. Once half of the replicas with the head have waited for a whole window, the
replicas that have not waited at all in that time are late. So a slow collective, in which all wait, makes none late.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple


class _Wait(NamedTuple):
    heard_at: float
    waited_s: float | None


class GraceWindow:
    """The last waits of all ranks. Times are seconds of one monotonic clock."""

    def __init__(self, seconds: float | None, min_replicas: int) -> None:
        self.seconds = seconds
        """None: no replica is ever late."""
        self._min_replicas = min_replicas
        self._waits: dict[tuple[int, int], _Wait] = {}

    @property
    def ranks(self) -> int:
        """How many have ever waited."""
        return len(self._waits)

    def record(self, slot: int, rank: int, waited_s: float | None, now: float) -> None:
        """Record that a rank waits. None: it does not expect its peers yet, as it has come early."""
        self._waits[slot, rank] = _Wait(now, waited_s)

    def late(self, awaited: Set[int], holders: Set[int], now: float, ahead_s: float = 0.0) -> set[int]:
        """Return the ``awaited`` slots that are late, or will be in ``ahead_s`` unless they come."""
        if self.seconds is None:
            return set()
        early, counting, impatient = set[int](), set[int](), set[int]()
        for (slot, _), (heard_at, waited_s) in self._waits.items():
            if now - heard_at < self.seconds:
                (early if waited_s is None else counting).add(slot)
            # A wait that was not reported again may be over.
            if now - heard_at < self.seconds / 2 and waited_s and waited_s >= self.seconds - ahead_s:
                impatient.add(slot)
        deciding = (holders & awaited) - (early - counting)
        late = set(awaited) - early - counting
        has_expired = 0 < len(deciding) <= 2 * len(impatient & deciding)
        return late if has_expired and len(awaited) - len(late) >= self._min_replicas else set()
