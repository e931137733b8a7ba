"""A check's result and its severity."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Level(StrEnum):
    """Severity of a finding."""

    OK = "ok"
    WARNING = "warning"
    """A run may start, and may fail or be slow because of it."""
    ERROR = "error"
    """A run of this config cannot succeed."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """One line of the result."""

    level: Level
    text: str
    remedy: str = ""
    """What to do about it."""


def ok(text: str) -> Finding:
    return Finding(level=Level.OK, text=text)


def warning(text: str, remedy: str = "") -> Finding:
    return Finding(level=Level.WARNING, text=text, remedy=remedy)


def error(text: str, remedy: str = "") -> Finding:
    return Finding(level=Level.ERROR, text=text, remedy=remedy)
