"""Whether a replica's write advances, waits for its storage, or hangs.

Each rank's writer thread keeps a record. The main threads exchange them, so a rank that only waits for another sees
that one's progress.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from elastic_train import runtime


class WriteProgress:
    """One write on one rank. The writer's thread changes it, and the main thread reads it."""

    def __init__(self) -> None:
        self.error: str | None = None
        """Why the write failed."""
        self._advanced_at = runtime.monotonic()
        self._in_storage = 0

    @property
    def still_s(self) -> float:
        """Seconds since the last progress."""
        return runtime.monotonic() - self._advanced_at

    def record_progress(self) -> None:
        """Record that the storage has taken or given some bytes."""
        self._advanced_at = runtime.monotonic()

    @contextmanager
    def in_storage(self) -> Iterator[None]:
        """Mark a block that waits for nothing but the storage. Standing still in it is a stall, not a hang."""
        self.record_progress()
        self._in_storage += 1
        try:
            yield
        finally:
            self.record_progress()
            self._in_storage -= 1

    def encode(self, is_alive: bool) -> list[int]:
        """Return the record for ``ReplicaWrite.of``, given whether the writer's thread runs."""
        return [int(is_alive), int(self._in_storage > 0), int(self.error is not None), int(1000 * self.still_s)]


class ReplicaWrite(NamedTuple):
    """One write on all ranks. Each flag holds if it does on any rank."""

    is_alive: bool
    is_in_storage: bool
    has_failed: bool
    still_s: float
    """Seconds since any rank made progress."""

    @classmethod
    def of(cls, records: Sequence[Sequence[int]]) -> ReplicaWrite:
        """Combine the encoded records of all ranks."""
        alive, in_storage, failed, still_ms = zip(*records, strict=True)
        return cls(any(alive), any(in_storage), any(failed), min(still_ms) / 1000)
