"""Notices a script that trains with an optimizer that ``join`` has not got, as a GAN may for its discriminator.

Nothing would average its gradients, so each replica would train a model of its own. An inner loop does no harm if it
begins anew with each batch, as for an adversarial perturbation. So what counts is whether a step finds its parameters
or moments as an earlier batch has left them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakSet

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.weak import WeakTensorKeyDictionary

from elastic_train.tensors.samples import is_plain_float, some_numbers, spread


class OtherOptimizers:
    """Watches all optimizers of the process while the script has its turn."""

    def __init__(self) -> None:
        self._stepped: dict[torch.optim.Optimizer, tuple[Sequence[torch.Tensor], bytes]] = {}
        """For this batch: some parameters of each, and their numbers before its first step."""
        self._changed: dict[torch.Tensor, bytes] = {}
        """By the first of those parameters: their numbers after its last step."""
        self._left = WeakTensorKeyDictionary()
        """The same, of earlier batches."""
        self._earlier: WeakSet[torch.optim.Optimizer] = WeakSet()
        self._script_has_turn = False
        self.problem = ""
        """Why the run cannot go on; empty if it can."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Wrap the whole loop."""
        with register_optimizer_step_pre_hook(self._before_step), register_optimizer_step_post_hook(self._after_step):
            yield

    @contextmanager
    def in_the_script(self) -> Iterator[None]:
        """Wrap the script's work on a batch."""
        self._script_has_turn = True
        yield
        self._script_has_turn = False
        self._earlier |= self._stepped.keys()
        for parameter, numbers in self._changed.items():
            self._left[parameter] = numbers
        self._stepped, self._changed = {}, {}

    @contextmanager
    def in_the_run(self) -> Iterator[None]:
        """Wrap ``run.step``. An optimizer of the run may step inner ones, and ``evaluate`` may train a probe."""
        self._script_has_turn = False
        yield
        self._script_has_turn = True

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not self._script_has_turn or optimizer in self._stepped:
            return
        trained = [each for group in optimizer.param_groups for each in group["params"] if is_plain_float(each)]
        if not (watched := spread(trained)):
            return
        numbers = some_numbers(watched)
        self._stepped[optimizer] = watched, numbers
        moments = (each for state in optimizer.state.values() if isinstance(state, dict) for each in state.values())
        has_moments = optimizer in self._earlier and any(isinstance(each, torch.Tensor) for each in moments)
        if has_moments or (watched[0] in self._left and self._left[watched[0]] == numbers):
            self.problem = (
                f"the script trains parameters from batch to batch with another optimizer ({type(optimizer).__name__})"
                ", whose gradients the replicas do not average: begin a new run, and pass join a list of all "
                "optimizers, with all modules in one nn.ModuleList. In an inner loop, reset its parameters and make it "
                "anew for each batch"
            )

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        watched, before = self._stepped.get(optimizer, ((), b""))
        if watched and (numbers := some_numbers(watched)) != before:
            self._changed[watched[0]] = numbers
