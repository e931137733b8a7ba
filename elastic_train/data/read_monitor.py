"""The hooks through which readers report their progress, and get the records to skip.

A process has one monitor. Without one, as in scripts and tests, nothing is reported and no record is skipped.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class ReadMonitor:
    """Ignores every report. ``install`` replaces it."""

    skipped: frozenset[str] = frozenset()
    """Records to skip, by the names that ``report_reading`` gets."""
    suspects: frozenset[str] = frozenset()
    """Records at which a process has died. They are not read ahead."""

    def report_reading(self, record: str) -> None:
        """Report the record being parsed or tokenized, ``<file>, record <number>`` counted from 1; empty: none.

        Call it again with an empty name after the record, but not on an exception: the failure of the rank takes the
        record from here. It costs about a microsecond.
        """

    def note(self, text: str, topic: str = "") -> None:
        """Tell the user something about the data. The run shows one note of a topic, which by default is its text."""

    @contextmanager
    def wait_for_remote(self, source: str) -> Iterator[None]:
        """Wrap a read from a data hub. Inside, the rank counts as waiting and not as hanging."""
        yield

    def report_retry(self, source: str, error: str) -> None:
        """Report that a read inside ``wait_for_remote`` failed and will be retried."""

    @contextmanager
    def wait_for_store(self, subject: str) -> Iterator[None]:
        """As ``wait_for_remote``, for the load of a checkpoint from an object store."""
        yield

    def record_progress(self) -> None:
        """Report that a load has read another tensor."""


_installed = ReadMonitor()
_of_thread = threading.local()


def install(monitor: ReadMonitor) -> None:
    """Let all readers of this process report to ``monitor``."""
    global _installed  # noqa: PLW0603 - one for each process, as its heartbeat is
    _installed = monitor


def install_in_thread(monitor: ReadMonitor) -> None:
    """Let the readers of this thread report to ``monitor`` instead."""
    _of_thread.monitor = monitor


def current() -> ReadMonitor:
    """Return the monitor of this thread, or else that of the process."""
    return getattr(_of_thread, "monitor", _installed)


def begin_record(record: str) -> bool:
    """Report that a reader has come to a record, and return whether to read it."""
    monitor = current()
    if record in monitor.skipped:
        monitor.note(f"skipped {record}: a replica died twice at it")
        return False
    monitor.report_reading(record)
    return True
