"""Finds the objects that a script's variables lead to, so that the run knows of those that ``join`` has not got."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import nn

_MOST_OBJECTS, _DEPTH = 20_000, 6
_MOST_ENTRIES = 64
"""A longer list or dict is data."""
_OWN_PACKAGE = "elastic_train."


class Found(NamedTuple):
    """An object of the script."""

    path: str
    """As the script would name it, such as ``trainer.callbacks[0].ema``."""
    value: Any
    owner: Any = None
    """The object of which it is an attribute; None for a variable, and for an entry of a list or dict."""
    attribute: str = ""


def reached_from(variables: Mapping[str, Any], known: Iterable[Any]) -> list[Found]:
    """Return the objects that they lead to, the nearest first. It does not look into modules or optimizers.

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
    if issubclass(kind, dict | list | tuple):
        return True
    is_code = issubclass(kind, type | type(inspect) | type(reached_from))
    return bool(kind.__dictoffset__) and not (is_code or str(kind.__module__).startswith(_OWN_PACKAGE))


def _inside(outer: Found) -> Iterator[Found]:
    value, kind = outer.value, type(outer.value)
    if issubclass(kind, dict | list | tuple):
        for key, entry in islice(entries_of(value), _MOST_ENTRIES):
            yield Found(f"{outer.path}[{key!r}]" if isinstance(key, str | int) else f"{outer.path}[...]", entry)
    elif not issubclass(kind, nn.Module | torch.Tensor | torch.optim.Optimizer):
        for name, attribute in list(attributes_of(value).items()):
            yield Found(f"{outer.path}.{name}", attribute, value, name)


def entries_of(container: dict[Any, Any] | list[Any] | tuple[Any, ...]) -> Iterable[tuple[Any, Any]]:
    """Return keys and values, without running a subclass's own code."""
    if isinstance(container, dict):
        return dict.items(container)
    return enumerate(list.__iter__(container) if isinstance(container, list) else tuple.__iter__(container))


def attributes_of(value: Any) -> dict[str, Any]:
    """As ``vars``, without running the object's own code."""
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return attributes if type(attributes) is dict else {}
