"""Converts part of a dataset's files to Arrow. ``arrow_conversion`` calls it in one helper process for each core."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.formats import TABLES
from elastic_train.data.files.ranges import location_of, report_waits
from elastic_train.data.files.records import RecordReader
from elastic_train.data.files.text_json_and_csv import json_line_cells
from elastic_train.data.selection import TEXT_COLUMN
from elastic_train.data.sources import Source
from elastic_train.helper_process import Parent
from elastic_train.storage.atomic_file import flush
from elastic_train.storage.store_path import Location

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

    first: int
    """Number of the first file."""
    paths: tuple[str, ...]
    size: int
    """Bytes of the source."""
    start: int = 0
    stop: int | None = None
    """Where its lines begin and end, if it is JSON Lines of one file; None: at the end of the file."""
    lines_before: int = 0


@dataclass(frozen=True, kw_only=True)
class Converted:
    """The result of converting a part."""

    documents: int
    text_bytes: int
    mended: int
    """Characters, or in tables texts, that no UTF-8 can hold and that were replaced."""
    findings: dict[str, Any]
    """From ``FindingCounts.to_json``."""


def convert(source: Source, part: ConversionPart, target: Path) -> Converted:
    """Write the documents of a part to an Arrow stream.

    Raises:
        EnvironmentProblem: a record cannot be read; the message names it.
        OSError: a file cannot be read, or the target cannot be written.
    """
    documents = text_bytes = mended = 0
    reader = source.reader()
    is_table = source.kind in TABLES and not source.is_chat
    batches = _table_batches(reader, part) if is_table else _text_batches(part, _documents(source, reader, part))
    with pa.OSFile(str(target), "wb") as file, pa.ipc.new_stream(file, SCHEMA) as stream:
        for batch, replaced in batches:
            stream.write_batch(batch)
            documents += batch.num_rows
            text_bytes += pc.sum(pc.binary_length(batch.column(0))).as_py()
            mended += replaced
    flush(target)
    return Converted(documents=documents, text_bytes=text_bytes, mended=mended, findings=reader.findings.to_json())


def _text_batches(part: ConversionPart, documents: Iterable[_Document]) -> Iterator[tuple[pa.RecordBatch, int]]:
    """Put the documents of many small files into one batch: each costs time again whenever the dataset is opened."""
    for group in _grouped(documents):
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


def _documents(source: Source, reader: RecordReader, part: ConversionPart) -> Iterator[_Document]:
    for file, path in enumerate(map(location_of, part.paths), start=part.first):
        is_range = part.start or part.stop is not None
        cells = json_line_cells(path, source.selection, part.start, part.stop, part.lines_before) if is_range else None
        for number, text in reader.documents(path, cells):
            yield file, number, text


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


def _table_batches(reader: RecordReader, part: ConversionPart) -> Iterator[tuple[pa.RecordBatch, int]]:
    for file, path in enumerate(map(location_of, part.paths), start=part.first):
        record = 1
        for texts, mended in reader.text_batches(path, _BATCH_ROWS):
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


def convert_in_helper(parent: Parent, source: Source, part: ConversionPart, target: Path) -> Converted | OSError:
    """As ``convert``, but an OSError is returned: its number and file tell the parent whether the cache is at fault."""
    try:
        with report_waits(parent.report):
            return convert(source, part, target)
    except OSError as error:
        return OSError(error.errno, error.strerror or str(error), error.filename)
