"""Notices copies of the weights that the run cannot carry, because a script makes them in its loop.

A restarted replica would lack them. A loop makes many such tensors, as for a save or an evaluation, and most just stay
in their variables. So only those count that the script may still read, in a later step or after its loop.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from io import BytesIO
from itertools import islice
from typing import NamedTuple

from torch import nn

from elastic_train import runtime
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.liveness import is_attribute_live, is_variable_live
from elastic_train.replica.script.matrices import Matrices, is_near
from elastic_train.replica.script.running_source import keep_sources
from elastic_train.replica.script.variables import Found, TensorPlace, class_of, places_in
from elastic_train.tensors.samples import Numbers, is_plain_float, memory_of, sample, some_numbers, spread

_TIME_PER_SEARCH = 200
"""The training takes this many times as long as the searches in it."""
_FREE_S = 0.25
"""What the first searches may take beyond that, so that most slips show within the first steps."""
_MOST_TENSORS = 256
_HEAD_BYTES, _MARKS_OF_TENSORS = 1 << 12, (b"torch._utils", b"data_offsets")
"""What the beginning of a pickle and of safetensors has."""
_REMEDY = (
    "which a restarted replica would lack: if they serve only one step, `del` them after their use. Otherwise make "
    "them before the loop and change them in place, or keep them in a dict in `state`, and start a new run"
)


class _Name(NamedTuple):
    """What a script has assigned a copy to: a variable or an attribute, or an entry of that."""

    found: Found
    key: str

    @property
    def path(self) -> str:
        return self.found.path + self.key

    def is_live(self) -> bool:
        found = self.found
        if found.outer and found.attribute:
            kind = class_of(found.outer.value)
            return is_attribute_live(found.attribute, self.key, found.outer.path.rpartition(".")[2], kind)
        function, _, name = found.path.rpartition("().")
        return is_variable_live(name, self.key, function, is_in_closure=found.outer is not None)


_Suspect = tuple[_Name, "Numbers | None"]
"""With one of its matrices; None for tensors that were saved as bytes."""


class LostCopies:
    """A *search* looks at the script's objects after a step. Each rank times its own."""

    def __init__(
        self,
        matrices: Matrices,
        objects: Callable[[Container[str]], Sequence[Found]],
        own: Callable[[], Iterable[object]],
        carried: Callable[[], Iterable[Numbers]],
        group: ReplicaGroup,
    ) -> None:
        """
        Args:
            objects: returns what the script has by now, without what it reaches only by the given paths.
            own: returns the tensors of the model and the optimizers.
            carried: returns what else a restarted replica would get.
        """
        self._matrices, self._objects, self._own, self._carried = matrices, objects, own, carried
        self._group = group
        self._first_objects: set[int] = set()
        self._first_memory: set[int] = set()
        self._first_numbers: set[bytes] = set()
        """A script may move a reference to the host and back."""
        self._first_saves: set[tuple[str, int]] = set()
        self._is_live: dict[str, bool] = {}
        self._numbers: dict[str, bytes] = {}
        """By path: the samples of the last search."""
        self._next_at = 0.0
        self.problem = ""
        """Why the run cannot go on; empty if it can."""

    def note_beginning(self, objects: Sequence[Found]) -> None:
        """Take all of the script's objects before the loop."""
        keep_sources()
        for found, places in self._with_places(objects):
            self._first_objects.add(id(found.value))
            self._first_memory.update(memory_of(place.value) for place in places)
            self._numbers |= {
                each.path: some_numbers([self._matrices.sample_of(each.value)]) for each in spread(places)
            }
        self._first_numbers = set(self._numbers.values())
        self._first_saves = {(found.path, digest) for found, digest in _saves_in(objects, self._matrices.numbers)}
        self._next_at = runtime.monotonic() - _TIME_PER_SEARCH * _FREE_S

    def look(self, *, is_due: bool = False) -> None:
        """All ranks call it after the script's lines that follow a step."""
        suspects = self._search() if is_due or runtime.monotonic() >= self._next_at else []
        # A `state_dict` may run collectives.
        if self._group.any(bool(suspects)):
            with self._timed() if suspects else nullcontext():
                carried = list(filter(is_plain_float, self._carried()))
                lost = [name.path for name, value in suspects if value is None or not _is_among(value, carried)]
            # Only rank 0 can end the loop.
            if names := self._group.gather_names(lost):
                self.problem = f"the script's loop keeps tensors like the weights in `{min(names)}`, {_REMEDY}"

    def _search(self) -> list[_Suspect]:
        """Return the live ones of ``_suspects``."""
        while True:
            with self._timed():
                suspects, numbers = self._suspects()
            # Untimed, as each name is looked up only once.
            for name, _ in suspects:
                if name.path not in self._is_live:
                    self._is_live[name.path] = name.is_live()
            # Otherwise the object of a dead name may have another, by which it is found now.
            if all(self._is_live[name.path] for name, _ in suspects):
                self._numbers = numbers
                return suspects

    def _suspects(self) -> tuple[list[_Suspect], dict[str, bytes]]:
        """Return the new matrices that are near the weights or change like them, and the samples of all by path."""
        weights, samples = cache(self._matrices.samples), {}
        dead = {path for path, is_live in self._is_live.items() if not is_live}
        objects = self._objects(dead)
        saves = (
            found
            for found, digest in _saves_in(objects, self._matrices.numbers)
            if (found.path, digest) not in self._first_saves
        )
        suspects: list[_Suspect] = [(self._name_of(found, found.path), None) for found in saves]
        for found, place, is_of_several in islice(self._matrices_in(objects), _MOST_TENSORS):
            name, path = self._name_of(found, place.path), place.path
            numbers = self._matrices.sample_of(place.value)
            samples[path] = some_numbers([numbers])
            has_changed = samples[path] != self._numbers.get(path, samples[path])
            has_new_memory = memory_of(place.value) not in self._first_memory
            is_new = (has_changed or has_new_memory) and samples[path] not in self._first_numbers
            is_suspect = (has_changed and is_of_several) or (is_new and is_near(numbers, weights(place.value.shape)))
            if is_suspect:
                suspects.append((name, place.value))
        return [each for each in suspects if each[0].path not in dead], samples

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began = runtime.monotonic()
        yield
        self._next_at += _TIME_PER_SEARCH * (runtime.monotonic() - began)

    def _name_of(self, found: Found, path: str) -> _Name:
        """Return the first on the way to a tensor that has another object than before the loop, or else the last."""
        way = found.way()
        first_new = next((each for each in way if id(each.value) not in self._first_objects), found)
        named = next(each for each in reversed(way[: len(first_new.way())]) if not each.is_entry)
        rest = path[len(named.path) :]
        is_entry = id(named.value) in self._first_objects and rest.startswith("['")
        return _Name(named, rest[: rest.index("]") + 1] if is_entry else "")

    def _matrices_in(self, objects: Iterable[Found]) -> Iterator[tuple[Found, TensorPlace, bool]]:
        """Yield a few of each object, and whether it has several shapes. Data may have one of them too."""
        for found, places in self._with_places(objects):
            is_of_several = isinstance(found.value, nn.Module) or len({each.value.shape for each in places}) > 1
            yield from ((found, place, is_of_several) for place in spread(places))

    def _with_places(self, objects: Iterable[Found]) -> Iterator[tuple[Found, list[TensorPlace]]]:
        own = {memory_of(each) for each in self._own() if isinstance(each, Numbers) and is_plain_float(each)}
        for found in objects:
            fitting = (each for each in places_in(found) if self._matrices.fit(each.value) and each.value.itemsize > 1)
            yield found, [each for each in fitting if memory_of(each.value) not in own]


def _saves_in(objects: Iterable[Found], least_bytes: int) -> Iterator[tuple[Found, int]]:
    """Yield the bytes into which tensors were saved, each with a hash of some."""
    for found in objects:
        # A closed one raises.
        with suppress(ValueError):
            content = found.value.getvalue() if type(found.value) is BytesIO else found.value
            is_long = type(content) in (bytes, bytearray) and len(content) >= least_bytes
            if is_long and any(each in content[:_HEAD_BYTES] for each in _MARKS_OF_TENSORS):
                yield found, zlib.crc32(content[:: 1 + len(content) // _HEAD_BYTES])


def _is_among(value: Numbers, carried: Iterable[Numbers]) -> bool:
    """A ``state_dict`` may return copies, also of another type."""
    numbers = sample(value)
    return any(
        memory_of(each) == memory_of(value)
        or (each.shape == value.shape and (own := sample(each)).equal(numbers.to(own.dtype)))
        for each in carried
    )
