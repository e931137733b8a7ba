"""Atomic file writes: a reader never sees a partial file, even if the disk fills up or the writer is killed."""

from __future__ import annotations

import os
from pathlib import Path

from elastic_train import runtime


def write_atomically(path: Path, content: bytes, *, mode: int = 0o666) -> None:
    """Replace `path` with a file of permissions `mode`, or leave it unchanged and raise an OSError that names it."""
    staging = path.with_name(f".{path.name}.{runtime.token_hex(4)}")
    try:
        staging.touch(mode, exist_ok=False)
        staging.write_bytes(content)
        staging.replace(path)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    finally:
        staging.unlink(missing_ok=True)


def flush(path: Path) -> None:
    """Flush a file, or a folder's new and renamed entries, so that they survive a power loss."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
