"""The read monitor of a rank: what its data layer reports goes to its beacon and to the run's log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from elastic_train.clock import Clock
from elastic_train.events import EventWriter
from elastic_train.replica.data.monitor import ReadMonitor
from elastic_train.replica.watch.beacon import Heartbeat, Phase
from elastic_train.replica.watch.wait_log import WaitLog


class RankMonitor(ReadMonitor):
    """Of one rank of one incarnation. The thread that trains calls it."""

    def __init__(self, beacon: Heartbeat, events: EventWriter, clock: Clock, skipped: frozenset[str]) -> None:
        self.skipped = skipped
        self._beacon = beacon
        self._events = events
        self._waits = WaitLog(events, clock)
        self._passed: set[str] = set()

    def reading(self, record: str) -> None:
        self._beacon.reading(record)

    def passed_over(self, record: str) -> None:
        # Each epoch comes to it again.
        if record not in self._passed:
            self._passed.add(record)
            self._events.emit("note", text=f"skipped {record}: two incarnations died at it")

    @contextmanager
    def remote(self, source: str) -> Iterator[None]:
        # A hub that fails or hangs says nothing about the record before.
        self._beacon.reading("")
        with self._beacon.during(Phase.DATA), self._waits.waiting(f"dataset {source}"):
            yield

    def retried(self, source: str, error: str) -> None:
        self._waits.news(error)
