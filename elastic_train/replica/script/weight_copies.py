"""Finds a copy of the weights that a script changes in its loop but has left out of ``state``, such as an EMA.

A restarted replica would begin it anew, and the run would end with a wrong one. To refuse the script is no way out: a
copy that changes only late, or that only serves to draw samples, would end a good run. So the state takes such a copy
in when it first changes. One that never does, such as DPO's reference model, does not travel.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from elastic_train.data import read_monitor
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.counts import Counts, counts_beside
from elastic_train.replica.script.matrices import Matrices
from elastic_train.replica.script.variables import Found, TensorPlace, attributes_of, places_in
from elastic_train.tensors.samples import Numbers, is_plain_float, memory_of, some_numbers, spread
from elastic_train.tensors.shards import reshard

_MOST_COPIES = 16


@dataclass
class Copy:
    """A module of the script beside its model, or a list, dict or tensor with the shape of a trained matrix in it."""

    objects: dict[str, Any]
    """What a state needs to carry it and its counts, by the script's names."""
    watched: Sequence[TensorPlace]
    size: int
    """The bytes of its tensors."""
    numbers: bytes = b""
    """Some of them, when the script last had its turn after a step."""
    has_changed: bool = False

    def needs(self, value: Any) -> bool:
        """Return whether one of its ``objects`` must travel. Its own counts may change long before it does."""
        if isinstance(value, Counts):
            return (self.has_changed or value.only is None) and bool(value.state_dict())
        return self.has_changed

    def look(self) -> bytes:
        return some_numbers(filter(is_plain_float, (place.present() for place in self.watched)))


class WeightCopies:
    """All ranks of a replica make it together."""

    def __init__(
        self, objects: Iterable[Found], matrices: Matrices, carried: Iterable[Numbers], group: ReplicaGroup
    ) -> None:
        """``carried`` travel anyway, as the model's own tensors do."""
        self._group = group
        taken = {memory_of(each) for each in carried if is_plain_float(each)} - {0}
        candidates: list[tuple[Found, list[TensorPlace]]] = []
        covered: set[str] = set()
        for found in objects:
            is_module = isinstance(found.value, nn.Module)
            if found.owner is None and found.path.rpartition("[")[0] in covered and not is_module:
                covered.add(found.path)
            elif not isinstance(found.owner, torch.Tensor) and (places := _matrices_of(found, matrices, taken)):
                covered.add(found.path)
                candidates.append((found, places))
        candidates.sort(key=lambda each: _likeness(each[0], each[1], matrices), reverse=True)
        self._copies = {found.path: _copy_of(found, places) for found, places in candidates[:_MOST_COPIES]}
        modules = (found.value for found, _ in candidates if isinstance(found.value, nn.Module))
        self._modules = [(weakref.ref(each), _parts_of(each)) for each in modules]
        self._is_idle = not group.any(bool(self._copies))

    @property
    def objects(self) -> dict[str, Any]:
        return {name: value for copy in self._copies.values() for name, value in copy.objects.items()}

    def present(self) -> list[Any]:
        """Return the script's objects that it looks after: those that travel, and the modules that it began with.

        FSDP may leave such a module with gathered parameters, which would pass for a new copy.
        """
        objects = map(self.objects.get, self.travelling())
        modules = [
            module for first, parts in self._modules if (module := first()) is not None and _parts_of(module) == parts
        ]
        return [*modules, *map(_present, objects)]

    def all_present(self) -> list[Any]:
        """Return the copies themselves, whether they have changed or not."""
        return [_present(copy.objects[name]) for name, copy in self._copies.items()]

    def travelling(self) -> list[str]:
        """Return the names of the ``objects`` that a peer or a checkpoint must get."""
        return [name for copy in self._copies.values() for name, value in copy.objects.items() if copy.needs(value)]

    def left_alone_by_pass(self) -> list[Copy]:
        """Call it in ``run.step``. What a pass works on is no average, and the script may well reset it afterwards."""
        return [copy for copy in self._copies.values() if copy.look() == copy.numbers]

    def note_loaded(self, name: str) -> None:
        if copy := self._copies.get(name):
            copy.has_changed, copy.numbers = True, copy.look()

    def look(self) -> None:
        """All ranks call it after the script's lines that follow a step."""
        if self._is_idle:
            return
        new = []
        for name, copy in self._copies.items():
            before, copy.numbers = copy.numbers, copy.look()
            new += [name] if copy.numbers != before and not copy.has_changed else []
        # A rank's shard of a copy may be empty.
        for name in sorted(self._group.gather_names(new)):
            if name in self._copies and not self._copies[name].has_changed:
                self._copies[name].has_changed = True
                objects = self._copies[name].objects.values()
                counts = {f"`{count}`" for each in objects if isinstance(each, Counts) for count in each.only or ()}
                note = f"the script changes `{name}`, so the run carries it as if it were in `state`"
                note += f", and with it {', '.join(sorted(counts))}" if counts else ""
                read_monitor.current().note(note)

    def release(self) -> None:
        """Let the script free them."""
        self._copies = {}


class _Attribute:
    """Stands for a copy in an object's attribute, to which the script may assign another."""

    def __init__(self, found: Found) -> None:
        self._attributes, self._name = attributes_of(found.owner), found.attribute

    def present(self) -> Any:
        return self._attributes.get(self._name)

    def state_dict(self) -> dict[str, Any]:
        return {self._name: self.present()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._attributes.update(state)


def _present(value: Any) -> Any:
    return value.present() if isinstance(value, _Attribute) else value


def _matrices_of(found: Found, matrices: Matrices, taken: set[int]) -> list[TensorPlace]:
    """Return those with the shapes of trained ones. Of a module without any, as a critic may be, all parameters."""
    # The script may have any object, such as a module that is not hashable.
    with suppress(Exception):
        if isinstance(found.value, nn.Module):
            # Otherwise FSDP may show parameters that it has gathered, and will free.
            reshard(found.value)
        own = [each for each in places_in(found) if is_plain_float(each.value) and memory_of(each.value) not in taken]
        parameters = [
            each for each in own if isinstance(each.value, nn.Parameter) and isinstance(found.value, nn.Module)
        ]
        return [each for each in own if matrices.fit(each.value)] or parameters
    return []


def _parts_of(module: nn.Module) -> list[int]:
    return list(map(id, module.modules()))


def _likeness(found: Found, places: Iterable[TensorPlace], matrices: Matrices) -> tuple[int, bool]:
    """Data may have the shape of one matrix too, but hardly those of several."""
    return len({each.value.shape for each in places if matrices.fit(each.value)}), isinstance(found.value, nn.Module)


def _copy_of(found: Found, places: Sequence[TensorPlace]) -> Copy:
    objects = {found.path: found.value if found.owner is None else _Attribute(found)}
    objects |= counts_beside(found)
    # Without their first values, which the script may replace.
    watched = [place._replace(value=None) for place in spread(places)]
    copy = Copy(objects, watched, sum(map(_size_of, places_in(found))))
    copy.numbers = copy.look()
    return copy


def _size_of(place: TensorPlace) -> int:
    return int(place.value.nbytes) if is_plain_float(place.value) else 0
