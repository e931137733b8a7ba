"""The variables in which a script remembers something from step to step, and on which the run's result depends.

Such are a count that sets the rate, and the lowest loss by which it saves the weights. A restart would begin them anew.
The script's other variables must do just that, since a new process has to open its log again.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Container, Iterator
from functools import partial
from itertools import islice
from pathlib import PosixPath
from typing import Any

import numpy as np
import torch

from elastic_train.config import ConfigError
from elastic_train.replica.script.dependence import SAVES, Origin, Round, Sources, Tested, without_set_up
from elastic_train.replica.script.liveness import is_variable_live, line_of
from elastic_train.replica.script.round_walk import follow_round
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.state_encoding import MISSING
from elastic_train.replica.script.variables import OWN_TRAINER, is_installed, script_frames

_PLAIN = (type(None), bool, int, float, str, PosixPath, np.float32, np.float64, np.int64, np.ndarray, torch.Tensor)
_LOOKED_AT, _MOST_NUMBERS = 16, 1 << 16
"""The entries of a container that tell whether it is plain, and the largest tensor that each batch copies."""


class Remembered:
    """Those that are not in the script's state. Make it when the script asks for its first batch."""

    def __init__(self, loop: Round | None = None, carried: Container[int] = ()) -> None:
        """``carried`` are the ids of the objects that travel anyway.

        Raises:
            ConfigError: a restart would change the script's result all the same.
        """
        choice = _Choice(loop or Round(), carried)
        if refusal := next(choice.refusals(), ""):
            raise ConfigError(refusal)
        self._variables = {each.path: each for each in (*choice.needed, *choice.wanted) if not choice.travels(each)}
        self._needs = {each.path: f"`{each.path}` ({choice.line(each)}) for {to}" for each, to in choice.needed.items()}
        self._counts = {each.path for each, to in choice.needed.items() if to != SAVES and choice.only_counts(each)}
        self._sums = {path for path, each in self._variables.items() if choice.grows_with_batches(each)}
        self._undo: dict[str, tuple[Any, Callable[[], object]]] = {}
        """By path: the value when the batch began, and what takes back a change to that in place."""
        self.has_made_no_step = False
        """Set it when ``run.step`` returns false."""

    @property
    def names(self) -> list[str]:
        """Of those that the result depends on for certain."""
        return sorted(self._variables.keys() & self._needs.keys())

    def values(self) -> dict[str, Any]:
        """Return what a peer or a checkpoint must get."""
        values = {path: each.read() for path, each in self._variables.items()}
        return {
            at: each for at, each in values.items() if each is not MISSING and (at in self._needs or _is_plain(each))
        }

    def load(self, path: str, load: Callable[[Any], Any]) -> None:
        """``load`` takes the variable's present value, and returns the one that it is to have."""
        if path in self._variables and (value := load(self._variables[path].read())) is not MISSING:
            self._write(path, value)

    def why_not_carried(self, path: str) -> str:
        """Return the problem with one whose value cannot be encoded; empty if the run can do without."""
        if path not in self._needs:
            return ""
        return (
            f"a restarted replica needs the script's {self._needs[path]}, but cannot get this "
            f"{type(self._variables[path].read()).__name__}: make it before the loop, or keep only tensors, arrays, "
            "numbers and strings in it"
        )

    def begin_batch(self) -> None:
        values = {path: self._variables[path].read() for path in self._sums}
        self._undo = {path: (value, _undoing(value)) for path, value in values.items()}

    def end_batch(self, passes: int) -> None:
        """Take back what a batch has added that has ended no step. A survivor has more than the script expects.

        Raises:
            ConfigError: with several ``passes`` in each step, no number of batches is the expected one.
        """
        undo, self._undo = self._undo if self.has_made_no_step else {}, {}
        self.has_made_no_step = False
        for path, (before, undo_in_place) in undo.items():
            if passes == 1:
                undo_in_place()
                self._write(path, before)
            elif path in self._counts and self._variables[path].read() is not before:
                raise ConfigError(
                    f"the script counts its batches in {self._needs[path]}, and a step has {passes}, or more while a "
                    "replica is missing: count under `if run.step(loss):`, or use run.step_number"
                )

    def release(self) -> None:
        """Let the script free them."""
        self._variables, self._undo, self._sums = {}, {}, set()

    def _write(self, path: str, value: Any) -> None:
        write = self._variables[path].write
        assert write is not None, "the loop changes it"
        write(value)


