"""What a script's loop changes where ``round_walk`` cannot follow, as by a computed name, in a lambda or in a hook.

No reading of a source is complete. So the run also compares the script's variables and objects with what they were
before the loop. It cannot know what depends on a change that the walk has not seen, so that change travels.
"""

from __future__ import annotations

import io
import math
import weakref
from collections import defaultdict
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from elastic_train import runtime
from elastic_train.config import ConfigError
from elastic_train.data import read_monitor
from elastic_train.replica.script.dependence import Round
from elastic_train.replica.script.marks import ends_of, is_table
from elastic_train.replica.script.name_roles import NameRole, roles_of
from elastic_train.replica.script.namespaces import Namespaces, is_plain_name, members_of
from elastic_train.replica.script.scopes import Variable, Variables
from elastic_train.replica.script.state_encoding import MISSING, SCALARS, ObjectNames, is_generator, is_record
from elastic_train.replica.script.variables import (
    Found,
    attributes_of,
    class_of,
    entries_in,
    has_threads,
    is_container,
    is_followed,
    is_installed,
    is_of_script,
    modules_of,
    reached_from,
)

_IN, _SEEDED = " / ", " seeded "
"""Join a namespace's path, a name in it, and the first state of a generator."""
_TIME_PER_SEARCH = 500
"""The training takes this many times as long as the searches between two exports of the state."""
_MOST_NUMBERS = 1 << 12
"""A larger tensor that the loop makes is likely to be a cache or an activation."""


class ScriptObjects(NamedTuple):
    """As they are before the loop."""

    found: Sequence[Found]
    hooks: Mapping[str, Any]
    """Those of the model and the optimizers, by name. The weights may depend on each."""


class Verdicts(NamedTuple):
    """What the walk has found out about the variables."""

    uses: Mapping[Variable, str]
    """Those that the result depends on, each with what does."""
    unread: Sequence[Variable]
    """Those that change, and for which it has seen no such reader."""


