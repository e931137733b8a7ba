"""A *mark* of a script's value differs once that has changed, also in place. It keeps no object alive."""

from __future__ import annotations

import pickle
import zlib
from collections import deque
from collections.abc import Callable, Container
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np
import torch

from elastic_train.replica.script.state_encoding import SCALARS, flat_copy, is_generator, state_of
from elastic_train.replica.script.variables import MOST_ENTRIES
from elastic_train.tensors.samples import memory_of, some_numbers

_CONTAINERS = (dict, list, tuple, deque, set)
_DEPTH, _SAMPLES = 2, 64
_BYTES_OF_SCALAR, _BYTES_OF_OTHER = 64, 1 << 13
"""A checksum of so many takes as long as the look at one entry."""


def mark_of(
    value: Any, carried: Container[int], path_of: Callable[[Any], str], *, is_whole: bool, depth: int = _DEPTH
) -> Any:
    """
    Args:
        carried: the ids of the objects and the memory of the tensors that need none.
        path_of: tells objects apart.
        is_whole: whether to read all of it, or only samples.
    """
    kind = type(value)
    if kind in SCALARS:
        return kind, value
    # A thread may change it just now, and torch cannot read every kind of tensor.
    with suppress(Exception):
        if id(value) in carried or is_generator(value):
            return None
        if kind in (torch.Tensor, np.ndarray):
            return None if memory_of(value) in carried else _mark_of_numbers(value, is_whole=is_whole)
        if not issubclass(kind, _CONTAINERS):
            return kind, path_of(value), is_table(value) and value.shape
        size = _base_of(value).__len__(value)
        entries = ends_of(value, size + 1 if is_whole else MOST_ENTRIES) if depth else []
        if set(map(type, entries)) <= SCALARS:
            return kind, size, hash(tuple(entries))
        return kind, size, [mark_of(each, carried, path_of, is_whole=is_whole, depth=depth - 1) for each in entries]
    return None


def cost_of(value: Any, depth: int = _DEPTH) -> int:
    """Return about that of reading it whole, in bytes."""
    with suppress(Exception):
        if type(value) in (torch.Tensor, np.ndarray):
            return _BYTES_OF_OTHER + int(value.nbytes)
        if depth and issubclass(type(value), _CONTAINERS) and (ends := ends_of(value)):
            return sum(cost_of(each, depth - 1) for each in ends) * int(_base_of(value).__len__(value)) // len(ends)
    return _BYTES_OF_SCALAR if type(value) in SCALARS else _BYTES_OF_OTHER


def is_table(value: Any) -> bool:
    """As pandas has."""
    return hasattr(type(value), "to_csv") and hasattr(type(value), "__array__")


def digest_of(generator: Any) -> int:
    """Return the mark of a generator of random numbers."""
    state = state_of(generator)
    return zlib.crc32(state.numpy() if isinstance(state, torch.Tensor) else pickle.dumps(state))


def ends_of(container: Any, most: int = MOST_ENTRIES) -> list[Any]:
    """Return the first entries, and of a longer list or dict also the last. It runs no code of a subclass."""
    base = _base_of(container)
    entries = dict.values(container) if base is dict else container
    first = list(islice(entries if base is dict else base.__iter__(container), most))
    if len(first) < most or base is set:
        return first
    return [*first, next(reversed(entries)) if base is dict else base.__getitem__(container, -1)]


def _base_of(container: Any) -> Any:
    return next(each for each in _CONTAINERS if issubclass(type(container), each))


def _mark_of_numbers(value: Any, *, is_whole: bool) -> Any:
    if type(value) is np.ndarray:
        if value.dtype.kind not in "biuf" or not value.flags.writeable:
            return None
        part = value if is_whole else value.flat[:: 1 + value.size // _SAMPLES]
        return value.shape, zlib.crc32(np.ascontiguousarray(part).data)
    # A library that offloads frees the memory of a tensor that stays.
    if value.layout != torch.strided or value.is_nested or value.is_complex() or not memory_of(value):
        return value.shape
    if is_whole:
        return value.shape, zlib.crc32(flat_copy(value.detach()).view(torch.uint8).numpy().data)
    version = None if value.is_inference() else value._version
    return value.shape, version, some_numbers([value]) if value.is_contiguous() else memory_of(value)
