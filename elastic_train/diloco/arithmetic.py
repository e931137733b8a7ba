"""The arithmetic of a sync, with the same bits on every device: encoding, the weighted sum, and the outer step.

In host memory each is one fused kernel (``host_kernels.py``). On an accelerator, and for a codec without a kernel, it
is a chain of torch's operations. Both use only operations whose results IEEE 754 fixes, in the same order. So nothing
here may pass ``alpha`` to ``add``, which some devices fuse, or divide by a Python number, which some turn into a
product.

Copies between host and accelerator are only queued. The caller waits for its stream before the host uses that memory.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch

from elastic_train import host_kernels
from elastic_train.diloco.compress import FLOAT32, Codec, make_codec
from elastic_train.diloco.outer_optimizer import OuterOptimizer
from elastic_train.diloco.outer_state import Difference, OuterState
from elastic_train.host_kernels import NOTHING, Floats, in_parallel
from elastic_train.tensors.hashes import combine, hash_sum

_PROBE_NUMEL = 4099
"""Numbers in the probe: more than two rows, and no whole number of blocks."""


@torch.no_grad()
def encode(
    codec: Codec,
    differences: Sequence[Difference],
    message: torch.Tensor,
    *,
    factor: float = 1.0,
    old_error: torch.Tensor | None = None,
    new_error: torch.Tensor | None = None,
) -> None:
    """Encode differences * factor + old_error into ``message``, and write the rounding error into ``new_error``.

    Args:
        differences: ``n`` numbers in all, in order. Each begins at a block. Their device does the work.
        message: uint8, at least ``codec.encoded_size(n)`` bytes.
        old_error, new_error: float32 ``[n]``, where ``message`` lies.
    """
    if not differences:
        return
    if codec.kernel_bits is None or not differences[0].minuend.is_cpu:
        _encode_by_torch(codec, differences, message, factor, old_error, new_error)
        return
    total, at, bits = sum(difference.numel for difference in differences), 0, codec.kernel_bits
    _require(message.numel() >= codec.encoded_size(total), total, old_error, new_error)

    def encode_span(difference: Difference, at: int, span: slice) -> None:
        target = slice(at + span.start, at + span.stop)
        numbers = _array(difference.minuend, span), _array(difference.subtrahend, span)
        errors = _array(old_error, target), _array(new_error, target)
        host_kernels.encode(*numbers, factor, *errors, bits, message.numpy(), total, target.start)

    for difference in differences:
        _require(at % host_kernels.BLOCK == 0, difference.numel, difference.subtrahend)
        in_parallel(partial(encode_span, difference, at), difference.numel)
        at += difference.numel


def _encode_by_torch(
    codec: Codec,
    differences: Sequence[Difference],
    message: torch.Tensor,
    factor: float,
    old_error: torch.Tensor | None,
    new_error: torch.Tensor | None,
) -> None:
    pieces = [left if right is None else left - right for left, right in differences]
    values = pieces[0] if len(pieces) == 1 else torch.cat(pieces)
    if factor != 1:
        values = values * factor
    if old_error is not None:
        values = values + old_error.to(values.device, non_blocking=True)
    encoded = message if message.device == values.device else torch.empty_like(message, device=values.device)
    for span in codec.spans(values):
        codec.encode_span(values, encoded, span)
    message.copy_(encoded, non_blocking=True)
    if new_error is not None:
        decoded = _decode(codec, encoded, torch.empty_like(values))
        new_error.copy_(torch.sub(values, decoded, out=decoded), non_blocking=True)


@dataclass(frozen=True)
class WeightedSum:
    """The weighted sum of messages, in their order. It is decoded only where it is used."""

    codec: Codec
    messages: torch.Tensor
    """uint8 ``[len(weights), size]``, contiguous. Each encodes ``numel`` numbers."""
    weights: Sequence[float]
    """A message with weight 0 may hold anything."""
    numel: int

    def __post_init__(self) -> None:
        count, size = self.messages.shape
        _require(count == len(self.weights) and size >= self.codec.encoded_size(self.numel), self.numel)

    @torch.no_grad()
    def write(self, out: torch.Tensor) -> None:
        """Compute it into ``out``, float32 ``[numel]``, on that device."""
        _require(True, self.numel, out)
        if self.codec.kernel_bits is not None and out.is_cpu:
            terms = self.kernel_arguments()
            in_parallel(lambda span: host_kernels.weighted_sum(*terms, span.start, _array(out, span)), self.numel)
            return
        weighted_messages = [
            (message, weight) for message, weight in zip(self.messages, self.weights, strict=True) if weight > 0
        ]
        if not weighted_messages:
            out.fill_(-0.0)
        for number, (message, weight) in enumerate(weighted_messages):
            term = torch.empty_like(out) if number else out
            _decode(self.codec, message.to(out.device, non_blocking=True), term)
            if weight != 1:
                term.mul_(weight)
            if number:
                out.add_(term)

    def kernel_arguments(self) -> tuple[host_kernels.Bytes, Floats, int, int]:
        assert self.codec.kernel_bits is not None
        return self.messages.numpy(), np.array(self.weights, np.float32), self.codec.kernel_bits, self.numel


class CandidatePiece(NamedTuple):
    """What a piece of the candidate adds to its hash, and whether it is finite. Scalars on the device that made it."""

    anchor_sum: torch.Tensor | int
    momentum_sum: torch.Tensor | int
    is_finite: torch.Tensor | bool


@torch.no_grad()
def outer_step(
    outer: OuterOptimizer, mean: Sequence[WeightedSum], before: OuterState, after: OuterState, start: int
) -> list[CandidatePiece]:
    """Compute a piece of the candidate, check it and hash it, on the device of ``before``.

    Args:
        mean: the pieces of the averaged pseudo-gradient, in order.
        before: is only read.
        after: receives the result. It may lie on the host of an accelerator.
        start: the piece's offset in its fragment.
    """
    _require(True, sum(piece.numel for piece in mean), before.anchor, before.momentum, after.anchor, after.momentum)
    if not before.anchor.is_cpu or any(piece.codec.kernel_bits is None for piece in mean):
        return [_step_by_torch(outer, mean, before, after, start)]
    settings = np.float32(outer.lr), np.float32(outer.momentum), outer.nesterov, np.float32(outer.weight_decay)

    def step_span(piece: WeightedSum, at: int, span: slice) -> CandidatePiece:
        target = slice(at + span.start, at + span.stop)
        old = _array(before.anchor, target), _array(before.momentum, target)
        new = _array(after.anchor, target), _array(after.momentum, target)
        terms = piece.kernel_arguments()
        return CandidatePiece(*host_kernels.outer_step(*terms, span.start, settings, *old, *new, start + target.start))

    candidate_pieces, at = [], 0
    for piece in mean:
        candidate_pieces += in_parallel(partial(step_span, piece, at), piece.numel)
        at += piece.numel
    return candidate_pieces


def _step_by_torch(
    outer: OuterOptimizer, mean: Sequence[WeightedSum], before: OuterState, after: OuterState, start: int
) -> CandidatePiece:
    values = torch.empty_like(before.anchor)
    for piece, out in zip(mean, values.split_with_sizes([piece.numel for piece in mean]), strict=True):
        piece.write(out)
    is_on_device = after.anchor.device == values.device
    anchor, momentum = (after.anchor, after.momentum) if is_on_device else (values, torch.empty_like(values))
    outer.step(values, before.anchor, before.momentum, anchor_out=anchor, momentum_out=momentum)
    after.anchor.copy_(anchor, non_blocking=True)
    after.momentum.copy_(momentum, non_blocking=True)
    # A momentum that is not finite shows in the anchor.
    return CandidatePiece(hash_sum(anchor, start), hash_sum(momentum, start), anchor.isfinite().all())


def probe(device: torch.device) -> int:
    """Return a hash of a small sync with each codec, computed on ``device``. Replicas with equal hashes round alike.

    The numbers range from subnormal ones, which some devices flush to zero, to about 1.
    """
    random_words = np.frombuffer(hashlib.shake_128(b"probe").digest(4 * 8 * _PROBE_NUMEL), "<i4").reshape(
        8, _PROBE_NUMEL
    )
    exponents = np.arange(_PROBE_NUMEL, dtype=np.int32) // host_kernels.BLOCK * 4
    # Sign and mantissa are random. Numbers of a block have similar sizes, so that every operation rounds.
    bits = random_words & ~np.int32(0x7F800000) | np.maximum(exponents - (random_words >> 23 & 3), 0) << 23
    anchor, momentum, *others = torch.from_numpy(bits.view(np.float32)).to(device)
    before = OuterState(anchor=anchor, momentum=momentum)
    outer = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.3)
    weights, sums = [0.1, 0.6, 0.3], []
    for name in ("none", "bf16", "int8", "int4"):
        codec = make_codec(name) or FLOAT32
        messages = torch.zeros(len(weights), codec.encoded_size(_PROBE_NUMEL), dtype=torch.uint8, device=device)
        new_error = torch.empty_like(anchor)
        for message, parameters, old_error in zip(messages, others[:3], others[3:], strict=True):
            encode(codec, [Difference(anchor, parameters)], message, old_error=old_error, new_error=new_error)
        after = OuterState(anchor=torch.empty_like(anchor), momentum=torch.empty_like(anchor))
        (candidate_piece,) = outer_step(outer, [WeightedSum(codec, messages, weights, _PROBE_NUMEL)], before, after, 0)
        sums += [*candidate_piece, hash_sum(new_error)]
    return combine(map(int, sums))


def _decode(codec: Codec, message: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    for span in codec.spans(out):
        codec.decode_span(message, out[span], span.start, out.numel())
    return out


def _array(tensor: torch.Tensor | None, span: slice) -> Floats:
    return NOTHING if tensor is None else tensor.numpy()[span]


def _require(condition: bool, numel: int, *tensors: torch.Tensor | None) -> None:
    """A kernel would write past the end of a tensor that is too short."""
    if not condition or any(tensor is not None and tensor.shape != (numel,) for tensor in tensors):
        raise ValueError(f"the tensors do not fit {numel} numbers")
