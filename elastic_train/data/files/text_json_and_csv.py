"""Reads text files, and the records of JSON and CSV files, with errors that name the file and the record.

``datasets`` has readers of its own, but its text reader knows only lines, paragraphs or whole files, and its
JSON reader fails on records that do not all have the same fields.
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, groupby, islice
from typing import Any, NamedTuple

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.formats import UTF8, format_suffix, open_bytes, open_text, undecodable, without_nul
from elastic_train.data.selection import Selection
from elastic_train.storage.store_path import Location

# Long texts are cut, so that one large file reaches every virtual shard and a restart re-tokenizes little.
DOCUMENT_CHARS = 32_768

Record = tuple[int, str]
"""A document's number in its file, from 1, and its text. A named tuple would slow the conversion of short records."""
Cell = tuple[str, int, dict[str, Any]]
"""What a file's records are called in an error, a record's number, and its fields."""

_ARRAY_CHARS = 1 << 20
"""Characters read at a time from a JSON array."""
_TOKEN_CHARS = 16
"""Longer than any keyword, start of a number or escape sequence that the end of the buffer may cut."""
_OPENS = re.compile(r"\[|\{[ \t]*(?:\n|\"[^\n]*[,\[{][ \t]*\n)")
"""Begins an array, or an object that goes on in the next line."""
_LIST_FORMS = "write one object a line, or one array of objects"

_DELIMITERS = ",;\t|"
_ONE_COLUMN = "\x1f"
"""The delimiter of a table with one column, whose commas belong to the text."""
_DECLARED = re.compile(r'"?sep=([^"\n])"?[,;\t ]*\n?', re.IGNORECASE)
"""Excel's first line."""
_HEADER_LINES = 20
"""The header is one of these first lines. Titles and comments may come before it."""
_QUOTE_LINES = 1000
_FIELD_CHARS = (1 << 31) - 1


def cut(lines: Iterable[str], limit: int = DOCUMENT_CHARS) -> Iterator[str]:
    """Join lines into documents of at most ``limit`` characters, cut at the ends of lines.

    A single line that is longer than that is cut where it reaches the limit. Nothing is lost or added.
    """
    pending: list[str] = []
    size = 0
    for line in lines:
        if pending and size + len(line) > limit:
            yield "".join(pending)
            pending, size = [], 0
        start = 0
        while len(line) - start > limit:
            yield line[start : start + limit]
            start += limit
        if rest := line[start:]:
            pending.append(rest)
            size += len(rest)
    if pending:
        yield "".join(pending)


def read_text(path: Location, limit: int = DOCUMENT_CHARS) -> Iterator[Record]:
    """Yield the documents of a text file: the whole file, cut if it is long."""
    with open_text(path) as file:
        # A line is read in pieces as well. Multiples of the limit are cut where the whole line would be.
        for number, text in enumerate(cut(iter(partial(file.readline, 32 * limit), ""), limit), start=1):
            yield number, without_nul(path, text)


def json_cells(path: Location, selection: Selection) -> Iterator[Cell]:
    """Yield the records of a JSON file: one object a line, one array of objects, or indented objects in a row.

    A record's number is that of its line, or else its number in the file. Memory is bounded by the longest record.
    """
    return _read_values(path, selection) if spans_lines(path) else json_line_cells(path, selection)


def json_line_cells(
    path: Location, selection: Selection, start: int = 0, stop: int | None = None, lines_before: int = 0
) -> Iterator[Cell]:
    """Yield the records of the lines between two offsets. These are beginnings of lines in a plain file."""
    for number, line in _lines(path, start, stop, lines_before):
        # Old line ends (a carriage return alone) are no ends of lines to the file, but separate records too.
        for part in io.StringIO(line, newline=None) if "\r" in line else (line,):
            # Files that were concatenated have a byte-order mark each.
            content = part.lstrip("\ufeff")
            if content and not content.isspace():
                try:
                    record = json.loads(content)
                except (ValueError, RecursionError) as error:
                    without_nul(path, content)
                    raise _no_json(f"{path}, line {number}", _reason(error)) from error
                yield _cell(path, "line", number, record, selection)


def spans_lines(path: Location) -> bool:
    """Return whether the first value of a JSON file is an array, or an object of several lines."""
    # The reader reports bad bytes, with their line.
    with open_bytes(path) as (file, encoding), io.TextIOWrapper(file, encoding, errors="replace") as text:
        while start := text.read(4096):
            if filled := start.lstrip():
                return _OPENS.match(filled + text.read(64)) is not None
    return False


def _lines(path: Location, start: int, stop: int | None, lines_before: int) -> Iterator[tuple[int, str]]:
    with open_bytes(path) as (file, encoding):
        if encoding != UTF8:
            with io.TextIOWrapper(file, encoding, errors="surrogatepass") as text:
                yield from enumerate(text, start=1)
            return
        if start:
            file.seek(start)
        position = start
        for number, content in enumerate(file, start=lines_before + 1):
            try:
                yield number, content.decode("utf-8", "surrogatepass")
            except UnicodeDecodeError as error:
                raise undecodable(f"{path}, line {number}", error) from error
            position += len(content)
            if stop is not None and position >= stop:
                return


def _read_values(path: Location, selection: Selection) -> Iterator[Cell]:
    with open_text(path) as file:
        text = _ArrayText(file)
        is_array = text.peek() == "["
        if is_array:
            text.take()
        end = "]" if is_array else ""
        number, following = 0, text.peek()
        while following != end:
            number += 1
            try:
                record = text.take_value()
            except UnicodeDecodeError:
                raise
            except (ValueError, RecursionError) as error:
                without_nul(path, getattr(error, "doc", ""))
                raise _no_json(f"{path}, record {number}", _reason(error)) from error
            yield _cell(path, "record", number, record, selection)
            following = text.peek()
            if following == ",":
                text.take()
            elif is_array and following != end:
                raise _no_json(f"{path}, record {number}", "neither a comma nor the end of the array comes after it")
        text.take()
        if text.peek():
            raise _no_json(str(path), "there is more after the array")


