"""Converts part of a dataset's files to Arrow. Also the main program of the conversion workers.

A worker reads one JSON request per line from standard input, and writes one result line for each, after any lines of
progress. It never outlives its parent.
"""

from __future__ import annotations

import json
import os
import re
import select
import sys
import threading
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.conversations import conversations_in, read_conversations
from elastic_train.data.files.formats import TABLES
from elastic_train.data.files.parquet_and_arrow import read_table
from elastic_train.data.files.ranges import location_of, report_waits
from elastic_train.data.files.text_json_and_csv import Record, json_line_cells, texts_of_cells
from elastic_train.data.selection import TEXT_COLUMN, Selection
from elastic_train.data.sources import read_records
from elastic_train.storage.atomic_file import flush
from elastic_train.storage.store_path import Location, StoreRefused

SCHEMA = pa.schema([(TEXT_COLUMN, pa.string()), ("file", pa.int32()), ("record", pa.int64())])
"""A document, the number of its file in the dataset's list, and its record there, counted from 1."""

_Document = tuple[int, int, str]
"""File, record and text. A plain tuple, for the same reason as ``Record``."""

_BATCH_ROWS = 4096
_BATCH_CHARS = 1 << 24
_MOST_BYTES = (1 << 31) - 1
"""Limit of one Arrow string."""
_SURROGATE = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True, kw_only=True)
class ConversionPart:
    """A unit of conversion: several files, or a range of lines of a large one."""

    kind: str
    first: int
    """Number of the first file."""
    paths: tuple[str, ...]
    size: int
    """Bytes of the source."""
    start: int = 0
    stop: int | None = None
    """Where its lines begin and end, if it is JSON Lines of one file; None: at the end of the file."""
    lines_before: int = 0
    column: str = TEXT_COLUMN
    section: str = "training"
    is_chat: bool = False
    """Whether the column holds conversations. Each is stored as the JSON text of its messages."""

    @property
    def selection(self) -> Selection:
        """Return the column to read, and the section that errors name."""
        return Selection(section=self.section, column=self.column)


@dataclass(frozen=True, kw_only=True)
class Converted:
    """The result of converting a part."""

    documents: int
    text_bytes: int
    mended: int
    """Characters, or in tables texts, that no UTF-8 can hold and that were replaced."""


def convert(part: ConversionPart, target: Path) -> Converted:
    """Write the documents of a part to an Arrow stream.

    Raises:
        EnvironmentProblem: a record cannot be read; the message names it.
        OSError: a file cannot be read, or the target cannot be written.
    """
    documents = text_bytes = mended = 0
    batches = _table_batches if part.kind in TABLES and not part.is_chat else _text_batches
    with pa.OSFile(str(target), "wb") as file, pa.ipc.new_stream(file, SCHEMA) as stream:
        for batch, replaced in batches(part):
            stream.write_batch(batch)
            documents += batch.num_rows
            text_bytes += pc.sum(pc.binary_length(batch.column(0))).as_py()
            mended += replaced
    flush(target)
    return Converted(documents=documents, text_bytes=text_bytes, mended=mended)


def _text_batches(part: ConversionPart) -> Iterator[tuple[pa.RecordBatch, int]]:
    """Put the documents of many small files into one batch: each costs time again whenever the dataset is opened."""
    for group in _grouped(_documents(part)):
        files, numbers, texts = zip(*group, strict=True)
        mended = 0
        try:
            column = pa.array(texts, pa.string())
        except UnicodeEncodeError:
            # Texts that were cut by length may end in the middle of a character beyond the 16-bit range.
            pairs = [_SURROGATE.subn("\ufffd", text) for text in texts]
            mended = sum(count for _, count in pairs)
            column = pa.array([text for text, _ in pairs], pa.string())
        if isinstance(column, pa.ChunkedArray):
            _, longest = max((len(text), index) for index, text in enumerate(texts))
            raise _too_long(location_of(part.paths[files[longest] - part.first]), numbers[longest])
        yield (
            pa.record_batch([column, pa.array(files, pa.int32()), pa.array(numbers, pa.int64())], schema=SCHEMA),
            mended,
        )


def _documents(part: ConversionPart) -> Iterator[_Document]:
    for file, path in enumerate(map(location_of, part.paths), start=part.first):
        for number, text in _records(part, path):
            yield file, number, text


def _records(part: ConversionPart, path: Location) -> Iterator[Record]:
    if part.start or part.stop is not None:
        cells = json_line_cells(path, part.selection, part.start, part.stop, part.lines_before)
        return conversations_in(path, cells) if part.is_chat else texts_of_cells(path, cells, part.selection)
    return (read_conversations if part.is_chat else read_records)(path, part.kind, part.selection)


def _grouped(documents: Iterable[_Document]) -> Iterator[list[_Document]]:
    group: list[_Document] = []
    size = 0
    for document in documents:
        _, _, text = document
        length = len(text)
        if group and (len(group) >= _BATCH_ROWS or size + length > _BATCH_CHARS):
            yield group
            group, size = [], 0
        group.append(document)
        size += length
    if group:
        yield group


def _table_batches(part: ConversionPart) -> Iterator[tuple[pa.RecordBatch, int]]:
    for file, path in enumerate(map(location_of, part.paths), start=part.first):
        record = 1
        for texts, mended in read_table(path, part.kind, part.selection, _BATCH_ROWS):
            for index, piece in enumerate(_within_limit(texts)):
                if not len(piece):
                    raise _too_long(path, record)
                files = pa.repeat(pa.scalar(file, pa.int32()), len(piece))
                records = pa.array(range(record, record + len(piece)), pa.int64())
                yield pa.record_batch([piece.cast(pa.string()), files, records], schema=SCHEMA), 0 if index else mended
                record += len(piece)


def _within_limit(texts: pa.Array) -> Iterator[pa.Array]:
    """Divide texts so that each part fits an Arrow string column. An empty part stands for a text that is too long."""
    if texts.nbytes <= _MOST_BYTES:
        yield texts
    elif len(texts) == 1:
        yield texts[:0]
    else:
        half = len(texts) // 2
        yield from _within_limit(texts[:half])
        yield from _within_limit(texts[half:])


def _too_long(path: Location, record: int) -> EnvironmentProblem:
    return EnvironmentProblem(f"{path}, record {record} has a text of 2 GiB or more: divide it")


def serve_request(line: str) -> dict[str, Any]:
    """Run the conversion request in a line, and return its result or error."""
    request = json.loads(line)
    try:
        return asdict(convert(ConversionPart(**request["part"]), Path(request["target"])))
    except (EnvironmentProblem, StoreRefused) as problem:
        return {"problem": str(problem)}
    except OSError as error:
        return {"errno": error.errno, "strerror": error.strerror, "filename": error.filename}


def main() -> None:
    """Serve until standard input ends."""
    threading.Thread(target=_end_with_parent, daemon=True).start()
    with report_waits(lambda text: _send_reply({"progress": text})):
        for line in iter(sys.stdin.readline, ""):
            _send_reply(serve_request(line))


def _end_with_parent() -> None:
    """A part may wait for its store for ever. The output's pipe reports an error once its reader is gone."""
    poll = select.poll()
    poll.register(1, 0)
    poll.poll()
    os._exit(1)


def _send_reply(reply: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(reply) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
