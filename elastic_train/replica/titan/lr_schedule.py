"""The schedule of the inner learning rate: torchtitan's, held at its final rate when the run goes on beyond it."""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from collections.abc import Callable
from dataclasses import dataclass

from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer

from elastic_train.config import RunConfig
from elastic_train.config.derived import learning_rate
from elastic_train.replica.training_state import lr_step, set_lr_step


class LRSchedule(LRSchedulersContainer):
    """One rate for all optimizers and groups of parameters."""

    @dataclass(kw_only=True, slots=True)
    class Config(LRSchedulersContainer.Config):
        optimizer_name: str = "AdamW"
        """Names the rate in TensorBoard and at Weights & Biases."""

        def build(self, *, optimizers: OptimizersContainer, training_steps: int) -> LRSchedule:
            titan_schedulers = LRSchedulersContainer.Config.build(
                self, optimizers=optimizers, training_steps=training_steps
            )
            factor, end = next(iter(titan_schedulers)).lr_lambdas[0], self.total_steps or training_steps
            # Beyond its end torchtitan's rate turns negative, rises again, or fails an assertion.
            schedule = LRSchedule(optimizers, first_factor := lambda step: factor(min(step, end)))
            schedule.first_factor = first_factor
            schedule.metric = f"lr/{self.optimizer_name}"
            return schedule

    metric: str
    first_factor: Callable[[int], float]
    """The share of the peak rate after so many steps, by the config that the run began with."""

    def follow(self, config: RunConfig | None, first_lr: float) -> None:
        """Take the rates of a config that has changed, from now on; None: those of the first, with ``first_lr``."""
        unit = first_lr or 1.0
        factor = self.first_factor if config is None else lambda step: learning_rate(config, step + 1) / unit
        for scheduler in self:
            if not first_lr:
                # No factor would raise a rate of 0.
                scheduler.base_lrs = [0.0 if config is None else unit] * len(scheduler.base_lrs)
            scheduler.lr_lambdas = [factor] * len(scheduler.lr_lambdas)
        set_lr_step(self, lr_step(self))

    def get_metrics(self) -> dict[str, float]:
        return {self.metric: float(self.schedulers[0].get_last_lr()[0])}