class UnseenChanges:
    """A *search* makes that comparison. Make it when the script asks for its first batch."""

    def __init__(self, objects: ScriptObjects, loop: Round, verdicts: Verdicts, carried: Container[int]) -> None:
        """``carried`` is as for ``Namespaces``.

        Raises:
            ConfigError: a hook draws from an iterator.
        """
        functions = {each.path: each.read() for each in verdicts.uses if type(each.read()) is FunctionType}
        hidden = dict.fromkeys(_used_by({**objects.hooks, **functions}), "the weights")
        _refuse_iterators(objects.hooks.values())
        uses, hidden_keys = hidden | dict(verdicts.uses), {each.key for each in hidden}
        # Only keys and ids are kept, since the script may free a model in its loop.
        self._uses = {each.key: what for each, what in uses.items()}
        self._uses_of_objects = dict(_objects_in(uses))
        self._targets, self._seen = {each.key for each in loop.targets}, {each.key for each in loop.changes}
        self._seen_dicts = {id(each.owner) for each in loop.changes if is_container(each.owner)}
        for each in verdicts.unread:
            # It may have a reader where the walk could not follow.
            if each.key in hidden_keys or id(each.owner) in self._uses_of_objects or isinstance(each.owner, nn.Module):
                self._seen.discard(each.key)
                self._seen_dicts.discard(id(each.owner))
        self._seen -= {each.key for each in loop.changes if _is_metric(each.owner)}
        self._kept = {each.key for each in loop.read_first | loop.read_after}
        """Those whose values outlast a round."""
        self._namespaces = Namespaces(objects.found, self._uses_of_objects, carried, self._may_be_filled)
        tensors = {id(each): each for _, each in self.fillable() if type(each) is not defaultdict}
        self._first_tensors = weakref.WeakValueDictionary(tensors)
        self._found_tensors: Mapping[int, Any] = {}
        """At the last search. One that is still there in a later batch is no activation."""
        self._counting: set[int] = set()
        """The ids of the objects with a number among the found changes."""
        self._batches, self._next_at = 0, 0.0
        self._of_data: set[tuple[str, str]] = set()
        """What has changed while the first batch was read, as a tokenizer's cache does, or a thread's count."""
        self._made: dict[int, tuple[weakref.ref[Any], dict[str, Any]]] = {}
        """The objects that the loop has made and that cannot be carried, with their numbers at the last search."""
        self._found: dict[str, Variable] = {}
        self._needs: dict[str, str] = {}
        self.taken_back: dict[Hashable, Variable] = {}
        """After a batch that has ended no step."""
        self.switches: dict[str, Variable] = {}
        """The guards that stay behind, by keys as those of the ``values``."""
        self.guards: list[Variable] = []
        """Those of them that let something happen only once."""

    @property
    def names(self) -> ObjectNames:
        return ObjectNames(lambda value: self._namespaces.path_of_container(value) or self.name_of(value), self._named)

    def fillable(self) -> Iterator[tuple[str, Any]]:
        """Yield what a load fills in place of making it, each by the path that it would have among the ``values``."""
        return ((path + _IN + name + rest, each) for path, name, rest, each in self._namespaces.fillable())

    def begin_batch(self) -> None:
        self._batches += 1
        if self._batches == 1:
            changed = (
                (path, names) for path, names in self._namespaces.changed() if not self._only_counts(path, names)
            )
            # A resume has loaded the others.
            self._of_data = {
                (at, name) for at, names in changed for name in names if self._key_of(at, name) not in self._found
            }

    def end_batch(self, *, takes_back: bool) -> None:
        """``takes_back``: whether the batch is to be undone, for which all its changes must be known."""
        self._namespaces.release_containers(only_dropped=True)
        # Each export of the state searches too. These are for what is taken back, and to end a run early.
        if (began := runtime.monotonic()) >= self._next_at or takes_back or self._batches.bit_count() == 1:
            self.search()
            self._next_at = began + _TIME_PER_SEARCH * (runtime.monotonic() - began)

    def release(self) -> None:
        self._namespaces.release_containers(only_dropped=False)

    def search(self) -> None:
        for path, names in self._namespaces.changed() if self._batches else ():
            _, scope = self._namespaces.contents(path) or ({}, Variable)
            changed = [scope(name) for name in names if (path, name) not in self._of_data]
            changed = [each for each in changed if each.key not in self._targets]
            travelling = self._travelling(changed, self._namespaces.has_new_table(path))
            for variable in changed:
                if variable in travelling or self._has_new_record(variable):
                    key = self._add(path, variable.name)
                    # A receiver cannot make one with a lambda.
                    if type(variable.read()) is defaultdict and (what := self._uses.get(variable.key)):
                        self._needs[key] = f"`{variable.path}` for {what}"
                elif (what := self._use_of(variable)) and self._has_lost_object(variable):
                    self._needs[self._add(path, variable.name)] = f"`{variable.path}` for {what}"
                elif not self._is_seen(variable) and NameRole.GUARD in roles_of(variable):
                    self.switches[path + _IN + variable.name] = variable
        inner = (each for variable in self._found.values() for _, each in entries_in(variable.read(), 2))
        tensors = {id(each): each for each in inner if type(each) in (torch.Tensor, np.ndarray)}
        self._found_tensors = weakref.WeakValueDictionary(tensors)

    def is_counted(self, variable: Variable, tensor: Any) -> bool:
        """Return whether that tensor of the variable seems to be a sum, whose count is in the same object."""
        return id(variable.owner) in self._counting and id(tensor) in self._found_tensors

    def values(self) -> dict[str, Any]:
        """Return what a peer or a checkpoint must get."""
        values = {key: each.read() for key, each in self._found.items()}
        return {key: each for key, each in values.items() if key in self._needs or self._can_travel(each)}

    def switch(self, key: str) -> Variable | None:
        """Return the one that a sender has among its ``switches``, and have it there too."""
        path, _, name = key.rpartition(_IN)
        contents = self._namespaces.contents(path)
        return self.switches.setdefault(key, contents[1](name)) if contents and is_plain_name(name) else None

    def need(self, key: str) -> str:
        """Return the variable and its use, if the run cannot do without."""
        return self._needs.get(key, "")

    def load(self, key: str, load: Callable[[Any], Any]) -> None:
        """As ``Remembered.load``."""
        path, _, name = key.partition(_SEEDED)[0].rpartition(_IN)
        contents = self._namespaces.contents(path)
        if contents is None:
            read_monitor.current().note(
                f"warning: the run has carried `{name}` of `{path}`, which is not there before the loop"
            )
        # A checkpoint must not choose what the script calls.
        elif is_plain_name(name) and key == self._key_of(path, name) and not _is_code(contents[0].get(name)):
            variable = self._found[self._add(path, name)]
            if variable.write and (value := load(variable.read())) is not MISSING:
                variable.write(value)

    def name_of(self, value: Any) -> str:
        """Return that of an object which each process has made before the loop; empty for any other value."""
        return "" if _is_code(value) or is_table(value) else self._namespaces.path_of(value)

    def _named(self, name: str) -> Any:
        return MISSING if _is_code(value := self._namespaces.object_at(name)) else value

    def _key_of(self, path: str, name: str) -> str:
        """A generator that a peer has seeded otherwise has another, so each keeps its own numbers."""
        seed = self._namespaces.seed_of(path, name)
        return path + _IN + name + ("" if seed is None else f"{_SEEDED}{seed}")

    def _add(self, path: str, name: str) -> str:
        if (key := self._key_of(path, name)) not in self._found:
            values, scope = self._namespaces.contents(path) or ({}, Variable)
            self._found[key] = variable = scope(name)
            # A count must not go back without what its object has done at that count.
            kinds = (each for each in class_of(variable.owner).__mro__ if is_of_script(each))
            values = {**{at: each for kind in kinds for at, each in vars(kind).items() if is_plain_name(at)}, **values}
            numbers = [each for each, value in values.items() if type(value) in (bool, int, float)]
            beside = numbers if variable.owner is not None else []
            others = [each for each in map(scope, beside) if each.key not in self._seen]
            if variable.owner is not None and _is_number(variable.read()):
                self._counting.add(id(variable.owner))
            for each in (variable, *others):
                if (
                    each.key not in self.taken_back
                    and type(each.read()) in SCALARS
                    and NameRole.GUARD in roles_of(each)
                ):
                    self.guards.append(each)
                self.taken_back[each.key] = each
        return key

    def _only_counts(self, path: str, names: Iterable[str]) -> bool:
        """Return whether those are numbers of one of the script's objects, as of a collator with a schedule."""
        values, scope = self._namespaces.contents(path) or ({}, Variable)
        return all(_is_number(values.get(each)) and is_of_script(class_of(scope(each).owner)) for each in names)

    def _may_be_filled(self, variable: Variable) -> bool:
        """Return whether a function that the walk has not entered assigns to its entries."""
        return not self._is_seen(variable) and NameRole.FILLED in roles_of(variable)

    def _is_seen(self, variable: Variable) -> bool:
        return variable.key in self._seen or id(variable.read()) in self._seen_dicts

    def _travelling(self, changed: Sequence[Variable], has_new_table: bool) -> list[Variable]:
        """Return the unseen ones that do, of the changes in one namespace."""
        unseen = [each for each in changed if not self._is_seen(each)]
        # An object's count travels with what it counts, however large that is.
        has_count = any(each.owner is not None and _is_number(each.read()) for each in unseen)
        able = [
            each
            for each in (changed if unseen else ())
            if self._can_travel(each.read(), math.inf if has_count or each.key in self._uses else _MOST_NUMBERS)
        ]
        rest = {each.name for each in changed if each not in able and not _is_code(each.read())}
        rest |= {"self"} if has_new_table else set()
        return [each for each in unseen if each in able and not self._stays(each, rest)]

    def _stays(self, variable: Variable, rest: set[str]) -> bool:
        """``rest`` names the changes beside it that cannot travel."""
        value = variable.read()
        if not _is_of_script(variable) or _is_metric(variable.owner):
            is_detail = type(value) is dict or (type(value) in SCALARS and not _is_number(value))
            return bool(rest) or (is_detail and not _is_metric(variable.owner))
        roles = roles_of(variable)
        # It may tell how large a cache is, or that a file is open.
        guards_rest = bool(rest & roles) or (bool(rest) and {NameRole.CALLS_METHOD, NameRole.ONCE} <= roles)
        is_lone_flag = type(value) in SCALARS and not _is_number(value) and variable.owner is None
        return NameRole.OF_PROCESS in roles or guards_rest or (is_lone_flag and variable.key not in self._uses)

    def _has_new_record(self, variable: Variable) -> bool:
        """The walk cannot enter the methods of an object that the loop makes, so it has not seen what they change."""
        value = variable.read()
        return variable.key in self._kept and any(map(is_record, self._made_in(value))) and self._can_travel(value)

    def _use_of(self, variable: Variable) -> str:
        """Return what depends on it. If the walk has not seen it, it may be all that depends on its object."""
        of_owner = "" if variable.key in self._seen else self._uses_of_objects.get(id(variable.owner), "")
        return self._uses.get(variable.key) or of_owner

    def _can_travel(self, value: Any, most_numbers: float = math.inf, depth: int = 4) -> bool:
        """``most_numbers`` are those of a tensor that the loop has made."""
        if type(value) in SCALARS or is_generator(value) or self.name_of(value):
            return True
        if type(value) in (torch.Tensor, np.ndarray):
            is_of_pass = getattr(value, "grad_fn", None) is not None
            most_numbers = _MOST_NUMBERS if is_of_pass else most_numbers
            return id(value) in self._first_tensors or math.prod(value.shape) <= most_numbers
        if not depth or not (is_record(value) or is_container(value) or type(value) is set):
            return False
        entries = members_of(value).values() if is_record(value) else ends_of(value)
        return all(self._can_travel(each, most_numbers, depth - 1) for each in entries)

    def _made_in(self, value: Any, depth: int = 2) -> Iterator[Any]:
        """Yield the objects that the loop has made, of a value and its entries."""
        if is_container(value):
            yield from (inner for each in (ends_of(value) if depth else ()) for inner in self._made_in(each, depth - 1))
        elif attributes_of(value) and not self._namespaces.path_of(value):
            yield value

    def _has_lost_object(self, variable: Variable) -> bool:
        """Return whether the loop has made one whose numbers change, unlike a cached mask, or has filled a table."""
        has_changed = is_table(variable.read()) and not self._is_seen(variable)
        for each in self._made_in(variable.read()):
            # One that must be closed, as a progress bar, belongs to its process.
            is_handle = has_threads(each) or hasattr(type(each), "__del__")
            if type(each).__weakrefoffset__ and is_followed(type(each)) and not is_handle:
                numbers = {name: repr(member) for name, member in members_of(each).items() if _is_number(member)}
                earlier, before = self._made.get(id(each), (lambda: None, {}))
                has_changed |= earlier() is each and numbers != before
                self._made[id(each)] = weakref.ref(each), numbers
        return has_changed


