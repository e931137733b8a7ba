"""Reads parts of data files, on a disk or on an object store alike."""

from __future__ import annotations

import logging
import os
import stat
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, TypeVar

from elastic_train.storage import store_path
from elastic_train.storage.store_path import Location, StorePath, is_url

T = TypeVar("T")
R = TypeVar("R")

# A request to a store, and opening a file of a network file system, are mostly waiting.
_THREADS = 16
_FILES_AT_A_TIME = 256
"""For a thread, on a disk."""
_ONE_REQUEST_BYTES = 1 << 16
"""An object up to this size takes one request, however many parts of it are read."""

ReadAt = Callable[[int, int], bytes]
"""Takes a length and an offset, as ``os.pread`` does."""


class Ranges(NamedTuple):
    """An open file."""

    read: ReadAt
    size: int
    is_regular: bool = True


def location_of(text: str) -> Location:
    """Return where a file of a dataset is. Unlike a config's URL, a listed name may have any character."""
    if not is_url(text):
        return Path(text)
    scheme, _, key = text.partition("://")
    return StorePath(scheme, key)


def file_exists(path: Location) -> bool:
    """Return whether a file has this name. A link without a target counts, so that an error names it."""
    return path.is_file() if isinstance(path, StorePath) else os.path.lexists(path)


def size_of(path: Location) -> int:
    """Return the bytes of a file, or raise OSError."""
    return path.size() if isinstance(path, StorePath) else path.stat().st_size


@contextmanager
def open_ranges(path: Location, listed_size: int | None = None) -> Iterator[Ranges]:
    """Open a file for small reads. ``listed_size`` saves a request to a store. Raises OSError."""
    if isinstance(path, StorePath):
        size = path.size() if listed_size is None else listed_size
        content = path.read_bytes() if size <= _ONE_REQUEST_BYTES else None

        def read(length: int, offset: int) -> bytes:
            end = min(size, offset + length)
            if content is not None:
                return content[offset:end]
            return path.read_bytes(offset, end) if offset < end else b""

        yield Ranges(read, size)
        return
    # Opening a pipe would wait for its writer.
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        status = os.fstat(descriptor)
        yield Ranges(
            lambda length, offset: os.pread(descriptor, length, offset), status.st_size, stat.S_ISREG(status.st_mode)
        )
    finally:
        os.close(descriptor)


def map_in_parallel(work: Callable[[T], R], items: Sequence[T], *, on_store: bool, threads: int = _THREADS) -> list[R]:
    """Return the results in the order of the items, or raise the first error in that order."""
    step = 1 if on_store else _FILES_AT_A_TIME
    if len(items) <= step:
        return [work(item) for item in items]
    batches = [(items[start : start + step], Future[list[R]]()) for start in range(0, len(items), step)]
    waiting = deque(batches)

    def serve() -> None:
        with suppress(IndexError):
            while True:
                batch, outcome = waiting.popleft()
                try:
                    outcome.set_result([work(item) for item in batch])
                except Exception as error:
                    outcome.set_exception(error)

    # An executor joins its threads, so Ctrl-C would wait for a store that is away.
    for _ in range(min(threads, len(batches))):
        threading.Thread(target=serve, name="data files", daemon=True).start()
    try:
        return [result for _, outcome in batches for result in outcome.result()]
    finally:
        waiting.clear()


@contextmanager
def report_waits(progress: Callable[[str], None]) -> Iterator[None]:
    """Tell ``progress`` when a request of this process waits for its store."""

    class Report(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            progress(f"data: {record.getMessage()}")

    store_path.logger.addHandler(handler := Report(logging.WARNING))
    try:
        yield
    finally:
        store_path.logger.removeHandler(handler)
