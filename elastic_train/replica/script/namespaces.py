"""The variables of a script's files and functions and the attributes of its objects, and which of them have changed."""

from __future__ import annotations

import pickle
import sys
import weakref
import zlib
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from types import FrameType, FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from elastic_train.replica.script.scopes import Scope, Variables, static_attribute
from elastic_train.replica.script.state_encoding import MISSING, SCALARS, is_generator, state_of
from elastic_train.replica.script.variables import (
    MOST_ENTRIES,
    OF_MODULES,
    Found,
    attributes_of,
    is_container,
    is_followed,
    is_for_threads,
    is_installed,
    is_of_script,
    is_own_module,
    locals_of,
    modules_of,
    script_frames,
)
from elastic_train.tensors.samples import Numbers, memory_of, some_numbers

_MOST_HASHED_BYTES = 1 << 20
_Contents = tuple[Mapping[str, Any], Scope]


class Namespaces:
    """Those that are there before the loop, by paths that are the same in each process."""

    def __init__(self, objects: Iterable[Found], used: Container[int], carried: Container[int]) -> None:
        """
        Args:
            objects: all that the script's variables lead to.
            used: the ids of those that the result depends on. Any other of a library is left out.
            carried: the ids of the objects and the memory of the tensors that travel anyway.
        """
        self._variables, self._carried = Variables(), carried
        self._objects: dict[str, Callable[[], Any]] = {}
        self._paths: dict[int, str] = {}
        self._contents: dict[str, Callable[[], _Contents]] = {}
        files, objects = {}, list(objects)
        for depth, frame in enumerate(reversed(script_frames() if objects else [])):
            if not is_installed(frame.f_code.co_filename):
                files[frame.f_globals.get("__name__")] = frame.f_globals
                if frame.f_locals is not frame.f_globals:
                    self._contents[f"call {depth}"] = partial(self._of_call, frame)
        for path, value in _with_inner_modules(objects):
            is_value = is_container(value) or is_generator(value) or issubclass(type(value), Numbers | bytes)
            if not is_value and self._add(path, value):
                own = _own_file(value)
                files = {own.get("__name__"): own, **files} if own else files
                if _is_watched(value, used, carried):
                    self._contents[path] = partial(self._of_object, path)
        for name, own in files.items():
            self._contents[f"file {name}"] = partial(self._of_file, own)
        self._first = {path: self._marks(path) for path in self._contents}
        self._first_tables = {path: self._tables(path) for path in self._contents}

    def object_at(self, path: str) -> Any:
        """Return MISSING if there is none."""
        value = self._objects[path]() if path in self._objects else None
        return MISSING if value is None else value

    def path_of(self, value: Any) -> str:
        """Return it if the object was there before the loop."""
        path = self._paths.get(id(value), "")
        return path if path and self._objects[path]() is value else ""

    def contents(self, path: str) -> _Contents | None:
        """Return the values by name, and the way to their variables."""
        return self._contents[path]() if path in self._contents else None

    def seed_of(self, path: str, name: str) -> int | None:
        """Return a hash of the first state, if that was a generator of random numbers."""
        first = self._first.get(path, {}).get(name)
        return first if type(first) is int else None

    def changed(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the path of each that differs from before the loop, with the names in it that do."""
        for path, first in self._first.items():
            names = [name for name, mark in self._marks(path).items() if mark != first.get(name)]
            # The numbers beside a table of RoPE say how long that is, and each replica makes its own.
            if names and self._tables(path) == self._first_tables[path]:
                yield path, names

    def _add(self, path: str, value: Any) -> bool:
        """Return whether it is new."""
        if id(value) in self._paths:
            return False
        # The script may free a model in its loop.
        self._objects[path] = weakref.ref(value) if type(value).__weakrefoffset__ else lambda: value
        self._paths[id(value)] = path
        return True

    def _of_call(self, frame: FrameType) -> _Contents:
        return locals_of(frame), self._variables.of_running(frame)

    def _of_file(self, variables: dict[str, Any]) -> _Contents:
        return variables, self._variables.of_file(variables)

    def _of_object(self, path: str) -> _Contents:
        value = self._objects[path]()
        own, cells = members_of(value), value.__code__.co_freevars if type(value) is FunctionType else ()
        of_call = self._variables.of_call(value) if cells else None
        own |= {name: of_call(name).read() for name in cells if of_call}
        return (
            own,
            lambda name: of_call(name) if of_call and name in cells else self._variables.attribute(value, name, path),
        )

    def _marks(self, path: str) -> dict[str, Any]:
        values = list(self._contents[path]()[0].items())
        return {name: self._mark(each) for name, each in values if type(name) is str and name[:2] != "__"}

    def _mark(self, value: Any, depth: int = 2) -> Any:
        """Return what differs once it has changed, at a cost that does not grow with its size."""
        kind = type(value)
        if kind in SCALARS:
            return kind, value
        if id(value) in self._carried:
            return None
        if kind in (torch.Tensor, np.ndarray):
            return _mark_of_numbers(value, self._carried)
        if is_generator(value):
            return digest_of(value) if depth == 2 else None
        if is_container(value) or kind is set:
            ends = [self._mark(each, depth - 1) for each in ends_of(value)] if depth else []
            return (
                kind,
                next(each for each in kind.__mro__ if each in (dict, list, tuple, deque, set)).__len__(value),
                ends,
            )
        return kind, self.path_of(value)

    def _tables(self, path: str) -> list[Any]:
        own = attributes_of(self._objects[path]()) if path in self._objects else {}
        buffers = [own["_buffers"].get(name) for name in sorted(own.get("_non_persistent_buffers_set", ()))]
        return [each if each is None else (id(each), each.shape) for each in buffers]


def members_of(value: Any) -> dict[str, Any]:
    """Return the attributes of an object or a class, without those that torch gives to each module."""
    kind = type(value)
    if issubclass(kind, type):
        return dict(vars(value))
    slots = (name for each in kind.__mro__ if "__slots__" in vars(each) for name in vars(each)["__slots__"])
    members = attributes_of(value) | {name: static_attribute(value, name) for name in slots}
    return (
        {name: members[name] for name in members if name not in OF_MODULES} if issubclass(kind, nn.Module) else members
    )


def ends_of(container: Any) -> list[Any]:
    """Return the first entries and the last. It runs no code of a subclass."""
    if type(container) is set:
        return list(islice(container, MOST_ENTRIES))
    if issubclass(type(container), dict):
        return [*islice(dict.values(container), MOST_ENTRIES), *islice(reversed(dict.values(container)), 1)]
    kind: Any = next(each for each in (list, tuple, deque) if issubclass(type(container), each))
    first = list(islice(kind.__iter__(container), MOST_ENTRIES))
    return [*first, kind.__getitem__(container, -1)] if len(first) == MOST_ENTRIES else first


def digest_of(generator: Any) -> int:
    state = state_of(generator)
    return zlib.crc32(state.numpy() if isinstance(state, torch.Tensor) else pickle.dumps(state))


def _mark_of_numbers(value: Any, carried: Container[int]) -> Any:
    if type(value) is np.ndarray:
        if value.dtype.kind not in "biuf" or not value.flags.writeable or memory_of(value) in carried:
            return None
        return value.shape, zlib.crc32(
            value.tobytes() if value.nbytes <= _MOST_HASHED_BYTES else value.flat[:: value.size // 64].tobytes()
        )
    is_plain = value.layout == torch.strided and not (value.is_nested or value.is_quantized or value.is_complex())
    # A library that offloads frees the memory of a tensor that stays.
    if not is_plain or (value.numel() and not memory_of(value)) or memory_of(value) in carried:
        return None
    version = None if value.is_inference() else value._version
    return value.shape, version, some_numbers([value]) if value.is_contiguous() else memory_of(value)


def _with_inner_modules(objects: Iterable[Found]) -> Iterator[tuple[str, Any]]:
    for each in objects:
        is_module = issubclass(type(each.value), nn.Module)
        yield from ((each.path + at, one) for at, one in (modules_of(each.value) if is_module else [("", each.value)]))


def _own_file(value: Any) -> dict[str, Any]:
    """Return the variables of the script's file that it stands for or is defined in; empty for a library's."""
    if type(value) is FunctionType:
        is_own = not (is_installed(value.__code__.co_filename) or is_own_module(value.__module__))
        return value.__globals__ if is_own else {}
    if type(value) is Namespace and "__file__" in vars(value):
        return vars(value)
    kind = value if issubclass(type(value), type) else type(value)
    return attributes_of(sys.modules.get(kind.__module__)) if is_of_script(kind) else {}


def _is_watched(value: Any, used: Container[int], carried: Container[int]) -> bool:
    kind, members = type(value), attributes_of(value)
    if kind is FunctionType or issubclass(kind, type):
        return bool(_own_file(value))
    if issubclass(kind, nn.Module):
        # Unlike a dropout, a wrapper such as DDP keeps the state of its process.
        bases = (each for each in kind.__mro__ if issubclass(each, nn.Module) and each is not nn.Module)
        return any(is_followed(each) or each.__module__.startswith("torch.nn.modules.") for each in bases)
    if (
        id(value) in carried
        or "__file__" in members
        or any(is_for_threads(type(each)) for each in list(members.values()))
    ):
        return False
    return is_of_script(kind) or kind in (Namespace, SimpleNamespace) or (id(value) in used and is_followed(kind))
