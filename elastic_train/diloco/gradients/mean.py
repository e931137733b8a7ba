"""Sums the gradients of one rank over the replicas, beside the last backward pass of a step.

A bucket starts as soon as the pass has finished its gradients. The sum goes into memory of its own, so a failed attempt
leaves the rank's gradients as they are, and the next attempt sends them again.

The buckets carry float32. Gradients of float64 would lose half their digits there, so they are summed afterwards.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elastic_train import runtime
from elastic_train.diloco.common.arithmetic import Difference
from elastic_train.diloco.common.pipeline import BUFFERS, run_stages, working_device
from elastic_train.diloco.common.reduce import Bucket, Reducer
from elastic_train.diloco.compress import BLOCK
from elastic_train.tensors.shards import local


class _Range(NamedTuple):
    """The part of one gradient that lies in a bucket."""

    parameter: int
    span: slice
    """Of the flattened gradient, which is filled up with zeros to whole blocks."""


class _Copied(NamedTuple):
    """A range of the flat sum, and how many of the replica's ranks have it."""

    span: slice
    copies: int


@dataclass
class _Stretch:
    """The range of the flat sum that one bucket carries, and how far the backward pass is with it."""

    span: slice
    ranges: list[_Range] = field(default_factory=list)
    by_copies: list[_Copied] = field(default_factory=list)
    """The span in as few ranges as possible."""
    unfinished: int = 0
    is_ready: runtime.Event = field(default_factory=lambda: runtime.Event())  # noqa: PLW0108
    queued: list[torch.cuda.Event] = field(default_factory=list)
    """An accelerator may still compute the gradients until these."""


