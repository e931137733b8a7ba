"""What a rank reports while it reads data, and which records it skips: the data layer's view of its supervision.

A process has one monitor. Without one, as in scripts and tests, nothing is reported and no record is skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class ReadMonitor:
    """Ignores every report. ``install`` puts another one in its place."""

    skipped: frozenset[str] = frozenset()
    """Records to skip, by the names that ``reading`` gets."""

    def reading(self, record: str) -> None:
        """The reader parses or tokenizes this record, ``<file>, record <number>`` counted from 1; empty: none.

        Call it again with an empty name after the record, but not on an exception: the failure of the rank takes the
        record from here. It costs about a microsecond.
        """

    def passed_over(self, record: str) -> None:
        """The reader came to a record of ``skipped`` and goes on behind it."""

    @contextmanager
    def remote(self, source: str) -> Iterator[None]:
        """Wrap a read from a data hub. Inside, the rank counts as waiting and not as hanging."""
        yield

    def retried(self, source: str, error: str) -> None:
        """A read inside ``remote`` failed and is tried again."""


_installed = ReadMonitor()


def install(monitor: ReadMonitor) -> None:
    """Let all readers of this process report to ``monitor``."""
    global _installed  # noqa: PLW0603 - one for each process, as its beacon is
    _installed = monitor


def current() -> ReadMonitor:
    """Return the monitor of this process."""
    return _installed
