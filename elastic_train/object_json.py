"""Objects as JSON values and back, without code for each class.

Unlike pickle, reading calls nothing that the data names: it fills the attributes of classes from a given list.
A value that is no scalar becomes a list that begins with the name of its type.
"""

from __future__ import annotations

import base64
from array import array
from collections import deque
from collections.abc import Iterable
from enum import Enum
from typing import Any

_SCALARS = frozenset({type(None), bool, int, float, str})
_COLLECTIONS = {"list": list, "tuple": tuple, "set": set}


def to_json(root: object, classes: Iterable[type]) -> Any:
    """Return a value for `json.dumps`, with NaN and infinity. Raise TypeError for an object of another class.

    An object of `classes` that occurs twice stays one object. None may contain itself.
    """
    known, numbers = set(classes), dict[int, int]()

    def each(values: Iterable[Any]) -> list[Any]:
        return [value if type(value) in _SCALARS else packed(value) for value in values]

    def packed(value: Any) -> list[Any]:
        kind = type(value)
        if kind in known:
            if id(value) in numbers:
                return ["same", numbers[id(value)]]
            if isinstance(value, Enum):
                content = [value.value]
            else:
                content = each(value) if isinstance(value, tuple) else [list(vars(value)), *each(vars(value).values())]
            numbers[id(value)] = len(numbers)
        elif kind in _COLLECTIONS.values():
            content = each(value)
        elif kind is dict:
            content = [each(value), each(value.values())]
        elif kind is deque:
            content = [value.maxlen, *each(value)]
        elif kind is array:
            content = [value.typecode, base64.b64encode(value).decode()]
        else:
            raise TypeError(f"an object of {kind.__module__}.{kind.__name__} cannot be stored")
        return [kind.__name__, *content]

    return each([root])[0]


def from_json(root: Any, classes: Iterable[type]) -> Any:
    """Return the object of `to_json`. Raise ValueError if `root` is no such value."""
    known, made = {kind.__name__: kind for kind in classes}, list[Any]()

    def each(values: Iterable[Any]) -> list[Any]:
        return [unpacked(*value) if type(value) is list else value for value in values]

    def unpacked(name: str, *content: Any) -> Any:
        if name in known:
            made.append(instance(known[name], content))
            return made[-1]
        match name:
            case "same":
                return made[content[0]]
            case "dict":
                return dict(zip(each(content[0]), each(content[1]), strict=True))
            case "deque":
                return deque(each(content[1:]), content[0])
            case "array":
                return array(content[0], base64.b64decode(content[1]))
        return _COLLECTIONS[name](each(content))

    def instance(kind: type, content: tuple[Any, ...]) -> Any:
        if issubclass(kind, tuple):
            return tuple.__new__(kind, each(content))
        if issubclass(kind, Enum):
            return kind(*content)
        value: object = object.__new__(kind)
        vars(value).update(zip(content[0], each(content[1:]), strict=True))
        return value

    try:
        return each([root])[0]
    except (LookupError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError(f"it is no stored object: {error!r}") from error
