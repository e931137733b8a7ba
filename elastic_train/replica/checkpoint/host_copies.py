"""Makes the host copy that a checkpoint is written from, with little work in the training thread.

The snapshot of the last commit has the moments and the outer state on the host already. The writer's thread copies them
from there before it touches the storage, so a slow write holds no snapshot. Whatever else is on an accelerator passes
through page-locked memory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from elastic_train.diloco.updates.snapshot_publisher import INNER
from elastic_train.peer_ckpt.snapshot import Loan
from elastic_train.tensors.shards import local

_STAGING_BYTES = 32 << 20


class SnapshotPosition(NamedTuple):
    """Where a snapshot holds the elements of a live tensor."""

    section: str
    name: str
    """The name of the snapshot's tensor."""
    start: int
    """The index of the first element in that tensor, flattened."""


class HostCopies:
    """The copies for one checkpoint. They are filled once ``complete`` has returned."""

    def __init__(self, loan: Loan | None = None) -> None:
        """
        Args:
            loan: of the snapshot that has the trainer's current state. None: copy everything at once.
        """
        self._loan = loan
        self._positions: dict[object, SnapshotPosition] = {}
        self._pending: list[tuple[torch.Tensor, SnapshotPosition]] = []
        for name, tensor in loan.moments.items() if loan is not None else ():
            self.register(tensor, SnapshotPosition(INNER, name, 0))

    def register(self, tensor: torch.Tensor, position: SnapshotPosition) -> None:
        """Note where the snapshot has the numbers of a live tensor."""
        if self._loan is not None:
            self._positions[_identity(tensor)] = position

    @torch.no_grad()
    def of(self, state: Any) -> Any:
        """Return the host copy of a nested state, with the same sharding."""
        if isinstance(state, Mapping):
            return {key: self.of(value) for key, value in state.items()}
        if not isinstance(state, torch.Tensor):
            return state
        copy = torch.empty_like(state.detach(), device="cpu", memory_format=torch.contiguous_format)
        self.fill(copy, state)
        return copy

    @torch.no_grad()
    def fill(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Copy this rank's part of ``source`` into that of a contiguous host tensor with as many numbers."""
        flat = local(target).view(-1)
        if flat.numel() and (position := self._positions.get(_identity(source))) is not None:
            self._pending.append((flat, position))
        else:
            _copy_to_host(flat, local(source.detach()).reshape(-1))

    def complete(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Make the copies from the snapshot, and return it to its owner. For any thread."""
        if self._loan is None:
            return
        with self._loan as snapshot:
            for target, (section, name, start) in self._pending:
                target.copy_(snapshot.sections[section][name].view(-1)[start : start + target.numel()])
                on_progress()

    def abandon(self) -> None:
        """Return the snapshot unread."""
        if self._loan is not None:
            self._loan.end()


def _identity(tensor: torch.Tensor) -> object:
    """Return what all views of the same numbers share: ``state_dict`` makes new tensor objects."""
    shard = local(tensor.detach())
    return shard.device, shard.data_ptr(), shard.dtype, shard.shape, shard.stride()


def _copy_to_host(target: torch.Tensor, source: torch.Tensor) -> None:
    if source.is_cpu or not source.numel():
        target.copy_(source)
        return
    # Of one size, so that torch's allocator of locked memory keeps only one block.
    staging = torch.empty(_STAGING_BYTES // source.itemsize, dtype=source.dtype, pin_memory=True)
    for target_piece, piece in zip(
        torch.split(target, staging.numel()), torch.split(source, staging.numel()), strict=True
    ):
        target_piece.copy_(staging[: piece.numel()].copy_(piece))
