"""Finds a copy of the weights that a script changes in its loop but has left out of ``state``, such as an EMA.

A restarted replica would begin it anew, and the run would end with a wrong one. To refuse the script is no way out: a
copy that changes only late, or that only serves to draw samples, would end a good run. So the state takes such a copy
in when it first changes. One that never does, such as DPO's reference model, does not travel.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial, reduce
from itertools import islice
from typing import Any

import torch
from torch import nn

from elastic_train.data import read_monitor
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.variables import Found, attributes_of, entries_of, is_container
from elastic_train.tensors.samples import is_plain_float, some_numbers, spread
from elastic_train.tensors.shards import local, reshard

_MOST_COPIES, _MOST_ENTRIES, _DEPTH = 16, 10_000, 3
_NUMBERS = (bool, int, float)
_Getter = Callable[[], Any]
"""Returns the tensor that is in a place by then."""


class WeightCopies:
    """A *copy* is a module, list, dict or tensor with the shape of a trained matrix in it. Ranks use this together."""

    def __init__(
        self, objects: Iterable[Found], model: nn.Module, carried: Iterable[torch.Tensor], group: ReplicaGroup
    ) -> None:
        """``carried`` are the tensors that travel anyway."""
        self._shapes = matrix_shapes(each for each in model.parameters() if each.requires_grad)
        self._carried = {_memory(each) for each in carried if is_plain_float(each)}
        self._group = group
        self.objects: dict[str, Any] = {}
        """What a state needs to carry each copy, and its counts, by the script's names."""
        self._watched: dict[str, tuple[Sequence[_Getter], bytes]] = {}
        """Those that have not changed, with their first numbers."""
        self._averages: dict[str, tuple[Sequence[_Getter], bytes]] = {}
        """Those that have, but never in a pass, with their numbers at the beginning of the last one."""
        self._counts: dict[str, list[str]] = {}
        copies: dict[str, tuple[Found, list[_Getter]]] = {}
        modules, covered = set(model.modules()), set[str]()
        for found in objects:
            is_part = found.owner is None and found.path.rpartition("[")[0] in covered
            if is_part and not isinstance(found.value, nn.Module):
                covered.add(found.path)
                continue
            # The script may have any object, such as a module that is not hashable.
            with suppress(Exception):
                if getters := self._getters(found, modules):
                    covered.add(found.path)
                    copies[found.path] = found, getters
        for found, getters in sorted(copies.values(), key=lambda each: _likeness(*each), reverse=True)[:_MOST_COPIES]:
            self._watch(found, spread(getters))
        self._is_idle = not group.any(bool(self.objects))

    def changed(self, only_averages: bool) -> dict[str, Any]:
        """Return the ``objects`` that have to travel."""
        names = [name for name in self.objects if name not in self._watched]
        if only_averages:
            names = [each for name in self._averages for each in (name, *self._counts[name])]
        objects = ((name, self.objects[name]) for name in names)
        return {name: value for name, value in objects if not isinstance(value, _Counts) or value.state_dict()}

    def take_in(self, name: str) -> None:
        if name in self._watched:
            self._averages[name] = self._watched.pop(name)

    def begin_pass(self) -> None:
        self._averages = {name: (getters, _look(getters)) for name, (getters, _) in self._averages.items()}

    def end_pass(self) -> None:
        """What a pass changes is no average. The script may well reset it after each batch."""
        self._averages = {name: each for name, each in self._averages.items() if _look(each[0]) == each[1]}

    def look(self) -> None:
        """Call it after the script's lines that follow a step."""
        own = [name for name, (getters, first) in self._watched.items() if _look(getters) != first]
        if self._is_idle or not self._group.any(bool(own)):
            return
        # A rank's shard of a copy may be empty.
        for name in "\n".join(self._group.gather_texts("\n".join(own))).split("\n"):
            if name in self._watched:
                self.take_in(name)
                note = f"the script changes `{name}`, so the run carries it as if it were in `state`"
                read_monitor.current().note(note)

    def release(self) -> None:
        """Let the script free them."""
        self.objects, self._watched, self._averages = {}, {}, {}

    def _watch(self, found: Found, getters: Sequence[_Getter]) -> None:
        self.objects[found.path] = found.value if found.owner is None else _Attribute(found)
        self._watched[found.path] = getters, _look(getters)
        owners = {} if found.owner is None else {found.path.rpartition(".")[0]: found.owner}
        owners |= {found.path: found.value} if isinstance(found.value, nn.Module) else {}
        self._counts[found.path] = []
        for path, owner in owners.items():
            attributes = attributes_of(owner)
            # An object with an optimizer is the script's trainer, whose counts and flags may be one replica's.
            if not any(issubclass(type(each), torch.optim.Optimizer) for each in list(attributes.values())):
                self.objects[f"{path}.*"] = _Counts(attributes)
                self._counts[found.path].append(f"{path}.*")

    def _getters(self, found: Found, of_model: set[nn.Module]) -> list[_Getter]:
        """Return one for each matrix."""
        key = found.attribute
        root = {key: found.value} if found.owner is None else attributes_of(found.owner)
        if isinstance(found.value, nn.Module):
            # Otherwise FSDP may show parameters that it has gathered, and will free.
            reshard(found.value)
            modules = [each for each in found.value.modules() if each not in of_model]
            root = {key: [*(dict(each._parameters) for each in modules), *(each._buffers for each in modules)]}
        return [
            partial(reduce, operator.getitem, (key, *keys), root)
            for keys, each in islice(_entries_in(root.get(key), _DEPTH), _MOST_ENTRIES)
            if _is_tensor(each) and each.shape in self._shapes and _memory(each) not in self._carried
        ]