class _ArrayText:
    """Parses a JSON array incrementally, without holding all of it."""

    def __init__(self, file: io.TextIOWrapper) -> None:
        self._file = file
        self._decoder = json.JSONDecoder()
        self._buffer = ""
        self._offset = 0

    def peek(self) -> str:
        """Return the next character that is not blank; empty at the end of the file."""
        while True:
            while self._offset < len(self._buffer) and self._buffer[self._offset] in " \t\r\n":
                self._offset += 1
            if self._offset < len(self._buffer):
                return self._buffer[self._offset]
            if not self._read_more():
                return ""

    def take(self) -> None:
        """Consume the next character that is not blank."""
        self.peek()
        self._offset += 1

    def take_value(self) -> Any:
        """Consume and return the next value. Raises json.JSONDecodeError."""
        self.peek()
        while True:
            try:
                value, self._offset = self._decoder.raw_decode(self._buffer, self._offset)
                return value
            except json.JSONDecodeError as error:
                # The value may only be cut off here.
                is_cut = error.msg.startswith("Unterminated") or error.pos > len(self._buffer) - _TOKEN_CHARS
                if not is_cut or not self._read_more():
                    raise

    def _read_more(self) -> bool:
        rest = self._buffer[self._offset :]
        # Double the buffer, so that a long value is not parsed too often.
        more = self._file.read(max(_ARRAY_CHARS, len(rest)))
        self._buffer, self._offset = rest + more, 0
        return bool(more)


def _no_json(origin: str, reason: str) -> EnvironmentProblem:
    return EnvironmentProblem(f"{origin}: not JSON ({reason}); {_LIST_FORMS}")


def _reason(error: Exception) -> str:
    return error.msg if isinstance(error, json.JSONDecodeError) else "a value is too long or nested too deeply"


def _cell(path: Location, unit: str, number: int, record: Any, selection: Selection) -> Cell:
    if not isinstance(record, dict):
        fault = f'no "{selection.column}" field, since it is no object; {_LIST_FORMS}'
        raise EnvironmentProblem(f"{path}, {unit} {number}: {fault}")
    return unit, number, record


def csv_cells(path: Location, selection: Selection, headers: Sequence[Sequence[str]]) -> Iterator[Cell]:
    """Yield each row, with the number of its first line. Blank rows are skipped.

    Args:
        headers: the header names all columns of one of these, in any case. The records spell them as here, and the
            other columns in lower case.
    """
    csv.field_size_limit(_FIELD_CHARS)
    with open_text(path) as file:
        lines = (without_nul(path, line) for line in file)
        head = list(islice(lines, _HEADER_LINES))
        if not any(map(str.strip, head)):
            return
        above, delimiter, names, wanted = _header(path, head, selection, headers)
        needed = {name: _column_index(path, names, name) for name in wanted}
        last = max(needed.values())
        columns = {_folded(name): index for index, name in enumerate(names) if index not in needed.values()} | needed
        columns.pop("", None)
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
                    if len(row) <= last or any(map(str.strip, row[len(names) :])):
                        raise csv.Error(f"the row has {len(row)} fields, and the header {len(names)}")
                    yield "line", line, {name: row[index] for name, index in columns.items() if index < len(row)}
                line = above + rows.line_num + 1
        except csv.Error as error:
            raise EnvironmentProblem(
                f"{path}, line {line}: not CSV ({error}): put a text with delimiters, quotes or line breaks in "
                "double quotes, and double the quotes in it"
            ) from error


class _Header(NamedTuple):
    line: int
    delimiter: str
    names: list[str]
    wanted: Sequence[str]
    """Which of the expected headers it is."""


def _header(path: Location, head: list[str], selection: Selection, headers: Sequence[Sequence[str]]) -> _Header:
    """Find the first line that names the columns of one of ``headers``. The first of them is the selected one."""
    declared = _DECLARED.fullmatch(head[0])
    usual = "\t" if format_suffix(path.name) == ".tsv" else ","
    splits = [
        (number, delimiter, next(csv.reader([line], delimiter=delimiter), []))
        for number, line in enumerate(head, start=1)
        if not declared or number > 1
        for delimiter in (declared[1] if declared else usual + _DELIMITERS)
    ]
    found = [
        _Header(number, delimiter if len(names) > 1 or declared or usual == "\t" else _ONE_COLUMN, names, wanted)
        for wanted in headers
        for number, delimiter, names in splits
        if {*map(_folded, wanted)} <= {*map(_folded, names)}
    ]
    if found:
        # A single word may also be a title, or a value. Several columns hardly are.
        return min(found, key=lambda header: (len(header.wanted) == 1 and header.wanted != headers[0], header.line))
    seen: list[str] = []
    for _, of_line in groupby(splits, key=lambda split: split[0]):
        if len(seen) < 2:
            seen = max(seen, *([name.strip() for name in names if name.strip()] for *_, names in of_line), key=len)
    raise EnvironmentProblem(f"{path} has {selection.lacks_column('column', seen)}; a header row must name it")


def _column_index(path: Location, names: list[str], column: str) -> int:
    """Return the index of a column. Its exact name wins over one in another case."""
    exact = [index for index, name in enumerate(names) if name == column]
    indices = exact or [index for index, name in enumerate(names) if _folded(name) == _folded(column)]
    if len(indices) > 1:
        raise EnvironmentProblem(f'{path} has {len(indices)} columns "{column}": rename all but one')
    return indices[0]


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
