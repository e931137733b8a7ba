"""Passes a fragment through a sync in buckets, and writes the candidate.

Three stages run at once. While one bucket is exchanged, the next is filled with its encoded pseudo-gradient. The
previous one gets its outer step, finite check and hash. If the rank has an accelerator, that does the first and the
last stage: an anchor and a momentum on the host pass through it bucket by bucket.

With ``isotropy`` the last stage only keeps the mean, in the candidate's memory, and the outer step follows later.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch

from elastic_train.device import read_scalars
from elastic_train.diloco.common.arithmetic import Difference, WeightedSum
from elastic_train.diloco.common.pipeline import BUFFERS, run_stages, working_device
from elastic_train.diloco.common.reduce import Bucket, ErrorFeedback, Reducer
from elastic_train.diloco.compress import FLOAT32, Scratch
from elastic_train.diloco.updates.outer_optimizer import PLAIN_MEAN, OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment, OuterState, state_hash
from elastic_train.diloco.updates.outer_step import CandidatePiece, outer_step


class Averager:
    """Runs the data part of a rank's syncs. The first one allocates all buffers."""

    def __init__(self, reducer: Reducer, bucket_bytes: int) -> None:
        self._reducer = reducer
        self.bucket_numel = max(bucket_bytes // 4, 1)
        self._scratch = Scratch(torch.float32)

    def run(
        self,
        fragment: FlatFragment,
        outer: OuterOptimizer | None,
        weights: Sequence[float],
        *,
        stored: torch.Tensor | None = None,
        feedback: ErrorFeedback | None = None,
        keeps_mean: bool = False,
        on_first_exchange: Callable[[], None] = lambda: None,
    ) -> CandidateWriter:
        """Average a fragment's pseudo-gradient with all members, and write its candidate.

        Args:
            outer: None: this rank has weight 0 and computes no candidate, but it still passes data on.
            weights, feedback: as for ``Reducer.bucket``.
            stored: the pseudo-gradient. None: compute it from the parameters.
            keeps_mean: leave the outer step of the parameters to ``CandidateWriter.step_piece``.
            on_first_exchange: called once, after the first bucket's exchange.

        Raises:
            ExchangeError: a peer failed.
        """
        peer_group = self._reducer.peer_group
        device = working_device(peer_group.device, *fragment.devices)
        writer = CandidateWriter(fragment, device, self._scratch, stored)
        run = partial(run_stages, device, exchanges_on_host=peer_group.device.type == "cpu")

        def exchange(bucket: Bucket) -> None:
            bucket.exchange()
            if bucket.span.start == 0:
                on_first_exchange()

        def average(
            make_bucket: Callable[..., Bucket], use: Callable[[Bucket], None] | None, start: int, stop: int, size: int
        ) -> None:
            buckets = [
                make_bucket(slice(at, min(at + size, stop)), weights, buffer_index=number % BUFFERS)
                for number, at in enumerate(range(start, stop, size))
            ]
            if not buckets:
                return
            if use is None:
                run(buckets, Bucket.fill, exchange, lambda bucket: None)
            else:
                run(buckets, writer.fill, exchange, use)

        size, border = self.bucket_numel, fragment.buffers_start
        of_parameters = of_buffers = None
        if outer is not None:
            of_parameters = writer.keep_mean if keeps_mean else partial(writer.step, outer)
            of_buffers = partial(writer.step, PLAIN_MEAN)
        average(partial(self._reducer.bucket, feedback=feedback), of_parameters, 0, border, size)
        # Every rank holds the model's buffers whole, and must get the same bits for them. But each rank has its own
        # group, in which the library may add in another order.
        gathered_size = max(size // peer_group.world, 1)
        average(self._reducer.gathered_bucket, of_buffers, border, fragment.numel, gathered_size)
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
        self.device = device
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
        sums = read_scalars(total for piece in self._pieces for total in (piece.anchor_sum, piece.momentum_sum))
        return state_hash(sum(sums[0::2]), sum(sums[1::2]))

    @property
    def is_finite(self) -> bool:
        return not any(read_scalars(piece.is_spoiled for piece in self._pieces))

    def fill(self, bucket: Bucket) -> None:
        span, device = bucket.span, self.device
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

    def keep_mean(self, bucket: Bucket) -> None:
        """Write the bucket's mean to its range of the candidate's anchor."""
        pieces, kept = bucket.mean(), self._fragment.candidate.anchor[bucket.span]
        for piece, out in zip(pieces, kept.split_with_sizes([piece.numel for piece in pieces]), strict=True):
            values = out if out.device == self.device else torch.empty_like(out, device=self.device)
            piece.write(values)
            out.copy_(values, non_blocking=True)

    def step_piece(self, outer: OuterOptimizer, start: int, gradient: torch.Tensor) -> None:
        """Make the outer step of a range, with its flat ``gradient`` on the working device."""
        if not (numel := gradient.numel()):
            return
        span, fragment = slice(start, start + numel), self._fragment
        mean = WeightedSum(FLOAT32, gradient.contiguous().view(torch.uint8)[None], [1.0], numel)
        before = fragment.committed.piece(span, self.device)
        self._pieces += outer_step(outer, [mean], before, fragment.candidate.piece(span), start)