class GradientMean:
    """Call ``start``, then ``result``. In between comes either ``last_pass`` or ``release``."""

    def __init__(
        self, parameters: Sequence[nn.Parameter], reducer: Reducer, bucket_bytes: int, stage_ranks: int = 1
    ) -> None:
        """
        Args:
            parameters: in the order of the forward pass.
            stage_ranks: the ranks of the replica that have them, as shards or as copies.
        """
        # Norms and biases go last: the final norm may share FSDP's group with a tied embedding, which finishes last.
        trained = [parameter for parameter in reversed(parameters) if parameter.requires_grad]
        self._parameters = sorted(trained, key=lambda parameter: parameter.dim() < 2)
        shards = [local(parameter.detach()) for parameter in self._parameters]
        self._reducer = reducer
        self._device = working_device(reducer.peer_group.device, shards[0].device)
        self._stretches: list[_Stretch] = []
        self._stretches_of: list[list[_Stretch]] = []
        self._copies = [stage_ranks // _shard_count(parameter) for parameter in self._parameters]
        self._doubles = {index: torch.empty(0) for index, shard in enumerate(shards) if shard.dtype == torch.float64}
        """By the parameter's index: the sum of its gradients of float64, on the host."""
        offsets = self._lay_out(
            [shard.numel() for shard in shards],
            self._copies,
            max(bucket_bytes // 4 // BLOCK, 1) * BLOCK,
        )
        self._sum = torch.zeros(offsets.pop(), dtype=torch.float32, device=shards[0].device)
        self._views = [
            self._sum[at : at + shard.numel()].view(shard.shape) for at, shard in zip(offsets, shards, strict=True)
        ]
        self._as_gradients = [
            _gradient_of(parameter, view) if parameter.dtype == view.dtype and parameter.is_contiguous() else None
            for parameter, view in zip(self._parameters, self._views, strict=True)
        ]
        self._additions: list[int] | None = None
        """During the last pass: how often each gradient has been added to."""
        self._usual_additions = [0] * len(shards)
        """The same of the step before. A chunked loss or a pipeline adds to a gradient several times."""
        self._was_early = False
        self._overlaps = False
        self._handles = [
            parameter.register_post_accumulate_grad_hook(partial(self._on_addition, index))  # type: ignore[no-untyped-call]
            for index, parameter in enumerate(self._parameters)
        ]
        self._thread = runtime.ThreadPoolExecutor(1, "gradient_mean")
        self._running: runtime.Future[float] | None = None

    def start(self, weights: Sequence[float], on_first_exchange: Callable[[], None]) -> None:
        """Start the sum in the background. ``weights`` are in the members' order: 1, or 0 for one without gradients."""
        self._was_early = self._overlaps = False
        for stretch in self._stretches:
            stretch.unfinished, stretch.queued = len(stretch.ranges), []
            stretch.is_ready.clear()
        buckets = [
            self._reducer.bucket(stretch.span, weights, buffer_index=number % BUFFERS)
            for number, stretch in enumerate(self._stretches)
        ]
        is_sender = bool(weights[self._reducer.peer_group.rank])
        self._running = self._thread.submit(self._reduce, buckets, is_sender, on_first_exchange)

    @contextmanager
    def last_pass(self, *, overlaps: bool = True) -> Iterator[None]:
        """Release each gradient as the pass in the block finishes it, or without ``overlaps`` all at its end.

        The first such pass only learns when a gradient is finished.
        """
        additions = [0] * len(self._parameters)
        self._additions, self._overlaps = additions if overlaps else None, overlaps
        try:
            yield
        finally:
            self._additions, self._usual_additions = None, additions
            self.release()

    def release(self) -> None:
        """Declare all gradients finished."""
        queued = self._mark_stream()
        for stretch in self._stretches:
            if not stretch.is_ready.is_set():
                stretch.queued += queued
                stretch.is_ready.set()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the end of the sum, if one runs. Return False on timeout."""
        return self._running is None or bool(runtime.wait([self._running], timeout_s).done)

    def result(self) -> float:
        """Return this rank's share of the square of the sum's norm. The shares of a replica's ranks add up.

        Raises:
            ExchangeError: a peer failed.
            RuntimeError: a gradient changed after it was sent.
        """
        running, self._running = self._running, None
        assert running is not None, "no sum was started"
        squares = running.result()
        if math.isinf(squares):
            # The squares of finite gradients overflow float32 from 1e19 on.
            ranges = (copied for stretch in self._stretches for copied in stretch.by_copies)
            squares = sum(float(self._sum[span].double().square().sum()) / copies for span, copies in ranges)
        squares += sum(float(total.square().sum()) / self._copies[index] for index, total in self._doubles.items())
        if self._was_early:
            raise RuntimeError("the backward pass added to a gradient more often than in the step before")
        return squares

    @torch.no_grad()
    def install(self, factor: float) -> None:
        """Replace the gradients by the sum times ``factor``."""
        if factor != 1:
            self._sum.mul_(factor)
        for index, (parameter, gradient) in enumerate(zip(self._parameters, self._as_gradients, strict=True)):
            parameter.grad = torch.empty_like(parameter) if gradient is None else gradient
            if gradient is None:
                exact = self._doubles.get(index)
                local(parameter.grad).copy_(self._views[index] if exact is None else exact * factor)

    def close(self) -> None:
        """Free the sum. None must be running."""
        for handle in self._handles:
            handle.remove()
        self._thread.shutdown(wait=False)
        self._sum, self._views, self._as_gradients = torch.empty(0), [], []

    def _lay_out(self, sizes: Sequence[int], copies: Sequence[int], bucket_numel: int) -> list[int]:
        """Fill in the stretches. Return each gradient's offset, and the end. Kernels need whole blocks."""
        offsets = [0]
        for size in sizes:
            offsets.append(offsets[-1] + size + -size % BLOCK)
        total = offsets[-1]
        self._stretches = [_Stretch(slice(at, min(at + bucket_numel, total))) for at in range(0, total, bucket_numel)]
        for index, (start, stop) in enumerate(pairwise(offsets)):
            stretches = self._stretches[start // bucket_numel : -(-stop // bucket_numel)] if stop > start else []
            self._stretches_of.append(stretches)
            for stretch in stretches:
                first, last = max(stretch.span.start, start), min(stretch.span.stop, stop)
                stretch.ranges.append(_Range(index, slice(first - start, last - start)))
                if stretch.by_copies and stretch.by_copies[-1].copies == copies[index]:
                    first = stretch.by_copies.pop().span.start
                stretch.by_copies.append(_Copied(slice(first, last), copies[index]))
        return offsets

    def _on_addition(self, index: int, _: torch.Tensor) -> None:
        """Called by the backward pass, on the stream that adds. FSDP calls it after its reduce-scatter."""
        if self._additions is None:
            return
        self._additions[index] += 1
        usual = self._usual_additions[index]
        self._was_early |= 0 < usual < self._additions[index]
        if self._running is not None and self._additions[index] == usual:
            queued = self._mark_stream()
            for stretch in self._stretches_of[index]:
                stretch.queued += queued
                stretch.unfinished -= 1
                if not stretch.unfinished:
                    stretch.is_ready.set()

    def _mark_stream(self) -> list[torch.cuda.Event]:
        return [] if self._sum.is_cpu else [torch.cuda.current_stream(self._sum.device).record_event()]

    def _reduce(self, buckets: Sequence[Bucket], is_sender: bool, on_first_exchange: Callable[[], None]) -> float:
        ranges = [copied for stretch in self._stretches for copied in stretch.by_copies]
        # The device copies each number here by itself, so reading them needs no further wait.
        squares = torch.empty(len(ranges), dtype=torch.float32, pin_memory=self._device.type != "cpu")
        unwritten = iter(squares)

        def fill(number: int) -> None:
            stretch = self._stretches[number]
            stretch.is_ready.wait()
            for event in stretch.queued:
                if self._overlaps:
                    # The pass still runs. Were the exchange begun, a stall of this device would look like a slow peer.
                    event.synchronize()
                torch.cuda.current_stream(self._device).wait_event(event)
            buckets[number].fill([Difference(self._values(part)) for part in stretch.ranges] if is_sender else ())

        def exchange(number: int) -> None:
            buckets[number].exchange()
            if number == 0:
                on_first_exchange()

        def store(number: int) -> None:
            target = self._sum[buckets[number].span]
            values = target if target.device == self._device else torch.empty_like(target, device=self._device)
            pieces = buckets[number].mean()
            for piece, out in zip(pieces, values.split_with_sizes([piece.numel for piece in pieces]), strict=True):
                piece.write(out)
            sizes = [copied.span.stop - copied.span.start for copied in self._stretches[number].by_copies]
            for part in values.split_with_sizes(sizes):
                next(unwritten).copy_(_sum_of_squares(part), non_blocking=True)
            if values is not target:
                target.copy_(values)

        peer_group = self._reducer.peer_group
        try:
            on_host = peer_group.device.type == "cpu"
            run_stages(self._device, range(len(buckets)), fill, exchange, store, exchanges_on_host=on_host)
            if self._doubles:
                self._sum_doubles(is_sender)
        except Exception:
            # Closing the connections releases the peers that wait for this rank.
            peer_group.abort()
            raise
        return sum(square / copied.copies for square, copied in zip(squares.tolist(), ranges, strict=True))

    @torch.no_grad()
    def _sum_doubles(self, is_sender: bool) -> None:
        """The buckets have waited for all gradients."""
        views = [self._views[index] for index in self._doubles]
        total = torch.zeros(sum(view.numel() for view in views), dtype=torch.float64)
        parts = total.split_with_sizes([view.numel() for view in views])
        for index, view, part in zip(list(self._doubles), views, parts, strict=True):
            self._doubles[index] = part.view(view.shape)
            if is_sender and (gradient := self._parameters[index].grad) is not None:
                self._doubles[index].copy_(local(gradient))
        self._reducer.peer_group.all_reduce(total, metadata=True)

    @torch.no_grad()
    def _values(self, part: _Range) -> torch.Tensor:
        """Return a range of a gradient in float32 on the working device: a view, if possible."""
        gradient, numel = self._parameters[part.parameter].grad, part.span.stop - part.span.start
        if gradient is None or part.parameter in self._doubles:
            return torch.zeros(numel, dtype=torch.float32, device=self._device)
        values = local(gradient).reshape(-1)[part.span].to(self._device, torch.float32)
        return values if values.numel() == numel else nn.functional.pad(values, (0, numel - values.numel()))


def _sum_of_squares(blocks: torch.Tensor) -> torch.Tensor:
    if not blocks.is_cpu:
        return torch.dot(blocks, blocks)
    # There a dot product adds in so few lanes that its fourth digit is wrong, and with it the clipping.
    norms: torch.Tensor = torch.linalg.vector_norm(blocks.view(-1, BLOCK), dim=1)
    return norms.square_().sum(dtype=torch.float64)


def _shard_count(parameter: torch.Tensor) -> int:
    """Return into how many different parts a parameter is split."""
    if not isinstance(parameter, DTensor):
        return 1
    splits = zip(parameter.device_mesh.shape, parameter.placements, strict=True)
    return math.prod(ranks for ranks, placement in splits if not placement.is_replicate())


@torch.no_grad()
def _gradient_of(parameter: nn.Parameter, shard: torch.Tensor) -> torch.Tensor:
    """Return a tensor that is sharded as the parameter, and whose part on this rank is ``shard`` itself."""
    gradient = torch.empty_like(parameter)
    local(gradient).set_(shard)  # type: ignore[call-overload]
    return gradient
