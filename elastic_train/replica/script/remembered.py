"""The variables in which a script remembers something from step to step, and on which the run's result depends.

Such are a count that sets the rate, and the lowest loss by which it saves the weights. A restart would begin them anew.
The script's other variables must do just that, since a new process has to open its log again.
"""

from __future__ import annotations

import ast
import inspect
import math
import os
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from itertools import filterfalse, islice
from typing import Any

import numpy as np
import torch

from elastic_train.config import ConfigError
from elastic_train.replica.script.dependence import (
    REPORTS,
    SAVES,
    Asked,
    Assignment,
    NextElement,
    Origin,
    Round,
    Sources,
    Tested,
    without_set_up,
)
from elastic_train.replica.script.liveness import is_variable_live, line_of, lines_around, loops_after
from elastic_train.replica.script.log_files import muted
from elastic_train.replica.script.marks import digest_of
from elastic_train.replica.script.name_roles import NameRole, roles_of
from elastic_train.replica.script.round_walk import follow_round
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.source_walk import name_of
from elastic_train.replica.script.state_encoding import (
    MISSING,
    SCALARS,
    is_generator,
)
from elastic_train.replica.script.switches import Switches
from elastic_train.replica.script.undoing import CarefulUndo, Treatment, Undo, UndoRules
from elastic_train.replica.script.unseen_changes import ScriptObjects, UnseenChanges, Verdicts
from elastic_train.replica.script.variables import OWN_TRAINER, is_installed, script_frames

_PLAIN = (*SCALARS, np.ndarray, torch.Tensor)
_LOOKED_AT = 16
"""The entries of a container that tell whether it is plain."""
_MOST_OF_BANK = 1 << 22
"""The numbers of a tensor of which each batch changes a few rows, beyond which it is too large to copy each time."""
_SEED = " (seed)"
_SWITCH = "switch "
_NO_OBJECTS = ScriptObjects([], {})


