"""Declares a config section: frozen, keyword-only, strict, with a docstring under every key.

The value types here carry the range of a single key. Checks between keys are in `checks`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Annotated, Any, TypeVar, dataclass_transform

from pydantic import AfterValidator, BeforeValidator, ConfigDict, Field
from pydantic.dataclasses import dataclass

C = TypeVar("C", bound=type)

_RULES = ConfigDict(strict=True, extra="forbid", allow_inf_nan=False, use_attribute_docstrings=True)
_declare: Callable[[Any], Any] = dataclass(frozen=True, kw_only=True, config=_RULES)


@dataclass_transform(kw_only_default=True, frozen_default=True)
def section(cls: C) -> C:
    """Makes a class a section of the config."""
    declared: C = _declare(cls)
    return declared


def is_function(value: object) -> bool:
    """Return whether a key's value names the user's code, as "my_package.module:function" does."""
    module, _, function = str(value).partition(":")
    return all(name.isidentifier() for name in (*module.split("."), *function.split(".")))


def _function(text: str) -> str:
    if not is_function(text):
        raise ValueError("not of the form module:function")
    return text


def _json_object(text: str) -> str:
    try:
        content = json.loads(text)
    except RecursionError:
        content = None
    if not isinstance(content, dict):
        raise ValueError("not a JSON object")
    return text


def _by_step(table: Any) -> Any:
    """Return a table by step as ascending pairs, which can be hashed. TOML's keys are strings, also 9_000."""
    if not isinstance(table, Mapping):
        return table
    steps = [int(step) for step in map(str, table) if re.fullmatch(r"[0-9](?:_?[0-9]){0,17}", step)]
    if len(set(steps)) < len(table):
        raise ValueError("its keys are not different steps")
    return tuple(sorted(zip(steps, table.values(), strict=True)))


PositiveInt = Annotated[int, Field(ge=1)]
Count = Annotated[int, Field(ge=0)]
Positive = Annotated[float, Field(gt=0)]
NonNegative = Annotated[float, Field(ge=0)]
Fraction = Annotated[float, Field(ge=0, le=1)]
Decay = Annotated[float, Field(ge=0, lt=1)]
Port = Annotated[int, Field(ge=0, le=65535)]
Name = Annotated[str, Field(min_length=1)]
Function = Annotated[str, AfterValidator(_function)]
JsonObject = Annotated[str, AfterValidator(_json_object)]
WeightSteps = Annotated[tuple[tuple[PositiveInt, NonNegative], ...], BeforeValidator(_by_step)]
IntervalSteps = Annotated[tuple[tuple[PositiveInt, PositiveInt], ...], BeforeValidator(_by_step), Field(min_length=1)]
# A TOML array arrives as a list and is stored as a tuple. The elements stay strict.
Strings = Annotated[tuple[str, ...], Field(strict=False)]
StringLists = Annotated[tuple[Strings, ...], Field(strict=False)]
