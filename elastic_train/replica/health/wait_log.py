"""Logs a wait for something outside the replica, once it has lasted some seconds.

``RankMonitor`` forwards the waits and records of a rank's data layer to the event log and the heartbeat.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from elastic_train import runtime
from elastic_train.clock import Clock
from elastic_train.data.read_monitor import ReadMonitor
from elastic_train.events import EventWriter
from elastic_train.replica.health.heartbeat import Heartbeat, Phase

_LOG_AFTER_S = 5.0
_UPDATE_EVERY_S = 30.0
_POLL_S = 0.5
_PAUSED_S = 3.0


@dataclass(kw_only=True)
class _Wait:
    """One wait, and its last logged state."""

    subject: str
    began: float
    explain: Callable[[], str] | None
    reason: str = ""
    logged_at: float | None = None
    logged_reason: str = ""


class WaitLog:
    """Writes ``wait_started`` and ``wait_ended`` for one thread.

    That thread is blocked, so a second one polls the duration. It starts with the first wait.
    """

    def __init__(self, events: EventWriter, clock: Clock) -> None:
        self._events = events
        self._clock = clock
        self._lock = runtime.Lock()
        self._wait: _Wait | None = None
        self._watch: runtime.Thread | None = None

    @contextmanager
    def waiting(self, subject: str) -> Iterator[None]:
        """Wrap a wait for ``subject``. A nested wait counts as part of the outer one."""
        if self._wait is not None:
            yield
            return
        self.begin(subject)
        try:
            yield
        finally:
            self.end()

    def begin(self, subject: str, explain: Callable[[], str] | None = None) -> None:
        """Begin a wait for ``subject``, unless one is in progress.

        Args:
            explain: returns the reason. It is called once, in another thread, if the wait lasts long enough.
        """
        with self._lock:
            self._wait = self._wait or _Wait(subject=subject, began=self._clock.monotonic(), explain=explain)
            if self._watch is None:
                self._watch = runtime.Thread(target=self._poll_forever, name="waits", daemon=True)
                self._watch.start()

    def set_reason(self, reason: str) -> None:
        """Update the reason or progress of the current wait."""
        with self._lock:
            if self._wait is not None:
                self._wait.reason = reason

    def poll(self, since_last_s: float = _POLL_S) -> None:
        """Log the current wait if an event is due, ``since_last_s`` after the previous call."""
        wait = self._wait
        if wait is not None and wait.logged_at is None and since_last_s > _PAUSED_S:
            # This process was paused itself. Counted as a wait, that time would be blamed on others.
            wait.began = self._clock.monotonic()
        if wait is None or self._clock.monotonic() - wait.began < _LOG_AFTER_S:
            return
        if wait.explain is not None and wait.logged_at is None:
            # Outside the lock: it may use the network.
            wait.reason = wait.explain()
        with self._lock:
            now = self._clock.monotonic()
            if wait is not self._wait:
                return
            if wait.logged_at is not None:
                is_new = wait.reason != wait.logged_reason
                if not is_new or (wait.logged_reason and now - wait.logged_at < _UPDATE_EVERY_S):
                    return
            wait.logged_at, wait.logged_reason = now, wait.reason
            self._events.emit(
                "wait_started", what=wait.subject, reason=wait.reason, waited_s=round(now - wait.began, 3)
            )

    def end(self) -> None:
        """End the present wait, if there is one."""
        with self._lock:
            wait, self._wait = self._wait, None
            if wait is not None and wait.logged_at is not None:
                duration_s = round(self._clock.monotonic() - wait.began, 3)
                self._events.emit("wait_ended", what=wait.subject, duration_s=duration_s)

    def _poll_forever(self) -> None:
        pause = runtime.Event()
        while True:
            before = runtime.monotonic()
            pause.wait(_POLL_S)
            self.poll(runtime.monotonic() - before)


class RankMonitor(ReadMonitor):
    """The read monitor of one rank of one incarnation. Only the training thread may call ``remote``."""

    def __init__(
        self,
        heartbeat: Heartbeat,
        events: EventWriter,
        clock: Clock,
        skipped: frozenset[str],
        suspects: frozenset[str] = frozenset(),
    ) -> None:
        self.skipped = skipped
        self.suspects = suspects
        self._heartbeat = heartbeat
        self._events = events
        self._waits = WaitLog(events, clock)
        self._notes: set[str] = set()
        self._blames_records = True

    def report_reading(self, record: str) -> None:
        self._heartbeat.set_data_record(record if self._blames_records else "")

    def acquit_records(self) -> None:
        """Blame no record from now on: a fault has been injected."""
        self._blames_records = False
        self._heartbeat.set_data_record("")

    def note(self, text: str, topic: str = "") -> None:
        # Each epoch repeats it. The controller drops the copies of the other ranks.
        if text not in self._notes:
            self._notes.add(text)
            self._events.emit("note", text=text, once=[topic or text, 0])

    @contextmanager
    def wait_for_remote(self, source: str) -> Iterator[None]:
        # Do not blame the previous record for a hub that fails or hangs.
        self._heartbeat.set_data_record("")
        with self.wait_for_store(f"dataset {source}"):
            yield

    @contextmanager
    def wait_for_store(self, subject: str) -> Iterator[None]:
        with self._heartbeat.during(Phase.DATA), self._waits.waiting(subject):
            yield

    def record_progress(self) -> None:
        self._heartbeat.record_progress(self._heartbeat.sample().phase)

    def report_retry(self, source: str, error: str) -> None:
        self._waits.set_reason(error)
