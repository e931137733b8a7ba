"""Measures the memory, load and disk of the logging rank's host, and the memory of its accelerator."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from elastic_train import runtime
from elastic_train.clock import Clock
from elastic_train.machine_limits import tightest_memory

EVERY_S = 10.0
_WAIT_S = 0.02
"""How long a step waits for a measurement. A slower one goes with a later step."""

Figures = dict[str, float | str]


class ResourceMeter:
    """Measures in a thread, because a network file system may not answer. It omits what it cannot measure."""

    def __init__(self, run_dir: Path, clock: Clock, accelerator: Callable[[], tuple[int, int]] | None) -> None:
        """`accelerator` returns its free and its total bytes; None on a CPU."""
        self._run_dir = run_dir
        self._clock = clock
        self._accelerator = accelerator
        self._due = clock.monotonic()
        self._thread: runtime.Thread | None = None
        self._measured: runtime.SimpleQueue[Figures] = runtime.SimpleQueue()

    def take(self) -> Figures:
        """Return a new measurement as fields of metrics.jsonl; nothing if there is none since the last call."""
        now = self._clock.monotonic()
        if now >= self._due and not (self._thread and self._thread.is_alive()):
            self._due = now + EVERY_S
            self._thread = runtime.Thread(target=self._measure, args=(self._on_accelerator(),), daemon=True)
            # The limit of processes may be reached.
            with suppress(RuntimeError):
                self._thread.start()
                self._thread.join(_WAIT_S)
        return {} if self._measured.empty() else self._measured.get()

    def _on_accelerator(self) -> Figures:
        """Call it in the training thread: each thread has its own current device."""
        if self._accelerator is not None:
            with suppress(RuntimeError):
                free, total = self._accelerator()
                return {"accelerator_memory_used_bytes": total - free, "accelerator_memory_limit_bytes": total}
        return {}

    def _measure(self, figures: Figures) -> None:
        figures["host"] = socket.gethostname()
        with suppress(OSError, ValueError, LookupError):
            figures["host_memory_used_bytes"], figures["host_memory_limit_bytes"] = tightest_memory()
        with suppress(OSError):
            # Also in a container the load is that of the whole host, so all its cores count.
            figures["host_load_ratio"] = round(os.getloadavg()[0] / (os.cpu_count() or 1), 3)
        with suppress(OSError):
            disk = shutil.disk_usage(self._run_dir)
            # Mounts of object stores report a size of 0.
            if disk.total:
                figures |= {"disk_free_bytes": disk.free, "disk_size_bytes": disk.total}
        self._measured.put(figures)
