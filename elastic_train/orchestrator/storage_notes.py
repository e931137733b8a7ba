"""Tells the user when the run's storage is full or does not answer, and waits for the log's last lines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from elastic_train.clock import Clock
from elastic_train.replica.checkpoint.disk_space import free_bytes
from elastic_train.storage.relay import RelayedLines
from elastic_train.storage.watch import StorageWatch, probe_write

STALL_S = 5.0
"""A busy file system may take some seconds."""
_POLL_S = 0.5
_FULL_BYTES = 1 << 16


class StorageNotes:
    """One note when a stall begins, one when it ends, and one each time the run folder's disk fills up."""

    def __init__(self, run_dir: Path, clock: Clock, note: Callable[[str], object]) -> None:
        self._run_dir = run_dir
        self._clock = clock
        self._note = note
        self._is_full = self._was_full = False
        self._stalled_at: float | None = None

    async def watch(self) -> None:
        """Watch until cancelled."""
        watch = StorageWatch(self._run_dir, self._clock, self._probe)
        try:
            while True:
                self.update(watch.unanswered_s)
                await asyncio.sleep(_POLL_S)
        finally:
            watch.close()

    def update(self, unanswered_s: float) -> None:
        """Write the notes that are due, given how long the present probe has waited."""
        now = self._clock.monotonic()
        if unanswered_s >= STALL_S and self._stalled_at is None:
            self._stalled_at = now - unanswered_s
            self._note(
                f"the file system of {self._run_dir} does not answer. Training goes on, as far as its data can be "
                "read; logs and checkpoints are delayed"
            )
        elif unanswered_s < STALL_S and self._stalled_at is not None:
            self._note(f"the file system of {self._run_dir} answers again, after {now - self._stalled_at:.0f} s")
            self._stalled_at = None
        is_full = self._is_full
        if is_full and not self._was_full:
            self._note(
                f"the disk of {self._run_dir} is full: free some room. Training goes on; events and metrics wait in "
                "memory, and the lines of logs/ are lost"
            )
        self._was_full = is_full

    def _probe(self, run_dir: Path) -> None:
        free = free_bytes(run_dir)
        self._is_full = free is not None and free < _FULL_BYTES
        probe_write(run_dir / "segments")


async def flush_last_lines(
    files: Sequence[RelayedLines], report: Callable[[str], object], is_forced: Callable[[], bool]
) -> None:
    """Close the files and wait until they are written. If ``is_forced``, their relays finish a long wait alone."""
    for file in files:
        file.close()
    loop = asyncio.get_running_loop()
    began, is_reported = loop.time(), False
    while waiting := [file for file in files if not file.wait(0)]:
        if loop.time() - began >= STALL_S:
            if not is_reported:
                report(f"waiting for the last lines of {waiting[0].path}: its file system does not answer")
                is_reported = True
            if is_forced():
                return
        await asyncio.sleep(_POLL_S / 50)
    for file in files:
        if file.has_failed:
            report(
                f"{file.path} lacks some lines, which its disk did not take: status and report may miss the run's end"
            )
