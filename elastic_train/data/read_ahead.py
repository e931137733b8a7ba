"""Runs an iterator ahead of its user, in a thread. The tokenizer releases the GIL, so training goes on meanwhile."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar

from elastic_train.data import read_monitor

T = TypeVar("T")

_CLOSE_S = 2.0


class ReadAhead(Generic[T]):
    """Holds up to ``depth`` items ready. The thread ends whenever it has that many, and one at most runs at a time."""

    def __init__(self, depth: int) -> None:
        self._depth = depth
        self._changed = threading.Condition()
        self._items: Iterator[T] | None = None
        self._ready: deque[T | BaseException] = deque()
        self._is_reading = False
        self._is_wanted = False
        self._monitor = _ThreadMonitor(self._changed, self._wait_until_wanted)

    def follow(self, items: Iterator[T] | None) -> None:
        """Drop what is ready, and read these endless items from the next ``take`` on. It does not block."""
        with self._changed:
            self._items = items
            self._ready.clear()

    def take(self) -> T:
        """Return the next item. What the iterator raised in its place is raised here; ``follow`` another then."""
        with self._changed:
            self._is_wanted = True
            self._changed.notify_all()
            while not self._ready:
                self._start()
                if self._monitor.awaited:
                    self._wait_for_hub()
                else:
                    self._changed.wait()
            item, self._is_wanted = self._ready.popleft(), False
            # Refill by halves, so that a thread does not start for every item.
            if 2 * len(self._ready) <= self._depth:
                self._start()
        if isinstance(item, BaseException):
            raise item
        return item

    def close(self) -> None:
        """Stop reading. A thread inside the tokenizer would abort the interpreter's end, so wait a little for it."""
        self.follow(None)
        with self._changed:
            self._changed.wait_for(lambda: not self._is_reading or self._monitor.awaited, _CLOSE_S)

    def _start(self) -> None:
        if not self._is_reading and self._items is not None:
            self._is_reading = True
            threading.Thread(target=self._read, name="read ahead", daemon=True).start()

    def _read(self) -> None:
        read_monitor.install_in_thread(self._monitor)
        while (items := self._continue_or_stop()) is not None:
            item: T | BaseException
            try:
                item = next(items)
            except BaseException as error:  # A panic of the tokenizer is no Exception.
                item = error
            with self._changed:
                if items is self._items:
                    self._ready.append(item)
                    self._items = None if isinstance(item, BaseException) else items
                    self._changed.notify_all()

    def _continue_or_stop(self) -> Iterator[T] | None:
        with self._changed:
            if self._items is not None and len(self._ready) < self._depth:
                return self._items
            self._is_reading = False
            self._changed.notify_all()
            return None

    def _wait_until_wanted(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._is_wanted and not self._ready)

    def _wait_for_hub(self) -> None:
        """Count as waiting for a data hub as long as the thread does."""
        monitor, hub, reported_error = read_monitor.current(), self._monitor.awaited, ""
        with monitor.wait_for_remote(hub):
            while self._monitor.awaited and not self._ready:
                if self._monitor.error != reported_error:
                    monitor.report_retry(hub, reported_error := self._monitor.error)
                self._changed.wait()


class _ThreadMonitor(read_monitor.ReadMonitor):
    """Passes on the records that the thread reads. Its waits are the rank's only while the rank waits for it."""

    def __init__(self, changed: threading.Condition, wait_until_wanted: Callable[[], None]) -> None:
        self._changed = changed
        self._wait_until_wanted = wait_until_wanted
        self._process_monitor = read_monitor.current()
        self.skipped = self._process_monitor.skipped
        self.awaited = ""
        """The hub that the thread waits for; empty: none."""
        self.error = ""
        """Why that hub has failed last."""

    def report_reading(self, record: str) -> None:
        if record in self._process_monitor.suspects:
            # The step may have caused the first death. It does not compute now, so a second one is the record's fault.
            self._process_monitor.report_reading("")
            self._wait_until_wanted()
        self._process_monitor.report_reading(record)

    def note(self, text: str, topic: str = "") -> None:
        self._process_monitor.note(text, topic)

    @contextmanager
    def wait_for_remote(self, source: str) -> Iterator[None]:
        self._process_monitor.report_reading("")
        outer = self.awaited
        self._set_awaited(source, "")
        try:
            yield
        finally:
            self._set_awaited(outer, "")

    def report_retry(self, source: str, error: str) -> None:
        self._set_awaited(source, error)

    def _set_awaited(self, awaited: str, error: str) -> None:
        with self._changed:
            self.awaited, self.error = awaited, error
            self._changed.notify_all()
