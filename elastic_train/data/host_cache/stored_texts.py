"""The documents of a converted dataset as one sequence of bytes, any part of which can be read.

Each document takes its UTF-8 bytes and one more, so that an empty one has an offset too. A part that ends inside a
document is moved to the next gap between words, and so is the part that begins there. Parts that cover all bytes
therefore have each character once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elastic_train.data.selection import TEXT_COLUMN
from elastic_train.data.shuffle import Indices

# Stored positions rely on the next three.
_BETWEEN_WORDS = re.compile(rb"(?<=\S)(?= \S)|(?<=\S\n)(?=\S)")
_WORD_BYTES = 64
_FOLLOWING_BYTES = 8
_REMEMBERED = 4096


class TextPart(NamedTuple):
    """A document, or a part of one."""

    text: str
    opens: bool = True
    """Whether the document begins here."""
    following: str = ""
    """The document's next words; empty: it ends here."""


def open_parts(parts: Sequence[Path]) -> pa.Table:
    """Return Arrow streams as one table, by memory map."""
    return pa.concat_tables(pa.ipc.open_stream(pa.memory_map(str(part))).read_all() for part in parts)


def write_offsets(table: pa.Table, path: Path) -> None:
    """Write the byte offset at which each document begins, and where the last one ends."""
    with path.open("wb") as file:
        end = np.zeros(1, "<i8")
        end.tofile(file)
        for texts in table.column(TEXT_COLUMN).chunks:
            if len(texts):
                ends = end + np.cumsum(pc.binary_length(texts).to_numpy() + np.int64(1), dtype="<i8")
                ends.tofile(file)
                end = ends[-1:]


class StoredTexts:
    """Reads documents by their number, and finds them by their bytes."""

    def __init__(
        self,
        table: pa.Table,
        offsets: Path,
        *,
        name: str,
        files: Sequence[str] = (),
        is_held_out: Callable[[str], bool] | None = None,
    ) -> None:
        """
        Args:
            offsets: what ``write_offsets`` wrote.
            name: of the dataset; stands for the files if there are none.
            files: the names that the column "file" indexes.
        """
        self.offsets: Indices = np.asarray(np.memmap(offsets, "<i8", "r"))
        self._texts = table.column(TEXT_COLUMN)
        self._origins = (table.column("file"), table.column("record")) if files else None
        self._name = name
        self._files = files
        self._is_held_out = is_held_out
        # A long document is asked about once for each of its parts.
        self.is_held_out = lru_cache(_REMEMBERED)(self._holds)

    @property
    def size(self) -> int:
        """Bytes of all documents."""
        return int(self.offsets[-1])

    def rows_at(self, offsets: Indices) -> Indices:
        """Return the documents that these bytes belong to."""
        return np.searchsorted(self.offsets, offsets, "right") - 1

    def rows(self, start: int, stop: int) -> range:
        """Return the documents that a range of bytes touches."""
        first, last = self.rows_at(np.array([start, stop - 1])).tolist()
        return range(first, last + 1)

    def name(self, row: int) -> str:
        """Return ``<file>, record <number>``."""
        if self._origins is None:
            return f"{self._name}, record {row + 1}"
        files, records = self._origins
        return f"{self._files[files[row].as_py()]}, record {records[row].as_py()}"

    def text(self, row: int) -> str:
        """Return a whole document."""
        return str(self._texts[row].as_py())

    def part(self, row: int, start: int, stop: int) -> TextPart | None:
        """Return the part of a document that lies in a range of bytes; None if there is none."""
        begin, end = self.offsets[row : row + 2].tolist()
        if start <= begin and end <= stop:
            return TextPart(self.text(row))
        content = memoryview(self._texts[row].as_buffer()).cast("B")
        first, last = _gap(content, start - begin), _gap(content, stop - begin)
        if first == last and start > begin:
            return None
        following = content[last : _gap(content, last + _FOLLOWING_BYTES)]
        return TextPart(str(content[first:last], "utf-8"), start <= begin, str(following, "utf-8"))

    def _holds(self, row: int) -> bool:
        return self._is_held_out is not None and self._is_held_out(self.text(row))


def _gap(content: memoryview, offset: int) -> int:
    """Return the first gap between words from ``offset`` on; if none is near, the first between characters."""
    if not 0 < offset < len(content):
        return min(max(offset, 0), len(content))
    if match := _BETWEEN_WORDS.search(content, offset, offset + _WORD_BYTES):
        return match.start()
    if offset + _WORD_BYTES >= len(content):
        return len(content)
    while content[offset] & 0xC0 == 0x80:
        offset += 1
    return offset
