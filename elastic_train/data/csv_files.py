"""Reads one column of CSV and TSV files, as programs and spreadsheets write them."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from itertools import chain, islice

from elastic_train.config import EnvironmentProblem
from elastic_train.data.file_formats import format_suffix, open_text, without_nul
from elastic_train.data.selection import EVERYTHING, Selection
from elastic_train.data.text_files import Record
from elastic_train.store_path import Location

_DELIMITERS = ",;\t|"
_ONE_COLUMN = "\x1f"
"""The delimiter of a table with one column, whose commas belong to the text."""
_DECLARED = re.compile(r'"?sep=([^"\n])"?[,;\t ]*\n?', re.IGNORECASE)
"""Excel's first line."""
_HEADER_LINES = 20
"""The header is one of these first lines. Titles and comments may come before it."""
_QUOTE_LINES = 1000
_FIELD_CHARS = (1 << 31) - 1


def read_csv(path: Location, selection: Selection = EVERYTHING) -> Iterator[Record]:
    """Yield the selected column of each row, with the number of the row's first line. Blank rows are skipped."""
    csv.field_size_limit(_FIELD_CHARS)
    with open_text(path) as file:
        lines = (without_nul(path, line) for line in file)
        head = list(islice(lines, _HEADER_LINES))
        if not any(map(str.strip, head)):
            return
        above, delimiter, names = _header(path, head, selection)
        column = _place(path, names, selection)
        body = head[above:]
        is_quoted = True
        if delimiter == "\t":
            body += islice(lines, _QUOTE_LINES)
            is_quoted = _has_quoting(body)
        rows = csv.reader(
            chain(body, lines),
            delimiter=delimiter,
            quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE,
            # In "id, text" the blank belongs to the delimiter.
            skipinitialspace=len(names) > 1 and all(name.startswith(" ") for name in names[1:]),
            strict=True,
        )
        line = above + 1
        try:
            for row in rows:
                if any(map(str.strip, row)) and row != names:
                    if len(row) <= column or any(map(str.strip, row[len(names) :])):
                        raise csv.Error(f"the row has {len(row)} fields, and the header {len(names)}")
                    yield line, row[column]
                line = above + rows.line_num + 1
        except csv.Error as error:
            raise EnvironmentProblem(
                f"{path}, line {line}: not CSV ({error}): put a text with delimiters, quotes or line breaks in "
                "double quotes, and double the quotes in it"
            ) from error


def _header(path: Location, head: list[str], selection: Selection) -> tuple[int, str, list[str]]:
    """Find the first line that names the column. Return its number, its delimiter and its names."""
    declared = _DECLARED.fullmatch(head[0])
    usual = "\t" if format_suffix(path.name) == ".tsv" else ","
    delimiters = declared[1] if declared else usual + _DELIMITERS
    seen: list[str] = []
    for number, line in enumerate(head, start=1):
        if declared and number == 1:
            continue
        splits = {delimiter: next(csv.reader([line], delimiter=delimiter), []) for delimiter in delimiters}
        for delimiter, names in splits.items():
            if _folded(selection.column) in map(_folded, names):
                return number, delimiter if len(names) > 1 or declared or usual == "\t" else _ONE_COLUMN, names
        if len(seen) < 2:
            seen = max(seen, *([name.strip() for name in names if name.strip()] for names in splits.values()), key=len)
    raise EnvironmentProblem(f"{path} has {selection.lacks_column('column', seen)}; a header row must name it")


def _place(path: Location, names: list[str], selection: Selection) -> int:
    """Return the index of the column. Its exact name wins over one in another case."""
    exact = [place for place, name in enumerate(names) if name == selection.column]
    places = exact or [place for place, name in enumerate(names) if _folded(name) == _folded(selection.column)]
    if len(places) > 1:
        raise EnvironmentProblem(f'{path} has {len(places)} columns "{selection.column}": rename all but one')
    return places[0]


def _has_quoting(lines: list[str]) -> bool:
    """Return whether a TSV file follows CSV's rules for quotes. Many do not, and their quotes are text."""
    try:
        for _ in csv.reader(lines, delimiter="\t", strict=True):
            continue
    except csv.Error as error:
        # The lines may end within a quoted field.
        return "end of data" in str(error)
    return True


def _folded(name: str) -> str:
    return name.strip().strip('"\ufeff').casefold()