class _Choice:
    """Of the variables that must travel."""

    def __init__(self, loop: Round, carried: Container[int]) -> None:
        self._loop, self._carried = loop, carried
        self._changes = {
            each: changes
            for each, changes in loop.changes.items()
            if not (self._is_timer(each) or self._is_switch(each))
        }
        self.needed: dict[Variable, str] = {}
        """With what depends on each."""
        self._read_later: dict[Variable, str] = {}
        """Likewise, of those that one step assigns and a later one reads."""
        self._seen: set[tuple[Variable, bool, bool]] = set()
        for effect in sorted(loop.effects, key=lambda each: each.what == SAVES):
            self._follow(effect.occasions, effect.what, lasts=True)
            self._follow(effect.data, effect.what, lasts=False)
        # The lines after the loop may choose a file by a record.
        leading = [*self.needed, *filter(self._is_record, self._changes)]
        leading = [each for each in leading if not self.travels(each)]
        for variable, what in list(self.needed.items()):
            for other in self._companions(variable) if variable in leading else ():
                if self._is_missed(other, variable):
                    self.needed.setdefault(other, what)
        saved = [each for each in self._changes if each in loop.beside_weights and self.only_counts(each)]
        wanted = [*self._read_later, *(each for each in saved if not any(self._controlled_by(each)))]
        wanted += [each for lead in leading for each in (lead, *self._companions(lead), *self._sums_with(lead))]
        self.wanted = list(filter(_is_live, dict.fromkeys(wanted)))
        """Those that travel while they are plain, and otherwise are likely to be a cache."""

    def refusals(self) -> Iterator[str]:
        if any(Origin.OLD_FIRST in each.occasions for each in self._loop.effects):
            yield (
                "the script saves its weights by what run.is_first was before the loop, but another replica takes over "
                "when the first fails: write `if run.is_first:` in the loop"
            )
        for variable, what in self._read_later.items():
            is_at_moments = all(Origin.MOMENT in each.conditions for each in self._changes[variable])
            is_object = not (_is_unset(variable) or _is_plain(variable.read()) or self.travels(variable))
            if what != SAVES and is_at_moments and is_object and _is_live(variable):
                yield (
                    f"the script assigns `{variable.path}` for {what} at certain steps ({self.line(variable)}), which "
                    "a restarted replica may have missed: choose it in each step, as under `if run.step_number > 100:`"
                )
        for variable, what in self.needed.items():
            if variable is self._loop.enumerated:
                yield (
                    f"the script counts its batches in `{variable.path}` for {what}, and that count begins anew with "
                    "each restart: use run.step_number, which counts the steps from 1"
                )
            elif self._is_of_first(variable):
                yield (
                    f"the script needs `{variable.path}` for {what}, but changes it on only one replica "
                    f"({self.line(variable)}), and another may be next: let every replica measure and change it under "
                    "`if run.step(loss):`, with only the save under `if run.is_first:`. Or keep it in a file, and read "
                    "that before each use"
                )

    def line(self, variable: Variable) -> str:
        return self._loop.changes[variable][0].line

    def travels(self, variable: Variable) -> bool:
        """Return whether it does so anyway."""
        return id(variable.owner) in self._carried or id(variable.read()) in self._carried

    def grows_with_batches(self, variable: Variable) -> bool:
        """Unlike what a guard such as ``if not done:`` lets happen only once."""
        tested = {each for change in self._loop.changes[variable] for each in _variables_in(change.conditions)}
        return self._adds_up(variable) and not any(map(self._is_guard, tested & self._loop.changes.keys()))

    def only_counts(self, variable: Variable) -> bool:
        """Unlike a sum that is reset, or a mean of rewards."""
        changes = self._loop.changes[variable]
        return self._adds_up(variable) and all(variable in c.data and Origin.MEASURE not in c.data for c in changes)

    def _follow(self, sources: Sources, what: str, *, lasts: bool) -> None:
        # Sorted, since all processes must come to the same message.
        for variable in sorted(_variables_in(sources), key=lambda each: each.path):
            if variable is self._loop.enumerated:
                self.needed.setdefault(variable, what)
            matters = lasts or variable in sources
            if variable not in self._changes or (variable, lasts, matters) in self._seen:
                continue
            self._seen.add((variable, lasts, matters))
            adds_up, is_guard = self._adds_up(variable), self._is_guard(variable)
            # Any other guard only spares work that a restarted script must do again, as `if epoch != last_epoch`.
            if adds_up or (is_guard and not self._is_lazy(variable) and (matters or self._is_latch(variable))):
                self.needed.setdefault(variable, what)
            elif not is_guard or not (type(variable.read()) is dict or any(self._controlled_by(variable))):
                self._read_later.setdefault(variable, what)
            for change in self._changes[variable]:
                self._follow(change.data, what, lasts=lasts)
                self._follow(without_set_up(change.conditions, variable, change.data), what, lasts=lasts or adds_up)

    def _companions(self, variable: Variable) -> list[Variable]:
        """Return what a restarted script would miss because it has this one, such as the step of the lowest loss."""
        others = self._controlled_by(variable)
        return [each for each in others if (each in self._changes or _is_unset(each)) and _is_live(each)]

    def _is_missed(self, companion: Variable, variable: Variable) -> bool:
        """Return whether a script cannot go on without it. Any other is likely to serve a log."""
        if not (companion.path.isidentifier() and _is_unset(companion)):
            return False
        if self._is_of_first(companion):
            is_name = companion.read() is MISSING or companion in self._loop.file_names
            return is_name and not self._adds_up(variable)
        if self._is_guard(variable) and not self._is_latch(variable):
            return True
        set_up = Tested(variable, is_for_beginning=True)
        return companion.read() is MISSING or any(set_up in each.conditions for each in self._loop.changes[companion])

    def _sums_with(self, count: Variable) -> list[Variable]:
        """Without those a mean of losses would be the sum since the restart over the count of the whole run."""
        together = {each for sources in self._loop.together if count in sources for each in sources}
        return [each for each in self._changes if each in together and self._adds_up(each)]

    def _controlled_by(self, variable: Variable) -> Iterator[Variable]:
        for other, changes in self._loop.changes.items():
            if other is not variable and any(variable in _variables_in(each.conditions) for each in changes):
                yield other

    def _adds_up(self, variable: Variable) -> bool:
        changes = self._changes.get(variable, ())
        return variable.read() is not MISSING and any(each.is_arithmetic and variable in each.data for each in changes)

    def _is_guard(self, variable: Variable) -> bool:
        """Return whether its own value decides when it changes."""
        tests = [_variables_in(each.conditions) for each in self._loop.changes.get(variable, ())]
        return variable.read() is not MISSING and all(variable in each for each in tests)

    def _is_lazy(self, variable: Variable) -> bool:
        """As ``if mask is None:``, or a dict of masks."""
        changes = self._changes[variable]
        is_tested = any(Tested(variable, is_for_beginning=True) in each.conditions for each in changes)
        is_compared = self._is_measured(variable) and any(Tested(variable) in each.conditions for each in changes)
        return (variable.read() is None or type(variable.read()) is dict) and is_tested and not is_compared

    def _is_switch(self, variable: Variable) -> bool:
        """Return whether it guards a set-up that a restarted script must make again, and can."""
        steps = (_variables_in(each.occasions) for each in self._loop.effects if each.what != SAVES)
        if not self._is_guard(variable) or self._is_latch(variable) or any(variable in each for each in steps):
            return False
        # Nothing tells a restarted script how far a count has run down.
        if any(variable in each.data and Origin.STEP not in each.conditions for each in self._loop.changes[variable]):
            return False
        made = (each for each in self._controlled_by(variable) if _is_unset(each) or not _is_plain(each.read()))
        return variable in _variables_in(self._loop.configuring) or any(map(_is_live, made))

    def _is_record(self, variable: Variable) -> bool:
        return self._is_guard(variable) and self._is_measured(variable) and not self._is_lazy(variable)

    def _is_latch(self, variable: Variable) -> bool:
        """Return whether it changes on an occasion that may not come again."""
        once = {Origin.MEASURE, Origin.MOMENT}
        return any(once & (each.data | each.conditions) for each in self._loop.changes[variable])

    def _is_measured(self, variable: Variable) -> bool:
        return any(Origin.MEASURE in each.data for each in self._changes[variable])

    def _is_timer(self, variable: Variable) -> bool:
        """Another process has another clock."""
        changes = self._loop.changes[variable]
        origins = [(each.data, each.data | each.conditions) for each in changes]
        return any(Origin.CLOCK in each and Origin.MEASURE not in each for pair in origins for each in pair)

    def _is_of_first(self, variable: Variable) -> bool:
        return all(Origin.FIRST in each.data | each.conditions for each in self._loop.changes[variable])


