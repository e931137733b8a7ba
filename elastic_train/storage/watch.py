"""Tells whether a folder's file system answers, without waiting for it."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from elastic_train import runtime
from elastic_train.clock import Clock

_PROBE_EVERY_S = 1.0


def probe_read(folder: Path) -> None:
    """Make a request that NFS, Lustre and FUSE do not answer from a cache."""
    os.statvfs(folder)


def probe_write(folder: Path) -> None:
    """Make a change that needs no room. A file system may answer readers and not writers."""
    os.utime(folder)


class StorageWatch:
    """Probes a folder every second, in a thread of its own: a stalled probe would use up a pool's."""

    def __init__(self, folder: Path, clock: Clock, probe: Callable[[Path], object] = probe_read) -> None:
        self.folder = folder
        self._clock = clock
        self._probe = probe
        self._probe_began_at: float | None = None
        self._closed = runtime.Event()
        runtime.Thread(target=self._probe_until_closed, name="storage watch", daemon=True).start()

    @property
    def unanswered_s(self) -> float:
        """How long the present probe has waited; 0 if there is none."""
        began_at = self._probe_began_at
        return 0.0 if began_at is None else self._clock.monotonic() - began_at

    def close(self) -> None:
        self._closed.set()

    def _probe_until_closed(self) -> None:
        while not self._closed.is_set():
            self._probe_began_at = self._clock.monotonic()
            # An error is an answer.
            with suppress(OSError):
                self._probe(self.folder)
            self._probe_began_at = None
            self._closed.wait(_PROBE_EVERY_S)
