"""The variables in which a script remembers something from step to step, and on which the run's result depends.

Such are a count that sets the rate, and the lowest loss by which it saves the weights. A restart would begin them anew.
The script's other variables must do just that, since a new process has to open its log again.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Container, Iterator
from typing import Any

from elastic_train.config import ConfigError
from elastic_train.replica.script.dependence import AtFirst, Origin, Round, Sources, follow_round
from elastic_train.replica.script.liveness import is_variable_live, line_of
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.state_encoding import MISSING
from elastic_train.replica.script.variables import OWN_TRAINER, is_installed, script_frames
from elastic_train.tensors.samples import is_count

_NO_ROUND = Round({}, [], [], Variable(""))


class Remembered:
    """Those that are not in the script's state. Make it when the script asks for its first batch."""

    def __init__(self, loop: Round = _NO_ROUND, carried: Container[int] = ()) -> None:
        """``carried`` are the ids of the objects that travel anyway."""
        self._loop, self._changes = loop, loop.changes
        self._needed: dict[Variable, str] = {}
        """With what depends on each."""
        self._if_number: dict[Variable, None] = {}
        """Those that may as well be scratch."""
        for effect in loop.effects:
            self._follow(effect.sources, effect.what, effect.lasts, set())
        self.refusal = next(self._refusals(), "")
        """Why a restart would change the script's result all the same; empty if it would not."""
        self._counts = [each for each in self._needed if self._only_counts(each)]
        self._add_companions()
        travelling = [each for each in (*self._needed, *self._if_number) if each.write and not self._is_of_first(each)]
        self._variables = {
            each.path: each for each in travelling if id(each.owner) not in carried and id(each.read()) not in carried
        }
        self._before_batch: dict[Variable, Any] = {}
        self.has_made_no_step = False
        """Set it when ``run.step`` returns false."""

    @property
    def names(self) -> list[str]:
        """Of those that the result depends on for certain."""
        return sorted(path for path, each in self._variables.items() if each in self._needed)

    def values(self) -> dict[str, Any]:
        """Return what a peer or a checkpoint must get."""
        values = ((each, each.read()) for each in self._variables.values())
        return {
            each.path: value
            for each, value in values
            if value is not MISSING and (each in self._needed or _is_plain(value))
        }

    def load(self, path: str, load: Any) -> None:
        """``load`` takes the variable's present value, and returns the one that it is to have."""
        if (variable := self._variables.get(path)) and (value := load(variable.read())) is not MISSING:
            _write(variable, value)

    def why_not_carried(self, path: str) -> str:
        variable = self._variables[path]
        return (
            f"a restarted replica needs the script's `{path}` ({self._changes[variable][0].line}) for "
            f"{self._needed[variable]}, but cannot get this {type(variable.read()).__name__}: make it before the loop, "
            "or keep only tensors, arrays, numbers and strings in it"
        )

    def begin_batch(self) -> None:
        self._before_batch = {each: each.read() for each in self._variables.values()}

    def end_batch(self, passes: int) -> None:
        """Take back what a batch has changed that has ended no step. A survivor has more than the script expects.

        Raises:
            ConfigError: with several ``passes`` in each step, no number of batches is the expected one.
        """
        is_spare, self.has_made_no_step = self.has_made_no_step, False
        for variable, before in self._before_batch.items() if is_spare else ():
            if variable.read() is before or before is MISSING:
                continue
            if passes == 1:
                _write(variable, before)
            elif variable in self._counts:
                raise ConfigError(
                    f"the script counts its batches in `{variable.path}` for {self._needed[variable]}, and a step has "
                    f"{passes}, or more while a replica is missing: count under `if run.step(loss):`, or use "
                    "run.step_number"
                )

    def release(self) -> None:
        """Let the script free them."""
        self._loop, self._changes, self._needed, self._if_number = _NO_ROUND, {}, {}, {}
        self._variables, self._before_batch, self._counts = {}, {}, []

    def _follow(self, sources: Sources, what: str, lasts: bool, seen: set[tuple[Variable, bool]]) -> None:
        for source in sorted(sources, key=_path_of):
            variable = source.variable if isinstance(source, AtFirst) else source
            if variable is self._loop.enumerated and source is variable:
                self._needed.setdefault(self._loop.enumerated, what)
            if not isinstance(variable, Variable) or (variable, lasts) in seen or not self._is_own(variable):
                continue
            adds_up = self._adds_up(variable)
            if adds_up and source is not variable:
                continue
            seen.add((variable, lasts))
            changes = self._changes[variable]
            is_guard = variable.read() is not MISSING and all(_has(each.conditions, variable) for each in changes)
            # Any other guard only spares work that a restarted script must do again, as `if epoch != last_epoch`.
            if adds_up or (is_guard and (lasts or any(Origin.MEASURE in each.data for each in changes))):
                self._needed.setdefault(variable, what)
            elif not is_guard:
                self._if_number[variable] = None
            for change in changes:
                self._follow(change.data | change.conditions, what, lasts or adds_up, seen)

    def _add_companions(self) -> None:
        """Add what a restarted script would miss because it has the others, such as the step of the lowest loss."""
        needed = dict(self._needed)
        for variable, what in needed.items():
            test = AtFirst(variable) if self._adds_up(variable) else variable
            for other, changes in self._changes.items():
                if self._is_own(other) and any(_has(each.conditions, test) for each in changes):
                    if other.path.isidentifier() and is_variable_live(other.path):
                        self._needed.setdefault(other, what)
                    elif not other.path.isidentifier():
                        self._if_number[other] = None
            # Or a mean of losses would be the sum since the restart over the count of the whole run.
            for sources in self._loop.together:
                if variable in sources:
                    self._needed |= {
                        each: what for each in self._changes if each in sources and self._adds_up(each)
                    } | needed

    def _refusals(self) -> Iterator[str]:
        for variable, what in self._needed.items():
            if variable is self._loop.enumerated:
                yield (
                    f"the script counts its batches in `{variable.path}` for {what}, and that count begins anew with "
                    "each restart: use run.step_number, which counts the steps from 1"
                )
            elif self._is_of_first(variable):
                yield (
                    f"the script needs `{variable.path}` for {what}, but changes it on only one replica "
                    f"({self._changes[variable][0].line}), and another may be next: let every replica measure and "
                    "change it under `if run.step(loss):`, with only the save under `if run.is_first:`. Or keep it in "
                    "a file, and read that before each use"
                )

    def _is_own(self, variable: Variable) -> bool:
        """Return whether the loop changes it, and not by this process's clock."""
        changes = self._changes.get(variable, ())
        return bool(changes) and not any(Origin.CLOCK in each.data | each.conditions for each in changes)

    def _adds_up(self, variable: Variable) -> bool:
        changes = self._changes.get(variable, ())
        return variable.read() is not MISSING and any(each.is_arithmetic and variable in each.data for each in changes)

    def _only_counts(self, variable: Variable) -> bool:
        changes = self._changes.get(variable, ())
        return self._adds_up(variable) and all(variable in each.data for each in changes)

    def _is_of_first(self, variable: Variable) -> bool:
        changes = self._changes.get(variable, ())
        return bool(changes) and all(Origin.FIRST in each.data | each.conditions for each in changes)


