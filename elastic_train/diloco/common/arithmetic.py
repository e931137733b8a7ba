"""The arithmetic of a sync, with the same bits on every device: encoding, and the weighted sum.

In host memory each is one fused kernel (``host_kernels.py``). On an accelerator, and for a codec without a kernel, it
is a chain of torch's operations. Both use only operations whose results IEEE 754 fixes, in the same order. So nothing
here may pass ``alpha`` to ``add``, which some devices fuse, or divide by a Python number, which some turn into a
product.

Copies between host and accelerator are only queued. The caller waits for its stream before the host uses that memory.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch

from elastic_train import host_kernels
from elastic_train.diloco.compress import Codec
from elastic_train.host_kernels import NOTHING, Floats, in_parallel


class Difference(NamedTuple):
    """A range of a pseudo-gradient, which a kernel subtracts as it reads it. Both tensors are float32 ``[n]``."""

    minuend: torch.Tensor
    subtrahend: torch.Tensor | None = None
    """None: the minuend is the pseudo-gradient."""

    @property
    def numel(self) -> int:
        return self.minuend.numel()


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
    require_size(message.numel() >= codec.encoded_size(total), total, old_error, new_error)

    def encode_span(difference: Difference, at: int, span: slice) -> None:
        target = slice(at + span.start, at + span.stop)
        numbers = as_array(difference.minuend, span), as_array(difference.subtrahend, span)
        errors = as_array(old_error, target), as_array(new_error, target)
        host_kernels.encode(*numbers, factor, *errors, bits, message.numpy(), total, target.start)

    for difference in differences:
        require_size(at % host_kernels.BLOCK == 0, difference.numel, difference.subtrahend)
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
        require_size(count == len(self.weights) and size >= self.codec.encoded_size(self.numel), self.numel)

    @torch.no_grad()
    def write(self, out: torch.Tensor) -> None:
        """Compute it into ``out``, float32 ``[numel]``, on that device."""
        require_size(True, self.numel, out)
        if self.codec.kernel_bits is not None and out.is_cpu:
            terms = self.kernel_arguments()
            in_parallel(lambda span: host_kernels.weighted_sum(*terms, span.start, as_array(out, span)), self.numel)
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


def _decode(codec: Codec, message: torch.Tensor, out: torch.Tensor) -> torch.Tensor:
    for span in codec.spans(out):
        codec.decode_span(message, out[span], span.start, out.numel())
    return out


def as_array(tensor: torch.Tensor | None, span: slice) -> Floats:
    return NOTHING if tensor is None else tensor.numpy()[span]


def require_size(condition: bool, numel: int, *tensors: torch.Tensor | None) -> None:
    """A kernel would write past the end of a tensor that is too short."""
    if not condition or any(tensor is not None and tensor.shape != (numel,) for tensor in tensors):
        raise ValueError(f"the tensors do not fit {numel} numbers")
