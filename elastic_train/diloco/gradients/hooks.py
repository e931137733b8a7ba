"""The calls of the engine for averaged gradients into the trainer of one rank."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch

from elastic_train.diloco.engine import LoopHooks, Passes, Sync
from elastic_train.diloco.gradients.shares import BatchShape, MicroBatch


class PassResult(NamedTuple):
    """One rank's share of a forward and backward pass. The shares of a replica's ranks add up."""

    loss: torch.Tensor | None
    """The sum over the labels, divided by the pass's divisor. None on a pipeline stage without the loss."""
    labels: int


class Clipping(NamedTuple):
    """What the engine needs to clip the gradients by their norm over the whole model."""

    max_norm: float
    stage_ranks: int = 1
    """The ranks of the replica that have this rank's parameters, as shards or as copies."""


class BufferChanges(NamedTuple):
    """What a rank's passes have done to its ``LeadingBuffers``."""

    are_by_passes: bool
    """Whether any pass has ever changed one. The next pass of its slot must see that, so one replica trains both."""
    packed: torch.Tensor | None = None
    """Bytes on the host; None if all are those of the last commit."""


class LeadingBuffers(Protocol):
    """Buffers without a mean. All replicas take those that rank 0 has after the passes of a step's first slot."""

    def changes(self, slot: int | None) -> BufferChanges:
        """``slot`` is the first, if this rank has trained its passes and is rank 0."""

    def take(self, packed: torch.Tensor | None) -> None:
        """Take those of a commit, before the optimizer's step. More bytes may follow the packed ones."""


@runtime_checkable
class HasLeadingBuffers(Protocol):
    """A part of a model."""

    @property
    def leading_buffers(self) -> LeadingBuffers | None: ...


class StepHooks(LoopHooks, Protocol):
    """All ranks of a replica make the same calls in the same order, but a server's thread reads the counters."""

    def train(self, micro_batch: MicroBatch) -> Passes[PassResult]:
        """Run a pass on a micro-batch of the next step, and add its gradients, divided by ``divisor``."""

    def divisor(self) -> int:
        """Return a number that stays the same in the whole run."""

    def progress(self, slots: Collection[int]) -> torch.Tensor:
        """Return this rank's share of the data that the next step takes from these slots (``PositionTable.delta``).

        The replica has trained a micro-batch of each.
        """

    def take_tallies(self) -> torch.Tensor:
        """Return what this rank's passes since the last call add to a step beside their gradients.

        That is int64 ``[n]`` on any device, such as the tokens that each expert got. Integers add up in any order.
        float64 costs an exchange of its own.
        """

    def clipping(self) -> Clipping:
        """Return how the gradients are clipped."""

    def optimize(self, outer_step: int, tallies: torch.Tensor, *, moves_buffers: bool = True) -> None:
        """Make the optimizer's step that leads to ``outer_step``, on the parameters that have a gradient.

        Args:
            tallies: the sum of this rank's in all replicas.
            moves_buffers: whether they change the model's buffers, such as the experts' bias.
        """

    def log_step(self, loss: float, max_loss: float, grad_norm: float) -> None:
        """Log the metrics of the step that was just made, if they are due."""

    def log_commit(self, sync: Sync) -> None:
        """Log the last commit, which was returned as not logged."""

    def interrupts_at(self, outer_step: int) -> bool:
        """Return whether one replica saves or evaluates after this commit."""

    def is_draining(self) -> bool:
        """Return whether this rank has been asked to leave."""

    def rewind(self, outer_step: int) -> None:
        """Return to the counters and data positions of the last commit."""

    def load_counters(self, counters: Mapping[str, Any]) -> None:
        """Load the result of ``counters``, a peer's or this rank's."""

    def advance_data(self, outer_step: int, progress: torch.Tensor) -> None:
        """Move a joiner's data past a step that its peers have committed. It has taken that commit's changes."""

    def batch_shape(self) -> BatchShape:
        """Return the micro-batches of the present revision."""

    def data_slot(self) -> int:
        """Return this replica's slot if that has data, or else one that has."""

    def has_room_for(self, size: int) -> bool:
        """Return whether the host can spare ``size`` bytes of memory for each of its ranks."""
