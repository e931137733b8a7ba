"""Sees whether the kernel has just killed a process for want of memory. To its parent that is a SIGKILL like others."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from elastic_train.clock import Clock

_RECENT_S = 10.0
"""The kernel counts a kill before the process is gone, which takes seconds if it is large."""


class OomWatch:
    """Follows the kernel's count of such kills in this process's cgroup; without one, on the whole host."""

    def __init__(self, clock: Clock, root: Path = Path("/")) -> None:
        self._clock = clock
        self._counter = next((path for path in _counters(root) if _kills(path) is not None), None)
        self._count = self._read()
        self._rose_at: float | None = None

    def look(self) -> bool:
        """Return whether the count rose a moment ago. Call it often: a rise is dated by the call that sees it."""
        count, now = self._read(), self._clock.monotonic()
        if count > self._count:
            self._count, self._rose_at = count, now
        return self._rose_at is not None and now - self._rose_at < _RECENT_S

    def _read(self) -> int:
        return 0 if self._counter is None else _kills(self._counter) or 0


def _counters(root: Path) -> Iterator[Path]:
    """Yield files that may have the count, the narrowest first."""
    mount = root / "sys/fs/cgroup"
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            group = Path(name.lstrip("/"))
            # A container may see its own cgroup at the top, and memory may be accounted only further up.
            for folder in (group, *group.parents):
                if not controllers:
                    yield mount / folder / "memory.events"
                elif "memory" in controllers.split(","):
                    yield mount / "memory" / folder / "memory.oom_control"
    yield root / "proc/vmstat"


def _kills(counter: Path) -> int | None:
    with suppress(OSError):
        for line in counter.read_text().splitlines():
            if line.startswith("oom_kill "):
                return int(line.split()[1])
    return None
