"""Identifies a data file's format, compression and encoding, and opens it accordingly.

The suffix gives the format. Compression and encoding come from the first bytes, since browsers and editors change them
without renaming the file.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import IO, Literal, cast

from elastic_train.config import EnvironmentProblem
from elastic_train.config.toml_text import marked_encoding
from elastic_train.storage.store_path import Location

FileKind = Literal["text", "json", "csv", "parquet", "arrow", "tokens"]

SUFFIXES: dict[str, FileKind] = {
    ".txt": "text",
    ".md": "text",
    ".py": "text",
    ".jsonl": "json",
    ".ndjson": "json",
    ".json": "json",
    ".csv": "csv",
    ".tsv": "csv",
    ".parquet": "parquet",
    ".arrow": "arrow",
}
"""Of the files that hold documents."""
TABLES = ("parquet", "arrow")
"""The kinds that pyarrow reads. The other documents are encoded text."""
COMPRESSED = (".gz", ".gzip", ".zst", ".zstd", ".bz2", ".xz")

_COMPRESSION = re.compile(
    rb"(?P<gzip>\x1f\x8b)|(?P<zstd>\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18)|(?P<bz2>BZh\d(?:1AY&SY|\x17rE8P))"
    rb"|(?P<xz>\xfd7zXZ\x00)"
)
UTF8 = "utf-8-sig"
_POINTER = re.compile(rb"version https://git-lfs\.github\.com/spec/v\d+\r?\n")
_HEAD_BYTES = 64
_PEEK_BYTES = 8192
_PIECE = 1 << 20
SCAN_BYTES = 1 << 30
_SCAN_FILE_BYTES = 1 << 16
_NAMED = 20


class EncodingProblem(EnvironmentProblem):
    """A file that should be text is not in a Unicode encoding."""


def format_suffix(name: str) -> str:
    """Return the suffix in lower case, without that of a compression."""
    stem, suffix = os.path.splitext(name.lower())
    return os.path.splitext(stem)[1] if suffix in COMPRESSED else suffix


def kind_of(name: str) -> FileKind | None:
    """Return how the documents in a file of this name are read; None if the name does not say."""
    return SUFFIXES.get(format_suffix(name))


def refuse_pointer(path: Location, head: bytes) -> None:
    """Raise ``EnvironmentProblem`` if a file that begins with ``head`` is a Git LFS pointer."""
    if _POINTER.match(head):
        raise EnvironmentProblem(
            f'{path} is only a Git LFS pointer: fetch its content with "git lfs pull" or "hf download"'
        )


def is_plain(path: Location) -> bool:
    """Return whether a file is neither compressed nor marked as UTF-16 or UTF-32, so that it can be cut at any line."""
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    return not _COMPRESSION.match(head) and marked_encoding(head, UTF8) == UTF8


def is_binary(path: Location) -> bool:
    """Return whether the beginning of a file shows that it is no text. Raises as ``open_bytes`` does."""
    with open_bytes(path) as (file, encoding):
        head = file.read(_PEEK_BYTES)
    # A PDF may begin with pages of ASCII.
    return encoding == UTF8 and (b"\0" in head or head.startswith(b"%PDF-"))


@contextmanager
def open_bytes(path: Location) -> Iterator[tuple[IO[bytes], str]]:
    """Yield the decompressed content of a text file, and its encoding.

    Raises:
        EnvironmentProblem: it is a Git LFS pointer; or, while it is read, it cannot be decompressed or decoded.
        OSError: it cannot be read.
    """
    with ExitStack() as stack:
        file = stack.enter_context(path.open("rb"))
        match = _COMPRESSION.match(file.peek(_HEAD_BYTES))
        compression, encoding = match and match.lastgroup, UTF8
        try:
            if compression:
                file = stack.enter_context(_decompressed(file, compression))
            head = file.peek(_HEAD_BYTES)
            refuse_pointer(path, head)
            encoding = marked_encoding(head, UTF8)
            yield file, encoding
        except UnicodeDecodeError as error:
            raise undecodable(str(path), error, encoding) from error
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            # Decompressors raise OSError without a number.
            if not compression or getattr(error, "errno", None):
                raise
            raise EnvironmentProblem(
                f"{path} cannot be decompressed as {compression} ({error}): download or copy it again"
            ) from error


@contextmanager
def open_text(path: Location) -> Iterator[io.TextIOWrapper]:
    """Yield a file as text, with any system's line ends as line feeds. Raises as ``open_bytes`` does."""
    # The conversion replaces and counts lone surrogates.
    with open_bytes(path) as (file, encoding), io.TextIOWrapper(file, encoding, errors="surrogatepass") as text:
        yield text


def without_nul(path: Location, text: str) -> str:
    """Return a piece of a file. Raises ``EncodingProblem`` if it has a NUL."""
    if "\0" in text:
        raise EncodingProblem(
            f"{path} has NUL characters, so it is binary or UTF-16 without a byte-order mark: save it as UTF-8, or "
            "remove it"
        )
    return text


def undecodable(origin: str, error: UnicodeDecodeError, encoding: str = UTF8) -> EncodingProblem:
    """Return the error for a file or line that is not in its encoding."""
    return EncodingProblem(
        f"{origin} is not {encoding.removesuffix('-sig').upper()} ({error.reason}): convert it, as with "
        '"iconv -f WINDOWS-1252 -t UTF-8", or remove it'
    )


def check_encodings(paths: Sequence[Location], at_least: int = 1, budget: int = SCAN_BYTES) -> None:
    """Decode the beginning of every text file: ``budget`` bytes in all, but 64 KiB or more of each.

    Raises:
        EncodingProblem: ``at_least`` files or more are not Unicode text. The message lists them.
    """
    limit = max(_SCAN_FILE_BYTES, budget // max(1, len(paths)))
    bad: dict[Location, EncodingProblem] = {}
    for path in paths:
        try:
            with open_text(path) as file:
                left = limit
                while left > 0 and (piece := file.read(min(left, _PIECE))):
                    left -= len(without_nul(path, piece))
        except EncodingProblem as problem:
            bad[path] = problem
        except (EnvironmentProblem, OSError):
            # The file's reader reports any other fault.
            continue
    if len(bad) < at_least:
        return
    if len(bad) == 1:
        raise next(iter(bad.values()))
    more = f" and {len(bad) - _NAMED} more" if len(bad) > _NAMED else ""
    raise EncodingProblem(
        f"{len(bad)} files are not UTF-8 text: {', '.join(map(str, list(bad)[:_NAMED]))}{more}. Convert them, as with "
        '"iconv -f WINDOWS-1252 -t UTF-8", or remove them'
    )


def _decompressed(file: io.BufferedReader, compression: str) -> io.BufferedReader:
    stream: object
    if compression == "zstd":
        # The import takes a quarter of a second, so do it only for this codec.
        import pyarrow as pa

        stream = pa.CompressedInputStream(file, "zstd")
    elif compression == "gzip":
        stream = gzip.GzipFile(fileobj=file)
    else:
        stream = bz2.BZ2File(file) if compression == "bz2" else lzma.LZMAFile(file)  # noqa: SIM115 - closed below
    # Closing the buffer closes the stream.
    return io.BufferedReader(cast(io.RawIOBase, stream), _SCAN_FILE_BYTES)
