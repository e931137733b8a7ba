"""The variables of a script's files and functions and the attributes of its objects, and which of them have changed."""

from __future__ import annotations

import inspect
import sys
import weakref
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from itertools import accumulate
from types import FrameType, FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from elastic_train.replica.script.marks import cost_of, digest_of, mark_of
from elastic_train.replica.script.scopes import Scope, Variable, Variables, static_attribute
from elastic_train.replica.script.state_encoding import MISSING, is_generator
from elastic_train.replica.script.variables import (
    OF_MODULES,
    Found,
    attributes_of,
    class_of,
    entries_in,
    has_threads,
    is_container,
    is_followed,
    is_installed,
    is_of_script,
    is_own_module,
    locals_of,
    modules_of,
    script_frames,
)
from elastic_train.tensors.samples import Numbers

_MOST_READ = 1 << 25
"""The bytes that a comparison reads, of the smallest values. The others are likely to be data, and are sampled."""
DEFAULTS = "__defaults__"
"""Of a function, which may count in one."""
_Contents = tuple[Mapping[str, Any], Scope]


class Namespaces:
    """Those that are there before the loop, by paths that are the same in each process."""

    def __init__(
        self,
        objects: Iterable[Found],
        used: Container[int],
        carried: Container[int],
        may_be_filled: Callable[[Variable], bool],
    ) -> None:
        """
        Args:
            objects: all that the script's variables lead to.
            used: the ids of those that the result depends on. Any other of a library is left out.
            carried: the ids of the objects and the memory of the tensors that travel anyway.
            may_be_filled: tells the large values that are no data, and must be read whole.
        """
        self._variables, self._carried = Variables(), carried
        self._objects: dict[str, Callable[[], Any]] = {}
        self._containers: dict[str, Any] = {}
        """The lists and dicts among the objects, to which there is no weak reference."""
        self._paths_of_containers: dict[int, str] = {}
        self._paths: dict[int, str] = {}
        self._contents: dict[str, Callable[[], _Contents]] = {}
        files, objects = {}, list(objects)
        for depth, frame in enumerate(reversed(script_frames() if objects else [])):
            if not is_installed(frame.f_code.co_filename):
                files[frame.f_globals.get("__name__")] = frame.f_globals
                if frame.f_locals is not frame.f_globals:
                    self._contents[f"call {depth}"] = partial(self._of_call, frame)
        for path, value in _with_inner_modules(objects):
            is_value = is_generator(value) or issubclass(type(value), Numbers | bytes)
            if is_container(value):
                if not issubclass(type(value), tuple):
                    self._containers[path], self._paths_of_containers[id(value)] = value, path
            elif not is_value and self._add(path, value):
                own = _own_file(value)
                files = {own.get("__name__"): own, **files} if own else files
                if _is_watched(value, used, carried):
                    self._contents[path] = partial(self._of_object, path)
        for name, own in files.items():
            self._contents[f"file {name}"] = partial(self._of_file, own)
        self._is_whole = {
            (path, name): may_be_filled(self._contents[path]()[1](name)) for path, name in self._largest()
        }
        """Of the large values."""
        self._first = {path: self._marks(path) for path in self._contents}
        self._first_tables = {path: self._tables(path) for path in self._contents}

    def object_at(self, path: str) -> Any:
        """Return MISSING if there is none."""
        value = self._objects[path]() if path in self._objects else self._containers.get(path)
        return MISSING if value is None else value

    def path_of(self, value: Any) -> str:
        """Return it if the object was there before the loop."""
        path = self._paths.get(id(value), "")
        return path if path and self._objects[path]() is value else ""

    def path_of_container(self, value: Any) -> str:
        return self._paths_of_containers.get(id(value), "")

    def release_containers(self, *, only_dropped: bool) -> None:
        """Let go of them all, or of those that the script has dropped."""
        unused: dict[str, Any] = {"": []}
        for path in list(self._containers):
            if not only_dropped or sys.getrefcount(self._containers[path]) == sys.getrefcount(unused[""]):
                del self._paths_of_containers[id(self._containers.pop(path))]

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
            if names:
                yield path, names

    def has_new_table(self, path: str) -> bool:
        """Return whether it is a module that has replaced a buffer which is not persistent, as for RoPE."""
        return self._tables(path) != self._first_tables[path]

    def fillable(self) -> Iterator[tuple[str, str, str, Any]]:
        """Yield the tensors, arrays and defaultdicts, each with its path, its name and its subscripts."""
        for path, contents in self._contents.items():
            for name, value in list(contents()[0].items()):
                for keys, each in (
                    entries_in(value, 2) if is_plain_name(name) and id(value) not in self._carried else ()
                ):
                    if type(each) in (torch.Tensor, np.ndarray, defaultdict):
                        yield path, name, "".join(f"[{key!r}]" for key in keys), each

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
        attribute = partial(self._variables.attribute, value, path=path)
        return own, lambda name: of_call(name) if of_call and name in cells else attribute(name)

    def _marks(self, path: str) -> dict[str, Any]:
        marks = {}
        for name, value in list(self._contents[path]()[0].items()):
            if is_plain_name(name):
                # One that has grown differs anyway.
                is_whole = (
                    self._is_whole[path, name] if (path, name) in self._is_whole else cost_of(value) <= _MOST_READ
                )
                marks[name] = (
                    digest_of(value)
                    if is_generator(value)
                    else mark_of(value, self._carried, self.path_of, is_whole=is_whole)
                )
        return marks

    def _largest(self) -> Iterator[tuple[str, str]]:
        """Yield the paths and names of the containers and tensors that go beyond ``_MOST_READ``."""
        costs = [
            (cost_of(value), path, name)
            for path, contents in self._contents.items()
            for name, value in list(contents()[0].items())
            if is_plain_name(name) and (is_container(value) or type(value) in (set, torch.Tensor, np.ndarray))
        ]
        costs.sort()
        totals = accumulate(cost for cost, _, _ in costs)
        return ((path, name) for total, (_, path, name) in zip(totals, costs, strict=True) if total > _MOST_READ)

    def _tables(self, path: str) -> list[Any]:
        own = attributes_of(self._objects[path]()) if path in self._objects else {}
        buffers = [own["_buffers"].get(name) for name in sorted(own.get("_non_persistent_buffers_set", ()))]
        return [each if each is None else (id(each), each.shape) for each in buffers]