def find_remembered(
    evaluate: Callable[[], object] | None, parts: Container[int], carried: Container[int]
) -> Remembered:
    """Return those of the loop that asks for a batch. The arguments are as for ``follow_round`` and ``Remembered``."""
    for frame in script_frames(with_trainer=True):
        if frame.f_globals.get("__name__") == OWN_TRAINER:
            break
        if not (is_installed(frame.f_code.co_filename) or frame.f_code.co_flags & inspect.CO_GENERATOR):
            line = line_of(frame)
            in_function = line.nodes[line.nodes.index(line.scope) :]
            if loops := [each for each in in_function if isinstance(each, ast.For | ast.While)]:
                return Remembered(follow_round(frame, loops[-1], evaluate, parts), carried)
    return Remembered()


def _variables_in(sources: Sources) -> set[Variable]:
    return {each.variable if isinstance(each, Tested) else each for each in sources if not isinstance(each, Origin)}


def _is_live(variable: Variable) -> bool:
    return not variable.path.isidentifier() or is_variable_live(variable.path)


def _is_unset(variable: Variable) -> bool:
    return variable.read() is None or variable.read() is MISSING


def _is_plain(value: Any, depth: int = 3) -> bool:
    """A list of tensors is not: one for each step would outlast a joiner's timeouts."""
    if type(value) in (dict, list, tuple) and depth:
        entries = list(islice(value.values() if type(value) is dict else value, _LOOKED_AT))
        has_tensors = type(value) is list and any(type(each) in (torch.Tensor, np.ndarray) for each in entries)
        return not has_tensors and all(_is_plain(each, depth - 1) for each in entries)
    return type(value) in _PLAIN


def _undoing(value: Any) -> Callable[[], object]:
    """Return what takes back an addition to a list or a small tensor."""
    if type(value) is list:
        return partial(value.__delitem__, slice(len(value), None))
    if type(value) is torch.Tensor and value.numel() <= _MOST_NUMBERS and not value.is_inference():
        return partial(value.data.copy_, value.detach().clone())
    return lambda: None