class Remembered:
    """Those that are not in the script's state. Make it when the script asks for its first batch."""

    def __init__(
        self, loop: Round | None = None, carried: Container[int] = (), objects: ScriptObjects = _NO_OBJECTS
    ) -> None:
        """``carried`` is as for ``Namespaces``.

        Raises:
            ConfigError: a restart would change the script's result all the same.
        """
        choice = _Choice(loop := loop or Round(), carried)
        if refusal := next(choice.refusals(), ""):
            raise ConfigError(refusal)
        self._variables = {each.path: each for each in (*choice.needed, *choice.wanted) if not choice.travels(each)}
        self._needs = {each.path: f"`{each.path}` ({choice.line(each)}) for {to}" for each, to in choice.needed.items()}
        self._later_needs = {
            each.path: f"`{each.path}` for {to}" for each, to in choice.read_later.items() if _trains(to)
        }
        """Of those that travel only while they are plain, as a defaultdict seems to be even if it has a lambda."""
        self._counts = {each.path for each, to in choice.needed.items() if _trains(to) and choice.only_counts(each)}
        self._histories = {each.path for each in choice.histories}
        self._printed = {each.path for each in choice.histories if not choice.is_among(each, loop.written)}
        """Those that no file gets."""
        self._training = {each.path for each, to in choice.needed.items() if _trains(to)}
        sums = [*self._variables.values(), *(each for each in choice.needed if is_generator(each.read()))]
        sums = list(filter(choice.grows_with_batches, sums))
        self._sums = {each.path: each for each in sums if not choice.is_guarded(each)}
        self._plain_sums = [each for each in self._sums.values() if not issubclass(type(each.read()), dict)]
        self._other_sums = [each for each in sums if each not in self._plain_sums]
        """A guard decides on each, or may be among its entries."""
        self._other_sums += [each for each in choice.derived_from(self._other_sums) if each not in sums]
        self._plain_sums += [each for each in choice.derived_from(sums) if each not in self._other_sums]
        self.unseen = UnseenChanges(objects, loop, choice.verdicts(), carried)
        self._known_sums, self._roles_of = set(sums), cache(roles_of)
        self._rules = UndoRules(self.unseen.name_of, self._treatment)
        self._careful_undo = CarefulUndo(self._rules, filterfalse(choice.is_guard, self._other_sums))
        self._guards = choice.guards()
        own = [each for each in choice.guards() if each.path not in self._variables and choice.may_switch(each)]
        self._switches = {each.path: each for each in own}
        reset = (each for switch in own for each in choice.controlled_by(switch))
        self._resets = any(each.path in self._variables or choice.travels(each) for each in reset)
        self.switches = Switches()
        self.has_loaded = False
        """The script's loop takes it back, once it has looked at the ``switches``."""
        self._files = loop.files
        self._saving_lines = {each.places for each, _ in choice.asks_to_save()}
        generators = {path: each.read() for path, each in self._variables.items() if is_generator(each.read())}
        self._seeds = {path + _SEED: digest_of(each) for path, each in generators.items()}
        self._other_seeds: set[str] = set()
        """Of the generators that the sender of a state has seeded otherwise. This script then keeps its own numbers."""
        self._undo = Undo()
        """Of the sums, from when the batch began."""
        self._has_made_no_step = False

    @property
    def names(self) -> list[str]:
        """Of those that the result depends on for certain."""
        return sorted(self._variables.keys() & self._needs.keys() - self._printed)

    def values(self) -> dict[str, Any]:
        """Return what a peer or a checkpoint must get."""
        values = {path: each.read() for path, each in self._variables.items()}
        values = {
            at: each for at, each in values.items() if each is not MISSING and (at in self._needs or _is_plain(each))
        }
        # Without anything that a block could reset, a restarted script simply runs it.
        switches = self._switches | self.unseen.switches if self._resets or self.unseen.taken_back else {}
        marks = {_SWITCH + at: each.read() for at, each in switches.items() if type(each.read()) in (bool, int, str)}
        return self._seeds | values | marks

    def load(self, path: str, load: Callable[[Any], Any]) -> None:
        """``load`` takes the variable's present value, and returns the one that it is to have."""
        if path.startswith(_SWITCH):
            name = path.removeprefix(_SWITCH)
            if switch := self._switches.get(name) or self.unseen.switch(name):
                self.switches.note_loaded(switch, load(None))
        if path in self._seeds and load(None) != self._seeds[path]:
            self._other_seeds.add(path.removesuffix(_SEED))
        is_wanted = path in self._variables and path not in self._other_seeds
        if not is_wanted or (value := load(own := self._variables[path].read())) is MISSING:
            return
        # The script keeps what it has set up, such as a progress bar.
        if value is not None or path in self._needs or own is MISSING or _is_plain(own):
            _write(self._variables[path], value)

    def asks_to_save(self) -> bool:
        """Return whether the script's running line decides on a save by ``run.is_first``."""
        running = [(each.f_code.co_filename, each.f_lineno) for each in script_frames()] if self._saving_lines else []
        return any(
            all(any(file == place.file and line in place.lines for file, line in running) for place in places)
            for places in self._saving_lines
        )

    def why_not_carried(self, path: str, kind: str) -> str:
        """Return the problem with one that is or has a value of that kind; empty if the run can do without."""
        need = (
            self._needs.get(path) or self.unseen.need(path) or (kind == "defaultdict" and self._later_needs.get(path))
        )
        if not need or path in self._printed:
            return ""
        other = "append each entry to a file" if path in self._histories else "make that object before the loop"
        return (
            f"a restarted replica needs the script's {need}, but cannot get this {kind}: keep only plain "
            f"tensors, arrays, numbers and strings, in lists or dicts, or {other}"
        )

    def without_logs(self) -> AbstractContextManager[None]:
        """Return a context for a batch that is discarded."""
        return muted(self._files)

    def begin_batch(self) -> None:
        self.unseen.begin_batch()
        self._undo = Undo(self._plain_sums, self._rules)
        self._careful_undo.begin_batch(self._with_unseen(), [*self._guards, *self.unseen.guards])

    def before_step(self) -> None:
        """Call it when ``run.step`` begins."""
        self._careful_undo.before_step()

    def after_no_step(self, passes: int) -> None:
        """Call it when ``run.step`` returns false."""
        self._has_made_no_step = True
        if passes == 1:
            self.unseen.search()
            self._careful_undo.after_no_step(self._with_unseen())

    @contextmanager
    def taken_back(self) -> Iterator[None]:
        """Undo what the block adds to those that steer the training."""
        undo = Undo([each for path, each in self._sums.items() if path in self._training], self._rules)
        try:
            yield
        finally:
            undo.apply()

    def end_batch(self, passes: int) -> None:
        """Take back what a batch has added that has ended no step. A survivor has more than the script expects.

        Raises:
            ConfigError: with several ``passes`` in each step, no number of batches is the expected one.
        """
        # A kill would lose the rows in a buffer, and no replica repeats their steps.
        for file in self._files:
            if not file.closed:
                file.flush()
        has_made_no_step, self._has_made_no_step = self._has_made_no_step, False
        undo, self._undo = self._undo if has_made_no_step else Undo(), Undo()
        self.unseen.end_batch(takes_back=(takes_back := has_made_no_step and passes == 1))
        self._careful_undo.end_batch(self._with_unseen(), takes_back=takes_back)
        if passes == 1:
            undo.apply()
        changed = undo.changed() if passes > 1 else set()
        for path, variable in self._sums.items():
            if path in self._counts and (variable,) in changed:
                raise ConfigError(
                    f"the script counts its batches in {self._needs[path]}, and a step has {passes}, or more while a "
                    "replica is missing: count under `if run.step(loss):`, or use run.step_number"
                )

    def release(self) -> None:
        """Let the script free them."""
        if self.has_loaded:
            self.switches.take_loaded()
        self.unseen.release()
        vars(self).update(vars(Remembered()))

    def _treatment(self, variable: Variable, tensor: Any) -> Treatment:
        """A sum must go back with its count however large it is, or their mean would be wrong."""
        if not (variable in self._known_sums or self.unseen.is_counted(variable, tensor)):
            return Treatment.NONE
        is_huge = variable.read() is tensor and math.prod(getattr(tensor, "shape", ())) > _MOST_OF_BANK
        return Treatment.KEEP if is_huge and NameRole.INDEXED in self._roles_of(variable) else Treatment.COPY

    def _with_unseen(self) -> list[Variable]:
        return [*self._other_sums, *self.unseen.taken_back.values()]