class _Attribute:
    """Stands for a copy in an object's attribute, to which the script may assign another."""

    def __init__(self, found: Found) -> None:
        self._attributes, self._name = attributes_of(found.owner), found.attribute

    def state_dict(self) -> dict[str, Any]:
        return {self._name: self._attributes.get(self._name)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._attributes.update(state)


class _Counts:
    """The numbers beside a copy that have changed. An EMA may count its calls long before it first moves."""

    def __init__(self, attributes: dict[str, Any]) -> None:
        self._attributes = attributes
        self._first = self._numbers()

    def state_dict(self) -> dict[str, Any]:
        changed = (name for name, number in self._numbers().items() if number != self._first.get(name))
        return {name: self._attributes[name] for name in changed}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        plain = {name: first for name, first in self._first.items() if type(self._attributes.get(name)) in _NUMBERS}
        self._attributes.update({**plain, **state})

    def _numbers(self) -> dict[str, Any]:
        attributes = [(name, each) for name, each in list(self._attributes.items()) if name != "training"]
        plain = {name: each for name, each in attributes if type(each) in _NUMBERS}
        return plain | {name: each.item() for name, each in attributes if _is_count(each)}


def matrix_shapes(parameters: Iterable[torch.Tensor]) -> set[torch.Size]:
    """A tensor with the shape of a bias may well be a statistic of the batches."""
    return {each.shape for each in parameters if each.dim() > 1}


def _likeness(found: Found, getters: Iterable[_Getter]) -> tuple[int, bool]:
    """Data may have the shape of one matrix too, but hardly those of several."""
    return len({get().shape for get in getters}), isinstance(found.value, nn.Module)


def _is_tensor(value: Any) -> bool:
    return issubclass(type(value), torch.Tensor) and is_plain_float(value)


def _is_count(value: Any) -> bool:
    return (
        type(value) is torch.Tensor
        and not (value.is_nested or value.is_meta or value.requires_grad)
        and value.numel() == 1
    )


def _look(getters: Iterable[_Getter]) -> bytes:
    tensors = []
    for get in getters:
        with suppress(LookupError, TypeError):
            tensors.append(get())
    # FSDP and libraries that offload free the memory of a tensor that stays.
    return some_numbers(each for each in tensors if _is_tensor(each) and _memory(each))


def _memory(tensor: torch.Tensor) -> int:
    return local(tensor).untyped_storage().data_ptr()


def _entries_in(value: Any, depth: int) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield the value and all within it, each with the keys that lead to it."""
    yield (), value
    if not (depth and is_container(value)):
        return
    entries = entries_of(value, _MOST_ENTRIES + 1)
    for key, entry in entries if len(entries) <= _MOST_ENTRIES else ():
        # A list of tokens, say.
        if type(entry) in (*_NUMBERS, str) and not issubclass(type(value), dict):
            return
        yield from (((key, *keys), inner) for keys, inner in _entries_in(entry, depth - 1))
