"""Takes back what a batch has changed in a script's variables, also in place."""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable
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
        self._dicts: list[tuple[dict[Any, Any], set[Any], dict[Any, Any]]] = []
        """Each with its keys, and the entries that may be kept."""
        self._sizes: list[tuple[Any, int]] = []
        self._others: list[Callable[[], object]] = []
        for each in variables:
            if self._may_keep(each, value := each.read()):
                self._values[each] = value
                self._note(each, value, _DEPTH)

    def changed(self) -> set[Hashable]:
        """Return a key for each variable and each entry of a dict that is another by now, and each resized list."""
        keys: set[Hashable] = {each for each, old in self._values.items() if each.read() is not old}
        keys |= {(id(own), at) for own, _, old in self._dicts for at in old if own.get(at, MISSING) is not old[at]}
        return keys | self.new_entries() | {id(own) for own, size in self._sizes if len(own) != size}

    def new_entries(self) -> set[Hashable]:
        return {(id(own), at) for own, old, _ in self._dicts for at in own.keys() - old}

    def numbers(self) -> dict[Hashable, _Number]:
        """Return those among the ``changed``."""
        pairs: dict[Hashable, tuple[Any, Any, Any]] = {
            at: (old, at.read(), at.write) for at, old in self._values.items()
        }
        for own, _, entries in self._dicts:
            pairs |= {(id(own), at): (old, own.get(at), partial(own.__setitem__, at)) for at, old in entries.items()}
        return {
            key: _Number(old, new, write)
            for key, (old, new, write) in pairs.items()
            if write and old is not new and {type(old), type(new)} <= {int, float}
        }

    def apply(self) -> None:
        for own, keys, entries in self._dicts:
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

    def _may_keep(self, variable: Variable, value: Any) -> bool:
        return not _is_large(value) or self._rules.treatment(variable, value) is not Treatment.NONE

    def _note(self, variable: Variable, value: Any, depth: int) -> None:
        kind = type(value)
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
            self._sizes.append((value, len(value)))
            if is_short or kind is not set:
                self._others.append(
                    partial(_refill, value, list(value)) if is_short else partial(_cut, value, len(value))
                )
        elif kind in _DICTS and len(value) <= _MOST_COPIED:
            entries = {key: each for key, each in value.items() if self._may_keep(variable, each)}
            self._dicts.append((value, set(value), entries))
            for each in entries.values() if depth and len(entries) <= MOST_ENTRIES else ():
                self._note(variable, each, depth - 1)
        elif kind not in SCALARS and is_record(value) and not self._rules.is_apart(value):
            self._note(variable, attributes_of(value), depth)


class CarefulUndo:
    """Takes back a batch that has ended no step, in variables of which it is not known why they change.

    What happens once, as a reset of the meters or a cut of the rate, may not happen again after an undo. So a batch
    that changes a guard, or anything that the last batch has not, stays. The step's other batches are taken back in
    its place.
    """

    def __init__(self, rules: UndoRules) -> None:
        self._rules = rules
        self._undo = self._of_guards = Undo()
        self._variables = 0
        self._usual: set[Hashable] = set()
        self._has_kept_batch = self._has_new_variables = False
        self._last_increments: dict[Hashable, float] = {}
        """Of all numbers that the last batch without a guard has changed before its step."""
        self._increments: dict[Hashable, float] = {}
        """What each batch adds to a count before its step."""
        self._beginnings: dict[Hashable, Callable[[], None]] = {}
        """Each sets a number so that the next batch comes to the value that the kept one had."""

    def begin_batch(self, variables: Collection[Variable], guards: Iterable[Variable]) -> None:
        self._undo, self._variables = Undo(variables, self._rules), len(variables)
        self._of_guards = Undo(guards if variables else ())
        for each in self._beginnings.values():
            each()

    def before_step(self) -> None:
        if self._has_kept_batch:
            kept, self._usual = self._usual, self._undo.changed() | self._beginnings.keys()
            # The lines after the step may read an entry that only this batch has made.
            is_alike = not self._undo.new_entries() if self._has_new_variables else self._usual <= kept
            if is_alike and not self._of_guards.changed():
                self._undo.apply()
        elif not self._of_guards.changed():
            increments = {key: new - old for key, (old, new, _) in self._undo.numbers().items()}
            same = increments.items() & self._last_increments.items()
            self._increments = {key: each for key, each in same if type(each) is int}
            self._last_increments = increments

    def end_batch(self, variables: Collection[Variable], *, takes_back: bool) -> None:
        """The ``variables`` may be more by now."""
        changed = self._undo.changed() | (self._usual if self._has_kept_batch else set())
        self._has_new_variables, has_guard_fired = len(variables) > self._variables, bool(self._of_guards.changed())
        if not takes_back:
            self._beginnings = {}
        elif has_guard_fired and not self._has_kept_batch:
            self._beginnings = self._before_increments()
        is_usual = changed <= self._usual and not (self._has_new_variables or has_guard_fired)
        self._has_kept_batch, self._usual = takes_back and (self._has_kept_batch or not is_usual), changed
        if takes_back and not self._has_kept_batch:
            self._undo.apply()
        self._undo = self._of_guards = Undo()

    def _before_increments(self) -> dict[Hashable, Callable[[], None]]:
        """Return the ``_beginnings`` that leave what a guard has done, and take back what each batch does."""
        numbers = {key: each for key, each in self._undo.numbers().items() if key in self._last_increments}
        values = {key: each.new - self._increments[key] for key, each in numbers.items() if key in self._increments}
        # What a reset has made of any other number is not known.
        if all(value == numbers[key].old for key, value in values.items()):
            assigned = {
                name for each in self._of_guards.changed() if isinstance(each, Variable) for name in roles_of(each)
            }
            values |= {
                key: each.old for key, each in numbers.items() if isinstance(key, Variable) and key.name not in assigned
            }
        return {key: partial(numbers[key].write, value) for key, value in values.items()}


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
