"""Notices the attributes that a script changes in its dataset, as for a curriculum.

The workers have copies of the dataset, and a restarted replica reads its first batch before its script has run any line
of the loop. Neither would see such a change.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import torch

_MOST_OWNERS = 32
_MOST_ENTRIES = 16
"""A longer list counts as changed only with its length. This runs for each batch."""
_SMALL_ARRAY = 1024
_PLAIN = (bool, int, float, str, bytes, type(None), np.generic)
_CONTAINERS = (list, tuple, dict, set, deque)

Changes = dict[str, Any]
"""New values by their paths, such as ``dataset.transform.size``."""


class Attributes:
    """The public attributes of some objects, and of the objects near them."""

    def __init__(self, roots: Mapping[str, Any]) -> None:
        self._owners: dict[str, Any] = {}
        unseen, known = deque(roots.items()), set()
        while unseen and len(self._owners) < _MOST_OWNERS:
            path, owner = unseen.popleft()
            if isinstance(owner, list | tuple):
                unseen += ((f"{path}[{at}]", entry) for at, entry in enumerate(owner[:_MOST_ENTRIES]))
            elif _has_attributes(owner) and id(owner) not in known:
                known.add(id(owner))
                self._owners[path] = owner
                unseen += ((f"{path}.{name}", value) for name, value in vars(owner).items() if name[0] != "_")
        self.ignored: Collection[str] = ()
        self._marks = self._present()

    def take_changes(self) -> Changes:
        """Return what has changed since the last call."""
        before, self._marks = self._marks, self._present()
        if before == self._marks:
            return {}
        changed = (place for place, mark in self._marks.items() if place not in before or before[place] != mark)
        changes = {f"{path}.{name}": vars(self._owners[path])[name] for path, name in changed}
        return {path: value for path, value in changes.items() if path not in self.ignored}

    def apply(self, changes: Changes) -> None:
        """Make the changes that another process has found."""
        for whole_path, value in changes.items():
            path, _, name = whole_path.rpartition(".")
            if path in self._owners:
                attributes = vars(self._owners[path])
                attributes[name] = _filled(attributes.get(name), value)

    def _present(self) -> dict[tuple[str, str], object]:
        return {
            (path, name): _mark(value)
            for path, owner in self._owners.items()
            for name, value in vars(owner).items()
            if name[0] != "_"
        }


def _has_attributes(value: Any) -> bool:
    is_code = inspect.isroutine(value) or inspect.isclass(value) or inspect.ismodule(value)
    return isinstance(getattr(value, "__dict__", None), dict) and not (is_code or isinstance(value, torch.Tensor))


def _mark(value: Any, depth: int = 2) -> object:
    """Return something small that changes with a value."""
    if isinstance(value, _PLAIN):
        return value
    if isinstance(value, _CONTAINERS):
        if not depth or len(value) > _MOST_ENTRIES:
            return id(value), len(value)
        return [_mark(entry, depth - 1) for entry in (value.values() if isinstance(value, dict) else value)]
    if isinstance(value, np.ndarray) and value.size <= _SMALL_ARRAY:
        return value.tobytes()
    if isinstance(value, torch.Tensor) and not value.is_inference():
        return id(value), value._version
    return id(value)


@torch.no_grad()
def _filled(own: Any, value: Any) -> Any:
    """Return ``value``, in the memory of ``own`` if that fits: the script may hold it under another name too."""
    if own is value or type(own) is not type(value):
        return value
    if isinstance(own, torch.Tensor | np.ndarray) and own.shape == value.shape:
        own[...] = value
    elif isinstance(own, list):
        own[:] = value
    elif isinstance(own, dict):
        own.clear()
        own.update(value)
    elif type(own) is tuple and len(own) == len(value):
        return tuple(map(_filled, own, value))
    else:
        return value
    return own
