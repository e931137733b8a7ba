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
from typing import Any

import torch
from torch import nn

from elastic_train.data import read_monitor
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.variables import Found, attributes_of, entries_of
from elastic_train.tensors.shards import local, reshard

_WATCHED_TENSORS, _WATCHED_NUMBERS = 8, 64
_MOST_COPIES, _MOST_ENTRIES, _DEPTH = 16, 10_000, 3
_Getter = Callable[[], Any]


class WeightCopies:
    """A *copy* is a module, list, dict or tensor with the shape of a trained matrix in it. Ranks use this together."""

    def __init__(
        self, objects: Sequence[Found], model: nn.Module, carried: Iterable[torch.Tensor], group: ReplicaGroup
    ) -> None:
        """``carried`` are the tensors that travel anyway."""
        self._shapes = matrix_shapes(each for each in model.parameters() if each.requires_grad)
        self._carried = {_memory(each) for each in carried if is_plain_float(each)}
        self._group = group
        self.objects: dict[str, Any] = {}
        """By the script's name for each copy: what a state needs to carry it."""
        self._watched: dict[str, tuple[Sequence[_Getter], bytes]] = {}
        for found in objects:
            is_part = any(found.path.startswith(f"{name}[") for name in self.objects)
            if len(self.objects) < _MOST_COPIES and not is_part and (getters := spread(list(self._getters(found)))):
                self.objects[found.path] = found.value if found.owner is None else _Attribute(found)
                self._watched[found.path] = getters, _look(getters)
        self._is_idle = not group.any(bool(self.objects))

    @property
    def changed(self) -> dict[str, Any]:
        """The ``objects`` that have to travel."""
        return {name: value for name, value in self.objects.items() if name not in self._watched}

    def take_in(self, name: str) -> None:
        self._watched.pop(name, None)

    def look(self) -> None:
        """Call it whenever the script asks for a batch."""
        if self._is_idle:
            return
        own = [name for name, (getters, first) in self._watched.items() if _look(getters) != first]
        # A rank's shard of a copy may be empty.
        for name in "\n".join(self._group.gather_texts("\n".join(own))).split("\n"):
            if name in self._watched:
                self.take_in(name)
                note = f"the script changes `{name}`, so the run carries it as if it were in `state`"
                read_monitor.current().note(note)

    def _getters(self, found: Found) -> Iterator[_Getter]:
        """Yield a function for each matrix, which returns the tensor that is in its place by then."""
        key = found.attribute
        root = {key: found.value} if found.owner is None else attributes_of(found.owner)
        if issubclass(type(found.value), nn.Module):
            # Otherwise FSDP may show parameters that it has gathered, and will free.
            reshard(found.value)
            root = {key: list(found.value.parameters())}
        for keys, tensor in _tensors_in(root[key], _DEPTH):
            if tensor.shape in self._shapes and is_plain_float(tensor) and _memory(tensor) not in self._carried:
                yield partial(reduce, operator.getitem, (key, *keys), root)


class _Attribute:
    """Stands for a copy in an object's attribute. The numbers beside it that change, as a count, belong to it."""

    def __init__(self, found: Found) -> None:
        self._attributes, self._name = attributes_of(found.owner), found.attribute
        self._first_numbers = self._numbers()

    def state_dict(self) -> dict[str, Any]:
        numbers = {name: value for name, value in self._numbers().items() if value != self._first_numbers.get(name)}
        return {self._name: self._attributes.get(self._name), **numbers}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._attributes.update({**self._first_numbers, **state})

    def _numbers(self) -> dict[str, Any]:
        return {name: value for name, value in self._attributes.items() if type(value) in (bool, int, float)}


def matrix_shapes(parameters: Iterable[torch.Tensor]) -> set[torch.Size]:
    """A tensor with the shape of a bias may well be a statistic of the batches."""
    return {each.shape for each in parameters if each.dim() > 1}


def is_plain_float(tensor: torch.Tensor) -> bool:
    shard = local(tensor)
    is_dense = type(shard) in (torch.Tensor, nn.Parameter) and shard.layout == torch.strided and not shard.is_nested
    return is_dense and shard.is_floating_point() and not shard.is_meta


def spread(values: Sequence[Any]) -> Sequence[Any]:
    """Return a few of them. The last is one, since a model's first layers may be frozen."""
    return values[:: -(1 + len(values) // _WATCHED_TENSORS)]


def some_numbers(tensors: Iterable[torch.Tensor]) -> bytes:
    """Return enough of their values to show an update, at any size. Neither a move nor a wider type changes them."""
    flat = (local(tensor.detach()).reshape(-1) for tensor in tensors)
    return b"".join(each[:: 1 + len(each) // _WATCHED_NUMBERS].cpu().double().numpy().tobytes() for each in flat)


def _look(getters: Iterable[_Getter]) -> bytes:
    tensors = []
    for get in getters:
        with suppress(LookupError, TypeError):
            tensors.append(get())
    # FSDP and offloading libraries shrink the memory of a tensor that stays.
    plain = (each for each in tensors if isinstance(each, torch.Tensor) and is_plain_float(each))
    return some_numbers(each for each in plain if _memory(each))


def _memory(tensor: torch.Tensor) -> int:
    return local(tensor).untyped_storage().data_ptr()


def _tensors_in(value: Any, depth: int) -> Iterator[tuple[tuple[Any, ...], torch.Tensor]]:
    """Yield each with the keys that lead to it."""
    if issubclass(type(value), torch.Tensor):
        yield (), value
    elif depth and issubclass(type(value), dict | list | tuple) and len(value) <= _MOST_ENTRIES:
        for key, entry in entries_of(value):
            # A list of tokens or texts.
            if type(entry) in (int, float, str) and not isinstance(value, dict):
                return
            yield from (((key, *keys), tensor) for keys, tensor in _tensors_in(entry, depth - 1))
