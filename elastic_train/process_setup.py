"""Where a process prints: into a file of its run, also what native code prints.

How long a process waits for a name server that does not answer.

torch's stores look up the names of all addresses that they connect to, only for their messages, and wait for that.
Where an answer gets lost, glibc's resolver asks again after 5 s, in which a replica can miss a quorum.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from pathlib import Path

_FORMAT = "%(asctime)s %(levelname).1s %(name)s: %(message)s"

VARIABLE = "RES_OPTIONS"
IMPATIENT = "timeout:1 attempts:2"
"""Seconds for each attempt, as resolv.conf(5) has them; the least that there are."""


def redirect_output(path: Path) -> None:
    """Send stdout, stderr and logging of this process to the end of ``path``, for good."""
    descriptor = _open(path)
    for stream, number in ((sys.stdout, 1), (sys.stderr, 2)):
        stream.flush()
        os.dup2(descriptor, number)
    os.close(descriptor)
    logging.basicConfig(level=logging.INFO, format=_FORMAT, stream=sys.stderr, force=True)


@contextmanager
def stderr_to(path: Path) -> Iterator[None]:
    """Send stderr and logging of this process to the end of ``path`` for a while; stdout stays a person's."""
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
    """For this process, if it has not looked up anything yet, and all that it starts; what somebody has set stays."""
    environ.setdefault(VARIABLE, IMPATIENT)
