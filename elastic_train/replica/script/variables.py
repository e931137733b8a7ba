"""Finds the objects that a script's variables lead to, so that the run knows of those that ``join`` has not got."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import nn

_MOST_OBJECTS, _DEPTH = 20_000, 6
_MOST_ENTRIES = 64
"""A longer list or dict is data."""
_OWN_PACKAGE, _OWN_TRAINER = "elastic_train.", "elastic_train.api.trainer"


class Found(NamedTuple):
    """An object of the script."""

    path: str
    """As the script would name it, such as ``trainer.callbacks[0].ema``."""
    value: Any
    owner: Any = None
    """The object of which it is an attribute; None for a variable, and for an entry of a list or dict."""
    attribute: str = ""


def reached_from(variables: Mapping[str, Any], known: Iterable[Any]) -> list[Found]:
    """Return the objects that they lead to, the nearest first.

    Args:
        known: objects to leave out, with all that is reached only through them.
    """
    seen = set(map(id, known))
    found: list[Found] = []
    unseen = deque((Found(name, value), _DEPTH) for name, value in sorted(variables.items()))
    while unseen and len(found) < _MOST_OBJECTS:
        each, depth = unseen.popleft()
        if id(each.value) not in seen and _is_of_interest(each.value):
            seen.add(id(each.value))
            found.append(each)
            # The script may have any object, such as a module that is not hashable.
            with suppress(Exception):
                unseen += ((inner, depth - 1) for inner in (_inside(each) if depth else ()))
    return found


def script_variables() -> dict[str, Any]:
    """Return those of the script's functions that have called this one, and of their files."""
    variables: dict[str, Any] = {}
    frame = inspect.currentframe()
    while frame is not None:
        module, function = str(frame.f_globals.get("__name__")), frame.f_code.co_name
        if not module.startswith(_OWN_PACKAGE):
            for name, value in [*frame.f_locals.items(), *frame.f_globals.items()]:
                if variables.setdefault(name, value) is not value:
                    variables.setdefault(f"{function}().{name}", value)
        frame = None if (module, function) == ("__main__", "<module>") else frame.f_back
    return {name: value for name, value in variables.items() if not name.startswith("__")}


def _is_of_interest(value: Any) -> bool:
    """Only the type is asked, since a lazy proxy would load its object for any other question."""
    kind = type(value)
    is_proxy = any("__class__" in vars(each) for each in kind.__mro__[:-1])
    is_code = issubclass(kind, type | type(inspect) | type(reached_from))
    is_own = str(kind.__module__).startswith(_OWN_PACKAGE) and kind.__module__ != _OWN_TRAINER
    return not (is_proxy or is_code or is_own) and (is_container(value) or bool(kind.__dictoffset__))


def _inside(outer: Found) -> Iterator[Found]:
    value, kind = outer.value, type(outer.value)
    if is_container(value):
        for key, entry in entries_of(value, _MOST_ENTRIES):
            yield Found(f"{outer.path}[{key!r}]" if type(key) in (str, int) else f"{outer.path}[...]", entry)
    elif issubclass(kind, nn.Module):
        for path, module in value.named_modules(prefix=outer.path):
            for name, attribute in list(attributes_of(module).items()):
                # What is private is torch's, and a tensor may be a weight that each pass computes, as with pruning.
                if name[0] != "_" and not issubclass(type(attribute), torch.Tensor):
                    yield Found(f"{path}.{name}", attribute, module, name)
    elif not issubclass(kind, torch.Tensor | torch.optim.Optimizer):
        for name, attribute in list(attributes_of(value).items()):
            yield Found(f"{outer.path}.{name}", attribute, value, name)


def is_container(value: Any) -> bool:
    return issubclass(type(value), dict | list | tuple)


def entries_of(container: Any, most: int) -> list[tuple[Any, Any]]:
    """Return the first keys and values. It runs no code of a subclass, and no other thread can come between."""
    if issubclass(type(container), dict):
        return list(islice(dict.items(container), most))
    values = list.__iter__(container) if issubclass(type(container), list) else tuple.__iter__(container)
    return list(enumerate(islice(values, most)))


def attributes_of(value: Any) -> dict[str, Any]:
    """As ``vars``, without running the object's own code."""
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return attributes if type(attributes) is dict else {}
