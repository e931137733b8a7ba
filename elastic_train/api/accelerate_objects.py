"""Lets ``join`` take what accelerate has prepared. Nothing here imports it for a script that has not."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def unwrapped(value: Any) -> Any:
    """Return the optimizer or the schedule inside a prepared one, and any other value as it is."""
    inner = {"AcceleratedOptimizer": "optimizer", "AcceleratedScheduler": "scheduler"}.get(type(value).__name__)
    return value if inner is None else unwrapped(getattr(value, inner))


@contextmanager
def taking_over_accumulation() -> Iterator[int]:
    """Yield the batches of a step that the script has given accelerate, which meanwhile takes each for a whole step.

    It would else divide each loss by that number, and decide by its own count of batches when DDP averages and when a
    schedule steps. But a survivor trains more batches in a step.
    """
    module = sys.modules.get("accelerate.state")
    if module is None or (batches := module.GradientState().num_steps) == 1:
        yield 1
        return
    settings = module.GradientState().plugin_kwargs
    settings["num_steps"] = 1
    try:
        yield batches
    finally:
        settings["num_steps"] = batches
