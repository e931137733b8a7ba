"""Time accounting: where a replica's time goes (`Timeline`), and how long the run will still take (`Progress`).

Every second of a replica lies in exactly one bucket. The right bucket is often known only afterwards, as when a sync
reports its wait. So time can be moved between buckets without changing the sum. `SteadyTime` keeps a log's times
in order when a clock is set back.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import accumulate, groupby
from typing import Any, NamedTuple

BUCKETS = ("train", "wait", "sync", "heal", "down")
"""Inner steps, waiting for others, the outer sync, fetching a state, being down."""

EVALUATE, DRAIN = "evaluate", "drain"
PART_OF = {EVALUATE: "wait", DRAIN: "down"}
"""A timeline keeps evaluations apart, and the restart after a drain. For programs they are part of these buckets."""

ADDED, ABSENT = "added", "absent"
"""The start of a replica that the run has gained, which is part of "down". And the time in which a replica is not part
of the run: lanes have it, so that they cover the whole run, but no sum counts it."""

AWAY = ("down", "heal", DRAIN, ADDED, ABSENT)
"""These always show in a lane, however short they were."""

_PACE_STEPS = 100
"""Steps over which the pace is measured: enough to smooth one slow interval, few enough to follow a change."""

SET_BACK_S = 60.0
"""A record that is this much older than the one before it shows a clock that was set back. Less is normal disorder."""
_OFFSETS_KEPT = 64


class TimeSpan(NamedTuple):
    """A part of a run, in seconds."""

    start: float
    end: float

    @property
    def seconds(self) -> float:
        return self.end - self.start


class Stretch(NamedTuple):
    """Time without a break in one bucket; unix seconds."""

    bucket: str
    start: float
    end: float

    @property
    def seconds(self) -> float:
        return self.end - self.start


class ReplicaCount(NamedTuple):
    """From time `t` on, this many replicas take part."""

    t: float
    replicas: int


def cell_width(span: float, cells: int) -> float:
    """Return a width that cuts `span` into at most `cells`. It is a power of two, so wider cells hold whole ones."""
    return 2.0 ** math.frexp(span / cells)[1]


class Timeline:
    """One replica's time from the start of the run."""

    def __init__(self, start: float, *, keep: bool = False) -> None:
        """With `keep`, store the stretches as well as their sums. That memory grows until `thin` is called."""
        self._seconds = dict.fromkeys((*BUCKETS, *PART_OF), 0.0)
        self._bucket = "down"
        self._start = self._cursor = start
        self._started: float | None = None
        self._movable = 0.0
        self._kept: list[Stretch] | None = [] if keep else None
        self._thinned_to = 0

    def switch(self, t: float, bucket: str) -> None:
        """From `t` on, time goes into `bucket`."""
        self._advance(t)
        if bucket != self._bucket:
            self._bucket = bucket
            self._seconds.setdefault(bucket, 0.0)
            self._movable = 0.0
            self.end_start(t)

    def end_start(self, t: float) -> None:
        """End the replica's first start at `t`, unless it has ended. Later downtime is not part of the start."""
        self._advance(t)
        if self._started is None:
            self._started = self._cursor

    @property
    def is_starting(self) -> bool:
        return self._started is None

    def starting_s(self, now: float) -> float:
        """Return the part of the bucket "down" that was the first start."""
        return (max(now, self._cursor) if self._started is None else self._started) - self._start

    def move(self, t: float, seconds: float, bucket: str) -> None:
        """Move the last `seconds` before `t` from the current bucket to `bucket`, at most back to the last switch."""
        self._advance(t)
        seconds = min(max(0.0, seconds), self._movable)
        self._movable -= seconds
        self._seconds[self._bucket] -= seconds
        self._seconds[bucket] += seconds
        if self._kept is not None:
            self._carve(self._kept, seconds, bucket)

    def totals(self, now: float) -> dict[str, float]:
        """Return the seconds by bucket until `now`, without those of `ABSENT`."""
        totals = dict(self._seconds)
        totals[self._bucket] += max(0.0, now - self._cursor)
        totals.pop(ABSENT, None)
        return totals

    def stretches(self, now: float) -> list[Stretch]:
        """Return all stretches until `now`, in order and without gaps. Raise ValueError if they were not kept."""
        if self._kept is None:
            raise ValueError("only the sums were kept: create the timeline with keep=True")
        return _append_stretch(list(self._kept), Stretch(self._bucket, self._cursor, max(now, self._cursor)))

    def thin(self, max_stretches: int) -> None:
        """Sum up the older stretches if there are more than `max_stretches`. Those of failures come on top.

        Time is cut into cells, and a cell gets one stretch for each bucket. So the sums stay exact, and so do the times
        at which the replica went away and trained again.
        """
        kept = self._kept
        if kept is None or len(kept) <= max(max_stretches, self._thinned_to + max_stretches // 4):
            return
        older, width = kept[: -max_stretches // 4], cell_width(self._cursor - self._start, max_stretches // 8)
        self._kept, is_back = [], False

        def cell(stretch: Stretch) -> object:
            nonlocal is_back
            is_back = stretch.bucket == "train" or (is_back and stretch.bucket not in AWAY)
            return stretch.start // width if is_back else stretch

        for _, cell_stretches in groupby(older, cell):
            for stretch in _summed(list(cell_stretches)):
                _append_stretch(self._kept, stretch)
        for stretch in kept[len(older) :]:
            _append_stretch(self._kept, stretch)
        self._thinned_to = len(self._kept)

    def is_in(self, bucket: str) -> bool:
        return self._bucket == bucket

    def _advance(self, t: float) -> None:
        elapsed = max(0.0, t - self._cursor)
        if self._kept is not None:
            _append_stretch(self._kept, Stretch(self._bucket, self._cursor, self._cursor + elapsed))
        self._cursor += elapsed
        self._movable += elapsed
        self._seconds[self._bucket] += elapsed

    def _carve(self, kept: list[Stretch], seconds: float, bucket: str) -> None:
        """Cut the moved time from the ends of the current bucket's latest stretches."""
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
            _append_stretch(kept, stretch)


def in_cells(stretches: Sequence[Stretch], origin: float, width: float, first: int = 0) -> list[Stretch]:
    """Downsample stretches to cells of `width` seconds from `origin` on, beginning with cell number `first`.

    A cell shows its longest activity, but those of `AWAY` always show.
    """
    cells: dict[int, dict[str, float]] = {}
    for stretch in stretches:
        start, end = stretch.start - origin, stretch.end - origin
        for number in range(max(first, math.floor(start / width)), math.ceil(end / width)):
            spent, inside = cells.setdefault(number, {}), min(end, (number + 1) * width) - max(start, number * width)
            spent[stretch.bucket] = spent.get(stretch.bucket, 0.0) + inside
    shown: list[Stretch] = []
    for number, spent in sorted(cells.items()):
        bucket = next((name for name in AWAY if name in spent), max(spent, key=spent.__getitem__))
        end = min(stretches[-1].end, origin + (number + 1) * width)
        _append_stretch(shown, Stretch(bucket, origin + number * width, end))
    return shown


def bucket_of(activity: str) -> str:
    """Return the name under which programs find an activity."""
    return "down" if activity in (ADDED, ABSENT) else PART_OF.get(activity, activity)


def in_buckets(spent: Mapping[str, float]) -> dict[str, float]:
    """Return seconds or shares by activity, with those of `PART_OF` added to their buckets."""
    buckets: dict[str, float] = {}
    for name, amount in spent.items():
        buckets[bucket_of(name)] = buckets.get(bucket_of(name), 0.0) + amount
    return buckets


def _summed(stretches: list[Stretch]) -> list[Stretch]:
    """Return one stretch for each bucket, in the same time."""
    seconds: dict[str, float] = {}
    for bucket, start, end in stretches:
        seconds[bucket] = seconds.get(bucket, 0.0) + (end - start)
    if len(seconds) == len(stretches):
        return stretches
    borders = list(accumulate(seconds.values(), initial=stretches[0].start))
    borders[-1] = stretches[-1].end
    return list(map(Stretch, seconds, borders, borders[1:]))


def _append_stretch(stretches: list[Stretch], stretch: Stretch) -> list[Stretch]:
    """Append a stretch that begins where the last one ends, merging the two if they share a bucket."""
    if stretch.seconds <= 0:
        return stretches
    if stretches and stretches[-1].bucket == stretch.bucket:
        stretch = Stretch(stretch.bucket, stretches.pop().start, stretch.end)
    stretches.append(stretch)
    return stretches


class _ReachedStep(NamedTuple):
    t: float
    step: int


class Progress:
    """The times at which a run reached its latest steps."""

    def __init__(self) -> None:
        self._reached: deque[_ReachedStep] = deque(maxlen=_PACE_STEPS)

    def reach(self, t: float, step: int) -> None:
        """Record that the run is at `step`. Going back to an earlier step restarts the measurement."""
        if self._reached and step < self._reached[-1].step:
            self._reached.clear()
        if not self._reached or step > self._reached[-1].step:
            self._reached.append(_ReachedStep(t, step))

    def seconds_left(self, steps: int, now: float) -> float | None:
        """Return the seconds until `steps` at the recent pace, stalls included; None before there is a pace."""
        if len(self._reached) < 2:
            return None
        (t, step), (last_t, last_step) = self._reached[0], self._reached[-1]
        return max(0, steps - last_step) * (max(now, last_t) - t) / (last_step - step)


class _Successor(NamedTuple):
    incarnation: int
    t: float
    offset: float


class SteadyTime:
    """Shifts the times of a log so that they continue where a clock was set back.

    A record gets the smallest known offset that keeps it in order. So one late record, or one host whose clock is
    behind, does not shift the others. A clock that is set forward looks like a pause and stays one.
    """

    def __init__(self) -> None:
        self._offsets = [0.0]
        self._latest: dict[str, float] = {}
        self._successors: dict[int | None, _Successor] = {}
        """By slot, until their first step. Their early events are logged late, with any clock."""

    def shift(self, record: dict[str, Any], stream: str) -> dict[str, Any]:
        """Return the next record of `stream`. If its `t` is shifted, `clock_t` has the time that was logged."""
        t = record["t"]
        latest = self._latest.get(stream, t)
        index = bisect_left(self._offsets, latest - SET_BACK_S - t)
        offset = self._offsets[index] if index < len(self._offsets) else math.inf
        slot, incarnation = record.get("replica"), record.get("incarnation", 0)
        successor = self._successors.get(slot)
        if successor is not None and successor.incarnation == incarnation and t >= successor.t - SET_BACK_S:
            offset = successor.offset
        elif offset and t + offset > latest + SET_BACK_S:
            offset = latest - t
            if len(self._offsets) < _OFFSETS_KEPT:
                self._offsets.insert(index, offset)
        if record.get("event") == "successor_started":
            self._successors[slot] = _Successor(incarnation + 1, t, offset)
        elif successor is not None and record.get("event") == "first_step":
            del self._successors[slot]
        self._latest[stream] = max(latest, t + offset)
        return {**record, "t": t + offset, "clock_t": t} if offset else record
