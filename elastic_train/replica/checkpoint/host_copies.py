"""Provides the host tensors that a checkpoint is written from, with little work in the training thread.

The snapshot of the last commit has the moments and the outer state on the host already. For those the checkpoint's
state has only *placeholders*: tensors whose memory nothing has touched, so that it costs nothing. The writer's thread
takes their numbers from the snapshot, one tensor at a time. Whatever else is on an accelerator is copied at once,
through page-locked memory.

Storage may stall, and training must not wait for it. So the writer never hands it the snapshot's own memory, and the
snapshot's owner can recall it at any time. The placeholders are then filled.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from elastic_train import runtime
from elastic_train.diloco.updates.snapshot_publisher import INNER, is_intact
from elastic_train.machine_limits import usable_memory
from elastic_train.peer_ckpt.snapshot import Loan
from elastic_train.replica.checkpoint.storage import NotWritten
from elastic_train.tensors.shards import local

_STAGING_BYTES = 32 << 20
_RESERVE_BYTES = 256 << 20
"""What the copies leave free for each rank, which trains on meanwhile."""
_NO_ROOM = (
    "training needs the memory that it was being written from, and the host has no room for a copy: "
    "give the replicas more memory, or use faster storage"
)


class SnapshotPosition(NamedTuple):
    """Where a snapshot holds the elements of a live tensor."""

    section: str
    name: str
    """The name of the snapshot's tensor."""
    start: int
    """The index of the first element in that tensor, flattened."""


class _Placeholder(NamedTuple):
    flat: torch.Tensor
    position: SnapshotPosition


class HostCopies:
    """One checkpoint's copies. Its writer calls ``measure_room``, ``read`` and ``finish``, and always ``close``."""

    def __init__(self, loan: Loan | None = None, *, trains_on: bool = True, host_ranks: int = 1) -> None:
        """
        Args:
            loan: of the snapshot that has the trainer's current state. None: copy everything at once.
            trains_on: whether the rank trains during the write.
            host_ranks: the replica's ranks on this host. All may have their loans recalled at once.
        """
        self._trains_on = trains_on
        self._host_ranks = host_ranks
        self._loan = loan
        self._positions: dict[object, SnapshotPosition] = {}
        self._placeholders: dict[int, _Placeholder] = {}
        """By the addresses of their storages."""
        self._lock = runtime.Lock()
        self._failure = ""
        self._had_room = False
        if loan is not None:
            loan.on_recall = self._on_recall
            for name, tensor in loan.moments.items():
                self.register(tensor, SnapshotPosition(INNER, name, 0))

    def register(self, tensor: torch.Tensor, position: SnapshotPosition) -> None:
        """Note where the snapshot has the numbers of a live tensor."""
        if self._loan is not None:
            self._positions[_identity(tensor)] = position

    @torch.no_grad()
    def of(self, state: Any, dtype: torch.dtype | None = None) -> Any:
        """Return the host copy of a nested state, with the same sharding, and in ``dtype`` if that is given."""
        if isinstance(state, Mapping):
            return {key: self.of(value, dtype) for key, value in state.items()}
        if not isinstance(state, torch.Tensor):
            return state
        copy = torch.empty_like(state.detach(), dtype=dtype, device="cpu", memory_format=torch.contiguous_format)
        self.fill(copy, state)
        return copy

    @torch.no_grad()
    def fill(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Copy this rank's part of ``source`` into that of a contiguous host tensor with as many numbers."""
        flat = local(target).view(-1)
        if flat.numel() and (position := self._positions.get(_identity(source))) is not None:
            self._placeholders[flat.untyped_storage().data_ptr()] = _Placeholder(flat, position)
        else:
            _copy_to_host(flat, local(source.detach()).reshape(-1))

    def measure_room(self) -> None:
        """Note whether all ranks of the host could fill their placeholders, and still serve a slow peer.

        No rank may have begun to. Its neighbours would count its copy twice, and give up a checkpoint that fits.
        """
        if (loan := self._loan) is not None:
            of_each = self._placeholder_bytes() + loan.spare_bytes + _RESERVE_BYTES
            self._had_room = usable_memory().available >= self._host_ranks * of_each

    def prepare(self, on_progress: Callable[[], None]) -> None:
        """In the writer's thread, do now what a recall at the next commit would make the trainer wait for."""
        with self._lock:
            is_due = self._trains_on and self._loan is not None and self._loan.is_short
            # Without room, the write may still end before that commit.
            if is_due and self._fill_placeholders(on_progress):
                self._end_loan()

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the numbers of a plain tensor of the state, in memory that will not change. For any thread.

        Raises:
            NotWritten: they are lost.
        """
        with self._lock:
            if self._failure:
                raise NotWritten(self._failure)
            if (placeholder := self._placeholders.get(tensor.untyped_storage().data_ptr())) is None:
                return tensor
            return self._in_snapshot(placeholder).to(tensor.dtype, copy=True).view_as(tensor)

    def finish(self) -> None:
        """End the loan. Raise ``NotWritten`` unless all that was read is the committed state: it may take hours."""
        with self._lock:
            self._check_snapshot()
            self._end_loan()
            if self._failure:
                raise NotWritten(self._failure)

    def close(self) -> None:
        """Return the snapshot to its owner. Nothing can be read afterwards."""
        with self._lock:
            self._failure = self._failure or "it was given up"
            self._end_loan()

    def _on_recall(self, on_progress: Callable[[], None]) -> None:
        with self._lock:
            if self._placeholders and not self._fill_placeholders(on_progress):
                self._failure = self._failure or _NO_ROOM
            self._end_loan()

    def _fill_placeholders(self, on_progress: Callable[[], None]) -> bool:
        """Fill all of them, also those that were read: after an outage of a store the file begins anew.

        Returns:
            False if the host has no room, or the snapshot is damaged.
        """
        if not self._had_room:
            return False
        self._check_snapshot()
        if self._failure:
            return False
        remaining = self._placeholder_bytes()
        for placeholder in self._placeholders.values():
            # The room may be gone since the write began: another replica on this host may have started. The other
            # ranks may be copying too, and may have copied any part.
            needed = max(remaining, self._host_ranks * placeholder.flat.nbytes)
            if usable_memory().available < needed + self._host_ranks * _RESERVE_BYTES:
                return False
            placeholder.flat.copy_(self._in_snapshot(placeholder))
            remaining -= placeholder.flat.nbytes
            on_progress()
        return True

    def _placeholder_bytes(self) -> int:
        return sum(placeholder.flat.nbytes for placeholder in self._placeholders.values())

    def _check_snapshot(self) -> None:
        """A rank that has stopped writes what it has: it may be the last with that commit, and no retry would help."""
        if self._trains_on and self._loan is not None and not self._failure and not is_intact(self._loan.published()):
            self._failure = "the state has changed in memory since its commit: check the host's memory"

    def _in_snapshot(self, placeholder: _Placeholder) -> torch.Tensor:
        assert self._loan is not None, "the placeholders end with the loan"
        section, name, start = placeholder.position
        return self._loan.published().sections[section][name].view(-1)[start : start + placeholder.flat.numel()]

    def _end_loan(self) -> None:
        if self._loan is not None:
            self._loan.has_ended = True
        self._loan, self._placeholders = None, {}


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
