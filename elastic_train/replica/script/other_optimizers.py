"""Refuses a script that trains with an optimizer that ``join`` has not got, as a GAN may for its discriminator.

Nothing would average its gradients, so each replica would train a model of its own. An optimizer that the script makes
within its loop, as for the perturbation of one batch, outlasts no batch and is not looked at.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch

from elastic_train.config import ConfigError
from elastic_train.replica.script.variables import Found


class OtherOptimizers:
    """One in the script's state may step under ``if run.step(loss):``, where the state may change."""

    def __init__(self, objects: Iterable[Found] = (), in_state: Iterable[Any] = ()) -> None:
        self._optimizers = [(each.value, f"`{each.path}`", False) for each in objects if _is_optimizer(each.value)]
        self._optimizers += [(each, "an optimizer of its state", True) for each in in_state if _is_optimizer(each)]
        self.follows_step = False
        """Whether ``run.step`` has returned true for the script's batch."""
        self._is_in_run = False

    @contextmanager
    def in_the_script(self) -> Iterator[None]:
        """Wrap the script's work on a batch."""
        self.follows_step = False
        with ExitStack() as hooks:
            for optimizer, name, is_in_state in self._optimizers:
                hooks.enter_context(optimizer.register_step_pre_hook(partial(self._check, name, is_in_state)))
            yield

    @contextmanager
    def in_the_run(self) -> Iterator[None]:
        """Wrap ``run.step``. An optimizer of the run may step inner ones, and ``evaluate`` may train a probe."""
        self._is_in_run = True
        try:
            yield
        finally:
            self._is_in_run = False

    def _check(self, name: str, is_in_state: bool, *_: object) -> None:
        if not (self._is_in_run or (is_in_state and self.follows_step)):
            raise ConfigError(
                f"the script steps {name}, whose gradients the replicas do not average: pass join a list of all "
                "optimizers, with all modules in one nn.ModuleList. If it serves only one batch, make it in the loop"
            )


def _is_optimizer(value: Any) -> bool:
    """A wrapper, such as accelerate's, has not begun as one, and has no hooks of its own."""
    return issubclass(type(value), torch.optim.Optimizer) and "_optimizer_step_pre_hooks" in vars(value)
