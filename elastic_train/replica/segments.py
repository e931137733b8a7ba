"""Carries a replica's events and metrics to the controller, also while the run folder's disk is full.

The controller acts on these events, so they cannot wait for room. A line that the disk refuses goes to the *overflow*,
a file in the ReplicaActor's memory. The ReplicaActor reads both.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from elastic_train.clock import SystemClock
from elastic_train.events import EventWriter, Record, read_records
from elastic_train.line_file import LineFile
from elastic_train.replica.incarnation_spec import SegmentPaths

Offsets = tuple[int, ...]
"""Bytes read of the events and the metrics. With an overflow also its owner's pid, and the bytes read of it."""


@dataclass(frozen=True, kw_only=True)
class SegmentPart:
    """A replica's new events and metrics, and the offsets for the next read."""

    events: list[Record]
    metrics: list[Record]
    offsets: Offsets


class SegmentFile(LineFile):
    """One file of a segment. Without an ``overflow``, refused lines wait in this process."""

    def __init__(self, path: Path, overflow: str) -> None:
        super().__init__(path)
        self._overflow = overflow

    def _write(self, line: bytes) -> None:
        try:
            super()._write(line)
        except OSError:
            if not self._overflow:
                raise
            with open(self._overflow, "ab", buffering=0) as file:
                file.write(line)


class SegmentEvents(EventWriter):
    """Writes events to a ``SegmentFile``."""

    def __init__(self, path: Path, overflow: str, **context: Any) -> None:
        super().__init__(path, SystemClock(), **context)
        self._file.close()
        self._file = SegmentFile(path, overflow)


class SegmentReader:
    """Reads a segment and its overflow, in the ReplicaActor."""

    def __init__(self, paths: SegmentPaths, overflow: str) -> None:
        self._paths = paths
        self._overflow = overflow

    @property
    def end(self) -> Offsets:
        """The offsets at which nothing is left to read."""
        return _offsets(*self._paths.sizes, self._overflow_size())

    def read(self, offsets: Offsets) -> SegmentPart:
        """Return the records after ``offsets``, in the order in which they were written."""
        # An earlier ReplicaActor's overflow is gone.
        start = offsets[3] if offsets[2:3] == (os.getpid(),) else 0
        while True:
            size = self._overflow_size()
            refused, end = read_records(Path(self._overflow), start) if size > start else ([], start)
            events, events_end = read_records(self._paths.events, offsets[0])
            metrics, metrics_end = read_records(self._paths.metrics, offsets[1])
            # Otherwise a line from the disk might overtake an older one that was refused meanwhile.
            if self._overflow_size() == size:
                break
        if refused:
            events = _by_time(events + [record for record in refused if "event" in record])
            metrics = _by_time(metrics + [record for record in refused if "event" not in record])
        return SegmentPart(events=events, metrics=metrics, offsets=_offsets(events_end, metrics_end, end))

    def _overflow_size(self) -> int:
        return Path(self._overflow).stat().st_size if self._overflow else 0


def _offsets(events: int, metrics: int, overflow: int) -> Offsets:
    return (events, metrics, os.getpid(), overflow) if overflow else (events, metrics)


def _by_time(records: list[Record]) -> list[Record]:
    return sorted(records, key=lambda record: record["t"])
