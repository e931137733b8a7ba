"""What a script's loop changes where ``round_walk`` cannot follow, as by a computed name, in a lambda or in a hook.

No reading of a source is complete. So the run also compares the script's variables and objects with what they were
before the loop. It cannot know what depends on a change that the walk has not seen, so that change travels.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from elastic_train import runtime
from elastic_train.replica.script.dependence import Round
from elastic_train.replica.script.namespaces import Namespaces, ends_of, members_of
from elastic_train.replica.script.process_names import is_about_process
from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.state_encoding import MISSING, SCALARS, is_generator, is_record
from elastic_train.replica.script.variables import (
    Found,
    is_container,
    is_followed,
    is_for_threads,
    is_of_script,
    modules_of,
    reached_from,
)

_IN, _SEEDED = " / ", " seeded "
"""Join a namespace's path, a name in it, and the first state of a generator."""
_TIME_PER_SEARCH = 500
"""The training takes this many times as long as the searches between two exports of the state."""
_MOST_NUMBERS_IN_LISTS = 1 << 12
"""Larger tensors in a list or a dict are likely to be a cache."""


class UnseenChanges:
    """A *search* makes that comparison. Make it when the script asks for its first batch."""

    def __init__(
        self, objects: Iterable[Found], loop: Round, uses: Mapping[Variable, str], carried: Container[int]
    ) -> None:
        """
        Args:
            objects: as for ``Namespaces``, like ``carried``.
            uses: the variables that the result depends on, each with what does.
        """
        # Only keys and ids are kept, since the script may free a model in its loop.
        self._targets, self._seen = {each.key for each in loop.targets}, {each.key for each in loop.changes}
        self._seen_dicts = {id(each.owner) for each in loop.changes if is_container(each.owner)}
        self._kept = {each.key for each in loop.read_first | loop.read_after}
        """Those whose values outlast a round."""
        self._uses = {each.key: what for each, what in uses.items()}
        self._uses_of_objects = dict(_objects_in(uses))
        self.namespaces = Namespaces(objects, self._uses_of_objects, carried)
        self._batches, self._next_at = 0, 0.0
        self._of_data: set[tuple[str, str]] = set()
        """What has changed while the first batch was read, as a tokenizer's cache does, or a thread's count."""
        self._made: dict[int, tuple[weakref.ref[Any], dict[str, Any]]] = {}
        """The objects that the loop has made and that cannot be carried, with their numbers at the last search."""
        self._found: dict[str, Variable] = {}
        self._needs: dict[str, str] = {}
        self.sums: dict[str, Variable] = {}
        """Those to take back after a batch that has ended no step."""

    def begin_batch(self) -> None:
        self._batches += 1
        if self._batches == 1:
            self._of_data = {(path, name) for path, names in self.namespaces.changed() for name in names}

    def end_batch(self) -> None:
        # Each export of the state searches too. These are for ``sums``, and to end a run early.
        if (began := runtime.monotonic()) >= self._next_at or self._batches.bit_count() == 1:
            self.search()
            self._next_at = began + _TIME_PER_SEARCH * (runtime.monotonic() - began)

    def search(self) -> None:
        for path, names in self.namespaces.changed() if self._batches else ():
            _, scope = self.namespaces.contents(path) or ({}, Variable)
            changed = {name: scope(name) for name in names if (path, name) not in self._of_data}
            counts = any(each.key not in self._seen and _is_number(each.read()) for each in changed.values())
            for name, variable in changed.items():
                if self._must_travel(variable, counts):
                    self._add(path, name)
                elif (what := self._use_of(variable)) and self._has_lost_object(variable):
                    self._needs[self._add(path, name)] = f"`{variable.path}` for {what}"

    def values(self) -> dict[str, Any]:
        """Return what a peer or a checkpoint must get."""
        values = {key: each.read() for key, each in self._found.items()}
        # Its factory may be a lambda, and the receiver fills its own.
        return {
            key: dict(each) if type(each) is defaultdict else each
            for key, each in values.items()
            if key in self._needs or self._can_travel(each)
        }

    def need(self, key: str) -> str:
        """Return the variable and its use, if the run cannot do without."""
        return self._needs.get(key, "")

    def load(self, key: str, load: Callable[[Any], Any]) -> None:
        """As ``Remembered.load``."""
        path, _, name = key.partition(_SEEDED)[0].rpartition(_IN)
        if self.namespaces.contents(path) and key == self._key_of(path, name):
            variable = self._found[self._add(path, name)]
            if variable.write and (value := load(variable.read())) is not MISSING:
                variable.write(value)

    def _key_of(self, path: str, name: str) -> str:
        """A generator that a peer has seeded otherwise has another, so each keeps its own numbers."""
        seed = self.namespaces.seed_of(path, name)
        return path + _IN + name + ("" if seed is None else f"{_SEEDED}{seed}")

    def _add(self, path: str, name: str) -> str:
        if (key := self._key_of(path, name)) not in self._found:
            values, scope = self.namespaces.contents(path) or ({}, Variable)
            self._found[key] = variable = scope(name)
            # A count must not go back without what its object has done at that count.
            beside = [
                each for each in values if variable.owner is not None and type(values[each]) in (bool, int, float)
            ]
            own = {path + _IN + each: scope(each) for each in (name, *beside)}
            self.sums |= {at: each for at, each in own.items() if each.key not in self._seen}
        return key

    def _must_travel(self, variable: Variable, has_count_beside: bool) -> bool:
        value = variable.read()
        if variable.key in self._targets:
            return False
        if variable.key in self._seen or id(value) in self._seen_dicts:
            # The walk has decided on it, but could not enter the methods of an object that the loop makes.
            return variable.key in self._kept and any(map(is_record, self._made_in(value))) and self._can_travel(value)
        if not self._can_travel(value):
            return False
        if _is_number(value) or type(value) not in SCALARS:
            is_script_s = _is_of_script(variable) or type(value) is not dict
            return is_script_s and (bool(self._use_of(variable)) or not is_about_process(variable))
        # A flag may say that this process has set something up.
        is_read = variable.key in self._uses or (has_count_beside and variable.owner is not None)
        return is_read and _is_of_script(variable) and not is_about_process(variable)

    def _use_of(self, variable: Variable) -> str:
        """Return what depends on it, or on its object."""
        return self._uses.get(variable.key) or self._uses_of_objects.get(id(variable.owner), "")

    def _can_travel(self, value: Any, depth: int = 4, most_numbers: float = np.inf) -> bool:
        if type(value) in SCALARS or is_generator(value) or self.namespaces.path_of(value):
            return True
        if type(value) in (torch.Tensor, np.ndarray):
            return bool(np.prod(value.shape) <= most_numbers)
        if is_record(value):
            return depth > 0 and all(self._can_travel(each, depth - 1) for each in members_of(value).values())
        entries = ends_of(value) if depth and (is_container(value) or type(value) is set) else [MISSING]
        return depth > 0 and all(self._can_travel(each, depth - 1, _MOST_NUMBERS_IN_LISTS) for each in entries)

    def _made_in(self, value: Any, depth: int = 2) -> Iterator[Any]:
        """Yield the objects that the loop has made, of a value and its entries."""
        if is_container(value):
            yield from (inner for each in (ends_of(value) if depth else ()) for inner in self._made_in(each, depth - 1))
        elif members_of(value) and not self.namespaces.path_of(value):
            yield value

    def _has_lost_object(self, variable: Variable) -> bool:
        """Return whether the loop has made one whose numbers change, unlike those of a cached mask."""
        has_changed = False
        for each in self._made_in(variable.read()):
            members = members_of(each)
            is_busy = any(is_for_threads(type(member)) for member in members.values())
            if type(each).__weakrefoffset__ and is_followed(type(each)) and not is_busy:
                numbers = {name: repr(member) for name, member in members.items() if _is_number(member)}
                earlier, before = self._made.get(id(each), (lambda: None, {}))
                has_changed |= earlier() is each and numbers != before
                self._made[id(each)] = weakref.ref(each), numbers
        return has_changed


def _objects_in(uses: Mapping[Variable, str]) -> Iterator[tuple[int, str]]:
    """Yield the id of each that these variables lead to, with what depends on it."""
    by_path = {each.path: what for each, what in uses.items()}
    for found in reached_from({each.path: each.read() for each in uses}, ()):
        inner = modules_of(found.value) if issubclass(type(found.value), nn.Module) else [("", found.value)]
        yield from ((id(each), by_path[found.way()[0].path]) for _, each in inner)


def _is_number(value: Any) -> bool:
    return type(value) in SCALARS and isinstance(value, int | float | np.number) and type(value) is not bool


def _is_of_script(variable: Variable) -> bool:
    owner = variable.owner
    kind = owner if issubclass(type(owner), type) else type(owner)
    return is_of_script(kind) or not is_followed(kind)
