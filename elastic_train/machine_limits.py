"""What this process may use of its machine. In a container or a scheduler's job that is less than the machine has."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from elastic_train.storage.optional_file import read_or_empty

_ROOT = Path("/")
# The files of the usage and of the limit, and what the kernel reclaims before it kills. A tmpfs is not among that.
_MEMORY_V1 = ("memory.usage_in_bytes", "memory.limit_in_bytes", ("total_active_file", "total_inactive_file"))
_MEMORY_V2 = ("memory.current", "memory.max", ("active_file", "inactive_file", "slab_reclaimable"))


@dataclass(frozen=True, kw_only=True)
class HostMemory:
    """Bytes that this process may use. Cached files count as available."""

    total: int
    available: int
    is_limited: bool = False
    """Whether ``total`` is the limit of a cgroup."""

    @property
    def owner(self) -> str:
        """What has this memory, for messages."""
        return "this container or job" if self.is_limited else "this machine"


class MemoryBound(NamedTuple):
    """The used bytes and the limit of the host, or of one cgroup."""

    used: int
    limit: int


def usable_cores(root: Path = _ROOT) -> int:
    """Return how many cores this process may use, by its affinity and the CPU quotas of its cgroups, rounded up."""
    cores = len(os.sched_getaffinity(0))
    for folder, version in cgroups("cpu", root):
        files = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if version == 1 else ("cpu.max",)
        # Without a quota the first number is "max" or -1.
        with suppress(OSError, ValueError):
            quota, period = map(int, b" ".join((folder / name).read_bytes() for name in files).split())
            if quota > 0:
                cores = min(cores, math.ceil(quota / period))
    return cores


def usable_memory(root: Path = _ROOT) -> HostMemory:
    """Return the lowest limit and the least room among the host and the cgroups of this process."""
    bounds = _memory_bounds(root)
    return HostMemory(
        total=min(limit for _, limit in bounds),
        available=max(0, min(limit - used for used, limit in bounds)),
        is_limited=len(bounds) > 1,
    )


def tightest_memory(root: Path = _ROOT) -> MemoryBound:
    """Return the used bytes and the limit of whichever has the least room: the host, or a cgroup of this process."""
    return min(_memory_bounds(root), key=lambda bound: bound.limit - bound.used)


def _memory_bounds(root: Path) -> list[MemoryBound]:
    """Return the used bytes and the limit of the host, and of each cgroup that allows less."""
    host = psutil.virtual_memory()
    bounds = [MemoryBound(host.total - host.available, host.total)]
    for folder, version in cgroups("memory", root):
        used_file, limit_file, caches = _MEMORY_V1 if version == 1 else _MEMORY_V2
        # Without a limit the file says "max".
        with suppress(OSError, ValueError):
            limit, used = (int((folder / file).read_bytes()) for file in (limit_file, used_file))
            stat = dict(line.split() for line in _lines(folder / "memory.stat"))
            # Version 1 also tells the limits of groups that are above what a container sees.
            limit = min(limit, int(stat.get("hierarchical_memory_limit", limit)))
            if 0 < limit < host.total:
                bounds.append(MemoryBound(max(0, used - sum(int(stat.get(cache, 0)) for cache in caches)), limit))
    return bounds


def cgroups(controller: str, root: Path = _ROOT) -> Iterator[tuple[Path, int]]:
    """Yield the folder and the version of this process's cgroup and of each visible one above it, the narrowest first.

    Args:
        controller: such as "memory". Version 2 has one tree for all, whose folders may lack this one's files.
    """
    for _, controllers, name in (line.split(":", 2) for line in _lines(root / "proc/self/cgroup")):
        if controllers and controller not in controllers.split(","):
            continue
        version = 1 if controllers else 2
        for top, mount_point in _mounts(controller, version, root):
            # A container's mount may begin at its own group, while the name is that on the host.
            group = Path(name).relative_to(top) if Path(name).is_relative_to(top) else Path()
            if ".." not in group.parts:
                yield from ((mount_point / ancestor, version) for ancestor in (group, *group.parents))


def _mounts(controller: str, version: int, root: Path) -> Iterator[tuple[str, Path]]:
    """Yield the group at the top of each mount of a controller's tree, and its folder (proc_pid_mountinfo(5))."""
    for line in _lines(root / "proc/self/mountinfo"):
        mount, _, source = line.partition(" - ")
        kind, options = source.partition(" ")[0], source.rpartition(" ")[2].split(",")
        if kind == "cgroup2" if version == 2 else kind == "cgroup" and controller in options:
            top, mount_point = map(_unescaped, mount.split(" ")[3:5])
            yield top, root / mount_point.lstrip("/")


def _unescaped(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), path)


def _lines(file: Path) -> list[str]:
    return [os.fsdecode(line) for line in read_or_empty(file).split(b"\n") if line]
