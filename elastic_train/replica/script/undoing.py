"""Takes back what a batch has changed in a script's variables, also in place."""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable
from functools import partial
from typing import Any

import numpy as np
import torch

from elastic_train.replica.script.marks import ends_of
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

_MOST_COPIED, _MOST_COPIED_NUMBERS = 1 << 12, 1 << 22
"""Of a container or a tensor, and of a tensor that is known to be a sum. Each batch copies them."""
_DICTS = (dict, defaultdict, OrderedDict, Counter)
_DEPTH = 4


class Undo:
    """Has some variables as they were when it was made."""

    def __init__(
        self,
        variables: Iterable[Variable] = (),
        is_apart: Callable[[Any], object] = lambda _: False,
        *,
        are_sums: bool = False,
    ) -> None:
        """
        Args:
            is_apart: tells the objects in them that have variables of their own.
            are_sums: if that is not known, a large tensor may be an activation, and is not kept alive.
        """
        self._is_apart, self._are_sums = is_apart, are_sums
        self._values: dict[Variable, Any] = {}
        self._dicts: list[tuple[dict[Any, Any], set[Any], dict[Any, Any]]] = []
        """Each with its keys, and its entries that are no large tensors."""
        self._sizes: list[tuple[Any, int]] = []
        self._others: list[Callable[[], object]] = []
        for each in variables:
            if self._may_keep(value := each.read()):
                self._values[each] = value
                self._note(value, _DEPTH)

    def changed(self) -> set[Hashable]:
        """Return a key for each variable and each entry of a dict that is another by now, and each resized list."""
        keys: set[Hashable] = {each for each, old in self._values.items() if each.read() is not old}
        keys |= {(id(own), at) for own, _, old in self._dicts for at in old if own.get(at, MISSING) is not old[at]}
        return keys | self.new_entries() | {id(own) for own, size in self._sizes if len(own) != size}

    def new_entries(self) -> set[Hashable]:
        return {(id(own), at) for own, old, _ in self._dicts for at in own.keys() - old}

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

    def _may_keep(self, value: Any) -> bool:
        return self._are_sums or not _is_large(value, _MOST_COPIED)

    def _note(self, value: Any, depth: int) -> None:
        kind = type(value)
        if is_generator(value):
            self._others.append(partial(set_generator, value, state_of(value)))
        elif _is_large(value, _MOST_COPIED_NUMBERS):
            return
        elif kind is torch.Tensor and is_writable(value) and not value.is_inference():
            self._others.append(partial(value.data.copy_, value.detach().clone()))
        elif kind is np.ndarray and value.flags.writeable:
            self._others.append(partial(np.copyto, value, value.copy()))
        elif kind in (list, deque, set):
            is_short = len(value) <= _MOST_COPIED and all(map(self._may_keep, ends_of(value, 2)))
            self._sizes.append((value, len(value)))
            if is_short or kind is not set:
                self._others.append(
                    partial(_refill, value, list(value)) if is_short else partial(_cut, value, len(value))
                )
        elif kind in _DICTS and len(value) <= _MOST_COPIED:
            entries = {key: each for key, each in value.items() if self._may_keep(each)}
            self._dicts.append((value, set(value), entries))
            for each in entries.values() if depth and len(entries) <= MOST_ENTRIES else ():
                self._note(each, depth - 1)
        elif kind not in SCALARS and is_record(value) and not self._is_apart(value):
            self._note(attributes_of(value), depth)


class CarefulUndo:
    """Takes back a batch that has ended no step, in variables of which it is not known why they change.

    What happens once, as a reset of the meters or a cut of the rate, may not happen again after an undo. So a batch
    that changes a guard, or anything that the last batch has not, stays. The step's other batches are taken back in
    its place.
    """

    def __init__(self, is_apart: Callable[[Any], object]) -> None:
        self._is_apart = is_apart
        self._undo = self._of_guards = Undo()
        self._variables = 0
        self._usual: set[Hashable] = set()
        self._has_kept_batch = self._has_new_variables = False

    def begin_batch(self, variables: Collection[Variable], guards: Iterable[Variable]) -> None:
        self._undo, self._variables = Undo(variables, self._is_apart), len(variables)
        self._of_guards = Undo(guards if variables else ())

    def before_step(self) -> None:
        if self._has_kept_batch:
            kept, self._usual = self._usual, self._undo.changed()
            # The lines after the step may read an entry that only this batch has made.
            is_alike = not self._undo.new_entries() if self._has_new_variables else self._usual <= kept
            if is_alike and not self._of_guards.changed():
                self._undo.apply()

    def end_batch(self, variables: Collection[Variable], *, takes_back: bool) -> None:
        """The ``variables`` may be more by now."""
        changed = self._undo.changed() | (self._usual if self._has_kept_batch else set())
        self._has_new_variables = len(variables) > self._variables
        is_usual = changed <= self._usual and not (self._has_new_variables or self._of_guards.changed())
        self._has_kept_batch, self._usual = takes_back and (self._has_kept_batch or not is_usual), changed
        if takes_back and not self._has_kept_batch:
            self._undo.apply()
        self._undo = self._of_guards = Undo()


def _is_large(value: Any, most: int) -> bool:
    if type(value) is tuple:
        return any(_is_large(each, most) for each in value[:MOST_ENTRIES])
    return type(value) in (torch.Tensor, np.ndarray) and math.prod(value.shape) > most


def _refill(container: Any, entries: list[Any]) -> None:
    container.clear()
    container.update(entries) if type(container) is set else container.extend(entries)


def _cut(container: Any, size: int) -> None:
    while len(container) > size:
        container.pop()
