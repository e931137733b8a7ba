"""Passes a fragment through a sync in buckets, and writes the candidate.

Three stages run at once. While one bucket is exchanged, the next is filled with its encoded pseudo-gradient. The
previous one gets its outer step, finite check and hash. If the rank has an accelerator, that does the first and the
last stage: an anchor and a momentum on the host pass through it bucket by bucket.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import TypeVar

import torch

from elastic_train import runtime
from elastic_train.device import new_stream, side_stream
from elastic_train.diloco.arithmetic import CandidatePiece, outer_step
from elastic_train.diloco.compress import Scratch
from elastic_train.diloco.outer_optimizer import PLAIN_MEAN, OuterOptimizer
from elastic_train.diloco.outer_state import Difference, FlatFragment, OuterState, state_hash
from elastic_train.diloco.reduce import Bucket, ErrorFeedback, Reducer

T = TypeVar("T")

BUFFERS = 3
"""Buckets on their way at a time. Bucket n + 3 is filled after the outer step of bucket n."""


class Averager:
    """Runs the data part of a rank's syncs. The first one allocates all buffers."""

    def __init__(self, reducer: Reducer, bucket_bytes: int) -> None:
        self._reducer = reducer
        self._bucket_numel = max(bucket_bytes // 4, 1)
        self._scratch = Scratch(torch.float32)

    def run(
        self,
        fragment: FlatFragment,
        outer: OuterOptimizer | None,
        weights: Sequence[float],
        *,
        stored: torch.Tensor | None = None,
        feedback: ErrorFeedback | None = None,
        on_first_exchange: Callable[[], None] = lambda: None,
    ) -> CandidateWriter:
        """Average a fragment's pseudo-gradient with all members, and write its candidate.

        Args:
            outer: None: this rank has weight 0 and computes no candidate, but it still passes data on.
            weights, feedback: as for ``Reducer.bucket``.
            stored: the pseudo-gradient. None: compute it from the parameters.
            on_first_exchange: called once, after the first bucket's exchange.

        Raises:
            ExchangeError: a peer failed.
        """
        device, size = working_device(self._reducer.peer_group.device, *fragment.devices), self._bucket_numel
        writer = CandidateWriter(fragment, device, self._scratch, stored)

        def exchange(bucket: Bucket) -> None:
            bucket.exchange()
            if bucket.span.start == 0:
                on_first_exchange()

        # Every rank holds the model's buffers whole. Reduced apart and uncompressed, they get the same bits on all.
        for reducer, optimizer, start, stop in (
            (self._reducer, outer, 0, fragment.buffers_start),
            (Reducer(self._reducer.peer_group, None), outer and PLAIN_MEAN, fragment.buffers_start, fragment.numel),
        ):
            buckets = [
                reducer.bucket(
                    slice(at, min(at + size, stop)), weights, feedback=feedback, buffer_index=number % BUFFERS
                )
                for number, at in enumerate(range(start, stop, size))
            ]
            if optimizer is None:
                run_stages(device, buckets, Bucket.fill, exchange, lambda bucket: None)
            elif buckets:
                run_stages(device, buckets, writer.fill, exchange, partial(writer.step, optimizer))
        if fragment.numel == 0:
            on_first_exchange()
        return writer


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


class CandidateWriter:
    """The first and the last stage of a participant, for one attempt."""

    def __init__(
        self, fragment: FlatFragment, device: torch.device, scratch: Scratch, stored: torch.Tensor | None = None
    ) -> None:
        """
        Args:
            device: does the work.
            scratch: float32, for the first stage.
            stored: the pseudo-gradient. None: compute it from the parameters.
        """
        self._fragment = fragment
        self._device = device
        self._scratch = scratch
        self._stored = stored
        self._before: dict[int, OuterState] = {}
        """Anchor and momentum on the working device, by their bucket's ``buffer_index``.

        Each is freed only when its buffer is filled again: until then the last stage's stream may still read it.
        """
        self._pieces: list[CandidatePiece] = []

    @property
    def hash(self) -> int:
        """``OuterState.hash`` of the candidate, valid after the last bucket."""
        anchor_sum = sum(int(piece.anchor_sum) for piece in self._pieces)
        return state_hash(anchor_sum, sum(int(piece.momentum_sum) for piece in self._pieces))

    @property
    def is_finite(self) -> bool:
        return all(piece.is_finite for piece in self._pieces)

    def fill(self, bucket: Bucket) -> None:
        span, device = bucket.span, self._device
        self._before.pop(bucket.buffer_index, None)
        # Both go to the device now, so that the last stage's copies use the bus in the other direction.
        before = self._before[bucket.buffer_index] = self._fragment.committed.piece(span, device)
        if self._stored is not None:
            bucket.fill([Difference(self._stored[span].to(device, non_blocking=True))])
            return
        values = self._scratch.take(span.stop - span.start, device)
        if device.type == "cpu":
            bucket.fill(self._fragment.differences(values, span.start))
        else:
            self._fragment.write_pseudo_gradient(values, span.start, anchor=before.anchor)
            bucket.fill([Difference(values)])

    def step(self, outer: OuterOptimizer, bucket: Bucket) -> None:
        span, before = bucket.span, self._before[bucket.buffer_index]
        self._pieces += outer_step(outer, bucket.mean(), before, self._fragment.candidate.piece(span), span.start)
