"""What this process may use of its machine. In a container that is less than the machine has."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path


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
