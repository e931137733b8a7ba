"""Lets ``join`` take what accelerate has prepared. Nothing here imports it for a script that has not."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


def unwrapped(value: Any) -> Any:
    """Return the optimizer or the schedule inside a prepared one, and any other value as it is."""
    inner = {"AcceleratedOptimizer": "optimizer", "AcceleratedScheduler": "scheduler"}.get(type(value).__name__)
    return value if inner is None else unwrapped(getattr(value, inner))


def accumulation_steps() -> int:
    """Return the batches of a step that the script has given accelerate; 1 without that."""
    return int(state.num_steps) if (state := _gradient_state()) else 1


def tell_accelerate(*, ends_step: bool) -> None:
    """Set ``accelerator.sync_gradients``. A prepared schedule steps only if it is true, and so do many scripts."""
    if state := _gradient_state():
        state.sync_gradients = ends_step


@contextmanager
def taking_over_accumulation() -> Iterator[None]:
    """Let accelerate take each batch for a whole step.

    It would else divide each loss by ``accumulation_steps``, and decide by its own count of batches when DDP averages
    and when a schedule steps. But a survivor trains more batches in a step.
    """
    if accumulation_steps() == 1:
        yield
        return
    with patch.dict(_gradient_state().plugin_kwargs, num_steps=1):
        yield


def _gradient_state() -> Any:
    """Return None unless the script has made an ``Accelerator``."""
    module = sys.modules.get("accelerate.state")
    return module.GradientState() if module and module.is_initialized() else None
