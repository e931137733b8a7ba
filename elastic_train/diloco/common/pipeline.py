"""Passes buckets through three stages that run at once: fill, exchange, and use of the result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import TypeVar

import torch

from elastic_train import runtime
from elastic_train.device import new_stream

T = TypeVar("T")
R = TypeVar("R")

_FILL, _EXCHANGE, _STEP = range(3)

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
    *,
    exchanges_on_host: bool = True,
) -> None:
    """Pass buckets through the stages, each on its own stream. ``exchange`` runs in this thread.

    No thread and no work on the device outlives this call.

    Args:
        exchanges_on_host: whether the buckets' buffers lie in host memory. The host must then wait for each stage's
            copies before it begins the next stage. Otherwise only the next stage's stream waits.
    """
    stages = (fill, exchange, step)
    if device.type == "cpu":
        _run_in_threads(len(buckets), lambda stage, number, _: stages[stage](buckets[number]))
        return
    streams, start = _streams(device), torch.cuda.current_stream(device).record_event()

    def run(stage: int, number: int, before: torch.cuda.Event | None) -> torch.cuda.Event:
        stream, before = streams[stage], before or start
        # A new thread has the first accelerator.
        torch.cuda.set_device(device)
        # The first exchange begins when the device has caught up with the training that was queued before it. Its
        # timeout and the grace window would otherwise count that time as a wait for the peers.
        if exchanges_on_host or (stage, number) == (_EXCHANGE, 0):
            before.synchronize()
        stream.wait_event(before)
        with torch.cuda.stream(stream):
            stages[stage](buckets[number])
        return stream.record_event()

    try:
        _run_in_threads(len(buckets), run)
    except Exception:
        # Queued copies would write into memory that a retry uses. No stage queues work behind a collective that has
        # not ended, so this does not wait for a peer.
        for stream in streams:
            stream.synchronize()
        raise
    streams[_STEP].synchronize()


def _run_in_threads(count: int, run: Callable[[int, int, R | None], R]) -> None:
    """Call ``run`` with each stage, each bucket's number, and the result of the call that has used its buffer last."""
    if count == 1:
        run(_STEP, 0, run(_EXCHANGE, 0, run(_FILL, 0, None)))
        return

    def fill_after(number: int, stepped: runtime.Future[R]) -> R:
        return run(_FILL, number, stepped.result())

    with runtime.ThreadPoolExecutor(1, "sync_fill") as filler, runtime.ThreadPoolExecutor(1, "sync_step") as stepper:
        filled = [filler.submit(run, _FILL, number, None) for number in range(min(BUFFERS, count))]
        stepped = []
        for number in range(count):
            exchanged = run(_EXCHANGE, number, filled[number].result())
            stepped.append(stepper.submit(run, _STEP, number, exchanged))
            if number + BUFFERS < count:
                filled.append(filler.submit(fill_after, number + BUFFERS, stepped[number]))
        for future in stepped:
            future.result()


@cache
def _streams(device: torch.device) -> list[torch.cuda.Stream]:
    """Return one stream per stage, the same in every sync. torch caches freed memory per stream."""
    return [new_stream(device) for _ in range(3)]
