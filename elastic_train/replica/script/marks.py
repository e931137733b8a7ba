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

from elastic_train.replica.script.state_encoding import SCALARS, is_generator, state_of
from elastic_train.replica.script.variables import MOST_ENTRIES
from elastic_train.tensors.samples import memory_of, some_numbers

_MOST_BYTES, _MOST_SCALARS, _MOST_OTHERS = 1 << 26, 1 << 20, 1 << 10
"""Of an array, and entries of a container. A larger one is likely to be data, and only a part of it is looked at."""
_CONTAINERS = (dict, list, tuple, deque, set)


def mark_of(value: Any, carried: Container[int], path_of: Callable[[Any], str], depth: int = 2) -> Any:
    """
    Args:
        carried: the ids of the objects and the memory of the tensors that need none.
        path_of: tells objects apart.
    """
    kind = type(value)
    if kind in SCALARS:
        return kind, value
    # A thread may change it just now, and torch cannot read every kind of tensor.
    with suppress(Exception):
        if id(value) in carried or is_generator(value):
            return None
        if kind in (torch.Tensor, np.ndarray):
            return None if memory_of(value) in carried else _mark_of_numbers(value)
        if not issubclass(kind, _CONTAINERS):
            return kind, path_of(value)
        base: Any = _base_of(value)
        size = base.__len__(value)
        if size <= _MOST_SCALARS and all(type(each) in SCALARS for each in ends_of(value)):
            with suppress(TypeError):
                return kind, size, hash(tuple(dict.values(value) if base is dict else base.__iter__(value)))
        entries = ends_of(value, _MOST_OTHERS if depth > 1 else MOST_ENTRIES) if depth else []
        return kind, size, [mark_of(each, carried, path_of, depth - 1) for each in entries]
    return None


def digest_of(generator: Any) -> int:
    """Return the mark of a generator of random numbers."""
    state = state_of(generator)
    return zlib.crc32(state.numpy() if isinstance(state, torch.Tensor) else pickle.dumps(state))


def ends_of(container: Any, most: int = MOST_ENTRIES) -> list[Any]:
    """Return the first entries, and of a longer one also the last. It runs no code of a subclass."""
    base = _base_of(container)
    entries = dict.values(container) if base is dict else container
    first = list(islice(entries if base is dict else base.__iter__(container), most))
    if len(first) < most or base is set:
        return first
    return [*first, next(reversed(entries)) if base is dict else base.__getitem__(container, -1)]


def _base_of(container: Any) -> Any:
    return next(each for each in _CONTAINERS if issubclass(type(container), each))


def _mark_of_numbers(value: Any) -> Any:
    if type(value) is np.ndarray:
        if value.dtype.kind not in "biuf" or not value.flags.writeable:
            return None
        part = value if value.nbytes <= _MOST_BYTES else value.flat[:: value.size // _MOST_OTHERS]
        return value.shape, zlib.crc32(np.ascontiguousarray(part).data)
    # A library that offloads frees the memory of a tensor that stays.
    if value.layout != torch.strided or value.is_nested or value.is_complex() or not memory_of(value):
        return value.shape
    version = None if value.is_inference() else value._version
    return value.shape, version, some_numbers([value]) if value.is_contiguous() else memory_of(value)
