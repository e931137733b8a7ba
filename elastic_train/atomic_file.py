"""Files that others open at any time: what is there is whole, also when the disk was full or the writer was ended."""

from __future__ import annotations

import secrets
from pathlib import Path


def write_atomically(path: Path, content: bytes, *, mode: int = 0o666) -> None:
    """Writes a file, or leaves what was there; `mode` says who may read it. Raises OSError, which names the file."""
    staging = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        staging.touch(mode, exist_ok=False)
        staging.write_bytes(content)
        staging.replace(path)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    finally:
        staging.unlink(missing_ok=True)
