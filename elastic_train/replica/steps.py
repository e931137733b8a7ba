"""The interface between the training loop and what trains: torchtitan's trainer, or a user's script.

Both run the same few lines, and the loop does the rest::

    for next_pass in steps:
        loss = forward_and_backward(next_pass)
        if steps.step(loss):
            ...     # the optimizer has stepped

The loop is a generator, which stands still while a pass runs. So all that it does, from a sync to a heal, happens in
the trainer's thread between two passes, and an error in a pass has the trainer's own traceback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

import torch

from elastic_train.config import ConfigError
from elastic_train.diloco.engine import Passes
from elastic_train.diloco.gradients.hooks import Clipping, PassResult
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.replica.drain_request import DrainNow
from elastic_train.replica.incarnation import TrainEnd

if TYPE_CHECKING:
    from elastic_train.data.loader import Batch


class Pass(NamedTuple):
    """One forward and backward pass, which adds to the gradients."""

    micro_batch: MicroBatch
    batches: Sequence[Batch]
    """This rank's data. Only a pipeline takes more than one batch."""
    divisor: torch.Tensor
    """Of the summed loss."""
    tokens: int
    """Of the whole replica."""
    upcoming: Callable[[int], Iterable[Batch]]
    """Returns the batches that this pass will have in so many further steps, if nothing fails or changes."""


class StepResult(NamedTuple):
    """What a step that a replica has made alone has given, with the meanings of ``Trained``."""

    loss: torch.Tensor | None = None
    grad_norm: float | None = None


class StepParts(Protocol):
    """What a step does around its passes. All ranks of a replica call each method together."""

    passes: int
    """Of one replica in a step."""
    divisible_rows: int
    """The samples of a pass that may be trained in several."""
    clipping: Clipping

    def read(self, batches: Iterable[Batch]) -> list[list[Batch]]:
        """Return the batches of each of a step's passes."""

    # A step that the replica makes alone, between two syncs.

    def begin_step(self, by_pass: Sequence[Sequence[Batch]]) -> torch.Tensor:
        """Drop the gradients, and return the divisor of these passes."""

    def finish_step(self, results: Sequence[PassResult]) -> StepResult:
        """Clip the gradients, step the optimizer, and log the metrics if they are due."""

    # A step with averaged gradients, which the engine clips.

    def divisor(self) -> int:
        """Return by what each pass divides the gradients of its summed loss."""

    def take_tallies(self) -> torch.Tensor:
        """As ``StepHooks.take_tallies``."""

    def optimize(self, step: int, tallies: torch.Tensor, *, moves_buffers: bool) -> None:
        """Make the inner step ``step``, as ``StepHooks.optimize`` describes."""

    def log(self, loss: float, max_loss: float, grad_norm: float) -> None:
        """Log the metrics of the step that was just made, if they are due."""


class Steps:
    """The passes of one rank, from its first to the end of its training."""

    def __init__(self, loop: Passes[TrainEnd]) -> None:
        """``loop`` yields each ``Pass`` and is sent its result. It yields None after the optimizer has stepped."""
        self._loop = loop
        self._pass: Pass | None = None
        self._is_pending = False
        """Whether the trainer has got a pass, and has not called ``step`` for it."""
        self.end: TrainEnd | None = None
        """None while the training goes on."""

    def __iter__(self) -> Iterator[Pass | None]:
        """Yield each pass; None for a step whose passes were all of other replicas.

        Raises:
            ConfigError: the trainer has not called ``step`` for the last one.
        """
        while True:
            if self._is_pending:
                raise ConfigError("run.step(loss) was not called for the last batch: call it once for each batch")
            if self._pass is None and self.end is None:
                self._resume(None)
            if self.end is not None:
                return
            self._is_pending = True
            yield self._pass

    @property
    def is_pending(self) -> bool:
        return self._is_pending

    def step(self, result: PassResult | None) -> bool:
        """Take the result of the last pass. Return whether the optimizer has stepped since."""
        assert self._is_pending, "each pass has one result"
        self._is_pending = False
        if self._pass is not None:
            self._resume(result)
        return self._pass is None and self.end is None

    def leave(self) -> None:
        """End the training at its last commit, as a drain without time does. All ranks must call this."""
        self._is_pending = False
        # Only in a pass has the loop taken all of its last commit.
        while self._pass is None and self.end is None:
            self._resume(None)
        if self.end is None:
            self._resume(DrainNow())

    def _resume(self, result: PassResult | DrainNow | None) -> None:
        try:
            self._pass = self._loop.throw(result) if isinstance(result, DrainNow) else self._loop.send(result)
        except StopIteration as stop:
            if stop.value is None:
                raise RuntimeError(
                    "the training loop has failed before, and the script has caught that error"
                ) from None
            self._pass, self.end = None, stop.value
