"""Reads documents out of text and JSON files, one at a time, with errors that name the file and the record.

``datasets`` has readers of its own, but its text reader knows only lines, paragraphs or whole files, and its
JSON reader fails on records that do not all have the same fields.
"""

from __future__ import annotations

import io
import json
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from elastic_train.config import EnvironmentProblem

TEXT_COLUMN = "text"

# Long texts are cut, so that one large file reaches every virtual shard and a restart re-tokenizes little.
DOCUMENT_CHARS = 32_768

Record = tuple[int, str]
"""A document's number in its file, from 1, and its text."""

_ARRAY_CHARS = 1 << 20
"""Characters read at a time from a JSON array."""
_TOKEN_CHARS = 16
"""Longer than any keyword, start of a number or escape sequence that the end of the buffer may cut."""
_LIST_FORMS = "write one object a line, or one array of objects"


def cut(lines: Iterable[str], limit: int = DOCUMENT_CHARS) -> Iterator[str]:
    """Join lines into documents of at most ``limit`` characters, cut at the ends of lines.

    A single line that is longer than that is cut where it reaches the limit. Nothing is lost or added.
    """
    held: list[str] = []
    size = 0
    for line in lines:
        if held and size + len(line) > limit:
            yield "".join(held)
            held, size = [], 0
        start = 0
        while len(line) - start > limit:
            yield line[start : start + limit]
            start += limit
        if rest := line[start:]:
            held.append(rest)
            size += len(rest)
    if held:
        yield "".join(held)


def read_text(path: Path, limit: int = DOCUMENT_CHARS) -> Iterator[Record]:
    """Yield the documents of a UTF-8 text file: the whole file, cut if it is long."""
    try:
        with path.open(encoding="utf-8") as file:
            # A line is read in pieces as well. Multiples of the limit are cut where the whole line would be.
            yield from enumerate(cut(iter(partial(file.readline, 32 * limit), ""), limit), start=1)
    except UnicodeDecodeError as error:
        raise EnvironmentProblem(f"{path} is not UTF-8 ({error.reason}): convert or remove it") from error


def read_json(path: Path) -> Iterator[Record]:
    """Yield the texts of a JSON file, one object a line or one array of objects; a text that is null is empty.

    A record's number is that of its line, or its place in the array. Memory is bounded by the longest record.
    """
    return _read_array(path) if opens_like_array(path) else read_json_lines(path)


def read_json_lines(path: Path, start: int = 0, stop: int | None = None, lines_before: int = 0) -> Iterator[Record]:
    """Yield the texts of the lines that lie between two offsets, which are beginnings of lines."""
    with path.open("rb") as file:
        file.seek(start)
        position = start
        for number, content in enumerate(file, start=lines_before + 1):
            try:
                line = content.decode("utf-8")
            except UnicodeDecodeError as error:
                raise EnvironmentProblem(
                    f"{path}, line {number} is not UTF-8 ({error.reason}): convert or remove it"
                ) from error
            # Old line ends (a carriage return alone) are no ends of lines to the file, but separate records too.
            for part in io.StringIO(line, newline=None) if "\r" in line else (line,):
                if not part.isspace():
                    try:
                        record = json.loads(part)
                    except json.JSONDecodeError as error:
                        raise _no_json(f"{path}, line {number}", error.msg) from error
                    yield number, _text_of(path, "line", number, record)
            position += len(content)
            if stop is not None and position >= stop:
                return


def opens_like_array(path: Path) -> bool:
    """Return whether the first character of a file that is not blank is a bracket."""
    with path.open("rb") as file:
        while start := file.read(4096):
            if filled := start.lstrip():
                return filled.startswith(b"[")
    return False


def _read_array(path: Path) -> Iterator[Record]:
    try:
        with path.open(encoding="utf-8") as file:
            text = _ArrayText(file)
            text.take()
            number, following = 0, text.following()
            while following != "]":
                number += 1
                try:
                    record = text.value()
                except json.JSONDecodeError as error:
                    raise _no_json(f"{path}, record {number}", error.msg) from error
                yield number, _text_of(path, "record", number, record)
                following = text.following()
                if following == ",":
                    text.take()
                elif following != "]":
                    raise _no_json(
                        f"{path}, record {number}", "neither a comma nor the end of the array comes after it"
                    )
            text.take()
            if text.following():
                raise _no_json(str(path), "there is more after the array")
    except UnicodeDecodeError as error:
        raise EnvironmentProblem(f"{path} is not UTF-8 ({error.reason}): convert or remove it") from error


class _ArrayText:
    """Parses a JSON array incrementally, without holding all of it."""

    def __init__(self, file: io.TextIOWrapper) -> None:
        self._file = file
        self._decoder = json.JSONDecoder()
        self._held = ""
        self._at = 0

    def following(self) -> str:
        """Return the next character that is not blank; empty at the end of the file."""
        while True:
            while self._at < len(self._held) and self._held[self._at] in " \t\r\n":
                self._at += 1
            if self._at < len(self._held):
                return self._held[self._at]
            if not self._read_on():
                return ""

    def take(self) -> None:
        """Consume the next character that is not blank."""
        self.following()
        self._at += 1

    def value(self) -> Any:
        """Consume and return the next value. Raises json.JSONDecodeError."""
        self.following()
        while True:
            try:
                value, self._at = self._decoder.raw_decode(self._held, self._at)
                return value
            except json.JSONDecodeError as error:
                # The value may only be cut off here.
                is_cut = error.msg.startswith("Unterminated") or error.pos > len(self._held) - _TOKEN_CHARS
                if not is_cut or not self._read_on():
                    raise

    def _read_on(self) -> bool:
        rest = self._held[self._at :]
        # Double the buffer, so that a long value is not parsed too often.
        more = self._file.read(max(_ARRAY_CHARS, len(rest)))
        self._held, self._at = rest + more, 0
        return bool(more)


def _no_json(place: str, reason: str) -> EnvironmentProblem:
    return EnvironmentProblem(f"{place}: not JSON ({reason}); {_LIST_FORMS}")


def _text_of(path: Path, unit: str, number: int, record: Any) -> str:
    if isinstance(record, dict) and TEXT_COLUMN in record:
        text = record[TEXT_COLUMN]
        if isinstance(text, str):
            return text
        if text is None:
            return ""
        fault = f'"{TEXT_COLUMN}" is not a string but {type(text).__name__}'
    else:
        fault = f'no "{TEXT_COLUMN}" field; every record needs one'
    raise EnvironmentProblem(f"{path}, {unit} {number}: {fault}")
