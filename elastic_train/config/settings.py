"""Values as the user gave them, each with the file and line, flag or variable that it came from."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from elastic_train.config import toml_text
from elastic_train.config.keys import value_text


@dataclass(frozen=True)
class Setting:
    """A value and its source."""

    value: Any
    name: str
    """Its name in the source: a key, a flag or a variable."""
    where: str = ""
    """File and line, where there is one."""

    def __str__(self) -> str:
        return f"{self.where}: {self.name}" if self.where else self.name


@dataclass(frozen=True)
class Layer:
    """The settings and problems of one source."""

    given: dict[str, Setting] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def add(self, other: Layer) -> None:
        """Take over the settings and problems of a part that was read by itself."""
        self.given.update(other.given)
        self.problems.extend(other.problems)


def described(value: Any) -> str:
    """Format a value for a message: short, on one line, with its type."""
    text = value_text(value)
    kinds = {bool: "boolean", int: "integer", float: "float", str: "string", list: "array", dict: "table"}
    kind = kinds.get(type(value), type(value).__name__)
    if any(quote in text for quote in toml_text.CURLY_QUOTES):
        kind += ", with curly quotes in place of straight ones"
    return f"{text[:60]}{'...' if len(text) > 60 else ''} ({kind})"
