"""Tells the run's log of a wait for something outside the replica, once it has lasted for some seconds.

The read monitor of a rank: what its data layer reports goes to its beacon and to the run's log.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from elastic_train.clock import Clock
from elastic_train.events import EventWriter
from elastic_train.replica.data.read_monitor import ReadMonitor
from elastic_train.replica.health.heartbeat import Heartbeat, Phase

_TOLD_AFTER_S = 5.0
_NEWS_EVERY_S = 30.0
_LOOK_S = 0.5


@dataclass(kw_only=True)
class _Wait:
    """One wait, and what the log has of it."""

    what: str
    began: float
    explain: Callable[[], str] | None
    reason: str = ""
    told_at: float | None = None
    told_reason: str = ""


class WaitLog:
    """Writes ``wait_started`` and ``wait_ended`` for one thread.

    That thread is busy waiting, so a second one, made for the first wait, looks at how long it has lasted.
    """

    def __init__(self, events: EventWriter, clock: Clock) -> None:
        self._events = events
        self._clock = clock
        self._lock = threading.Lock()
        self._wait: _Wait | None = None
        self._watch: threading.Thread | None = None

    @contextmanager
    def waiting(self, what: str) -> Iterator[None]:
        """Wrap a wait for ``what``. One inside another is a part of that."""
        if self._wait is not None:
            yield
            return
        self.begin(what)
        try:
            yield
        finally:
            self.end()

    def begin(self, what: str, explain: Callable[[], str] | None = None) -> None:
        """Begin a wait for ``what``, unless one goes on.

        Args:
            explain: finds out the reason. It is called once, in another thread, if the wait lasts long enough.
        """
        with self._lock:
            self._wait = self._wait or _Wait(what=what, began=self._clock.monotonic(), explain=explain)
            if self._watch is None:
                self._watch = threading.Thread(target=self._look_on, name="waits", daemon=True)
                self._watch.start()

    def news(self, reason: str) -> None:
        """Set why the present wait goes on, or how far it is."""
        with self._lock:
            if self._wait is not None:
                self._wait.reason = reason

    def look(self) -> None:
        """Write what is due about the present wait."""
        wait = self._wait
        if wait is None or self._clock.monotonic() - wait.began < _TOLD_AFTER_S:
            return
        if wait.explain is not None and wait.told_at is None:
            # Outside the lock: it may use the network.
            wait.reason = wait.explain()
        with self._lock:
            now = self._clock.monotonic()
            if wait is not self._wait:
                return
            if wait.told_at is not None:
                is_new = wait.reason != wait.told_reason
                if not is_new or (wait.told_reason and now - wait.told_at < _NEWS_EVERY_S):
                    return
            wait.told_at, wait.told_reason = now, wait.reason
            self._events.emit("wait_started", what=wait.what, reason=wait.reason, waited_s=round(now - wait.began, 3))

    def end(self) -> None:
        """End the present wait, if there is one."""
        with self._lock:
            wait, self._wait = self._wait, None
            if wait is not None and wait.told_at is not None:
                duration_s = round(self._clock.monotonic() - wait.began, 3)
                self._events.emit("wait_ended", what=wait.what, duration_s=duration_s)

    def _look_on(self) -> None:
        pause = threading.Event()
        while not pause.wait(_LOOK_S):
            self.look()


class RankMonitor(ReadMonitor):
    """Of one rank of one incarnation. The thread that trains calls it."""

    def __init__(self, heartbeat: Heartbeat, events: EventWriter, clock: Clock, skipped: frozenset[str]) -> None:
        self.skipped = skipped
        self._heartbeat = heartbeat
        self._events = events
        self._waits = WaitLog(events, clock)
        self._passed: set[str] = set()

    def reading(self, record: str) -> None:
        self._heartbeat.reading(record)

    def passed_over(self, record: str) -> None:
        # Each epoch comes to it again.
        if record not in self._passed:
            self._passed.add(record)
            self._events.emit("note", text=f"skipped {record}: two incarnations died at it")

    @contextmanager
    def remote(self, source: str) -> Iterator[None]:
        # A hub that fails or hangs says nothing about the record before.
        self._heartbeat.reading("")
        with self._heartbeat.during(Phase.DATA), self._waits.waiting(f"dataset {source}"):
            yield

    def retried(self, source: str, error: str) -> None:
        self._waits.news(error)