def members_of(value: Any) -> dict[str, Any]:
    """Return the attributes of an object or a class, without those that torch gives to each module."""
    kind = type(value)
    if issubclass(kind, type):
        return dict(vars(value))
    classes = (each for each in kind.__mro__ if "__slots__" in vars(each))
    slots = [name for each in classes for name, slot in vars(each).items() if inspect.ismemberdescriptor(slot)]
    slots += [DEFAULTS] if kind is FunctionType else []
    members = attributes_of(value) | {name: static_attribute(value, name) for name in slots}
    left_out = OF_MODULES if issubclass(kind, nn.Module) else ()
    return {name: each for name, each in members.items() if name not in left_out}


def is_plain_name(name: object) -> bool:
    """Unlike those that Python itself gives."""
    return type(name) is str and (name[:2] != "__" or name == DEFAULTS)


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
    kind = class_of(value)
    return attributes_of(sys.modules.get(kind.__module__)) if is_of_script(kind) else {}


def _is_watched(value: Any, used: Container[int], carried: Container[int]) -> bool:
    kind, members = type(value), attributes_of(value)
    if kind is FunctionType or issubclass(kind, type):
        return bool(_own_file(value))
    if issubclass(kind, nn.Module):
        # Unlike a dropout, a wrapper such as DDP keeps the state of its process.
        bases = (each for each in kind.__mro__ if issubclass(each, nn.Module) and each is not nn.Module)
        return any(is_followed(each) or each.__module__.startswith("torch.nn.modules.") for each in bases)
    if id(value) in carried or "__file__" in members or has_threads(value):
        return False
    return is_of_script(kind) or kind in (Namespace, SimpleNamespace) or (id(value) in used and is_followed(kind))
