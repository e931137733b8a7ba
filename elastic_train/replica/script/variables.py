"""Finds the objects that a script's variables lead to, so that the run knows of those that ``join`` has not got."""

from __future__ import annotations

import ctypes
import inspect
import operator
import sys
import sysconfig
from argparse import Namespace
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cache, partial, reduce
from io import BytesIO
from itertools import islice
from types import FrameType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

_MOST_OBJECTS, _DEPTH = 20_000, 6
MOST_ENTRIES = 64
"""A longer list or dict is data."""
_MOST_PLACES, _DEPTH_OF_PLACES = 10_000, 3
_OWN_PACKAGE, OWN_TRAINER = "elastic_train.", "elastic_train.api.trainer"
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")
NOT_FOLLOWED = {*sys.stdlib_module_names, "torch", "accelerate"}
"""The run itself keeps what the last two remember."""
OF_MODULES, _OF_OPTIMIZERS = set(vars(nn.Module())), ("state", "param_groups", "defaults")
"""The attributes that torch gives to all."""
_OF_COPIES = (dict, list, tuple, deque, bytes, BytesIO, torch.Tensor, nn.Module)


class Found(NamedTuple):
    """An object of the script."""

    path: str
    """As the script would name it, such as ``trainer.callbacks[0].ema``."""
    value: Any
    owner: Any = None
    """The object of which it is an attribute; None for a variable, and for an entry of a list or dict."""
    attribute: str = ""
    outer: Found | None = None
    """The object through which it was found; None for a variable."""

    @property
    def is_entry(self) -> bool:
        return self.outer is not None and is_container(self.outer.value)

    def way(self) -> list[Found]:
        """Return the objects from a variable to this one."""
        return [*self.outer.way(), self] if self.outer else [self]


class TensorPlace(NamedTuple):
    """Where an object of the script has a tensor or an array."""

    path: str
    value: Any
    root: Mapping[str, Any]
    keys: tuple[Any, ...]

    def present(self) -> Any:
        """Return what is there by now; None if the place is gone."""
        with suppress(LookupError, TypeError):
            return reduce(operator.getitem, self.keys, self.root)
        return None


def reached_from(variables: Mapping[str, Any], known: Iterable[Any], without: Container[str] = ()) -> list[Found]:
    """Return the objects that they lead to, the nearest first.

    Args:
        known: objects to leave out, with all that is reached only through them.
        without: paths not to follow.
    """
    seen = set(map(id, known))
    found: list[Found] = []
    unseen = deque((Found(name, value), _DEPTH) for name, value in sorted(variables.items()))
    while unseen and len(found) < _MOST_OBJECTS:
        each, depth = unseen.popleft()
        if id(each.value) not in seen and each.path not in without and _is_of_interest(each.value):
            seen.add(id(each.value))
            found.append(each)
            with suppress(Exception):
                unseen += ((inner._replace(outer=each), depth - 1) for inner in (_inside(each) if depth else ()))
    return found


def script_frames(*, with_trainer: bool = False) -> list[FrameType]:
    """Return those of the script's functions that have called this one, the innermost first."""
    frames, frame = [], inspect.currentframe()
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        frames += [] if is_own_module(module) or (module == OWN_TRAINER and not with_trainer) else [frame]
        frame = None if (module, frame.f_code.co_name) == ("__main__", "<module>") else frame.f_back
    return frames


def script_variables() -> dict[str, Any]:
    """Return those of the ``script_frames`` and of their files, and the script's own modules that these import."""
    variables: dict[str, Any] = {}
    for frame in (frames := script_frames()):
        for name, value in [*locals_of(frame).items(), *frame.f_globals.items()]:
            if variables.setdefault(name, value) is not value:
                variables.setdefault(f"{frame.f_code.co_name}().{name}", value)
    imported = {each.__module__ for each in variables.values() if type(each) is FunctionType}
    imported |= {str(vars(each).get("__name__")) for each in variables.values() if type(each) is ModuleType}
    for name in imported & sys.modules.keys() - {frame.f_globals.get("__name__") for frame in frames}:
        file = str(attributes_of(sys.modules[name]).get("__file__") or "")
        if file and type(sys.modules[name]) is ModuleType and not (is_installed(file) or is_own_module(f"{name}.")):
            is_known = variables.get(name, sys.modules[name]) is sys.modules[name]
            variables[name if is_known else f"module {name}"] = _as_object(sys.modules[name])
    return {name: value for name, value in variables.items() if not name.startswith("__")}


