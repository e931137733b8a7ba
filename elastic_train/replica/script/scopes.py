"""Tells what the names in a running script's source stand for, without running any of its code."""

from __future__ import annotations

import ast
import inspect
from collections import Counter
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from types import CellType, FrameType, FunctionType, ModuleType
from typing import Any

from torch import nn

from elastic_train.replica.script.running_source import tree_of
from elastic_train.replica.script.state_encoding import MISSING
from elastic_train.replica.script.variables import (
    NOT_FOLLOWED,
    assign_locals,
    attributes_of,
    is_installed,
    is_own_module,
    local_names,
    locals_of,
    script_frames,
)


@dataclass(eq=False)
class Variable:
    """One of a function or a file, an attribute of an object, or an entry of a dict."""

    path: str
    read: Callable[[], Any] = lambda: MISSING
    write: Callable[[Any], None] | None = None
    """None: it lasts only for one call."""
    owner: Any = None
    """The object or dict that has it."""
    key: Hashable = None
    """The same in each ``Variables``. It keeps no object alive."""
    name: str = ""


Scope = Callable[[str], Variable]


class Variables:
    """Makes each ``Variable`` once, however the source comes to it."""

    def __init__(self) -> None:
        self._frames = script_frames()
        self._made: dict[tuple[int, Hashable], Variable] = {}
        self._paths: Counter[str] = Counter()

    def of_running(self, frame: FrameType) -> Scope:
        def scope(name: str) -> Variable:
            if name in frame.f_code.co_freevars:
                return self._local(
                    next((each for each in self._frames if name in each.f_code.co_cellvars), frame), name
                )
            return self._local(frame, name) if name in local_names(frame) else self._global(frame.f_globals, name)

        return scope

    def of_call(self, function: FunctionType) -> Scope:
        code = function.__code__
        own = {name: Variable(name) for name in code.co_varnames + code.co_cellvars}
        cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
        own |= {name: self._cell(function, name, cell) for name, cell in cells}
        return lambda name: own.get(name) or self._global(function.__globals__, name)

    def of_file(self, variables: dict[str, Any]) -> Scope:
        return partial(self._global, variables)

    def attribute(self, owner: Any, name: str, path: str) -> Variable:
        """``path`` is the owner's."""
        if type(owner) is ModuleType:
            return self._global(vars(owner), name)
        if issubclass(type(owner), dict) and dict.__contains__(owner, name):
            return self.entry(owner, name, path)
        kind: Any = type if issubclass(type(owner), type) else object
        read, write = partial(static_attribute, owner, name), partial(kind.__setattr__, owner, name)
        return self._once((id(owner), name), Variable(f"{path}.{name}", read, write, owner))

    def entry(self, owner: dict[Any, Any], key: Hashable, path: str) -> Variable:
        read, write = partial(dict.get, owner, key, MISSING), partial(_set_entry, owner, key)
        return self._once((id(owner), (key,)), Variable(f"{path}[{key!r}]", read, write, owner))

    def _once(self, key: tuple[int, Hashable], new: Variable) -> Variable:
        """A state has each by its path, so two that the source names alike are numbered."""
        if key not in self._made:
            new.key, new.name = key, str(key[1][0] if type(key[1]) is tuple else key[1])
            self._paths[path := new.path] += 1
            new.path += f" #{self._paths[path]}" if self._paths[path] > 1 and new.owner is not None else ""
        return self._made.setdefault(key, new)

    def _global(self, variables: dict[str, Any], name: str) -> Variable:
        path = f"{variables.get('__name__')}.{name}".removeprefix("__main__.")
        new = Variable(path, partial(variables.get, name, MISSING), partial(variables.__setitem__, name))
        return self._once((id(variables), name), new)

    def _local(self, frame: FrameType, name: str) -> Variable:
        new = Variable(name, lambda: locals_of(frame).get(name, MISSING), lambda to: assign_locals(frame, {name: to}))
        return self._once((id(frame), name), new)

    def _cell(self, function: FunctionType, name: str, cell: CellType) -> Variable:
        for frame in self._frames:
            if name in frame.f_code.co_cellvars and f"{frame.f_code.co_name}.<locals>" in function.__code__.co_qualname:
                return self._local(frame, name)
        read, write = partial(static_attribute, cell, "cell_contents"), partial(setattr, cell, "cell_contents")
        return self._once((id(cell), name), Variable(f"{function.__name__}().{name}", read, write))


def undecorated(value: Any) -> Any:
    """As ``inspect.unwrap``, which would run an object's own ``__getattr__``."""
    while type(value) is FunctionType and "__wrapped__" in vars(value):
        value = vars(value)["__wrapped__"]
    return value


def with_source(value: Any) -> tuple[FunctionType, ast.FunctionDef] | None:
    """Return a function without its decorators, and its source; None unless it is the script's or a library's."""
    if type(value := undecorated(value)) is not FunctionType or is_own_module(value.__module__):
        return None
    if is_installed(value.__code__.co_filename) and str(value.__module__).partition(".")[0] in NOT_FOLLOWED:
        return None
    source = _functions_in(value.__code__.co_filename).get(value.__code__.co_firstlineno)
    return None if source is None else (value, source)


@lru_cache(64)
def _functions_in(file: str) -> dict[int, ast.FunctionDef]:
    """Return them by their first lines."""
    functions = (node for node in ast.walk(tree_of(file)) if isinstance(node, ast.FunctionDef))
    return {min([node.lineno, *(each.lineno for each in node.decorator_list)]): node for node in functions}


def _set_entry(owner: dict[Any, Any], key: Hashable, value: Any) -> None:
    if value is MISSING:
        del owner[key]
    else:
        owner[key] = value


def static_attribute(owner: Any, name: str) -> Any:
    """Return it without running the object's own code; MISSING if there is none."""
    found = inspect.getattr_static(owner, name, MISSING)
    if inspect.ismemberdescriptor(found) or (
        inspect.isgetsetdescriptor(found) and type(owner) in (CellType, FunctionType)
    ):
        with suppress(AttributeError, TypeError, ValueError):
            return found.__get__(owner)
        return MISSING
    if found is MISSING and issubclass(type(owner), nn.Module):
        return attributes_of(owner).get("_modules", {}).get(name, MISSING)
    return found
