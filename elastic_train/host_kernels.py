"""The outer sync's loops over host memory, compiled by numba for the processor that they run on.

A chain of torch's operations would read and write all numbers once for each operation. A kernel takes ``ROW`` numbers
through the whole chain while they are in the core's cache. It gives the same bits as the chain does on any device:
every operation rounds by itself as IEEE 754 says, and none is fused or reordered.

They compile on import, so that no sync waits for the compiler, and ranks inherit them from the fork server. They check
no bounds.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from elastic_train.kernel_compiler import (
    LINE,
    Line,
    add_products,
    fence,
    kernel,
    kernel_part,
    line_of,
    load,
    store,
    store_past_cache,
    sum_of_pairs,
)
from elastic_train.machine_limits import usable_cores

BLOCK = 128
"""Numbers that share one scale. Offsets that are multiples of it fall between encoded bytes for every codec."""
ROW = 2048
"""Numbers that a kernel works on at a time, and words that the hash has a key for."""
KEYS = np.frombuffer(hashlib.shake_128(b"elastic_train").digest(4 * ROW), dtype="<i4") | np.int32(1)
ROW_KEY_FACTORS = (0x1E3779B97F4A7C15, 0x3F58476D1CE4E5B9)
NOTHING = np.empty(0, np.float32)
"""Stands for an optional array that is not given."""

_MAGNITUDE = 0x7FFFFFFF
_INFINITY = 0x7F800000
_WORTH_A_THREAD = 1 << 18

Floats = NDArray[np.float32]
Words = NDArray[np.int32]
Bytes = NDArray[np.uint8]
Settings = tuple[np.float32, np.float32, bool, np.float32]
"""The outer optimizer's lr, momentum, nesterov and weight decay."""
T = TypeVar("T")