class _Choice:
    """Of the variables that must travel."""

    def __init__(self, loop: Round, carried: Container[int]) -> None:
        self._loop, self._carried = loop, carried
        keys = list(filter(self._is_key, loop.changes))
        tables = (each for key in keys for each in self.controlled_by(key))
        caches = {*keys, *(each for each in tables if not _adds_to_itself(each, loop.changes[each]))}
        self._changes = {
            each: changes
            for each, changes in loop.changes.items()
            if not (each in caches or self._is_timer(each) or self._is_switch(each) or self._is_library_detail(each))
        }
        self.needed: dict[Variable, str] = {}
        """With what depends on each."""
        self._uses: dict[Variable, str] = {}
        """Likewise, of all variables that the result depends on, also of those that the walk has seen no change of."""
        self.read_later: dict[Variable, str] = {}
        """Likewise, of those that one step assigns and a later one reads."""
        self._seen: set[tuple[Variable, bool, bool]] = set()
        self._drawn: set[tuple[str, NextElement]] = set()
        for effect in sorted(loop.effects, key=lambda each: each.what == SAVES):
            self._follow(effect.occasions, effect.what, lasts=True)
            self._follow(effect.data, effect.what, lasts=False)
        self._uses = dict.fromkeys(sorted(loop.written | loop.logged, key=lambda each: each.path), REPORTS) | self._uses
        reported = [each for each in loop.changes if self.is_among(each, loop.written | loop.read_after)]
        self.histories = [each for each in reported if self._is_history(each) and each not in self.needed]
        for history in self.histories:
            self.needed[history] = REPORTS
            for change in loop.changes[history]:
                self._follow(change.data - {history}, REPORTS, lasts=False)
                reported += _variables_in(change.conditions)
        for each in reported:
            if self.is_among(each, loop.written) and self._is_total(each):
                self.needed.setdefault(each, REPORTS)
        # The lines after the loop may choose a file by a record.
        records = [each for each in self._changes if self._is_record(each) and not self._is_of_library(each)]
        free = [each for each in self._changes if self._is_free(each, reported)]
        leading = [*self.needed, *records, *filter(self._is_figure, reported), *free]
        leading = [each for each in leading if not self.travels(each)]
        for variable, what in list(self.needed.items()):
            for other in self._companions(variable) if variable in leading else ():
                if self._is_missed(other, variable):
                    self.needed.setdefault(other, what)
        saved = [each for each in self._changes if each in loop.beside_weights and self.only_counts(each)]
        wanted = [*self.read_later, *(each for each in saved if not any(self.controlled_by(each)))]
        # A discarded batch makes no step, so such a block could not run for one.
        later = (each for each in self.guards() if self._follows_step(each) and each in self._changes)
        wanted += [each for each in later if self.may_switch(each) and not self._only_starts(each)]
        wanted += [each for lead in leading for each in (lead, *self._companions(lead), *self._sums_with(lead))]
        self.wanted = list(filter(_is_live, dict.fromkeys(wanted)))
        """Those that travel while they are plain, and otherwise are likely to be a cache."""

    def refusals(self) -> Iterator[str]:
        if any(Origin.OLD_FIRST in each.occasions for each in self._loop.effects):
            yield (
                "the script saves its weights by what run.is_first was before the loop, but another replica takes over "
                "when the first fails: write `if run.is_first:` in the loop"
            )
        yield from self._refusals_of_saves()
        for switch in (each for each in self.guards() if self._follows_step(each) and self._is_switch(each)):
            for count in filter(self._adds_up, self.controlled_by(switch)):
                if count in self.needed or count in self._uses:
                    yield (
                        f"the script resets `{count.path}` after its step, in the block that changes `{switch.path}` "
                        f"({self.line(switch)}). A restarted replica must run that block again for what else it sets "
                        "up: move the block before the loss, or give the reset a test and a variable of its own"
                    )
        for each in self._loop.emptied:
            yield (
                f'the script\'s loop adds to {each}, which each restart would empty: open it only with "a", and write '
                "its first line only if it is empty"
            )
        for what, drawn in sorted(self._drawn):
            yield (
                f"the script draws from `{drawn.name}` ({drawn.line}) for {what}, and that begins anew with each "
                "restart: choose the element by run.step_number, or make it a part of the samples of run.batches"
            )
        for variable, what in self.read_later.items():
            is_at_moments = all(map(_may_be_missed, self._changes[variable]))
            is_object = not (_is_unset(variable) or _is_plain(variable.read()) or self.travels(variable))
            if _trains(what) and is_at_moments and is_object and _is_live(variable):
                yield (
                    f"the script assigns `{variable.path}` for {what} at certain steps ({self.line(variable)}), which "
                    "a restarted replica may have missed: choose it before the loss in each step, as under "
                    "`if run.step_number > 100:`"
                )
        for variable, what in self.needed.items():
            if _trains(what) and self._is_reset_unknowably(variable):
                yield (
                    f"the script changes `{variable.path}` for {what} in each batch ({self.line(variable)}), and "
                    "resets it in some. A replica that takes a batch over could not repeat that: change it under "
                    "`if run.step(loss):`, or compute it from run.step_number"
                )
            if variable in self._loop.enumerated:
                yield (
                    f"the script counts its batches in `{variable.path}` for {what}, and that count begins anew with "
                    "each restart: use run.step_number, which counts the steps from 1"
                )
            elif not self._is_of_first(variable) or is_generator(variable.read()):
                continue
            elif self._is_of_library(variable) and not self.is_guard(variable):
                # A metric, say, which the library resets in ways that its source does not show.
                continue
            elif what == REPORTS and not self.is_guard(variable):
                yield (
                    f"the script reports `{variable.path}`, but adds to it on only one replica "
                    f"({self.line(variable)}), and the next would lack its beginning: let every replica add to it, and "
                    "only the first write it. Or append each entry to a file"
                )
            else:
                yield (
                    f"the script needs `{variable.path}` for {what}, but changes it on only one replica "
                    f"({self.line(variable)}), and another may be next: let every replica measure and change it under "
                    "`if run.step(loss):`, with only the save under `if run.is_first:`. Or keep it in a file, and read "
                    "that before each use"
                )

    def guards(self) -> list[Variable]:
        """Return the script's flags and numbers that let something happen only once, as in ``if epoch != last:``."""
        guards = (each for each in self._loop.changes if self.is_guard(each) and not self._is_of_library(each))
        return [
            each for each in guards if (_is_unset(each) or type(each.read()) in SCALARS) and not self._adds_up(each)
        ]

    def may_switch(self, guard: Variable) -> bool:
        """Unlike one that travels with its object, or that differs between the replicas."""
        return not (self.travels(guard) or self._is_of_first(guard) or self._is_timer(guard))

    def derived_from(self, sums: Collection[Variable]) -> list[Variable]:
        """Return those that a batch computes from the sums for the next."""
        later = (each for each in self.read_later if each not in sums and not self.is_guarded(each))
        return [each for each in later if all(_variables_in(change.data) & {*sums} for change in self._changes[each])]

    def verdicts(self) -> Verdicts:
        chosen = {*self.needed, *(each for each in self.wanted if type(each.read()) is not list)}
        rest = (each for each in self._changes if each not in chosen and not self.travels(each))
        rest = (each for each in rest if self._adds_up(each) or not self._is_of_library(each))
        unread = [each for each in rest if not (self.is_guard(each) or self._is_of_first(each) or self._sets_up(each))]
        return Verdicts(self._uses, unread)

    def asks_to_save(self) -> list[tuple[Asked, Sources]]:
        """Return each with all conditions of its save."""
        saves = [each.occasions for each in self._loop.effects if each.what == SAVES]
        return [(each, conditions) for conditions in saves for each in conditions if isinstance(each, Asked)]

    def is_among(self, variable: Variable, variables: Collection[Variable]) -> bool:
        """Return whether it is one of them, an entry of one, or another name for the list or dict of one."""
        own = [each for each in (variable.owner, variable.read()) if issubclass(type(each), list | dict)]
        return variable in variables or any(each.read() is container for container in own for each in variables)

    def line(self, variable: Variable) -> str:
        return self._loop.changes[variable][0].line

    def travels(self, variable: Variable) -> bool:
        """Return whether it does so anyway. A module's ``state_dict`` lacks its plain attributes."""
        has_owner = id(variable.owner) in self._carried and not isinstance(variable.owner, torch.nn.Module)
        return has_owner or id(variable.read()) in self._carried

    def grows_with_batches(self, variable: Variable) -> bool:
        """Unlike what a flag lets happen only once in a step."""
        changes = (change for each in self._deciding_on(variable) for change in self._loop.changes[each])
        return self._adds_up(variable) and not any(Origin.STEPPED in each.data for each in changes)

    def is_guarded(self, variable: Variable) -> bool:
        """As by ``if not done:``."""
        return any(map(self.is_guard, self._deciding_on(variable)))

    def only_counts(self, variable: Variable) -> bool:
        """Unlike a sum that is reset, a mean of rewards, or the place in a queue of features."""
        changes, of_batch = self._loop.changes[variable], {Origin.MEASURE, Origin.INPUT}
        return self._adds_up(variable) and all(variable in each.data and not of_batch & each.data for each in changes)

    def _refusals_of_saves(self) -> Iterator[str]:
        for asked, conditions in self.asks_to_save():
            later, (file, lines) = conditions - asked.conditions - {Origin.FIRST}, asked.places[0]
            # The deputy would wait for the first's whole pass in each step.
            if asked.is_before_step and self._varies(later):
                yield (
                    f"the script asks for run.is_first before run.step ({os.path.basename(file)}, line "
                    f"{lines.start}), and only then whether to save, so no replica could save for one that fails: make "
                    "run.is_first the last test before the save"
                )
        for save in (each for each in self._loop.effects if each.what == SAVES and self._varies(each.data)):
            switches = filter(self._is_switch, _variables_in(save.occasions) & self._loop.changes.keys())
            for switch in sorted(switches, key=lambda each: each.path):
                yield (
                    f"the script saves its weights in the block that changes `{switch.path}` ({self.line(switch)}). A "
                    "restarted replica must run that block again for what else it sets up, and would write over that "
                    "file: give the save a test and a variable of its own"
                )

    def _varies(self, sources: Sources) -> bool:
        origins = {Origin.STEP, Origin.MEASURE, Origin.CLOCK}
        return bool(origins & sources or _variables_in(sources) & {*self._loop.changes, *self._loop.enumerated})

    def _follow(self, sources: Sources, what: str, *, lasts: bool) -> None:
        self._drawn.update((what, each) for each in sources if isinstance(each, NextElement) and _trains(what))
        # Sorted, since all processes must come to the same message.
        for variable in sorted(_variables_in(sources), key=lambda each: each.path):
            self._uses.setdefault(variable, what)
            if variable in self._loop.enumerated and (what != REPORTS or variable in sources):
                self.needed.setdefault(variable, what)
            matters = lasts or variable in sources
            if variable not in self._changes or (variable, lasts, matters) in self._seen:
                continue
            self._seen.add((variable, lasts, matters))
            adds_up, is_guard = self._adds_up(variable), self.is_guard(variable)
            # Any other guard only spares work that a restarted script must do again, as `if epoch != last_epoch`.
            if adds_up or (is_guard and not self._is_lazy(variable) and (matters or self._is_latch(variable))):
                self.needed.setdefault(variable, what)
            elif not is_guard or not (type(variable.read()) is dict or any(self.controlled_by(variable))):
                self.read_later.setdefault(variable, what)
            for change in self._changes[variable]:
                self._follow(change.data, what, lasts=lasts)
                self._follow(without_set_up(change.conditions, variable, change.data), what, lasts=lasts or adds_up)

    def _companions(self, variable: Variable) -> list[Variable]:
        """Return what a restarted script would miss because it has this one, such as the step of the lowest loss."""
        others = self.controlled_by(variable)
        return [each for each in others if (each in self._changes or _is_unset(each)) and _is_live(each)]

    def _is_missed(self, companion: Variable, variable: Variable) -> bool:
        """Return whether a script cannot go on without it. Any other is likely to serve a log."""
        if not (companion.path.isidentifier() and _is_unset(companion)):
            return False
        if self._is_of_first(companion):
            is_name = companion.read() is MISSING or companion in self._loop.file_names
            return is_name and not self._adds_up(variable)
        if self.is_guard(variable) and not self._is_latch(variable):
            return True
        set_up = Tested(variable, is_for_beginning=True)
        return companion.read() is MISSING or any(set_up in each.conditions for each in self._loop.changes[companion])

    def _sums_with(self, count: Variable) -> list[Variable]:
        """Without those a mean of losses would be the sum since the restart over the count of the whole run."""
        together = {each for sources in self._loop.together if count in sources for each in sources}
        return [each for each in self._changes if each in together and self._adds_up(each)]

    def _deciding_on(self, variable: Variable) -> set[Variable]:
        tested = {each for change in self._loop.changes[variable] for each in _variables_in(change.conditions)}
        return tested & self._loop.changes.keys()

    def controlled_by(self, variable: Variable) -> Iterator[Variable]:
        for other, changes in self._loop.changes.items():
            if other is not variable and any(variable in _variables_in(each.conditions) for each in changes):
                yield other

    def _adds_up(self, variable: Variable) -> bool:
        return _adds_to_itself(variable, self._changes.get(variable, ()))

    def is_guard(self, variable: Variable) -> bool:
        """Return whether its own value decides when it changes."""
        tests = [_variables_in(each.conditions) for each in self._loop.changes.get(variable, ())]
        is_there = variable.read() is not MISSING or variable.owner is not None
        return is_there and all(variable in each for each in tests)

    def _is_lazy(self, variable: Variable) -> bool:
        """As ``if mask is None:``, or a dict of masks."""
        changes = self._changes[variable]
        is_tested = any(Tested(variable, is_for_beginning=True) in each.conditions for each in changes)
        is_compared = self._is_measured(variable) and any(Tested(variable) in each.conditions for each in changes)
        return (_is_unset(variable) or type(variable.read()) is dict) and is_tested and not is_compared

    def _is_switch(self, variable: Variable) -> bool:
        """Return whether it guards a set-up that a restarted script must make again, and can."""
        steps = (_variables_in(each.occasions) for each in self._loop.effects if each.what != SAVES)
        if not self.is_guard(variable) or self._is_latch(variable) or any(variable in each for each in steps):
            return False
        # Nothing tells a restarted script how far a count has run down.
        if any(variable in each.data and Origin.STEP not in each.conditions for each in self._loop.changes[variable]):
            return False
        made = (each for each in self.controlled_by(variable) if _is_unset(each) or not _is_plain(each.read()))
        # A library's own, such as a bar's last text, are nothing that a later line needs.
        made = (each for each in made if not (self._follows_step(variable) and self._is_of_library(each)))
        return variable in _variables_in(self._loop.configuring) or any(map(_is_live, made))

    def _is_record(self, variable: Variable) -> bool:
        return self.is_guard(variable) and self._is_measured(variable) and not self._is_lazy(variable)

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

    def _is_history(self, variable: Variable) -> bool:
        """Unlike a cache, it grows whatever it has. One of the weights is too large, and left to ``LostCopies``."""
        changes, value = self._loop.changes[variable], variable.read()
        grows = any(variable in each.data for each in changes) and not self.is_guard(variable)
        is_container = hasattr(type(value), "__setitem__") or type(value) is set
        if not (is_container and grows) or any(Origin.WEIGHTS in each.data for each in changes):
            return False
        # What one replica collects for a while, or only prints, is its own affair.
        is_window = (
            getattr(value, "maxlen", None) if type(value) is deque else any(variable not in c.data for c in changes)
        )
        is_kept = self.is_among(variable, self._loop.written) and not (is_window or self._is_timer(variable))
        return is_kept or not self._is_of_first(variable)

    def _is_figure(self, variable: Variable) -> bool:
        """Return whether it is a sum or a rare measure without which a restarted script sets nothing up."""
        if variable not in self._changes or self.is_guard(variable) or self._is_of_first(variable):
            return False
        is_rare = all(self._varies(each.conditions) for each in self._changes[variable])
        return (is_rare or self._adds_up(variable)) and not self._sets_up(variable)

    def _sets_up(self, variable: Variable) -> bool:
        """Return whether a restarted script that had it would not make something, or not configure the model."""
        return any(map(_is_unset, self._companions(variable))) or variable in _variables_in(self._loop.configuring)

    def _only_starts(self, guard: Variable) -> bool:
        """As one under which the script calls ``init()``, and resets nothing."""
        return NameRole.OF_PROCESS in roles_of(guard) and not any(map(self._adds_up, self.controlled_by(guard)))

    def _follows_step(self, variable: Variable) -> bool:
        return all(Origin.STEPPED in each.conditions for each in self._loop.changes[variable])

    def _is_reset_unknowably(self, variable: Variable) -> bool:
        """Return whether a reset could not be told from what its batch adds, as it can for a count before the step."""
        changes = [each for each in self._changes.get(variable, ()) if Origin.STEPPED not in each.conditions]
        is_of_batch = any({Origin.MEASURE, Origin.INPUT} & each.data for each in changes)
        grows = any(each.is_arithmetic and variable in each.data and not each.conditions for each in changes)
        resets = [
            each
            for each in changes
            if variable not in each.data
            and any(map(self.is_guard, _variables_in(each.conditions) & self._loop.changes.keys()))
        ]
        is_float = type(variable.read()) is float
        return grows and not is_of_batch and any(is_float or each.is_after_step for each in resets)

    def _is_total(self, variable: Variable) -> bool:
        """Return whether it is a sum that only the first replica keeps, over the whole run."""
        changes = self._loop.changes[variable]
        is_sum = self._adds_up(variable) and all(variable in each.data for each in changes)
        return is_sum and self._is_of_first(variable) and not (self.is_guard(variable) or self._is_of_library(variable))

    def _is_free(self, variable: Variable, reported: Iterable[Variable]) -> bool:
        """Return whether it is a number that can travel without harm. A lambda or a hook may read it unseen."""
        if type(variable.read()) not in (int, float) or self.is_guard(variable) or self._is_of_first(variable):
            return False
        is_metric = isinstance(variable.owner, torch.nn.Module) or any(
            each.owner is variable.owner for each in reported
        )
        if self._is_of_library(variable) and not is_metric:
            return False
        # It would spoil a rate or a list of which it is the count, if the other part stays behind.
        beside = frozenset[Any]().union(*(each for each in self._loop.together if variable in each))
        resets = {each.conditions for each in self._changes[variable] if variable not in each.data}
        others = {each for each, own in self._loop.changes.items() if resets & {change.conditions for change in own}}
        others |= {*self.controlled_by(variable), *(_variables_in(beside) & self._loop.changes.keys())}
        is_alone = any(each not in self._changes or type(each.read()) in (list, deque, dict) for each in others)
        return not (
            Origin.CLOCK in beside
            or is_alone
            or self._sets_up(variable)
            or {NameRole.OF_PROCESS, NameRole.ONCE} & roles_of(variable)
        )

    def _is_key(self, variable: Variable) -> bool:
        """Return whether it tells a module or a library that a table is large enough, as with RoPE."""
        is_inner = self._is_of_library(variable) or Origin.INPUT in self._loop.changes[variable][0].conditions
        saves = (each.occasions for each in self._loop.effects if each.what == SAVES)
        if not (is_inner and self.is_guard(variable)) or any(variable in _variables_in(each) for each in saves):
            return False
        makes = any(not isinstance(each.read(), int | float) for each in self.controlled_by(variable))
        return makes or variable in _variables_in(self._loop.configuring)

    def _is_of_library(self, variable: Variable) -> bool:
        return all(each.is_of_library for each in self._loop.changes[variable])

    def _is_library_detail(self, variable: Variable) -> bool:
        """Of a library's variables only computed numbers count. The rest may be its flags, handles and caches."""
        if not self._is_of_library(variable):
            return False
        value, changes = variable.read(), self._loop.changes[variable]
        is_number = _is_plain(value) and not isinstance(value, bool | str | None)
        is_computed = any(_variables_in(each.data) for each in changes)
        is_record = self.is_guard(variable) and any(Origin.MEASURE in each.data for each in changes)
        used = _variables_in(changes[0].data | changes[0].conditions) & self._loop.changes.keys() - {variable}
        follows_count = any(each in change.data for each in used for change in self._loop.changes[each])
        is_mark = (value is None and is_record) or (isinstance(value, bool) and follows_count)
        return not ((is_number and is_computed) or is_mark or is_generator(value))

    def _is_of_first(self, variable: Variable) -> bool:
        return all(Origin.FIRST in each.data | each.conditions for each in self._loop.changes[variable])


