"""Reads the texts or the records of Parquet and Arrow files."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.formats import refuse_pointer
from elastic_train.data.selection import Selection
from elastic_train.storage.store_path import Location, StorePath

ARROW_FILE = b"ARROW1"
"""Begins Arrow's file format. ``datasets`` writes the stream format, which has no such mark."""
_STRINGS = ("string", "large_string", "string_view", "binary", "large_binary", "binary_view", "null")
"""Older Parquet writers store strings as binary."""


class _Batch(NamedTuple):
    rows: pa.RecordBatch
    """With only the wanted columns."""
    names: list[str]
    """Of all columns."""


def read_table(
    path: Location, kind: str, selection: Selection, rows: int, on_columns: Callable[[list[str]], None]
) -> Iterator[tuple[pa.Array, int]]:
    """Yield the selected column as valid UTF-8, at most ``rows`` at a time, and how many texts were repaired.

    A file without rows may have any columns, as the empty parts of Spark have.

    Args:
        on_columns: gets the names of all columns.

    Raises:
        EnvironmentProblem: the file is damaged, or has no such column of strings.
        OSError: it cannot be read.
    """
    for batch, names in _batches(path, kind, [selection.column], rows):
        if names.count(selection.column) != 1:
            raise EnvironmentProblem(f"{path} has {selection.lacks_column('column', names)}")
        on_columns(names)
        texts = batch.column(selection.column)
        if str(texts.type.value_type if pa.types.is_dictionary(texts.type) else texts.type) not in _STRINGS:
            raise EnvironmentProblem(
                f'{path}: the "{selection.column}" column is not a string but {texts.type}: set {selection.key}_column '
                "to one with text"
            )
        with _explain_damage(path, kind):
            yield _valid(texts)


def table_records(
    path: Location, kind: str, wanted: Collection[str], rows: int, *, is_raw: bool
) -> Iterator[dict[str, Any]]:
    """Yield the rows as ``records_of`` does, or as pyarrow does. Raises as ``read_table`` does.

    Args:
        wanted: the columns to read. The others may be images, so each has the value ``...``.
    """
    for batch, names in _batches(path, kind, wanted, rows):
        unread = dict.fromkeys(names, ...)
        with _explain_damage(path, kind):
            yield from (unread | record for record in (batch.to_pylist() if is_raw else records_of(batch)))


def records_of(table: pa.Table | pa.RecordBatch) -> list[dict[str, Any]]:
    """Return the rows of a table in JSON's types, as they were before they came into it."""
    types = dict(zip(table.schema.names, table.schema.types, strict=True))
    return [{name: _plain(value, types[name]) for name, value in row.items()} for row in table.to_pylist()]


def _plain(value: Any, of_type: pa.DataType) -> Any:
    if isinstance(value, str):
        # datasets stores fields of varying types so.
        return json.loads(value) if isinstance(of_type, pa.JsonType) else value
    if value is None or isinstance(value, int | float):
        return value
    if pa.types.is_map(of_type):
        return {str(key): _plain(item, of_type.item_type) for key, item in value}
    if isinstance(value, dict) and pa.types.is_struct(of_type):
        # A table gives each object the fields of all others, as nulls.
        return {key: _plain(item, of_type.field(key).type) for key, item in value.items() if item is not None}
    if isinstance(value, list) and hasattr(of_type, "value_type"):
        return [_plain(item, of_type.value_type) for item in value]
    # Tables also have bytes, dates and decimals.
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def parquet_input(path: Location) -> AbstractContextManager[Any]:
    """Return what pyarrow reads a Parquet file from. Given a URL, it would use a client of its own."""
    return path.open("rb") if isinstance(path, StorePath) else nullcontext(path)


def arrow_input(path: Location) -> pa.NativeFile:
    """Open an Arrow file."""
    return pa.PythonFile(path.open("rb"), "r") if isinstance(path, StorePath) else pa.memory_map(str(path))


def _batches(path: Location, kind: str, wanted: Collection[str], rows: int) -> Iterator[_Batch]:
    with path.open("rb") as file:
        head = file.read(256)
    if not head:
        return
    refuse_pointer(path, head)
    with _explain_damage(path, kind):
        for batch, names in _parquet(path, wanted, rows) if kind == "parquet" else _arrow(path, wanted, head):
            for start in range(0, len(batch), rows):
                yield _Batch(batch.slice(start, rows), names)


@contextmanager
def _explain_damage(path: Location, kind: str) -> Iterator[None]:
    try:
        yield
    except (pa.ArrowException, OSError, UnicodeDecodeError, json.JSONDecodeError) as error:
        # pyarrow reports some damage as an OSError without a number.
        if getattr(error, "errno", None):
            raise
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise EnvironmentProblem(f"{path} cannot be read as {kind.capitalize()} ({reason}): replace it") from error


def _parquet(path: Location, wanted: Collection[str], rows: int) -> Iterator[_Batch]:
    # Without a buffer pyarrow reads a whole row group, also for one row.
    with parquet_input(path) as opened, pq.ParquetFile(opened, buffer_size=1 << 20, pre_buffer=False) as file:
        if file.metadata.num_rows:
            names = file.schema_arrow.names
            for batch in file.iter_batches(batch_size=rows, columns=[name for name in names if name in wanted]):
                yield _Batch(batch, names)


def _arrow(path: Location, wanted: Collection[str], head: bytes) -> Iterator[_Batch]:
    with arrow_input(path) as file:
        if head.startswith(ARROW_FILE):
            reader = pa.ipc.open_file(file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            batches = pa.ipc.open_stream(file)
        for batch in batches:
            names = batch.schema.names
            yield _Batch(batch.select([index for index, name in enumerate(names) if name in wanted]), names)


def _valid(texts: pa.Array) -> tuple[pa.Array, int]:
    """Return the texts as valid UTF-8, and how many were repaired. Some writers store invalid bytes."""
    if pa.types.is_dictionary(texts.type):
        # Widen first: the decoded texts may exceed the 2 GiB of a string array.
        texts = texts.dictionary.cast(pa.large_binary()).take(texts.indices)
    contents = pc.fill_null(texts.cast(pa.large_binary()), b"")
    try:
        return contents.cast(pa.large_string()), 0
    except pa.ArrowInvalid:
        stored = contents.to_pylist()
        mended = [content.decode("utf-8", "replace") for content in stored]
        count = sum(text.encode() != content for text, content in zip(mended, stored, strict=True))
        return pa.array(mended, pa.large_string()), count
