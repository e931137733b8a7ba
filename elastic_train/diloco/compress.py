"""Codecs that compress a pseudo-gradient for the exchange.

Links between replicas are slow, and pseudo-gradients tolerate coarse rounding. Streaming DiLoCo (arXiv 2501.18512)
found no loss at 4 bits per number, with sums in float32. ``common.reduce.ErrorFeedback`` adds the rounding error
to the next sync.

In host memory ``arithmetic`` encodes with compiled copies (``host_kernels``), which must give the same bits.

To add a codec, implement ``Codec``, and add its name to ``make_codec`` and to the type of ``DilocoConfig.compression``.
It must decode to the same bits on every device (``arithmetic``). A kernel is optional.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

import torch

from elastic_train import host_kernels

BLOCK = host_kernels.BLOCK
_ALIGNMENT = 4


class Scratch:
    """A reusable flat tensor that grows to the largest requested size."""

    def __init__(self, dtype: torch.dtype) -> None:
        self._dtype = dtype
        self._memory: torch.Tensor | None = None

    def take(self, numel: int, device: torch.device) -> torch.Tensor:
        """Return ``[numel]`` with undefined contents. Every call reuses the same memory."""
        if self._memory is None or self._memory.numel() < numel or self._memory.device != device:
            self._memory = torch.empty(numel, dtype=self._dtype, device=device)
        return self._memory[:numel]


class Codec(ABC):
    """Encodes flat float32 tensors of any size, on any device. Not thread-safe."""

    name: str
    kernel_bits: int | None = None
    """Bits a number, if ``host_kernels`` has this format. In host memory a sync then uses those, not the methods."""

    @abstractmethod
    def encoded_size(self, numel: int) -> int:
        """Return the bytes that ``numel`` numbers need: a multiple of 4."""

    @abstractmethod
    def encode(self, values: torch.Tensor, out: torch.Tensor) -> None:
        """Encode ``values``, float32 ``[n]``, into ``out``, uint8 ``[encoded_size(n)]``, 4-byte aligned.

        Numbers that are not finite decode to numbers that are not finite, possibly with others of their block.
        """

    @abstractmethod
    def decode(self, encoded: torch.Tensor, out: torch.Tensor) -> None:
        """Decode the output of ``encode`` into ``out``, float32 ``[n]``. Every device gives the same bits."""

    def spans(self, values: torch.Tensor) -> list[slice]:
        """Return the spans of ``values`` to work on one by one. Override it together with the next two methods."""
        return [slice(0, values.numel())] if values.numel() else []

    def encode_span(self, values: torch.Tensor, out: torch.Tensor, span: slice) -> None:
        """Write the bytes of one of ``spans`` where ``encode`` would. ``out`` may be longer than needed."""
        self.encode(values, out[: self.encoded_size(values.numel())])

    def decode_span(self, encoded: torch.Tensor, out: torch.Tensor, at: int, total: int) -> None:
        """Decode the span that starts ``at`` into ``out``, of ``total`` encoded numbers."""
        self.decode(encoded[: self.encoded_size(total)], out)


class Float32(Codec):
    """No compression."""

    name = "none"

    def encoded_size(self, numel: int) -> int:
        return 4 * numel

    @torch.no_grad()
    def encode(self, values: torch.Tensor, out: torch.Tensor) -> None:
        out.view(torch.float32).copy_(values)

    @torch.no_grad()
    def decode(self, encoded: torch.Tensor, out: torch.Tensor) -> None:
        out.copy_(encoded.view(torch.float32))


class Bfloat16(Codec):
    """Two bytes a number, rounded to nearest even; the range of float32."""

    name = "bf16"

    def encoded_size(self, numel: int) -> int:
        return _aligned(2 * numel)

    @torch.no_grad()
    def encode(self, values: torch.Tensor, out: torch.Tensor) -> None:
        out.view(torch.bfloat16)[: values.numel()].copy_(values)

    @torch.no_grad()
    def decode(self, encoded: torch.Tensor, out: torch.Tensor) -> None:
        out.copy_(encoded.view(torch.bfloat16)[: out.numel()])


class _EncodedParts(NamedTuple):
    scales: torch.Tensor
    numbers: torch.Tensor


class BlockQuantizer(Codec):
    """Integers of ``bits`` bits with one float32 scale per block. The scales come first, then the integers.

    A block's largest magnitude maps to the largest integer, and the rest round to nearest. So the error is at most half
    the block's scale. A block of zeros stays zero.
    """

    def __init__(self, name: str, *, bits: int) -> None:
        self.name = name
        self._largest = 2 ** (bits - 1) - 1
        self._per_byte = 8 // bits
        self._values = Scratch(torch.float32)
        self._padded = Scratch(torch.float32)
        self._halves = Scratch(torch.uint8)

    def encoded_size(self, numel: int) -> int:
        return 4 * _blocks(numel) + _aligned(-(-numel // self._per_byte))

    def encode(self, values: torch.Tensor, out: torch.Tensor) -> None:
        self.encode_span(values, out, slice(0, None))

    def decode(self, encoded: torch.Tensor, out: torch.Tensor) -> None:
        self.decode_span(encoded, out, 0, out.numel())

    @torch.no_grad()
    def encode_span(self, values: torch.Tensor, out: torch.Tensor, span: slice) -> None:
        total, values = values.numel(), values[span]
        numel, count = values.numel(), _blocks(values.numel())
        scales, numbers = self._parts(out, total, span.start, numel)
        if numel % BLOCK:
            extended = self._padded.take(count * BLOCK, values.device)
            extended[:numel].copy_(values)
            extended[numel:].zero_()
            values = extended
        padded = self._values.take(count * BLOCK, values.device)
        source, blocks = values.view(count, BLOCK), padded.view(count, BLOCK)
        # Magnitudes are ordered as their bits are, NaN last, and a CPU compares integers faster.
        torch.amax(torch.abs(source, out=blocks).view(torch.int32), dim=1, out=scales.view(torch.int32))
        # An accelerator would multiply by the reciprocal of a Python number.
        scales.div_(scales.new_full((1,), self._largest))
        # A block of zeros is divided by 1; the clamp is for scales so small that they are rounded themselves.
        torch.div(source, (scales + (scales == 0)).unsqueeze(1), out=blocks)
        blocks.round_().clamp_(-self._largest, self._largest)
        if self._per_byte == 1:
            numbers.view(torch.int8).copy_(padded[:numel])
        else:
            pairs = padded.add_(self._largest + 1).view(-1, 2)
            numbers.copy_(pairs[:, 0].add_(pairs[:, 1], alpha=16)[: numbers.numel()])

    @torch.no_grad()
    def decode_span(self, encoded: torch.Tensor, out: torch.Tensor, at: int, total: int) -> None:
        scales, numbers = self._parts(encoded, total, at, out.numel())
        numel, full_blocks = out.numel(), out.numel() // BLOCK
        if self._per_byte == 1:
            out.copy_(numbers.view(torch.int8))
        else:
            halves = self._halves.take(numbers.numel(), encoded.device)
            out[0::2].copy_(torch.bitwise_and(numbers, 15, out=halves))
            out[1::2].copy_(torch.bitwise_right_shift(numbers, 4, out=halves)[: numel // 2])
            out.sub_(self._largest + 1)
        out[: full_blocks * BLOCK].view(full_blocks, BLOCK).mul_(scales[:full_blocks].unsqueeze(1))
        if numel > full_blocks * BLOCK:
            out[full_blocks * BLOCK :].mul_(scales[full_blocks])

    def _parts(self, encoded: torch.Tensor, total: int, at: int, numel: int) -> _EncodedParts:
        """Return the scales, float32 ``[blocks]``, and bytes of ``numel`` numbers from ``at`` on, out of ``total``."""
        start = 4 * _blocks(total) + at // self._per_byte
        scales = encoded[4 * _blocks(at) : 4 * _blocks(at + numel)].view(torch.float32)
        return _EncodedParts(scales, encoded[start : start - (-numel // self._per_byte)])


def _enable_kernels(codec: Codec, bits: int) -> Codec:
    """Mark an object and not its class, whose subclasses may have another format."""
    codec.kernel_bits = bits
    return codec


FLOAT32 = _enable_kernels(Float32(), 32)


def make_codec(name: str) -> Codec | None:
    """Return the codec that ``diloco.compression`` names: "bf16", "int8" or "int4"; None for "none".

    Raises:
        ValueError: no such codec.
    """
    if name == "none":
        return None
    if name == "bf16":
        return _enable_kernels(Bfloat16(), 16)
    if name in ("int8", "int4"):
        bits = int(name[3:])
        return _enable_kernels(BlockQuantizer(name, bits=bits), bits)
    raise ValueError(f"unknown compression {name!r}: use none, bf16, int8 or int4")


def _blocks(numel: int) -> int:
    return -(-numel // BLOCK)


def _aligned(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT
