"""What the values in one round of a script's loop depend on, as ``round_walk`` notes it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import IO, Any, NamedTuple

from elastic_train.replica.script.scopes import Variable

SAVES = "the weights that it saves"
"""``Effect.what`` of a save."""
REPORTS = "what it reports"
"""Likewise of a history."""


class Origin(Enum):
    """What a value may come from, beside the script's variables."""

    FIRST = auto()
    """``run.is_first``, or ``evaluate``: only one replica has it."""
    OLD_FIRST = auto()
    """What ``run.is_first`` was before the loop."""
    CLOCK = auto()
    MEASURE = auto()
    """A batch or the model."""
    INPUT = auto()
    """An argument of a ``forward``, or only its shape."""
    WEIGHTS = auto()
    STEP = auto()
    """``run.step_number`` and its like."""
    STEPPED = auto()
    """What ``run.step`` has returned."""
    MOMENT = auto()
    """A test for one such number, which a restarted replica may have missed."""


class Tested(NamedTuple):
    """A variable that has decided on a branch."""

    variable: Variable
    is_for_beginning: bool = False
    """As ``count == 0`` or ``mask is None``, under which a script sets something up."""


class StatementLines(NamedTuple):
    """Without those of its block."""

    file: str
    lines: range


class Asked(NamedTuple):
    """The script's question for ``run.is_first``."""

    places: tuple[StatementLines, ...]
    """From the loop's statement to that of the question, in a function that it calls."""
    conditions: Sources
    is_before_step: bool


class NextElement(NamedTuple):
    """The next element of an iterator that outlasts a round."""

    name: str
    line: str


Sources = frozenset[Variable | Tested | Origin | Asked | NextElement]
"""A variable stands for the value that the last round has left in it."""


class Assignment(NamedTuple):
    """To a variable, or a change of its object in place."""

    data: Sources
    conditions: Sources
    is_arithmetic: bool
    line: str
    is_of_library: bool = False
    is_after_step: bool = False


class Effect(NamedTuple):
    """Something that the result of the run depends on."""

    what: str
    data: Sources
    occasions: Sources
    """What decides when it happens, if once more makes a difference, as with a save or a schedule's step."""


@dataclass
class Round:
    """What the script does for one batch."""

    changes: dict[Variable, list[Assignment]] = field(default_factory=dict)
    effects: list[Effect] = field(default_factory=list)
    together: list[Sources] = field(default_factory=list)
    """Of each quotient, and of each index with what it indexes."""
    enumerated: set[Variable] = field(default_factory=set)
    """Those in which the loop itself counts, as by ``enumerate``, or a loop around it."""
    targets: set[Variable] = field(default_factory=set)
    """Those that the loop itself assigns anew in each round."""
    beside_weights: Sources = frozenset()
    """Of all that it saves together with them."""
    file_names: set[Variable | None] = field(default_factory=set)
    """The variables that it hands to a save."""
    configuring: Sources = frozenset()
    """The conditions of what it does to the model and no state has, such as ``model.apply``."""
    written: set[Variable] = field(default_factory=set)
    """Those that it writes whole into a file, or from which the lines after the loop write one."""
    logged: set[Variable] = field(default_factory=set)
    """All from which it writes something into a file."""
    read_first: set[Variable] = field(default_factory=set)
    """Those that it may read before it assigns them."""
    read_after: set[Variable] = field(default_factory=set)
    """Likewise by the lines after the loop."""
    files: set[IO[Any]] = field(default_factory=set)
    """The open ones that it adds to."""
    emptied: list[str] = field(default_factory=list)
    """The files that it adds to, and that each start of the script empties."""


def without_set_up(tests: Sources, variable: Variable, data: Sources) -> Sources:
    """Return the tests of an assignment, but not that of ``if count == 0: mask = make()``, which may well run again."""
    is_set_up = Origin.MEASURE not in data and not issubclass(type(variable.read()), int | float)
    return frozenset(each for each in tests if not (is_set_up and isinstance(each, Tested) and each.is_for_beginning))
