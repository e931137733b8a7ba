"""Takes back what a batch has changed in a script's variables, also in place."""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from elastic_train.replica.script.marks import ends_of
from elastic_train.replica.script.name_roles import roles_of
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.state_encoding import (
    MISSING,
    SCALARS,
    is_generator,
    is_record,
    is_writable,
    set_generator,
    state_of,
)
from elastic_train.replica.script.variables import MOST_ENTRIES, attributes_of

_MOST_COPIED = 1 << 12
"""The entries of a container and the numbers of a tensor that each batch copies in any case."""
_DICTS = (dict, defaultdict, OrderedDict, Counter)
_DEPTH = 4
_Place = tuple[Any, ...]
"""A variable, and the keys that lead into its value. It stays the same if the script makes that value anew."""


class Treatment(Enum):
    """Of a larger tensor."""

    NONE = auto()
    """It may be an activation, which must not be kept alive."""
    KEEP = auto()
    """It comes back if the batch has replaced it."""
    COPY = auto()
    """Also if the batch has changed it in place."""


class UndoRules(NamedTuple):
    """What an undo cannot tell by itself."""

    is_apart: Callable[[Any], object] = lambda _: False
    """Of an object that has variables of its own."""
    treatment: Callable[[Variable, Any], Treatment] = lambda *_: Treatment.NONE


class _Number(NamedTuple):
    """One that has changed."""

    old: float
    new: float
    write: Callable[[Any], None]


class Undo:
    """Has some variables as they were when it was made."""

    def __init__(self, variables: Iterable[Variable] = (), rules: UndoRules | None = None) -> None:
        self._rules = rules or UndoRules()
        self._values: dict[Variable, Any] = {}
        self._dicts: list[tuple[_Place, dict[Any, Any], set[Any], dict[Any, Any]]] = []
        """Each with its place, its keys, and the entries that may be kept."""
        self._sizes: list[tuple[_Place, Any, int]] = []
        self._others: list[Callable[[], object]] = []
        for each in variables:
            if self._may_keep(each, value := each.read()):
                self._values[each] = value
                self._note((each,), value)

    def changed(self) -> set[_Place]:
        """Return those of the variables and entries that are others by now, and of the resized lists."""
        places = {place for place, old, new, _ in self._pairs() if old is not new}
        return places | self.new_entries() | {place for place, own, size in self._sizes if len(own) != size}

    def new_entries(self) -> set[_Place]:
        return {(*place, key) for place, own, keys, _ in self._dicts for key in own.keys() - keys}

    def numbers(self) -> dict[_Place, _Number]:
        """Return those among the ``changed``."""
        return {
            place: _Number(old, new, write)
            for place, old, new, write in self._pairs()
            if write and old is not new and {type(old), type(new)} <= {int, float}
        }

    def apply(self) -> None:
        for _, own, keys, entries in self._dicts:
            for key in own.keys() - keys:
                del own[key]
            for key, value in entries.items():
                own[key] = value
        for each in self._others:
            each()
        for variable, value in self._values.items():
            can_be_set = value is not MISSING or type(variable.owner) in _DICTS
            if variable.write and can_be_set and variable.read() is not value:
                variable.write(value)

    def _pairs(self) -> Iterator[tuple[_Place, Any, Any, Callable[[Any], None] | None]]:
        """Yield each with its old value, its present one, and what sets it."""
        yield from (((each,), old, each.read(), each.write) for each, old in self._values.items())
        for place, own, _, entries in self._dicts:
            yield from (
                ((*place, key), old, own.get(key, MISSING), partial(own.__setitem__, key))
                for key, old in entries.items()
            )

    def _may_keep(self, variable: Variable, value: Any) -> bool:
        return not _is_large(value) or self._rules.treatment(variable, value) is not Treatment.NONE

    def _note(self, place: _Place, value: Any) -> None:
        variable, kind = place[0], type(value)
        if is_generator(value):
            self._others.append(partial(set_generator, value, state_of(value)))
        elif _is_large(value) and self._rules.treatment(variable, value) is not Treatment.COPY:
            return
        elif kind is torch.Tensor and is_writable(value) and not value.is_inference():
            self._others.append(partial(value.data.copy_, value.detach().clone()))
        elif kind is np.ndarray and value.flags.writeable:
            self._others.append(partial(np.copyto, value, value.copy()))
        elif kind in (list, deque, set):
            is_short = len(value) <= _MOST_COPIED and all(self._may_keep(variable, each) for each in ends_of(value, 2))
            self._sizes.append((place, value, len(value)))
            if is_short or kind is not set:
                self._others.append(
                    partial(_refill, value, list(value)) if is_short else partial(_cut, value, len(value))
                )
        elif kind in _DICTS and len(value) <= _MOST_COPIED:
            entries = {key: each for key, each in value.items() if self._may_keep(variable, each)}
            self._dicts.append((place, value, set(value), entries))
            for key, each in entries.items() if len(place) <= _DEPTH and len(entries) <= MOST_ENTRIES else ():
                self._note((*place, key), each)
        elif kind not in SCALARS and is_record(value) and not self._rules.is_apart(value):
            self._note(place, attributes_of(value))


