"""Finds out whether a column of JSON, CSV, Parquet or Arrow files holds conversations, and reads them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from elastic_train.config import EnvironmentProblem
from elastic_train.data.conversations import conversation_text, is_conversation
from elastic_train.data.csv_files import read_csv
from elastic_train.data.file_formats import TABLES
from elastic_train.data.selection import TEXT_COLUMN, Selection
from elastic_train.data.text_files import Cell, Record, json_cells
from elastic_train.store_path import Location

_ROWS = 256
"""Of a table, at a time."""
_PEEKED_RECORDS = 16
_NOTHING: tuple[object, ...] = (None, "", [], "[]")


def holds_conversations(paths: Sequence[Location], kind: str, selection: Selection) -> bool | None:
    """Return whether the first value of the selected column is a conversation; None if the column cannot be read."""
    try:
        for path in paths:
            for _, _, value in islice(_cells(path, kind, selection), _PEEKED_RECORDS):
                if value not in _NOTHING:
                    # A string in the column "text" is a text, whatever it quotes.
                    is_text = selection.column == TEXT_COLUMN and isinstance(value, str)
                    return not is_text and is_conversation(value, selection.column)
    except (EnvironmentProblem, OSError):
        # The check of the first records reports the cause.
        return None
    return False


def read_conversations(path: Location, kind: str, selection: Selection) -> Iterator[Record]:
    """Yield the conversations of a file in their stored form. Raises as ``conversations_in`` does."""
    return conversations_in(path, _cells(path, kind, selection))


def conversations_in(path: Location, cells: Iterable[Cell]) -> Iterator[Record]:
    """Yield the conversations in some records of a file. Records without messages are skipped.

    Raises:
        EnvironmentProblem: a record holds something else; the message names it.
    """
    for unit, number, value in cells:
        if value not in _NOTHING:
            try:
                yield number, conversation_text(value)
            except ValueError as error:
                raise EnvironmentProblem(f"{path}, {unit} {number}: {error}") from error


def _cells(path: Location, kind: str, selection: Selection) -> Iterator[Cell]:
    if kind in TABLES:
        # The import takes a quarter of a second, so do it only for tables.
        from elastic_train.data.table_files import table_values

        values = table_values(path, kind, selection, _ROWS)
        return (("record", number, value) for number, value in enumerate(values, start=1))
    if kind == "csv":
        return (("line", number, text) for number, text in read_csv(path, selection))
    return json_cells(path, selection)