def _used_by(hooks: Mapping[str, Any]) -> Iterator[Variable]:
    """Yield the variables that the script's functions among them name, and one for each of its objects."""
    variables = Variables()
    for name, hook in hooks.items():
        if type(hook) is not FunctionType:
            if type(hook) is partial or is_of_script(type(hook.__self__ if type(hook) is MethodType else hook)):
                yield Variable(name, partial(hooks.get, name), key=name)
        elif not is_installed(hook.__code__.co_filename):
            yield from map(variables.of_call(hook), hook.__code__.co_names + hook.__code__.co_freevars)


def _refuse_iterators(hooks: Iterable[Any]) -> None:
    """No comparison shows how far one has come."""
    for hook in hooks:
        if type(hook) is FunctionType and "next" in hook.__code__.co_names:
            for variable in _used_by({"": hook}):
                if issubclass(type(variable.read()), Iterator) and not issubclass(type(variable.read()), io.IOBase):
                    raise ConfigError(
                        f"a hook of the script draws from `{variable.path}`, and that begins anew with each restart: "
                        "count in a number, or use run.step_number"
                    )


def _objects_in(uses: Mapping[Variable, str]) -> Iterator[tuple[int, str]]:
    """Yield the id of each that these variables lead to, with what depends on it."""
    by_path = {each.path: what for each, what in uses.items()}
    for found in reached_from({each.path: each.read() for each in uses}, ()):
        inner = modules_of(found.value) if issubclass(type(found.value), nn.Module) else [("", found.value)]
        yield from ((id(each), by_path[found.way()[0].path]) for _, each in inner)


def _is_metric(value: Any) -> bool:
    """Return whether it is a library's module without weights. Its flags say how it keeps its sums, so all travel."""
    kinds = (each for each in type(value).__mro__ if issubclass(each, nn.Module))
    is_of_library = any(is_followed(each) and not is_of_script(each) for each in kinds)
    return is_of_library and not any(each._parameters or each._buffers for _, each in modules_of(value))


def _is_code(value: Any) -> bool:
    return issubclass(type(value), type | FunctionType | MethodType | BuiltinFunctionType | partial | ModuleType)


def _is_number(value: Any) -> bool:
    return type(value) in SCALARS and isinstance(value, int | float | np.number) and type(value) is not bool


def _is_of_script(variable: Variable) -> bool:
    kind = class_of(variable.owner)
    return is_of_script(kind) or not is_followed(kind)
