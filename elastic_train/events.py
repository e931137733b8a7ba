"""The event log: one JSON object per line, append-only.

Metrics, summary, live view and tests read nothing else, so the log must survive the crashes that it describes. A record
is a single write, made before the writer acts. A process killed during a write leaves at worst one torn line, and the
neighbouring lines stay intact.

The log is also a control channel: ``orchestrator/control_events.py`` lists the events and fields on which the
controller acts. A ReplicaActor reads the log to find fired faults and orphaned processes. So changing the order or the
fields of events changes how a run behaves.
"""

from __future__ import annotations

import codecs
import contextlib
import copy
import json
import logging
import math
import os
import re
import reprlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

from elastic_train import runtime
from elastic_train.clock import Clock
from elastic_train.event_types import EVENTS, REPLICA_LIMIT
from elastic_train.storage.line_file import LineFile, Lines, to_json_value
from elastic_train.storage.optional_file import read_or_empty

logger = logging.getLogger(__name__)

Record = dict[str, Any]

_RESERVED = frozenset({"t", "seq", "event"})

LINE_LIMIT = 4 << 20
"""Bytes of a line that is read."""
_MAX_SKIPS_LOGGED = 5
"""Skipped lines that one read logs singly."""
_SURROGATE = re.compile("[\ud800-\udfff]")


def _make_record(event: str, t: float, context: Mapping[str, Any], fields: Mapping[str, Any]) -> Record:
    if event not in EVENTS:
        raise ValueError(f"unknown event {event!r}: add it to elastic_train.event_types")
    if reserved := _RESERVED & (context.keys() | fields.keys()):
        raise ValueError(f"event {event!r}: the field {min(reserved)!r} is set by the log itself")
    record: Record = {"t": round(t, 6), "event": event}
    record.update({key: to_json_value(value) for key, value in {**context, **fields}.items() if value is not None})
    return record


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
        """Write one event without the fields that are None, and return it. Raise ValueError for an unknown name.

        Any event may have the field ``once=(topic, outer_step)``, if all replicas write it: see `OnceFilter`.
        """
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


class OnceFilter:
    """Keeps the first of the reports that every replica writes, so that none depends on one replica's survival.

    Such an event has the field ``once``: its topic and its outer step. A filter serves one run attempt, because a
    restore repeats outer steps.
    """

    def __init__(self) -> None:
        self._highest: dict[str, int] = {}

    def admit(self, event: Record) -> Record | None:
        """Return the event without ``once``; None if its topic was admitted at that outer step or a later one."""
        match event.get("once"):
            case None:
                return event
            case [str(topic), int(outer_step)]:
                if topic in self._highest and outer_step <= self._highest[topic]:
                    return None
                self._highest[topic] = outer_step
        return {name: value for name, value in event.items() if name != "once"}


class EventLog:
    """The controller's merged log of the run. It numbers the events and notifies its subscribers."""

    def __init__(self, path: Path, clock: Clock, file: Lines | None = None) -> None:
        """Open the log, continuing an existing one. Raise OSError if `path` cannot be written.

        Args:
            file: what appends to `path`; None: this process.
        """
        self._seq: int = max((record["seq"] for record in each_record(path) if _is_count(record.get("seq"))), default=0)
        self._file = file or LineFile(path)
        self._clock = clock
        self._subscribers: list[Callable[[Record], None]] = []
        self._lock = runtime.RLock()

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

    def emit(self, event: str, t: float | None = None, /, **fields: Any) -> Record:
        """Add an event of the controller itself, at unix time `t` or now. Raise ValueError for an unknown name."""
        return self.append(_make_record(event, self._clock.now() if t is None else t, {}, fields))

    def subscribe(self, callback: Callable[[Record], None]) -> None:
        """Call `callback` with every later event, in the order of `seq`, on the thread that adds it."""
        with self._lock:
            self._subscribers.append(callback)

    def close(self) -> None:
        self._file.close()


def read_records(path: Path, offset: int, limit_bytes: int = 1 << 20) -> tuple[list[Record], int]:
    """Return the complete records of `path` after byte `offset`, and the offset for the next call.

    Read about `limit_bytes`. A last line without a line end counts if it is a whole JSON object; otherwise the next
    call reads it again. Skip a line that is too long or not a JSON object, with a warning. A missing file has no
    records. The records of a run's events.jsonl and metrics.jsonl are checked too: see `FIELD_CHECKS`.
    """
    records, offset = _read_piece(path, offset, limit_bytes)
    return [record for record, _ in records], offset


