"""Process-wide settings: output redirection (including that of native code) and the DNS timeout."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from pathlib import Path

_FORMAT = "%(asctime)s %(levelname).1s %(name)s: %(message)s"

VARIABLE = "RES_OPTIONS"
_SHORT_TIMEOUT = "timeout:1 attempts:2"
"""Options as in resolv.conf(5). One second per attempt is the minimum."""


def redirect_output(path: Path) -> None:
    """Append stdout, stderr and logging of this process to ``path``, permanently."""
    descriptor = _open(path)
    for stream, number in ((sys.stdout, 1), (sys.stderr, 2)):
        stream.flush()
        os.dup2(descriptor, number)
    os.close(descriptor)
    logging.basicConfig(level=logging.INFO, format=_FORMAT, stream=sys.stderr, force=True)


@contextmanager
def stderr_to(path: Path) -> Iterator[None]:
    """Append stderr and logging of this process to ``path`` within the block; stdout stays on the console."""
    descriptor, original = _open(path), os.dup(2)
    sys.stderr.flush()
    os.dup2(descriptor, 2)
    os.close(descriptor)
    logging.basicConfig(level=logging.INFO, format=_FORMAT, stream=sys.stderr, force=True)
    try:
        yield
    finally:
        sys.stderr.flush()
        os.dup2(original, 2)
        os.close(original)


def _open(path: Path) -> int:
    path.parent.mkdir(parents=True, exist_ok=True)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


def limit_dns_timeout(environ: MutableMapping[str, str] = os.environ) -> None:
    """Shorten the DNS timeout of this process (before its first lookup) and its children, unless it is already set.

    torch's stores block on a reverse lookup of every address that they connect to, only for their messages. glibc
    retries a lost query after 5 s, and in that time a replica can miss a quorum.
    """
    environ.setdefault(VARIABLE, _SHORT_TIMEOUT)
