"""The event log: one JSON object per line, append-only.

Metrics, summary, live view and tests read nothing else, so the log must survive the crashes that it describes. A record
is a single write, made before the writer acts. A process killed during a write leaves at worst one torn line, and the
neighbouring lines stay intact.

The log is also a control channel. From the events that it reads back, the controller drives each replica's state
machine and tracks which processes to kill and which replicas hold the state. An event can make it kill the Lighthouse.
A ReplicaActor reads the log to find fired faults and orphaned processes. So changing the order or the fields of events
changes how a run behaves.
"""

from __future__ import annotations

import copy
import json
import logging
import math
import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from elastic_train.clock import Clock
from elastic_train.event_types import EVENTS

logger = logging.getLogger(__name__)

Record = dict[str, Any]

_RESERVED = frozenset({"t", "seq", "event"})


def plain(value: Any) -> Any:
    """Convert `value` for strict JSON: NaN and infinity become null, and a type that JSON lacks becomes text."""
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else None
    if value is None or isinstance(value, (bool, int, str)):
        return value
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if isinstance(value, (set, frozenset)):
        return sorted((plain(item) for item in value), key=str)
    return str(value)


def _make_record(event: str, t: float, context: Mapping[str, Any], fields: Mapping[str, Any]) -> Record:
    if event not in EVENTS:
        raise ValueError(f"unknown event {event!r}: add it to elastic_train.event_types")
    if taken := _RESERVED & (context.keys() | fields.keys()):
        raise ValueError(f"event {event!r}: the field {min(taken)!r} is set by the log itself")
    record: Record = {"t": round(t, 6), "event": event}
    record.update({key: plain(value) for key, value in {**context, **fields}.items() if value is not None})
    return record


class LineFile:
    """An append-only file of JSON lines, safe for several writing processes and threads.

    Opening raises OSError where the file cannot be written. Later errors (a full disk) are logged once and
    swallowed: telemetry never stops training.
    """

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self.path = path
        self._fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)
        size = os.fstat(self._fd).st_size
        # A writer that was killed in mid-write left a torn line: ours must not be glued to it.
        self._torn = size > 0 and os.pread(self._fd, 1, size - 1) != b"\n"
        self._error_logged = False

    def append(self, record: Mapping[str, Any]) -> None:
        """Append one line in a single write."""
        line = json.dumps(plain(record), separators=(",", ":"), allow_nan=False).encode() + b"\n"
        if self._torn:
            line = b"\n" + line
        try:
            written = os.write(self._fd, line)
            if written < len(line):
                raise OSError(f"only {written} of {len(line)} bytes were written")
            self._torn = False
        except OSError as error:
            self._torn = True
            if not self._error_logged:
                self._error_logged = True
                logger.error("%s: cannot write, records are lost from here on: %s", self.path, error)

    def close(self) -> None:
        """Close the file; a second call does nothing."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class EventWriter:
    """Writes the events of one process into its host's segment."""

    def __init__(self, path: Path, clock: Clock, **context: Any) -> None:
        """`context` (replica, incarnation, rank) goes into every event.

        Raises OSError if `path` cannot be written.
        """
        self._file = LineFile(path)
        self._clock = clock
        self._context = context

    def emit(self, event: str, /, **fields: Any) -> Record:
        """Write one event without the fields that are None, and return it. Raise ValueError for an unknown name."""
        record = _make_record(event, self._clock.now(), self._context, fields)
        self._file.append(record)
        return record

    def bind(self, **context: Any) -> EventWriter:
        """Return a writer to the same file with additional context."""
        bound = copy.copy(self)
        bound._context = {**self._context, **context}
        return bound

    def close(self) -> None:
        """Close the file, also for every writer bound to it."""
        self._file.close()


class EventLog:
    """The controller's merged log of the run. It numbers the events and notifies its subscribers."""

    def __init__(self, path: Path, clock: Clock) -> None:
        """Open the log, continuing an existing one. Raise OSError if `path` cannot be written."""
        self._seq = max((record.get("seq", 0) for record in read_all(path)), default=0)
        self._file = LineFile(path)
        self._clock = clock
        self._subscribers: list[Callable[[Record], None]] = []
        self._lock = threading.RLock()

    def append(self, record: Mapping[str, Any]) -> Record:
        """Add an event from another process under the next `seq`, and return the numbered record."""
        with self._lock:
            self._seq += 1
            numbered = {**record, "seq": self._seq}
            self._file.append(numbered)
            for subscriber in self._subscribers:
                try:
                    subscriber(numbered)
                except Exception:
                    logger.exception("a subscriber of the event log failed on %r", numbered.get("event"))
            return numbered

    def emit(self, event: str, /, **fields: Any) -> Record:
        """Add an event of the controller itself. Raise ValueError for an unknown name."""
        return self.append(_make_record(event, self._clock.now(), {}, fields))

    def subscribe(self, callback: Callable[[Record], None]) -> None:
        """Call `callback` with every later event, in the order of `seq`, on the thread that adds it."""
        with self._lock:
            self._subscribers.append(callback)

    def close(self) -> None:
        self._file.close()


def read_records(path: Path, offset: int, limit_bytes: int = 1 << 20) -> tuple[list[Record], int]:
    """Return the complete records of `path` after byte `offset`, and the offset for the next call.

    Read about `limit_bytes`, more only if a single line is longer. Leave an unterminated last line for the next call.
    Skip a line that is not a JSON object: its writer was killed. A missing file has no records.
    """
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return [], offset
    with file:
        file.seek(offset)
        data = file.read(limit_bytes)
        while b"\n" not in data and (more := file.read(limit_bytes)):
            data += more
    whole = data[: data.rfind(b"\n") + 1]
    records: list[Record] = []
    for line in whole.split(b"\n"):
        if not line.strip():
            continue
        try:
            record = json.loads(line)
        except ValueError:
            record = None
        if isinstance(record, dict):
            records.append(record)
        else:
            logger.warning("%s: skipped a damaged line of %d bytes", path, len(line))
    return records, offset + len(whole)


def read_all(path: Path) -> list[Record]:
    """Return every complete record of `path`."""
    records: list[Record] = []
    offset = 0
    while True:
        batch, after = read_records(path, offset)
        if after == offset:
            return records
        records += batch
        offset = after