def find_remembered(
    evaluate: Callable[[], object] | None,
    joined_at: Mapping[int, int],
    parts: Container[int],
    carried: Container[int],
    objects: ScriptObjects,
) -> Remembered:
    """Return those of the loop that asks for a batch. Most arguments are as for ``follow_round`` and ``Remembered``.

    Args:
        joined_at: by the id of each frame, its line when the script called ``join``.

    Raises:
        ConfigError: as ``Remembered``.
    """
    frames = [
        each
        for each in script_frames(with_trainer=True)
        if not is_installed(each.f_code.co_filename) or each.f_globals.get("__name__") == OWN_TRAINER
        # Before Python 3.12 a comprehension has a frame of its own.
        if not (each.f_code.co_flags & inspect.CO_GENERATOR or each.f_code.co_name.endswith("comp>"))
    ]
    for frame in frames:
        if loops := loops_after(frame, joined_at.get(id(frame), 0)):
            return Remembered(follow_round(frame, loops, evaluate, parts), carried, objects)
    for frame in frames:
        later = (each for each in lines_around(frame, ast.Pass())[1] if isinstance(each, ast.For | ast.While))
        if _calls(line_of(frame).nodes[-1], "next") and any(_calls(each, "next") for each in later):
            raise ConfigError(
                f"the script asks for its first batch before its loop ({os.path.basename(frame.f_code.co_filename)}, "
                f"line {frame.f_lineno}). A restarted replica gets its state there, and the next lines could write "
                "over that: write `for batch in run.batches(...):`"
            )
    return Remembered(Round(), carried, objects)


