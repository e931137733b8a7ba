"""Notices the attributes that a script changes in its dataset, as for a curriculum.

The workers have copies of the dataset, and a restarted replica reads its first batch before its script has run any line
of the loop. Neither would see such a change.
"""

from __future__ import annotations

import inspect
import operator
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any

import numpy as np
import torch
import xxhash

_MOST_OWNERS = 32
_MOST_ENTRIES = 16
"""Of a longer list only so many are compared, and of an array the next number. This runs for each batch."""
_ARRAY_ENTRIES = 256
_PIECE = 1 << 16
_PLAIN = (bool, int, float, str, bytes, type(None), np.generic)
_CONTAINERS = (list, tuple, dict, set, deque)

Changes = dict[str, Any]
"""New values by their paths, such as ``dataset.transform.size``."""


class Attributes:
    """The attributes of some objects, and of the objects near them."""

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
        self.ignored: set[str] = set()
        self._marks = self._present(_mark)
        self._contents = self._present(_content, "dataset")

    def take_changes(self) -> Changes:
        """Return what has changed since the last call. Of a long list or array it sees only some entries."""
        before, self._marks = self._marks, self._present(_mark)
        if before == self._marks:
            return {}
        changes = {}
        for place, mark in self._marks.items():
            path, value = ".".join(place), vars(self._owners[place[0]])[place[1]]
            # A file that a first read has opened is nothing that another process needs.
            is_opened = before.get(place) is None and not is_plain(value)
            if before.get(place) != mark and path not in self.ignored and not is_opened:
                changes[path] = value
        return changes

    def apply(self, changes: Changes) -> None:
        """Make the changes that another process has found."""
        for whole_path, value in changes.items():
            path, _, name = whole_path.rpartition(".")
            if path in self._owners:
                attributes = vars(self._owners[path])
                attributes[name] = _filled(attributes.get(name), value)

    def take_changed_entries(self) -> Changes:
        """Return a dataset's lists and arrays in which any entry has changed since the last call."""
        before, self._contents = self._contents, self._present(_content, "dataset")
        places = (place for place, content in self._contents.items() if content != before.get(place, content))
        values = {".".join(place): vars(self._owners[place[0]])[place[1]] for place in places}
        return {path: value for path, value in values.items() if path not in self.ignored and is_plain(value)}

    def _present(self, describe: Callable[[Any], object], root: str = "") -> dict[tuple[str, str], object]:
        return {
            (path, name): describe(value)
            for path, owner in self._owners.items()
            if path.startswith(root)
            for name, value in vars(owner).items()
            # What else is private belongs to the workings of a module, a stream or a library.
            if name[0] != "_" or (path.startswith("dataset") and isinstance(value, int | float | str))
        }


def is_plain(value: Any) -> bool:
    """Return whether a worker and a restarted replica can get a value."""
    if isinstance(value, _CONTAINERS):
        return all(map(is_plain, value.values() if isinstance(value, dict) else value))
    return isinstance(value, (*_PLAIN, torch.Tensor, np.ndarray))


def _has_attributes(value: Any) -> bool:
    is_code = inspect.isroutine(value) or inspect.isclass(value) or inspect.ismodule(value)
    return isinstance(getattr(value, "__dict__", None), dict) and not (is_code or isinstance(value, torch.Tensor))


def _mark(value: Any, depth: int = 2) -> object:
    """Return something small that changes with a value."""
    if isinstance(value, _PLAIN):
        return value
    if isinstance(value, _CONTAINERS):
        entries: Any = value.values() if isinstance(value, dict) else value
        spread = entries[:: 1 + len(value) // _MOST_ENTRIES] if isinstance(value, list | tuple) else entries
        return len(value), [_mark(entry, depth - 1) for entry in islice(spread, _MOST_ENTRIES if depth else 0)]
    if isinstance(value, np.ndarray) and not isinstance(value, np.memmap):
        return value.shape, value.flat[:: 1 + value.size // _ARRAY_ENTRIES].tobytes()
    if isinstance(value, torch.Tensor) and not value.is_inference():
        return id(value), value._version
    return id(value)


def _content(value: Any) -> object:
    """Return what changes with any entry of an array, and when one of a list or a dict is replaced."""
    if isinstance(value, np.ndarray) and not isinstance(value, np.memmap) and value.flags.writeable:
        digest = xxhash.xxh3_64()
        # In pieces, as the array may take most of the memory.
        for piece in np.nditer(value, ["external_loop", "buffered", "refs_ok", "zerosize_ok"], buffersize=_PIECE):
            digest.update(np.asarray(piece).tobytes())
        return digest.intdigest()
    if isinstance(value, list | dict):
        return _Entries(value.values() if isinstance(value, dict) else value)
    return None


class _Entries:
    """Equal if they are the same objects. It keeps them, so that no other gets the address of one."""

    __hash__ = object.__hash__

    def __init__(self, entries: Iterable[Any]) -> None:
        self._all = tuple(entries)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Entries) or len(other._all) != len(self._all):
            return False
        return all(map(operator.is_, self._all, other._all))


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