@cache
def _as_object(module: ModuleType) -> Namespace:
    """Return one whose attributes are its variables, since no module is searched."""
    (stand_in := Namespace()).__dict__ = vars(module)
    return stand_in


def is_installed(file: str) -> bool:
    return "-packages" in file or file.startswith(_STANDARD_LIBRARY)


def assign_locals(frame: FrameType, values: Mapping[str, Any]) -> None:
    frame.f_locals.update(values)
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)


def local_names(frame: FrameType) -> tuple[str, ...]:
    code = frame.f_code
    return code.co_varnames + code.co_cellvars if code.co_flags & inspect.CO_OPTIMIZED else ()


def locals_of(frame: FrameType) -> dict[str, Any]:
    variables = dict(own := frame.f_locals)
    # Before Python 3.13 the frame keeps its copy, and with it a batch's activations.
    if type(own) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        own.clear()
    return variables


def places_in(found: Found) -> list[TensorPlace]:
    """Return those of a module's parameters and buffers, of a list or dict, or the object itself."""
    key, value = found.attribute, found.value
    if issubclass(type(value), nn.Module):
        return [
            TensorPlace(f"{found.path}{at}.{name}", each, tensors, (name,))
            for at, module in modules_of(value)
            # FSDP swaps the parameters of a module, and the sharded ones stay the same objects.
            for tensors in (dict(module._parameters), module._buffers)
            for name, each in list(tensors.items())
        ]
    root = {key: value} if found.owner is None else attributes_of(found.owner)
    entries = islice(entries_in(root.get(key), _DEPTH_OF_PLACES), _MOST_PLACES)
    return [
        TensorPlace(found.path + "".join(map(_subscript, keys)), each, root, (key, *keys))
        for keys, each in entries
        if issubclass(type(each), torch.Tensor | np.ndarray)
    ]


def _is_of_interest(value: Any) -> bool:
    """Only the type is asked, since a lazy proxy would load its object for any other question."""
    kind = type(value)
    if kind is FunctionType:
        return bool(value.__closure__ or vars(value) or value.__defaults__) and not is_own_module(value.__module__)
    if kind in (MethodType, bytes, bytearray):
        return True
    if issubclass(kind, type):
        return is_of_script(value)
    is_proxy = any("__class__" in vars(each) for each in kind.__mro__[:-1])
    has_content = is_container(value) or kind is np.ndarray or bool(kind.__dictoffset__) or is_dataclass(kind)
    has_content = has_content or ("__slots__" in vars(kind) and is_of_script(kind))
    is_apart = _is_for_threads(kind) or issubclass(kind, ModuleType) or is_own_module(kind.__module__)
    return has_content and not (is_proxy or is_apart)


def has_threads(value: Any) -> bool:
    """Return whether the object has one, or a queue. Its numbers then belong to its process."""
    return any(_is_for_threads(type(each)) for each in list(attributes_of(value).values()))


def _is_for_threads(kind: type) -> bool:
    """What its objects hold is on its way, as to a file."""
    return str(kind.__module__).partition(".")[0] in ("threading", "queue", "concurrent")


def class_of(owner: Any) -> type:
    """Return that of an object, or a class itself."""
    kind: type = owner if issubclass(type(owner), type) else type(owner)
    return kind


def is_of_script(kind: type) -> bool:
    module = vars(kind).get("__module__")
    file = str(attributes_of(sys.modules.get(str(module))).get("__file__") or "")
    return module == "__main__" or (bool(file) and not (is_installed(file) or is_own_module(module)))


def is_followed(kind: type) -> bool:
    """Return whether it is a class of the script, or of a library whose objects may remember something for it."""
    package = str(kind.__module__).partition(".")[0]
    return is_of_script(kind) or not (package in NOT_FOLLOWED or is_own_module(kind.__module__))


