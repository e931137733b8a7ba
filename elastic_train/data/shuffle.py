"""Pseudo-random permutations of which any element can be computed alone, in constant time and memory.

Stored positions count in these orders, so they must never change. That rules out numpy's generators, whose streams
may differ between versions.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
import xxhash
from numpy.typing import NDArray

Indices = NDArray[np.int64]

_ROUNDS = 4
_CHUNK = 256


def shuffle_key(*parts: int | str) -> int:
    """Return the key of the permutation that these values name."""
    return xxhash.xxh3_64_intdigest(" ".join(map(str, parts)).encode())


def permuted(indices: Indices, count: int, key: int) -> Indices:
    """Return the elements at ``indices`` of a permutation of ``range(count)``.

    It is a Feistel network on the rows and columns of a grid that just holds ``count`` cells. A result beyond
    ``count`` goes through it again.
    """
    width = math.isqrt(max(count - 1, 0)) + 1
    height = -(-count // width)
    keys = [np.uint64(shuffle_key(key, number)) for number in range(2 * _ROUNDS)]
    values = indices.astype(np.uint64)
    pending = np.arange(len(values))
    while len(pending):
        row, column = np.divmod(values[pending], np.uint64(width))
        for row_key, column_key in zip(keys[::2], keys[1::2], strict=True):
            row = (row + _mixed(column + row_key)) % np.uint64(height)
            column = (column + _mixed(row + column_key)) % np.uint64(width)
        values[pending] = row * np.uint64(width) + column
        pending = pending[values[pending] >= count]
    return values.astype(np.int64)


def permutation(count: int, key: int) -> Indices:
    """Return a whole permutation of ``range(count)``."""
    return permuted(np.arange(count), count, key)


def shuffled(count: int, key: int, start: int = 0) -> Iterator[int]:
    """Yield a permutation of ``range(count)`` from its element ``start`` on."""
    for first in range(start, count, _CHUNK):
        yield from permuted(np.arange(first, min(first + _CHUNK, count)), count, key).tolist()


def _mixed(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return SplitMix64's hash of each value, without its lowest bit, so that adding an index cannot overflow."""
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return (values ^ (values >> np.uint64(31))) >> np.uint64(1)