def in_parallel(run: Callable[[slice], T], numel: int, *, all_cores: bool = False) -> list[T]:
    """Call ``run`` with spans that cover ``numel`` numbers and begin at rows, one for each of torch's threads.

    Args:
        all_cores: use all cores that the process may use, also those of other ranks.
    """
    threads = min(_cores(os.getpid()) if all_cores else torch.get_num_threads(), numel // _WORTH_A_THREAD)
    if threads < 2:
        return [run(slice(0, numel))]
    size = -(-numel // (threads * ROW)) * ROW
    return list(_pool(os.getpid()).map(run, [slice(at, min(at + size, numel)) for at in range(0, numel, size)]))


@cache
def _cores(pid: int) -> int:
    """Once for each process: reading the cgroups would take longer than a kernel."""
    return usable_cores()


@cache
def _pool(pid: int) -> ThreadPoolExecutor:
    """One for each process: a fork has none of its parent's threads."""
    return ThreadPoolExecutor(_cores(pid), thread_name_prefix="kernel")


# -- copies ------------------------------------------------------------------------------------------------------------


@kernel_part
def _until_line(array: Floats) -> int:
    """Return how many numbers come before the first that begins a cache line."""
    return -int(np.int64(array.ctypes.data)) // 4 % LINE


@kernel_part
def _stream(source: Floats, target: Floats) -> None:
    first = min(_until_line(target), source.size)
    last = source.size - (source.size - first) % LINE
    for i in range(first):
        target[i] = source[i]
    for i in range(first, last, LINE):
        store_past_cache(load(source, i), target, i)
    for i in range(last, source.size):
        target[i] = source[i]


@kernel("void(f4[::1], f4[::1])")
def copy(source: Floats, target: Floats) -> None:
    """Copy numbers that will not be read soon."""
    _stream(source, target)
    fence()


# -- the hash ------------------------------------------------------------------------------------------------------


@kernel_part
def _row_key(offset: int) -> np.uint64:
    key = np.int64(np.uint64(offset // ROW + 1) * np.uint64(ROW_KEY_FACTORS[0]))
    key = np.int64(np.uint64(key ^ (key >> 32)) * np.uint64(ROW_KEY_FACTORS[1]))
    return np.uint64(key ^ (key >> 32) | 1)


@kernel("i8(i4[::1], i8)")
def hash_sum(words: Words, start: int) -> int:
    """Return what words add to their tensor's hash (``tensors/hashes.py``), given the first one's offset."""
    total = np.uint64(0)
    while words.size:
        keys = KEYS[start % ROW :]
        row, row_sum = words[: keys.size], np.int64(0)
        for i in range(row.size):
            row_sum += np.int64(row[i]) * np.int64(keys[i])
        total += np.uint64(row_sum) * _row_key(start)
        words, start = words[row.size :], start + row.size
    return int(np.int64(total))


# -- codecs: the formats of ``diloco/compress.py``, by their bits a number ------------------------------------------


@kernel_part
def _largest_bits(values: Floats) -> np.int32:
    """Return the bits of the largest magnitude. Magnitudes are ordered as their bits are, NaN last."""
    words, largest = values.view(np.int32), np.int32(0)
    for i in range(words.size):
        largest = max(largest, np.int32(words[i] & _MAGNITUDE))
    return largest


@kernel_part
def _quantized(message: Bytes, bits: int, total: int, start: int) -> tuple[Floats, Bytes]:
    """Return the scales and the integers of a message of ``total`` numbers, from number ``start`` on."""
    scales_end = 4 * -(-total // BLOCK)
    return message[start // BLOCK * 4 : scales_end].view(np.float32), message[scales_end + start * bits // 8 :]


@kernel_part
def _encode_row(values: Floats, bits: int, message: Bytes, total: int, start: int, spare: NDArray[np.int8]) -> None:
    if bits == 32:
        _stream(values, message[4 * start :].view(np.float32))
    elif bits == 16:
        words, halves = values.view(np.uint32), message[2 * start :].view(np.uint16)
        for i in range(words.size):
            to_even = np.uint32(words[i] + np.uint32(0x7FFF) + np.uint32(words[i] >> 16 & 1)) >> 16
            halves[i] = to_even if values[i] == values[i] else 0x7FC0
    else:
        scales, numbers = _quantized(message, bits, total, start)
        integers, largest = numbers.view(np.int8) if bits == 8 else spare, np.float32((1 << bits - 1) - 1)
        for number, at in enumerate(range(0, values.size, BLOCK)):
            block, rounded = values[at : at + BLOCK], integers[at:]
            scale = scales[number] = np.int32(_largest_bits(block)).view(np.float32) / largest
            divisor = scale if scale != 0 else np.float32(1)
            for i in range(block.size):
                value = np.rint(block[i] / divisor)
                value = value if value < largest else largest
                rounded[i] = np.int32(value if value > -largest else -largest)
        if bits == 4:
            spare[values.size] = 0
            for i in range((values.size + 1) // 2):
                numbers[i] = spare[2 * i] + 8 | spare[2 * i + 1] + 8 << 4


@kernel_part
def _add_decoded(
    message: Bytes, bits: int, total: int, start: int, weight: np.float32, sums: Floats, spare: NDArray[np.int8]
) -> None:
    if bits == 32:
        values = message[4 * start :].view(np.float32)
        for i in range(sums.size):
            sums[i] += values[i] * weight
    elif bits == 16:
        halves = message[2 * start :].view(np.uint16)
        for i in range(sums.size):
            sums[i] += np.uint32(halves[i] << 16).view(np.float32) * weight
    else:
        scales, numbers = _quantized(message, bits, total, start)
        integers = numbers.view(np.int8) if bits == 8 else spare
        if bits == 4:
            for i in range((sums.size + 1) // 2):
                spare[2 * i], spare[2 * i + 1] = (numbers[i] & 15) - 8, (numbers[i] >> 4) - 8
        for number, at in enumerate(range(0, sums.size, BLOCK)):
            block, rounded, scale = sums[at : at + BLOCK], integers[at:], scales[number]
            for i in range(block.size):
                block[i] += np.float32(rounded[i]) * scale * weight


@kernel("void(f4[::1], f4[::1], f4, f4[::1], f4[::1], i8, u1[::1], i8, i8)")
def encode(
    minuend: Floats,
    subtrahend: Floats,
    factor: float,
    old_error: Floats,
    new_error: Floats,
    bits: int,
    message: Bytes,
    total: int,
    start: int,
) -> None:
    """Encode (minuend - subtrahend) * factor + old_error, and write what the encoding lost into ``new_error``.

    These are the numbers from ``start`` on, a multiple of ``BLOCK``, in a message of ``total`` numbers. ``subtrahend``,
    ``old_error`` and ``new_error`` may be ``NOTHING``.
    """
    row, spare, done = np.empty(ROW, np.float32), np.empty(ROW + 1, np.int8), 0
    if bits == 32 and subtrahend.size and not old_error.size and not new_error.size:
        out = message[4 * start :].view(np.float32)
        done = 0 if _until_line(out) else minuend.size // LINE * LINE
        for i in range(0, done, LINE):
            store_past_cache((load(minuend, i) - load(subtrahend, i)) * factor, out, i)
    for at in range(done, minuend.size, ROW):
        left, right, errors = minuend[at : at + ROW], subtrahend[at:], old_error[at:]
        values = row[: left.size]
        for i in range(left.size):
            value = (left[i] - right[i] if subtrahend.size else left[i]) * factor
            values[i] = value + errors[i] if old_error.size else value
        _encode_row(values, bits, message, total, start + at, spare)
        if new_error.size:
            _add_decoded(message, bits, total, start + at, np.float32(-1), values, spare)
            _stream(values, new_error[at:])
    fence()


@kernel_part
def _sum_row(
    messages: Bytes, weights: Floats, bits: int, total: int, start: int, sums: Floats, spare: NDArray[np.int8]
) -> None:
    for i in range(sums.size):
        # Unlike +0, it leaves the first term as it is.
        sums[i] = -0.0
    for member in range(weights.size):
        if weights[member] > 0:
            _add_decoded(messages[member], bits, total, start, weights[member], sums, spare)


@kernel("void(u1[:, ::1], f4[::1], i8, i8, i8, f4[::1])")
def weighted_sum(messages: Bytes, weights: Floats, bits: int, total: int, start: int, out: Floats) -> None:
    """Write the weighted sum of messages of ``total`` numbers into ``out``, from number ``start`` on."""
    spare = np.empty(ROW + 1, np.int8)
    for at in range(0, out.size, ROW):
        _sum_row(messages, weights, bits, total, start + at, out[at : at + ROW], spare)


# -- the outer step ------------------------------------------------------------------------------------------------


@kernel_part
def _stepped(mean: Line, anchor: Line, momentum: Line, settings: Settings) -> tuple[Line, Line]:
    """Return the new anchor and momentum, of a line or of one number."""
    lr, mu, nesterov, decay = settings
    gradient = mean + anchor * decay if decay else mean
    momentum = momentum * mu + gradient
    return anchor - (gradient + momentum * mu if nesterov else momentum) * lr, momentum


@kernel(
    "Tuple((i8, i8, b1))(u1[:, ::1], f4[::1], i8, i8, i8, Tuple((f4, f4, b1, f4)),"
    " f4[::1], f4[::1], f4[::1], f4[::1], i8)"
)
def outer_step(
    messages: Bytes,
    weights: Floats,
    bits: int,
    total: int,
    start: int,
    settings: Settings,
    anchor: Floats,
    momentum: Floats,
    anchor_out: Floats,
    momentum_out: Floats,
    offset: int,
) -> tuple[int, int, bool]:
    """Do ``OuterOptimizer.step`` with the ``weighted_sum`` of messages.

    Args:
        offset: of the anchor's first number in its fragment.

    Returns:
        The ``hash_sum`` of the new anchor and of the new momentum, and whether the new anchor is finite.
    """
    decoded, spare, unit_weight = np.empty((1, ROW), np.float32), np.empty(ROW + 1, np.int8), np.ones(1, np.float32)
    anchor_sum, momentum_sum, is_finite, at = np.uint64(0), np.uint64(0), True, 0
    is_aligned = offset % BLOCK == _until_line(momentum_out) == 0
    while at < anchor.size:
        # An aligned piece ends where a row of the hash does.
        column = (offset + at) % ROW if is_aligned else 0
        size = min(ROW - column, anchor.size - at)
        in_lines = is_aligned and size % LINE == 0
        if in_lines and bits == 32:
            terms, factors, first = messages.view(np.float32), weights, start + at
        else:
            _sum_row(messages, weights, bits, total, start + at, decoded[0, :size], spare)
            terms, factors, first = decoded, unit_weight, 0
        if in_lines:
            anchor_sums = momentum_sums = zeros = line_of(0)
            for i in range(0, size, LINE):
                mean = line_of(-0.0)
                for member in range(factors.size):
                    if factors[np.uint64(member)] > 0:
                        mean = mean + load(terms, member * terms.shape[1] + first + i) * factors[np.uint64(member)]
                new_anchor, new_momentum = _stepped(mean, load(anchor, at + i), load(momentum, at + i), settings)
                store(new_anchor, anchor_out, at + i)
                # Two streams past the cache would be slower than one.
                store_past_cache(new_momentum, momentum_out, at + i)
                keys = load(KEYS, column + i)
                anchor_sums = add_products(anchor_sums, new_anchor, keys)
                momentum_sums = add_products(momentum_sums, new_momentum, keys)
                # It becomes NaN if a number is not finite.
                zeros = zeros + (new_anchor - new_anchor)
            anchor_sum += sum_of_pairs(anchor_sums) * _row_key(offset + at)
            momentum_sum += sum_of_pairs(momentum_sums) * _row_key(offset + at)
            is_finite &= bool(sum_of_pairs(add_products(line_of(0), zeros, zeros)) == 0)
        else:
            for i in range(at, at + size):
                anchor_out[i], momentum_out[i] = _stepped(decoded[0, i - at], anchor[i], momentum[i], settings)
            anchor_sum += np.uint64(hash_sum(anchor_out[at : at + size].view(np.int32), offset + at))
            momentum_sum += np.uint64(hash_sum(momentum_out[at : at + size].view(np.int32), offset + at))
            is_finite &= bool(_largest_bits(anchor_out[at : at + size]) < _INFINITY)
        at += size
    fence()
    return int(np.int64(anchor_sum)), int(np.int64(momentum_sum)), is_finite


@kernel("UniTuple(f8, 2)(f4[::1], f4[::1])", fastmath={"reassoc"})
def difference_size(minuend: Floats, subtrahend: Floats) -> tuple[float, float]:
    """Return the sum of squares and the largest magnitude of a difference. The sum's bits depend on the processor."""
    squares, largest = 0.0, np.int32(0)
    for i in range(minuend.size):
        difference = np.float32(minuend[i] - subtrahend[i])
        squares += np.float64(difference) * np.float64(difference)
        largest = max(largest, np.int32(difference.view(np.int32) & _MAGNITUDE))
    return squares, float(np.int32(largest).view(np.float32))
