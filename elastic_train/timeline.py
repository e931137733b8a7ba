"""Where one replica's time goes: every second lies in exactly one bucket.

What a stretch of time was spent on is often known only when it is over, as a sync says how long it has waited. So time
that was given to one bucket can be moved to another, and the sum stays what it was.

How fast a run comes on, and so how long it may still take.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

BUCKETS = ("train", "wait", "sync", "heal", "down")
"""Inner steps, waiting for others, the outer sync, fetching a state, not being there."""

_REMEMBERED = 100
"""Steps that tell the pace: enough that one slow interval does not change it much, few enough to follow a change."""


class Stretch(NamedTuple):
    """Time without a break in one bucket; unix seconds."""

    bucket: str
    start: float
    end: float

    @property
    def seconds(self) -> float:
        return self.end - self.start


class Timeline:
    """One replica's time from the start of the run."""

    def __init__(self, start: float, *, keep: bool = False) -> None:
        """`keep` has it remember the stretches too, not only their sums: memory that grows with the run."""
        self._seconds = dict.fromkeys(BUCKETS, 0.0)
        self._bucket = "down"
        self._cursor = start
        self._movable = 0.0
        self._kept: list[Stretch] | None = [] if keep else None

    def switch(self, t: float, bucket: str) -> None:
        """From `t` on, time goes into `bucket`."""
        self._advance(t)
        if bucket != self._bucket:
            self._bucket = bucket
            self._movable = 0.0

    def move(self, t: float, seconds: float, bucket: str) -> None:
        """Gives the last `seconds` before `t` that are in the present bucket to another one, up to what was spent in
        the present one since the last switch.
        """
        self._advance(t)
        seconds = min(max(0.0, seconds), self._movable)
        self._movable -= seconds
        self._seconds[self._bucket] -= seconds
        self._seconds[bucket] += seconds
        if self._kept is not None:
            self._carve(self._kept, seconds, bucket)

    def totals(self, now: float) -> dict[str, float]:
        """Seconds by bucket until `now`."""
        totals = dict(self._seconds)
        totals[self._bucket] += max(0.0, now - self._cursor)
        return totals

    def stretches(self, now: float) -> list[Stretch]:
        """All of it until `now`, in order and without a gap. Raises ValueError if it was not kept."""
        if self._kept is None:
            raise ValueError("only the sums were kept: ask for the stretches when the timeline is made")
        return _appended(list(self._kept), Stretch(self._bucket, self._cursor, max(now, self._cursor)))

    def is_in(self, bucket: str) -> bool:
        return self._bucket == bucket

    def _advance(self, t: float) -> None:
        elapsed = max(0.0, t - self._cursor)
        if self._kept is not None:
            _appended(self._kept, Stretch(self._bucket, self._cursor, self._cursor + elapsed))
        self._cursor += elapsed
        self._movable += elapsed
        self._seconds[self._bucket] += elapsed

    def _carve(self, kept: list[Stretch], seconds: float, bucket: str) -> None:
        """Cuts what is moved out of the ends of the latest stretches of the present bucket."""
        later: list[Stretch] = []
        while seconds > 0 and kept:
            stretch = kept.pop()
            if stretch.bucket == self._bucket:
                cut = max(stretch.start, stretch.end - seconds)
                seconds -= stretch.end - cut
                later.append(Stretch(bucket, cut, stretch.end))
                stretch = Stretch(stretch.bucket, stretch.start, cut)
                if stretch.seconds > 0:
                    kept.append(stretch)
                    break
            else:
                later.append(stretch)
        for stretch in reversed(later):
            _appended(kept, stretch)


def _appended(stretches: list[Stretch], stretch: Stretch) -> list[Stretch]:
    """Adds a stretch that begins where the last one ends; neighbours of one bucket are one."""
    if stretch.seconds <= 0:
        return stretches
    if stretches and stretches[-1].bucket == stretch.bucket:
        stretch = Stretch(stretch.bucket, stretches.pop().start, stretch.end)
    stretches.append(stretch)
    return stretches


class Progress:
    """The steps of a run as they were reached."""

    def __init__(self) -> None:
        self._reached: deque[tuple[float, int]] = deque(maxlen=_REMEMBERED)

    def reach(self, t: float, step: int) -> None:
        """The run is at `step`; one that it has gone back to begins a new count."""
        if self._reached and step < self._reached[-1][1]:
            self._reached.clear()
        if not self._reached or step > self._reached[-1][1]:
            self._reached.append((t, step))

    def seconds_left(self, steps: int, now: float) -> float | None:
        """Until `steps` are reached at the pace of late, standing still included; None before there is a pace."""
        if len(self._reached) < 2:
            return None
        (t, step), (last_t, last_step) = self._reached[0], self._reached[-1]
        return max(0, steps - last_step) * (max(now, last_t) - t) / (last_step - step)
