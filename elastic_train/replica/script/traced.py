"""What ``statement_walk`` has in place of each value of a script."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import FunctionType, MappingProxyType
from typing import Any, NamedTuple

import torch

from elastic_train.replica.script.dependence import Origin, Sources
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.state_encoding import MISSING


class Traced(NamedTuple):
    """A value, as far as the source and the objects before the loop tell of it."""

    sources: Sources = frozenset()
    known: Any = MISSING
    """The object itself, if it is there before the loop."""
    variable: Variable | None = None
    """Which has that object."""
    is_part: bool = False
    """Of the model, an optimizer or the state."""
    entries: Mapping[Any, Traced] = MappingProxyType({})
    among: tuple[Traced, ...] = ()
    """If it is not known: objects that it may be, or be an element of, as ``meters`` for ``meters[name]``."""


class TracedMethod(NamedTuple):
    """A function with the object on which it is called."""

    function: Any
    receiver: Traced


def sources_of(values: Iterable[Traced]) -> Sources:
    return frozenset(each for value in values for each in value.sources)


def without_origins(value: Traced | None) -> Sources:
    """A library's clock, say, tells nothing of the script."""
    return frozenset(each for each in value.sources if not isinstance(each, Origin)) if value else frozenset()


def whole_variables(values: Iterable[Traced]) -> Iterator[Variable]:
    """Yield those that these values are or hold, and not only depend on."""
    for each in values:
        yield from [each.variable] if each.variable else []
        yield from whole_variables(each.entries.values())


def known_among(values: Iterable[Traced]) -> tuple[Traced, ...]:
    """Return the ``among`` of what may be one of these values, or an element of one."""
    found: dict[int, Traced] = {}
    for each in values:
        known = [*each.among, *known_among(each.entries.values())] if each.known is MISSING else [each]
        found |= {id(one.known): one for one in known if one.variable}
    return tuple(found.values())


def any_of(values: Sequence[Traced]) -> Traced:
    """Return one that may be any of them."""
    if len(values) == 1:
        return values[0]
    is_one = all(each.known is values[0].known and each.variable is values[0].variable for each in values)
    one = values[0] if is_one else Traced()
    return one._replace(sources=sources_of(values), entries={}, among=known_among(values))


def holding(entries: Mapping[Any, Traced]) -> Traced:
    """Return a tuple, a list or a dict of them."""
    sources = sources_of(entries.values())
    has_model = any(issubclass(type(each.known), torch.nn.Module) for each in entries.values())
    return Traced(sources | {Origin.WEIGHTS} if has_model else sources, entries=entries)


def method_of(receiver: Traced, name: str, kinds: Iterable[type]) -> Traced | None:
    """Return the method of the first of these classes that has this name."""
    function = next((vars(each)[name] for each in kinds if name in vars(each)), None)
    return Traced(known=TracedMethod(function, receiver)) if type(function) is FunctionType else None
