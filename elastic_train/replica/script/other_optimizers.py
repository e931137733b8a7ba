"""Notices a script that trains with an optimizer that ``join`` has not got, as a GAN may for its discriminator.

Nothing would average its gradients, so each replica would train a model of its own. An optimizer that serves only one
batch, as for an adversarial perturbation, does no harm.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from weakref import WeakKeyDictionary

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook


class OtherOptimizers:
    """Watches all optimizers of the process while the script has its turn."""

    def __init__(self) -> None:
        self._batches = 0
        self._first_batch: WeakKeyDictionary[torch.optim.Optimizer, int] = WeakKeyDictionary()
        self._hook = ExitStack()
        self.problem = ""
        """Why the run cannot go on; empty if it can."""

    @contextmanager
    def in_the_script(self) -> Iterator[None]:
        """Wrap the script's work on a batch."""
        self._batches += 1
        with self._hook:
            self._watch()
            yield

    @contextmanager
    def in_the_run(self) -> Iterator[None]:
        """Wrap ``run.step``. An optimizer of the run may step inner ones, and ``evaluate`` may train a probe."""
        self._hook.close()
        yield
        self._watch()

    def _watch(self) -> None:
        self._hook.enter_context(register_optimizer_step_pre_hook(self._on_step))

    def _on_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._first_batch.setdefault(optimizer, self._batches) != self._batches:
            self.problem = (
                f"the script steps another optimizer ({type(optimizer).__name__}), whose gradients the replicas do not "
                "average: pass join a list of all optimizers, with all modules in one nn.ModuleList. If it serves only "
                "one batch at a time, make it anew for each"
            )