def _calls(line: ast.AST, name: str) -> bool:
    return any(isinstance(each, ast.Call) and name_of(each.func) == name for each in ast.walk(line))


def _variables_in(sources: Sources) -> set[Variable]:
    untested = (each.variable if isinstance(each, Tested) else each for each in sources)
    return {each for each in untested if isinstance(each, Variable)}


def _adds_to_itself(variable: Variable, changes: Iterable[Assignment]) -> bool:
    """An entry of a dict may begin with a default."""
    is_there = variable.read() is not MISSING or issubclass(type(variable.owner), dict)
    return is_there and any(each.is_arithmetic and variable in each.data for each in changes)


def _may_be_missed(change: Assignment) -> bool:
    """Return whether it is of one step, or chooses by the step's number for the next."""
    sources = change.data | change.conditions
    is_for_next = {Origin.STEP, Origin.STEPPED} <= sources and not {Origin.MEASURE, Origin.WEIGHTS} & change.data
    return is_for_next or Origin.MOMENT in change.conditions


def _trains(what: str) -> bool:
    return what not in (SAVES, REPORTS)


def _write(variable: Variable, value: Any) -> None:
    assert variable.write is not None, "the loop changes it"
    variable.write(value)


def _is_live(variable: Variable) -> bool:
    return not variable.path.isidentifier() or is_variable_live(variable.path)


def _is_unset(variable: Variable) -> bool:
    return variable.read() is None or variable.read() is MISSING


def _is_plain(value: Any, depth: int = 3) -> bool:
    """A list of tensors is not, as it may be a large cache."""
    if type(value) in (dict, defaultdict, Counter, list, tuple) and depth:
        entries = list(islice(value.values() if isinstance(value, dict) else value, _LOOKED_AT))
        has_tensors = type(value) is list and any(type(each) in (torch.Tensor, np.ndarray) for each in entries)
        return not has_tensors and all(_is_plain(each, depth - 1) for each in entries)
    return type(value) in _PLAIN