class CarefulUndo:
    """Takes back a batch that has ended no step, in variables of which it is not known why they change.

    What happens once, as a reset of the meters or a cut of the rate, may not happen again after an undo. So a batch
    that changes a guard, or anything that the last batch has not, stays. The step's other batches are taken back in
    its place.
    """

    def __init__(self, rules: UndoRules, sums: Iterable[Variable]) -> None:
        """Of the ``sums`` a change is usual from the first batch on."""
        self._rules = rules
        self._undo = self._of_guards = Undo()
        self._after_step = Undo(), Undo()
        """As those two, from when ``run.step`` returned false."""
        self._variables: Collection[Variable] = ()
        self._familiar: Collection[Variable] = ()
        """Those that the last batch had too. Of the others it is not known what is usual."""
        self._guards: list[Variable] = []
        self._sums: set[_Place] = {(each,) for each in sums}
        self._usual: set[_Place] = set()
        self._has_kept_batch = self._has_new_variables = False
        self._last_increments: dict[_Place, float] = {}
        """Of all numbers that the last batch without a guard has changed before its step."""
        self._increments: dict[_Place, float] = {}
        """What each batch adds to a count before its step."""
        self._beginnings: dict[_Place, Callable[[], None]] = {}
        """Each sets a number so that the next batch comes to the value that the kept one had."""

    def begin_batch(self, variables: Collection[Variable], guards: Iterable[Variable]) -> None:
        self._familiar, self._variables = self._variables, variables
        self._guards = list(guards if variables else ())
        self._undo, self._of_guards = Undo(variables, self._rules), Undo(self._guards)
        for each in self._beginnings.values():
            each()

    def before_step(self) -> None:
        has_guard_fired = bool(self._of_guards.changed())
        if self._has_kept_batch:
            kept, self._usual = self._usual, self._undo.changed() | self._beginnings.keys()
            # If a guard fires in each step, only such a batch shows what each adds.
            if not (has_guard_fired or self._beginnings):
                self._note_increments(are_certain=True)
            # The lines after the step may read an entry that only this batch has made.
            is_alike = not self._undo.new_entries() if self._has_new_variables else _are_among(self._usual, kept)
            if is_alike and not has_guard_fired:
                self._undo.apply()
        elif has_guard_fired:
            self._beginnings = self._before_increments()
        else:
            self._note_increments(are_certain=False)

    def after_no_step(self, variables: Collection[Variable]) -> None:
        """Call it when ``run.step`` returns false."""
        self._after_step = Undo(variables, self._rules), Undo(self._guards)

    def end_batch(self, variables: Collection[Variable], *, takes_back: bool) -> None:
        """The ``variables`` may be more by now."""
        changed = self._undo.changed() | (self._usual if self._has_kept_batch else set())
        self._has_new_variables = len(variables) > len(self._variables)
        usual = self._usual | self._sums
        is_usual = _are_among(changed, usual) and not (self._has_new_variables or self._of_guards.changed())
        since_step, guards_since_step = self._after_step
        later = (each for each in since_step.changed() if each[0] in self._familiar)
        if takes_back and is_usual and not self._has_kept_batch:
            self._undo.apply()
        elif takes_back and _are_among(later, usual) and not guards_since_step.changed():
            since_step.apply()
        self._has_kept_batch, self._usual = takes_back and (self._has_kept_batch or not is_usual), changed
        self._beginnings = self._beginnings if takes_back else {}
        self._undo = self._of_guards = Undo()
        self._after_step = Undo(), Undo()

    def _note_increments(self, *, are_certain: bool) -> None:
        """Otherwise two batches must agree, since one may have had a reset."""
        increments = {place: new - old for place, (old, new, _) in self._undo.numbers().items()}
        same = increments.items() if are_certain else increments.items() & self._last_increments.items()
        self._increments = {place: each for place, each in same if type(each) is int}
        self._last_increments = increments

    def _before_increments(self) -> dict[_Place, Callable[[], None]]:
        """Return the ``_beginnings`` that leave what a guard has done, and take back what each batch does."""
        numbers = {at: each for at, each in self._undo.numbers().items() if at in self._last_increments}
        values = {at: each.new - self._increments[at] for at, each in numbers.items() if at in self._increments}
        # What a reset has made of any other number is not known.
        if all(value == numbers[at].old for at, value in values.items()):
            assigned = {name for guard, *_ in self._of_guards.changed() for name in roles_of(guard)}
            # An entry has no name.
            others = [at for at in numbers if at[0].name not in assigned and (len(at) == 1 or "" not in assigned)]
            values |= {at: numbers[at].old for at in others}
        return {at: partial(numbers[at].write, value) for at, value in values.items()}


def _are_among(places: Iterable[_Place], others: Collection[_Place]) -> bool:
    """A value that is made anew is like a change within it."""
    around = {each[:size] for each in others for size in range(1, len(each))}
    return all(each in around or any(each[: 1 + at] in others for at in range(len(each))) for each in places)


def _is_large(value: Any) -> bool:
    if type(value) is tuple:
        return any(map(_is_large, value[:MOST_ENTRIES]))
    return type(value) in (torch.Tensor, np.ndarray) and math.prod(value.shape) > _MOST_COPIED


def _refill(container: Any, entries: list[Any]) -> None:
    container.clear()
    container.update(entries) if type(container) is set else container.extend(entries)


def _cut(container: Any, size: int) -> None:
    while len(container) > size:
        container.pop()