def _read_piece(path: Path, offset: int, limit_bytes: int = 1 << 20) -> tuple[list[tuple[Record, int]], int]:
    """Return `read_records`, with the offset after each record."""
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return [], offset
    records: list[tuple[Record, int]] = []
    required = _REQUIRED.get(path.name)
    skipped: list[str] = []
    with file:
        file.seek(offset)
        stop = offset + limit_bytes
        while offset < stop and (line := file.readline(LINE_LIMIT + 1)):
            if offset == 0 and line.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
                logger.warning("%s is saved as UTF-16, and is not read: save it as UTF-8", path)
                return [], file.seek(0, os.SEEK_END)
            try:
                if len(line) > LINE_LIMIT:
                    _skip_line(file, line)
                    raise ValueError(f"it has more than {LINE_LIMIT} bytes")
                # A host that crashed may leave zeros where its last lines were.
                if content := line.removeprefix(codecs.BOM_UTF8).strip(b"\0 \t\r\n"):
                    records.append((_validate(_parse(content), required), offset + len(line)))
            except ValueError as error:
                if len(line) <= LINE_LIMIT and not line.endswith(b"\n"):
                    break
                skipped.append(f"the line at byte {offset}: {error}")
            offset = file.tell()
    for reason in skipped[:_MAX_SKIPS_LOGGED]:
        logger.warning("%s: skipped %s", path, reason)
    if len(skipped) > _MAX_SKIPS_LOGGED:
        logger.warning("%s: skipped %d more lines before byte %d", path, len(skipped) - _MAX_SKIPS_LOGGED, offset)
    return records, offset


def records_after(path: Path, offset: int) -> Iterator[tuple[Record | None, int]]:
    """Yield every complete record after a byte, with the offset after it; None for lines at the end that are skipped.

    Only a piece of the file is in memory at a time.
    """
    end = offset
    while True:
        records, after = _read_piece(path, offset)
        if after == offset:
            break
        yield from records
        offset, end = after, records[-1][1] if records else end
    if offset > end:
        yield None, offset


def each_record(path: Path) -> Iterator[Record]:
    """Yield every complete record of `path`. Only a piece of the file is in memory at a time."""
    return (record for record, _ in records_after(path, 0) if record is not None)


def read_all(path: Path) -> list[Record]:
    """Return every complete record of `path`."""
    return list(each_record(path))


def last_events(path: Path, limit_bytes: int) -> Iterator[Record]:
    """Yield the whole and valid events in the last `limit_bytes` of a file; none if it cannot be read."""
    for line in read_or_empty(path, last_bytes=limit_bytes).splitlines():
        with contextlib.suppress(ValueError):
            yield _validate(_parse(line), _REQUIRED["events.jsonl"])


def _skip_line(file: BinaryIO, piece: bytes) -> None:
    while piece and not piece.endswith(b"\n"):
        piece = file.readline(LINE_LIMIT)


def _parse(line: bytes) -> Record:
    """Raises ValueError."""
    try:
        record = json.loads(line.decode(errors="replace"))
    except (ValueError, RecursionError):
        record = None
    if not isinstance(record, dict):
        raise ValueError("it is not a JSON object")
    return record


def _validate(record: Record, required: tuple[str, ...] | None) -> Record:
    """Return a record whose known fields all have usable values. Raises ValueError.

    Args:
        required: the fields that it must have. None: the file is no log of a run, so any record is valid.
    """
    if required is None:
        return record
    checked: Record = {}
    for name, value in record.items():
        if value is None or (isinstance(value, float) and not math.isfinite(value)):
            # Null says that a measure was not finite. Of any other field it says that the value is unknown.
            if name in _MEASURES:
                checked[name] = None
        elif (check := FIELD_CHECKS.get(name)) is None or check(value):
            checked[name] = _encodable(value) if check is not None and type(value) in (str, list) else value
        elif check(converted := _as_integers(value)):
            checked[name] = converted
        else:
            raise ValueError(f"its {name} cannot be {reprlib.repr(value)}")
    if missing := [name for name in required if name not in checked]:
        raise ValueError(f"it has no {missing[0]}")
    # The one name with two meanings: a count in run_started, slots in run_restored.
    if "replicas" in checked and isinstance(checked["replicas"], list) == (checked.get("event") == "run_started"):
        raise ValueError(f"its replicas cannot be {reprlib.repr(checked['replicas'])}")
    return checked


def _as_integers(value: Any) -> Any:
    """Convert 3.0 to 3, also in a list. pandas writes the whole numbers of a column with gaps like that."""
    items = value if isinstance(value, list) else [value]
    converted = [int(item) if isinstance(item, float) and item.is_integer() else item for item in items]
    return converted if isinstance(value, list) else converted[0]


def _encodable(value: Any) -> Any:
    """Replace halves of surrogate pairs, which no console or page can encode."""
    if isinstance(value, list):
        return [item if type(item) is int else _encodable(item) for item in value]
    return _SURROGATE.sub("\ufffd", value) if isinstance(value, str) and not value.isascii() else value


Check = Callable[[Any], bool]


def _integer(least: int, most: int) -> Check:
    return lambda value: type(value) is int and least <= value <= most


