"""Passes a fragment through a sync in buckets, and writes the candidate.

Three stages run at once. While one bucket is exchanged, the next is filled with its encoded pseudo-gradient. The
previous one gets its outer step, finite check and hash. If the rank has an accelerator, that does the first and the
last stage: an anchor and a momentum on the host pass through it bucket by bucket.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch

from elastic_train.diloco.common.arithmetic import Difference
from elastic_train.diloco.common.pipeline import BUFFERS, run_stages, working_device
from elastic_train.diloco.common.reduce import Bucket, ErrorFeedback, Reducer
from elastic_train.diloco.compress import Scratch
from elastic_train.diloco.updates.outer_optimizer import PLAIN_MEAN, OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment, OuterState, state_hash
from elastic_train.diloco.updates.outer_step import CandidatePiece, outer_step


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
