"""The inner learning rate of any step, computed without torch, for notes before a run starts."""

from __future__ import annotations

import math

from elastic_train.config.schema import RunConfig


def learning_rate(config: RunConfig, step: int) -> float:
    """Return the rate of an inner step, counted from 1, as torchtitan's schedule has it."""
    schedule, peak = config.lr_scheduler, config.optimizer.lr
    length = schedule.total_steps or config.training.steps
    warmup = min(schedule.warmup_steps, length)
    if step <= warmup:
        return peak * step / warmup
    decay = length - warmup
    if schedule.decay_ratio is not None:
        decay = min(decay, round(length * schedule.decay_ratio))
    progress = min(1.0, max(0.0, (step - 1 - length + decay) / decay)) if decay else 0.0
    shapes = {"linear": progress, "sqrt": math.sqrt(progress), "cosine": (1 - math.cos(math.pi * progress)) / 2}
    return peak * (1 - (1 - schedule.min_lr_factor) * shapes[schedule.decay_type])
