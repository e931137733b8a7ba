"""Reads one column of Parquet and Arrow files."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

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


def read_table(path: Location, kind: str, selection: Selection, rows: int) -> Iterator[tuple[pa.Array, int]]:
    """Yield the selected column as valid UTF-8, at most ``rows`` at a time, and how many texts were repaired.

    A file without rows may have any columns, as the empty parts of Spark have.

    Raises:
        EnvironmentProblem: the file is damaged, or has no such column of strings.
        OSError: it cannot be read.
    """
    for texts in _column(path, kind, selection, rows):
        if str(texts.type.value_type if pa.types.is_dictionary(texts.type) else texts.type) not in _STRINGS:
            raise EnvironmentProblem(
                f'{path}: the "{selection.column}" column is not a string but {texts.type}: set {selection.key}_column '
                "to one with text"
            )
        with _explain_damage(path, kind):
            yield _valid(texts)


def table_values(path: Location, kind: str, selection: Selection, rows: int) -> Iterator[Any]:
    """Yield the values of the selected column, whatever its type. Raises as ``read_table`` does."""
    for values in _column(path, kind, selection, rows):
        with _explain_damage(path, kind):
            yield from values.to_pylist()


def parquet_input(path: Location) -> AbstractContextManager[Any]:
    """Return what pyarrow reads a Parquet file from. Given a URL, it would use a client of its own."""
    return path.open("rb") if isinstance(path, StorePath) else nullcontext(path)


def arrow_input(path: Location) -> pa.NativeFile:
    """Open an Arrow file."""
    return pa.PythonFile(path.open("rb"), "r") if isinstance(path, StorePath) else pa.memory_map(str(path))


def _column(path: Location, kind: str, selection: Selection, rows: int) -> Iterator[pa.Array]:
    with path.open("rb") as file:
        head = file.read(256)
    if not head:
        return
    refuse_pointer(path, head)
    with _explain_damage(path, kind):
        for values in _parquet(path, selection, rows) if kind == "parquet" else _arrow(path, selection, head):
            for start in range(0, len(values), rows):
                yield values.slice(start, rows)


@contextmanager
def _explain_damage(path: Location, kind: str) -> Iterator[None]:
    try:
        yield
    except (pa.ArrowException, OSError, UnicodeDecodeError) as error:
        # pyarrow reports some damage as an OSError without a number.
        if getattr(error, "errno", None):
            raise
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise EnvironmentProblem(f"{path} cannot be read as {kind.capitalize()} ({reason}): replace it") from error


def _parquet(path: Location, selection: Selection, rows: int) -> Iterator[pa.Array]:
    # Without a buffer pyarrow reads a whole row group, also for one row.
    with parquet_input(path) as opened, pq.ParquetFile(opened, buffer_size=1 << 20, pre_buffer=False) as file:
        if file.metadata.num_rows:
            _check_column(path, file.schema_arrow, selection)
            for batch in file.iter_batches(batch_size=rows, columns=[selection.column]):
                yield batch.column(0)


def _arrow(path: Location, selection: Selection, head: bytes) -> Iterator[pa.Array]:
    with arrow_input(path) as file:
        if head.startswith(ARROW_FILE):
            reader = pa.ipc.open_file(file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            batches = pa.ipc.open_stream(file)
        for batch in batches:
            if batch.num_rows:
                _check_column(path, batch.schema, selection)
                yield batch.column(selection.column)


def _check_column(path: Location, schema: pa.Schema, selection: Selection) -> None:
    if schema.names.count(selection.column) != 1:
        raise EnvironmentProblem(f"{path} has {selection.lacks_column('column', schema.names)}")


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
