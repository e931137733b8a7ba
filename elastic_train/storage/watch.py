"""Tells whether a folder's file system answers, without waiting for it."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from elastic_train.clock import Clock

_EVERY_S = 1.0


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
        self._asked_at: float | None = None
        self._closed = threading.Event()
        threading.Thread(target=self._keep_asking, name="storage watch", daemon=True).start()

    @property
    def unanswered_s(self) -> float:
        """How long the present probe has waited; 0 if there is none."""
        asked_at = self._asked_at
        return 0.0 if asked_at is None else self._clock.monotonic() - asked_at

    def close(self) -> None:
        self._closed.set()

    def _keep_asking(self) -> None:
        while not self._closed.is_set():
            self._asked_at = self._clock.monotonic()
            # An error is an answer.
            with suppress(OSError):
                self._probe(self.folder)
            self._asked_at = None
            self._closed.wait(_EVERY_S)