def is_own_module(module: object) -> bool:
    return str(module).startswith(_OWN_PACKAGE) and module != OWN_TRAINER


def _inside(outer: Found) -> Iterator[Found]:
    path, value, kind = outer.path, outer.value, type(outer.value)
    if is_container(value):
        for number, (key, entry) in enumerate(entries_of(value, MOST_ENTRIES)):
            yield Found(path + (_subscript(key) if type(key) in (str, int) else f"[#{number}]"), entry)
    elif kind is MethodType:
        yield Found(f"{path}.__self__", value.__self__)
    elif kind is partial:
        yield from (Found(f"{path}.{name}", getattr(value, name)) for name in ("func", "args", "keywords"))
    elif kind is FunctionType:
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):
                yield Found(f"{path}().{name}", cell.cell_contents)
        yield from _attributes(path, value)
    elif issubclass(kind, type):
        yield from (Found(f"{path}.{name}", each, None, name) for name, each in vars(value).items() if name[:2] != "__")
    elif issubclass(kind, nn.Module):
        for at, module in modules_of(value):
            # A tensor may be a weight that each pass computes, as with pruning.
            yield from (each for each in _added(path + at, module) if not issubclass(type(each.value), torch.Tensor))
            for name, parameter in list(module._parameters.items()):
                yield from _added(f"{path}{at}.{name}", parameter)
    elif not kind.__dictoffset__ and is_dataclass(kind):
        yield from (Found(f"{path}.{each.name}", getattr(value, each.name), None, each.name) for each in fields(kind))
    elif issubclass(kind, torch.optim.Optimizer):
        yield from (each for each in _added(path, value) if each.attribute not in _OF_OPTIMIZERS)
    elif not issubclass(kind, torch.Tensor):
        yield from _attributes(path, value)


def _attributes(path: str, owner: Any) -> list[Found]:
    attributes = list(attributes_of(owner).items())
    return [Found(f"{path}.{name}", each, owner, name) for name, each in attributes if name[:2] != "__"]


def _added(path: str, owner: Any) -> list[Found]:
    """Return the attributes of a module, a parameter or an optimizer, without the private objects of libraries."""
    return [
        each
        for each in _attributes(path, owner)
        if each.attribute not in OF_MODULES
        and (each.attribute[0] != "_" or issubclass(type(each.value), _OF_COPIES) or is_of_script(type(each.value)))
    ]


def modules_of(model: Any) -> list[tuple[str, nn.Module]]:
    """Return it and its inner ones, each with the rest of its path."""
    # The script may have any object, such as a module that is not hashable.
    with suppress(Exception):
        return [(f".{name}" * bool(name), module) for name, module in model.named_modules()]
    return []


def entries_in(value: Any, depth: int) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield the value and all within it, each with the keys that lead to it."""
    yield (), value
    if not (depth and is_container(value)):
        return
    entries = entries_of(value, _MOST_PLACES + 1)
    for key, entry in entries if len(entries) <= _MOST_PLACES else ():
        # A list of tokens, say.
        if type(entry) in (bool, int, float, str) and not issubclass(type(value), dict):
            return
        yield from (((key, *keys), inner) for keys, inner in entries_in(entry, depth - 1))


def _subscript(key: Any) -> str:
    return f"[{key!r}]" if type(key) in (str, int) else "[...]"


def is_container(value: Any) -> bool:
    return issubclass(type(value), dict | list | tuple | deque)


def entries_of(container: Any, most: int) -> list[tuple[Any, Any]]:
    """Return the first keys and values. It runs no code of a subclass, and no other thread can come between."""
    if issubclass(type(container), dict):
        return list(islice(dict.items(container), most))
    kind: Any = next(each for each in (list, tuple, deque) if issubclass(type(container), each))
    return list(enumerate(islice(kind.__iter__(container), most)))


def attributes_of(value: Any) -> dict[str, Any]:
    """As ``vars``, without running the object's own code."""
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return attributes if type(attributes) is dict else {}
