"""Takes back what a batch has changed in a script's value in place."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import numpy as np
import torch

from elastic_train.replica.script.state_encoding import is_generator, is_record, is_writable, set_generator, state_of
from elastic_train.replica.script.variables import MOST_ENTRIES, attributes_of

_MOST_COPIED, _MOST_NUMBERS = 1 << 12, 1 << 16
"""The entries of a container and the numbers of a tensor that each batch copies."""
Undo = Callable[[], object]


def undoing(value: Any, is_watched: Callable[[Any], object] = lambda _: False, depth: int = 4) -> Undo:
    """Return what brings it back to what it is now. ``is_watched`` tells the inner objects that are left to others."""
    kind = type(value)
    if is_generator(value):
        return partial(set_generator, value, state_of(value))
    if kind is torch.Tensor and value.numel() <= _MOST_NUMBERS and is_writable(value) and not value.is_inference():
        return partial(value.data.copy_, value.detach().clone())
    if kind is np.ndarray and value.size <= _MOST_NUMBERS and value.flags.writeable:
        return partial(np.copyto, value, value.copy())
    if kind in (list, deque) and len(value) > _MOST_COPIED:
        return partial(_shorten, value, len(value))
    if kind in (list, deque, set):
        return partial(_refill, value, list(value)) if len(value) <= _MOST_COPIED else _nothing
    if is_record(value) and not is_watched(value):
        value, kind = attributes_of(value), dict
    if kind not in (dict, defaultdict, OrderedDict, Counter) or len(value) > _MOST_COPIED:
        return _nothing
    inner = value.values() if depth and len(value) <= MOST_ENTRIES else ()
    return partial(
        _call_all, [partial(_refill, value, dict(value)), *(undoing(each, is_watched, depth - 1) for each in inner)]
    )


def _refill(container: Any, entries: Any) -> None:
    container.clear()
    container.extend(entries) if type(container) in (list, deque) else container.update(entries)


def _shorten(container: Any, size: int) -> None:
    while len(container) > size:
        container.pop()


def _call_all(functions: Iterable[Undo]) -> None:
    for each in functions:
        each()


def _nothing() -> None:
    pass
