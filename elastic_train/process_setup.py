"""What a process inherits from the place where it starts: output, cores, temporary folder and DNS timeout."""

from __future__ import annotations

import logging
import math
import os
import sys
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager, suppress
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


def usable_cores() -> int:
    """Return how many cores this process may use, by its affinity and the CPU quotas of its cgroups."""
    return min([len(os.sched_getaffinity(0)), *cpu_quotas()])


def cpu_quotas(membership: Path = Path("/proc/self/cgroup"), root: Path = Path("/sys/fs/cgroup")) -> list[int]:
    """Return the quota of each cgroup above this process that has one, in cores, rounded up."""
    try:
        lines = membership.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return []
    quotas = []
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controllers and "cpu" not in controllers.split(","):
            continue
        # Version 1 names its controllers. A container sees its own group at the root, whatever the path says.
        files = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
        group = Path(path.lstrip("/"))
        for folder in (root / controllers / each for each in (group, *group.parents)):
            # Without a quota the first number is "max" or -1.
            with suppress(OSError, ValueError):
                quota, period = map(int, b" ".join((folder / name).read_bytes() for name in files).split())
                if quota > 0:
                    quotas.append(math.ceil(quota / period))
    return quotas
