"""Reads a file that may be missing or unreadable, such as a log or a file of the kernel. It then counts as empty."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def read_or_empty(path: Path, *, last_bytes: int | None = None) -> bytes:
    """Return the content of a file, or only its `last_bytes`."""
    with suppress(OSError), path.open("rb") as file:
        if last_bytes is not None:
            file.seek(max(0, os.fstat(file.fileno()).st_size - last_bytes))
        return file.read(last_bytes)
    return b""


def read_tail(path: Path, hosts: int = 1) -> str:
    """Return the end of a log that so many hosts write, which may explain their exit."""
    return read_or_empty(path, last_bytes=4000 * hosts).decode(errors="replace")
