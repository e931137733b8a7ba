"""Shows in the checkpoint folder that orphans still hold a commit: nothing else connects them with the next controller.

Each slot's orphan rewrites a small file of its own, as some stores allow only one change of an object a second. A
controller that would go on from the folder waits until all stand still.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from elastic_train.clock import Clock
from elastic_train.replica.checkpoint.storage import writes_under_way
from elastic_train.replica.checkpoint.unfinished import PULSE_S, SLOW_READS_ALLOWED, Pulse
from elastic_train.storage.store_path import Location, StoreRefused

POLL_S = 0.5
NOTICE_S = 3.0
"""From the moment that a rank is an orphan until its mark is in the checkpoint folder."""

_PREFIX, _SUFFIX = ".orphans", ".alive"
"""The orphans of earlier releases share one file, with nothing between these."""
_UNREADABLE = object()
_DEAD_AFTER_S = 4 * PULSE_S
"""After so long without a change, the file is one that dead processes have left."""


class PulseWatch:
    """Tells whether a value that living processes keep changing is alive. Poll it every ``POLL_S``."""

    def __init__(self, read: Callable[[], object], clock: Clock, *, absent_s: float = 0.0) -> None:
        """
        Args:
            read: returns the value, or None if there is none.
            absent_s: how long a value that was there may be missing.
        """
        self._read = read
        self._clock = clock
        self._absent_s = absent_s
        self._value: object = None
        self._changed_at: float | None = None
        self._has_read = False
        self._slow_reads = 0
        self.has_changed = False
        """Whether a change was seen. The first value may be one that dead processes have left."""

    @property
    def lacks_room(self) -> bool:
        """Whether the value is a pulse that its disk has refused, which leaves only zeros."""
        return isinstance(self._value, bytes) and self._value.startswith(b"\0")

    def poll_alive(self) -> bool:
        began = self._clock.monotonic()
        try:
            value = self._read()
        except (OSError, StoreRefused):
            value = _UNREADABLE
        now = self._clock.monotonic()
        self.has_changed |= self._has_read and value != self._value
        if value != self._value:
            self._changed_at, self._slow_reads = now, 0
        elif now - began > PULSE_S and self._slow_reads < SLOW_READS_ALLOWED:
            # A stall that held this read up has held up the writers too.
            self._changed_at, self._slow_reads = now, self._slow_reads + 1
        self._value, self._has_read = value, True
        return self._changed_at is not None and now - self._changed_at < (
            self._absent_s if value is None else _DEAD_AFTER_S
        )


def orphan_mark(folder: Location, slot: int) -> Pulse:
    """Return the pulse of an orphan."""
    return Pulse(folder / f"{_PREFIX}-{slot}{_SUFFIX}", PULSE_S)


def watch_orphans(folder: Location, clock: Clock) -> PulseWatch:
    """Return a watch that is alive while orphans may still write into ``folder``."""
    # An orphan that ends may remove a file that another one shares, and writes again.
    return PulseWatch(partial(_mark_in, folder), clock, absent_s=1.5 * PULSE_S)


def watch_writes(folder: Location, clock: Clock) -> PulseWatch:
    """Return a watch that is alive while a replica writes a checkpoint into ``folder``."""
    return PulseWatch(partial(writes_under_way, folder), clock)


def _mark_in(folder: Location) -> bytes | None:
    """Return all marks as one. Those that a full disk has refused come first."""
    marks = []
    with suppress(FileNotFoundError, NotADirectoryError):
        for path in folder.iterdir():
            if path.name.startswith(_PREFIX) and path.name.endswith(_SUFFIX):
                with suppress(FileNotFoundError):
                    marks.append(path.read_bytes())
    return b"".join(sorted(marks)) if marks else None
