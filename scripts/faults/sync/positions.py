"""Data positions in a world: each slot alternates between its two shards."""

from __future__ import annotations

import torch

_SHARDS = 2
_OFFSET, _SAMPLES = 2, 3


class Positions:
    """Absolute positions, int64 ``[2 * replicas, 4]``, as ``PositionTable`` has them: what is committed, and own."""

    def __init__(self, slot: int, replicas: int) -> None:
        self._own = slice(_SHARDS * slot, _SHARDS * (slot + 1))
        self.committed = torch.zeros(_SHARDS * replicas, 4, dtype=torch.int64)
        self._current = self.committed[self._own].clone()

    def read(self, tokens: int) -> None:
        """One sample, from the shard of which fewer were taken."""
        shard = self._current[int(self._current[:, _SAMPLES].argmin())]
        shard[_OFFSET] += tokens
        shard[_SAMPLES] += 1

    def progress(self) -> torch.Tensor:
        delta = torch.zeros_like(self.committed)
        delta[self._own] = self._current - self.committed[self._own]
        return delta

    def commit(self, progress: torch.Tensor) -> None:
        """Commit the progress of all replicas."""
        self.committed = self.committed + progress

    def follow(self, positions: list[list[int]]) -> None:
        """A peer's committed positions; own shards stay where they are."""
        self.committed = torch.tensor(positions, dtype=torch.int64)

    def restore(self, positions: list[list[int]]) -> None:
        """A peer's committed positions; own shards go back to them."""
        self.follow(positions)
        self._current = self.committed[self._own].clone()


def read_by(positions: list[list[int]], slot: int) -> tuple[int, int]:
    """Tokens and samples that a slot's shards have given to the model."""
    own = positions[_SHARDS * slot : _SHARDS * (slot + 1)]
    return sum(shard[_OFFSET] for shard in own), sum(shard[_SAMPLES] for shard in own)
