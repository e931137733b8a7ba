"""The data of an outer sync, bucket by bucket, in three stages that run side by side.

While one bucket is on the wire, the next is filled with its pseudo-gradient, and the one before gets its outer step,
finite check and hash where the anchor lies. All buffers are made in the first sync.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache

import torch

from elastic_train.device import cache_spans, new_stream, side_stream
from elastic_train.diloco.flat import FlatFragment
from elastic_train.diloco.outer import OuterOptimizer
from elastic_train.diloco.wire import PeerGroup
from elastic_train.peer_ckpt.hashing import BLOCK_BYTES
from elastic_train.peer_ckpt.shards import combine

Stage = Callable[[torch.Tensor, int], None]
"""Works on a bucket, float32 ``[n]``, given its offset in the fragment."""

_BUFFERS = 3
_BLOCK = BLOCK_BYTES // 4


def run_stages(
    wire: PeerGroup, fragment: FlatFragment, bucket_numel: int, fill: Stage, reduce: Stage, step: Stage
) -> None:
    """Pass a fragment through the stages. ``reduce`` runs in the calling thread. No stage outlives this call."""
    starts = range(0, fragment.numel, bucket_numel)
    size = min(bucket_numel, fragment.numel)
    ring = [wire.buffer(f"bucket {number}", size, torch.float32) for number in range(min(_BUFFERS, len(starts)))]
    if len(starts) <= 1:
        for stage in (fill, reduce, step) if ring else ():
            stage(ring[0], 0)
        return
    places = (wire.device, fragment.committed.anchor.device, fragment.parameter_device)
    device = next((place for place in places if place.type != "cpu"), wire.device)
    if device.type != "cpu":
        torch.cuda.current_stream(device).synchronize()

    def run(stage: Stage, number: int, after: Future[None] | None = None) -> None:
        if after is not None:
            after.result()
        with side_stream(device, after_main=False, stream=streams[stage]):
            stage(ring[number % _BUFFERS][: fragment.numel - starts[number]], starts[number])

    streams = dict(zip((fill, reduce, step), _streams(device), strict=True))
    with ThreadPoolExecutor(1, "sync_fill") as filler, ThreadPoolExecutor(1, "sync_step") as stepper:
        filled = [filler.submit(run, fill, number) for number in range(len(ring))]
        stepped = []
        for number in range(len(starts)):
            run(reduce, number, filled[number])
            stepped.append(stepper.submit(run, step, number))
            if number + _BUFFERS < len(starts):
                filled.append(filler.submit(run, fill, number + _BUFFERS, stepped[number]))
        for each in stepped:
            each.result()


@cache
def _streams(device: torch.device) -> list[torch.cuda.Stream | None]:
    """The same for each stage in every sync, since torch keeps freed memory for the stream that used it."""
    return [new_stream(device) for _ in range(_BUFFERS)]


class CandidateWriter:
    """The last stage: writes a fragment's candidate from the buckets of the mean, which come in order."""

    def __init__(self, outer: OuterOptimizer, fragment: FlatFragment) -> None:
        self._outer = outer
        self._committed, self._candidate = fragment.committed, fragment.candidate
        self._numel = fragment.numel
        self._hashes: list[int] = []
        self._hashed = 0
        self.is_finite = True

    @property
    def hash(self) -> int:
        """What ``OuterState.hash`` gives for the candidate, once it is whole."""
        return combine(self._hashes)

    def step(self, bucket: torch.Tensor, start: int) -> None:
        for span in cache_spans(self._candidate.anchor[start : start + bucket.numel()]):
            self._step(bucket[span], start + span.start)

    def _step(self, mean: torch.Tensor, start: int) -> None:
        span = slice(start, start + mean.numel())
        anchor, momentum = self._candidate.anchor[span], self._candidate.momentum[span]
        self._outer.step(
            mean if mean.device == anchor.device else anchor.copy_(mean),
            self._committed.anchor[span],
            self._committed.momentum[span],
            anchor_out=anchor,
            momentum_out=momentum,
        )
        # A momentum that is not finite shows in the anchor.
        self.is_finite &= math.isfinite(anchor.sum())
        whole = span.stop if span.stop == self._numel else span.stop - span.stop % _BLOCK
        if whole > self._hashed:
            self._hashes += self._candidate.hashes(slice(self._hashed, whole))
            self._hashed = whole
