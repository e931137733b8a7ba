"""A part of a script, and the groups from which a seed draws parts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


@dataclass(frozen=True)
class Part:
    """Lines for some places in a script, and what they mean for its run."""

    name: str
    share: float = 1.0
    """Its weight in the draw."""
    traits: tuple[str, ...] = ()
    excludes: tuple[str, ...] = ()
    """Names and traits of the parts with which plain PyTorch fails, or has no single result."""
    needs: tuple[str, ...] = ()
    """Names of parts in earlier groups."""

    top: str = ""
    """Before the model's class."""
    init: str = ""
    forward: str = ""
    """Changes ``hidden``, from ``x``, ``batch`` and ``step``."""
    losses: str = ""
    """Sets or changes ``losses``, which has one for each sample."""
    built: str = ""
    """After ``model`` is built and sharded. It may add to ``state`` and ``held``."""
    data: str = ""
    """The body of ``make_data(rank)``."""
    stage: str = ""
    """Before each stage's loop."""
    before_pass: str = ""
    after_step: str = ""
    facts: str = ""
    """After the last loop. It may add to ``held``."""
    end: str = ""
    """After that, on the process that has saved the ``results``."""

    values: Mapping[str, object] = field(default_factory=dict)
    """For the fields of ``Recipe`` that have these names."""
    flags: tuple[str, ...] = ()
    """For ``launch``."""
    libraries: tuple[str, ...] = ()
    """Slow imports of its script, which are done once for all seeds."""

    def fits(self, other: Part) -> bool:
        return not ({self.name, *self.traits} & {*other.excludes} or {other.name, *other.traits} & {*self.excludes})


class Group(NamedTuple):
    """Parts of one kind."""

    name: str
    parts: tuple[Part, ...]
    counts: tuple[int, ...] = (1,)
    """A seed takes so many of them, with the same chance for each entry."""