def find_remembered(evaluate: Any, parts: Container[int], carried: Container[int]) -> Remembered:
    """Return those of the loop that asks for a batch. The arguments are as for ``follow_round`` and ``Remembered``."""
    for frame in script_frames(with_trainer=True):
        if frame.f_globals.get("__name__") == OWN_TRAINER:
            break
        if not (is_installed(frame.f_code.co_filename) or frame.f_code.co_flags & inspect.CO_GENERATOR):
            line = line_of(frame)
            loops = [
                each for each in line.nodes[line.nodes.index(line.scope) :] if isinstance(each, ast.For | ast.While)
            ]
            if loops:
                return Remembered(follow_round(frame, loops[-1], evaluate, parts), carried)
    return Remembered()


def _has(conditions: Sources, test: Variable | AtFirst) -> bool:
    return test in conditions or (isinstance(test, Variable) and AtFirst(test) in conditions)


def _path_of(source: Variable | AtFirst | Origin) -> str:
    """All processes must come to the same message."""
    return getattr(getattr(source, "variable", source), "path", "")


def _is_plain(value: Any) -> bool:
    return value is None or isinstance(value, int | float | str) or is_count(value)


def _write(variable: Variable, value: Any) -> None:
    assert variable.write is not None, "it lasts"
    variable.write(value)
