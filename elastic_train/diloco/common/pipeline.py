"""Passes buckets through three stages that run at once: fill, exchange, and use of the result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import TypeVar

import torch

from elastic_train import runtime
from elastic_train.device import new_stream, side_stream

T = TypeVar("T")

BUFFERS = 3
"""Buckets on their way at a time. Bucket n + 3 is filled after the outer step of bucket n."""


def working_device(group_device: torch.device, *devices: torch.device) -> torch.device:
    """Return the device that computes a sync: an accelerator, if it holds any of the numbers."""
    return next((device for device in (group_device, *devices) if device.type != "cpu"), group_device)


def run_stages(
    device: torch.device,
    buckets: Sequence[T],
    fill: Callable[[T], None],
    exchange: Callable[[T], None],
    step: Callable[[T], None],
) -> None:
    """Pass buckets through the stages, each on its own stream. ``exchange`` runs in this thread.

    A stage ends when its work on the device has. No thread outlives this call.
    """
    if device.type != "cpu":
        torch.cuda.current_stream(device).synchronize()
    stages = (fill, exchange, step)

    def run(stage: int, number: int, after: runtime.Future[None] | None = None) -> None:
        if after is not None:
            after.result()
        with side_stream(device, after_main=False, stream=_streams(device)[stage]):
            stages[stage](buckets[number])

    if len(buckets) == 1:
        for stage in range(len(stages)):
            run(stage, 0)
        return
    with runtime.ThreadPoolExecutor(1, "sync_fill") as filler, runtime.ThreadPoolExecutor(1, "sync_step") as stepper:
        filled = [filler.submit(run, 0, number) for number in range(min(BUFFERS, len(buckets)))]
        stepped = []
        for number in range(len(buckets)):
            run(1, number, filled[number])
            stepped.append(stepper.submit(run, 2, number))
            if number + BUFFERS < len(buckets):
                filled.append(filler.submit(run, 0, number + BUFFERS, stepped[number]))
        for future in stepped:
            future.result()


@cache
def _streams(device: torch.device) -> list[torch.cuda.Stream | None]:
    """Return one stream per stage, the same in every sync. torch caches freed memory per stream."""
    return [new_stream(device) for _ in range(3)]