def _number(least: float, most: float) -> Check:
    return lambda value: type(value) in (int, float) and least <= value <= most


def _list_of(check: Check) -> Check:
    return lambda value: isinstance(value, list) and all(map(check, value))


def _is_text(value: Any) -> bool:
    return isinstance(value, str)


def _is_bytes_by_slot(value: Any) -> bool:
    return isinstance(value, dict) and all(map(_is_count, value.values()))


def _is_loss_point(value: Any) -> bool:
    if not isinstance(value, dict) or not {"outer_step", "inner_step", "loss"} <= value.keys():
        return False
    known = {name: figure for name, figure in value.items() if name in _LOSS_POINT_FIELDS}
    return all(FIELD_CHECKS[name](figure) or (name, figure) == ("loss", None) for name, figure in known.items())


def _is_source(value: Any) -> bool:
    if not isinstance(value, dict) or not _is_text(value.get("name")):
        return False
    return all(value.get(name) is None or FIELD_CHECKS[name](value[name]) for name in _SOURCE_FIELDS)


_SOURCE_FIELDS = ("tokens", "epochs", "planned_epochs", "loss")


def _is_troubled_host(value: object) -> bool:
    if not (isinstance(value, dict) and isinstance(value.get("failures"), dict)):
        return False
    return _is_text(value.get("host")) and all(map(_is_count, [value.get("slow"), *value["failures"].values()]))


_LOSS_POINT_FIELDS = (
    "outer_step",
    "inner_step",
    "loss",
    "tokens",
    "held_out_tokens",
    "held_out_key",
    "mixture",
    "sources",
)
_is_count = _integer(0, 2**63 - 1)
_is_slot = _integer(0, REPLICA_LIMIT - 1)
_is_time = _number(0, 1e10)
_MEASURES = ("loss", "usual_loss", "grad_norm", "lr", "tps", "step_tps", "usual_tps", "tflops", "mfu")
_REQUIRED = {"events.jsonl": ("t", "event"), "metrics.jsonl": ("t", "replica", "step")}

_NAMES_BY_CHECK: Mapping[Check, str] = {
    _is_time: "t",
    _list_of(_is_time): "created",
    # The clocks of two hosts differ, so a duration may be negative.
    _number(-1e10, 1e10): " ".join({name for kind in EVENTS.values() for name in kind.fields if name.endswith("_s")}),
    # The range of float32.
    _number(-3.5e38, 3.5e38): " ".join(_MEASURES),
    # A finite update may have a norm beyond the range of float32.
    _number(0, math.inf): "norm usual_norm margin",
    _is_count: "seq slowest_rank first_rank pid restarts live steps tokens tokens_before all_tokens bytes step_tokens "
    "held_out_tokens parameters failures drains fences spikes splits serial revision number tokens_to_come "
    "trained_parameters samples",
    _number(0, 1e30): "accelerator_memory_used_bytes accelerator_memory_limit_bytes host_memory_used_bytes "
    "host_memory_limit_bytes host_load_ratio disk_free_bytes disk_size_bytes",
    # -1: there is none yet. A replica that never got hosts fails as incarnation -1.
    _integer(-1, 2**63 - 1): "incarnation rank donor quorum_id attempt step inner_step outer_step",
    _integer(1, 2**63 - 1): "total_bytes procs_per_replica commits batch_size accumulate repeat stage",
    _list_of(_is_count): "pids writer",
    _list_of(_list_of(_is_count)): "sync_every_by_step",
    lambda value: isinstance(value, dict): "settings figures",
    _is_bytes_by_slot: "donor_bytes",
    _is_slot: "replica lost_with",
    _list_of(_is_slot): "participants donors rank_donors peers late leaving",
    lambda value: _integer(1, REPLICA_LIMIT)(value) or _list_of(_is_slot)(value): "replicas",
    lambda value: isinstance(value, bool): "standby out_of_memory resumable cached ok goes_back",
    _is_text: "event name run_dir text address cause signal error path request kind status from to traceback stacks "
    "host record what reason level outcome source point spec config_digest anchor_hash state_hash checkpoint "
    "data_digest "
    "model data weights held_out_data held_out_key mixture archive device version hardware than unit script",
    _list_of(_is_troubled_host): "troubled_hosts",
    _list_of(_is_loss_point): "evaluations intervals",
    _list_of(_is_source): "sources",
    _number(0, 2**63): "epochs planned_epochs",
    _list_of(_is_text): "hosts peer_hosts hashes rank_hashes",
}

FIELD_CHECKS: Mapping[str, Check] = {name: check for check, names in _NAMES_BY_CHECK.items() for name in names.split()}
"""By the name of a field of an event or a metrics record: whether readers can compute with a value.

A record with any other value is skipped. Fields that a later version adds pass unchecked.
"""
