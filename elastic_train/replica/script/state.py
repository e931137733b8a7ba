"""What a script keeps beside its model and its optimizers' moments, as named tensors.

Peers and checkpoints carry tensors and nothing else. So the rest of the state becomes JSON (``state_encoding``), whose
bytes are one more tensor.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor

from elastic_train import runtime
from elastic_train.config import ConfigError
from elastic_train.data import read_monitor
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.remembered import Remembered
from elastic_train.replica.script.state_encoding import (
    MISSING,
    FirstValues,
    ValueDecoder,
    ValueEncoder,
    can_be_filled,
    flat_copy,
    has_state_dict,
)
from elastic_train.replica.script.weight_copies import WeightCopies
from elastic_train.tensors.hashes import hash_tensors
from elastic_train.tensors.samples import Numbers
from elastic_train.tensors.shards import StateMismatch, local

_JSON = "json"
_LEAST_JSON_BYTES = 1 << 10
_ENTRIES = "<entries>"
"""In the JSON: the names that the state began with, and the keys that ``entries`` has now."""
_COPY = "variable "
"""Begins the name of one of the ``WeightCopies``."""
_REMEMBERED = "remembered "
"""Likewise of a variable of ``Remembered``."""
_UNSEEN = "unseen "
"""Likewise of one of its ``UnseenChanges``."""
_TIME_PER_CHECK = 200
"""The training between two searches for problems takes this many times as long as a search."""


class StateEntry(NamedTuple):
    """One object of a state."""

    plain: str
    """All but its tensors and arrays."""
    numbers: list[Numbers]
    is_copy: bool


class ScriptState:
    """Implements ``model_tensors.OtherState``. ``copies`` names some of those, in place of all that have changed."""

    def __init__(
        self,
        objects: Mapping[str, Any],
        device: torch.device,
        group: ReplicaGroup,
        *,
        entries: dict[Any, Any] | None = None,
        stand_ins: Mapping[str, Any] = MappingProxyType({}),
        shared: Callable[[], Mapping[str, Any]] = dict,
        before_export: Callable[[], None] = lambda: None,
    ) -> None:
        """
        Args:
            objects: by their names in messages.
            device: gets the tensors that were on an accelerator, and that the script lacks.
            group: of the replica's ranks, whose states may differ.
            entries: the script's own dict of further objects, which it may change in its loop.
            stand_ins: for some keys of that, the object to carry instead, such as an empty dict.
            shared: returns the tensors and optimizers that the run carries itself, by name.
            before_export: completes the objects' state, where that is too slow for a mere check.

        Raises:
            ConfigError: an object is or has something that cannot be carried.
        """
        self._objects, self._entries = objects, {} if entries is None else entries
        self._stand_ins = stand_ins
        self._device = device
        self._shared = shared
        self._group = group
        self._copies: WeightCopies | None = None
        self._remembered = Remembered()
        self._before_export = before_export
        self._first_names = list(self._named())
        for name, value in self._named().items():
            if not can_be_filled(value):
                raise ConfigError(
                    f"{name} is a {type(value).__name__}, which a restarted replica cannot get: pass an object with "
                    "state_dict and load_state_dict, or keep the value in a further dict, as in "
                    "state={'best': {'loss': 9.0}}"
                )
        self._beginning = FirstValues()
        if problems := self._encode()[1].problems:
            raise ConfigError(problems[0])
        self._beginning.is_complete = True
        self._checked_at = runtime.monotonic()
        self._check_every = self._steps_to_check = 1

    def add_copies(self, copies: WeightCopies) -> None:
        """Carry each once it has changed, here or in a state that is loaded. Call it before the loop."""
        self._copies, self._beginning.is_complete = copies, False
        self._encode(copies.objects)
        self._beginning.is_complete = True

    def add_remembered(self, remembered: Remembered) -> None:
        """Carry those variables. Call it before the loop."""
        self._remembered, self._beginning.is_complete = remembered, False
        self._encode()
        for path, value in remembered.unseen.fillable():
            self._beginning.note(_UNSEEN + path, value)
        self._beginning.is_complete = True

    def tensors(self) -> dict[str, torch.Tensor]:
        """A checkpoint takes a name from any one rank. So what differs from rank 0's gets a name of its own."""
        tensors = self.own_tensors()
        if self._group.ranks == 1:
            return tensors
        rank, whole = self._group.rank, {name: t for name, t in tensors.items() if not isinstance(t, DTensor)}
        hashes = {name: hash_tensors({f"{name} {t.dtype} {t.shape}": t}) for name, t in whole.items()}
        first = set(self._group.broadcast(self._sized_as_first(list(hashes.values()))).wait())
        differing = {name for name in whole if hashes[name] not in first}
        return {_of_rank(rank, name) if name in differing else name: tensor for name, tensor in tensors.items()}

    def sharded_tensors(self) -> dict[str, torch.Tensor]:
        tensors = self._encode(self._copies.objects if self._copies else ())[1].tensors
        return {name: tensor for name, tensor in tensors.items() if isinstance(tensor, DTensor)}

    def own_tensors(self, copies: Iterable[str] | None = None) -> dict[str, torch.Tensor]:
        """Return this rank's live tensors by their paths, and the JSON."""
        self._before_export()
        self._remembered.unseen.search()
        content, encoder = self._encode(copies)
        text = json.dumps(content).encode()
        # A snapshot reuses its memory as long as the sizes stay.
        padded = text.ljust(max(_LEAST_JSON_BYTES, 1 << len(text).bit_length()))
        return {_JSON: torch.frombuffer(bytearray(padded), dtype=torch.uint8), **encoder.tensors}

    def find_problem(self) -> str:
        """Return why a part of the state cannot be carried any more; empty if all can. Call it after each step.

        All ranks must call this, and get the same answer. They search at the same steps, as a ``state_dict`` may run
        collectives.
        """
        self._steps_to_check -= 1
        if self._steps_to_check:
            return ""
        began = runtime.monotonic()
        problem = next(iter(self._encode()[1].problems), "")
        step_s = (began - self._checked_at) / self._check_every
        self._checked_at = runtime.monotonic()
        affordable = math.ceil(_TIME_PER_CHECK * (self._checked_at - began) / max(step_s, 1e-6))
        # The first steps take longer than the later ones, and one search may have been held up.
        every = max(1, min(affordable, 2 * self._check_every))
        every, problem = max(self._group.gather_int(every)), max(self._group.gather_texts(problem))
        self._check_every = self._steps_to_check = every
        return problem

    def entries(self, copies: Iterable[str] | None = None) -> dict[str, StateEntry]:
        """Return its objects by name, to compare them."""
        content, encoder = self._encode(copies)
        numbers = (encoder.tensors | encoder.arrays).items()
        return {
            name: StateEntry(
                json.dumps(encoded),
                [each for path, each in numbers if path == name or path.startswith(f"{name}[")],
                name.startswith(_COPY),
            )
            for name, encoded in content.items()
        }

    def plain_values(self) -> list[str]:
        """Return all but the tensors, of what the script itself has put into its state."""
        return [entry.plain for name, entry in self.entries(()).items() if not name.startswith((_REMEMBERED, _UNSEEN))]

    def export(self, copies: Iterable[str] | None = None) -> dict[str, torch.Tensor]:
        # As bytes, because a snapshot with an infinite number counts as damaged.
        return {name: flat_copy(local(each)).view(torch.uint8) for name, each in self.own_tensors(copies).items()}

    def load(self, tensors: Mapping[str, torch.Tensor], without: Container[str] = ()) -> None:
        def stored(name: str) -> torch.Tensor:
            own = _of_rank(self._group.rank, name)
            return tensors[own if own in tensors else name]

        content = json.loads(stored(_JSON).numpy().tobytes())
        first_names, keys = content.pop(_ENTRIES, None) or (list(content), list(self._entries))
        if differing := sorted(set(first_names) ^ set(self._first_names)):
            raise StateMismatch(f"only one of this script and the run so far has {' and '.join(differing)}")
        decoder = ValueDecoder(stored, self._shared(), self._device, self._remembered.unseen.names)

        def load(name: str, own: Any) -> Any:
            # Release 0.4 stored an object as its bare state.
            if has_state_dict(own) and content[name][:1] in (["dict"], ["OrderedDict"]):
                decoder.load_object(content[name], own, name)
                return own
            return decoder.load(content[name], own, name)

        def load_variable(name: str, own: Any) -> Any:
            return decoder.load_variable(content[name], own, name)

        present = self._entries | dict(self._stand_ins)
        loaded = {key: load(_entry_name(key), present.get(key, MISSING)) for key in keys}
        loaded |= {key: value for key, value in self._entries.items() if key in self._stand_ins}
        self._entries.clear()
        self._entries.update({key: value for key, value in loaded.items() if value is not MISSING})
        for name, own in self._objects.items():
            if name not in without:
                load(name, own)
        self._remembered.has_loaded = True
        for name in content:
            if name.startswith(_COPY) and name not in without:
                self._load_copy(name.removeprefix(_COPY), partial(load, name))
            elif name.startswith(_REMEMBERED):
                self._remembered.load(name.removeprefix(_REMEMBERED), partial(load_variable, name))
            elif name.startswith(_UNSEEN):
                self._remembered.unseen.load(name.removeprefix(_UNSEEN), partial(load_variable, name))

    def _load_copy(self, variable: str, load: Callable[[Any], Any]) -> None:
        note = read_monitor.current().note
        if self._copies is None or variable not in self._copies.objects:
            note(f"warning: the run has carried the script's `{variable}`, which is not there before the loop")
            return
        try:
            load(self._copies.objects[variable])
        except Exception as error:
            # A module loads what fits before it raises, as for a cache that only the peer's has.
            note(f"warning: the script's `{variable}` was not loaded whole ({error!r})")
        self._copies.note_loaded(variable)

    def _named(self) -> dict[str, Any]:
        entries = {_entry_name(key): self._stand_ins.get(key, value) for key, value in self._entries.items()}
        return entries | dict(self._objects)

    def _encode(self, copies: Iterable[str] | None = None) -> tuple[dict[str, Any], ValueEncoder]:
        encoder = ValueEncoder(self._beginning, self._shared(), self._remembered.unseen.names)
        content = {name: encoder.encode(value, name) for name, value in self._named().items()}
        keys = [key for key in self._entries if isinstance(key, str | int)]
        if len(keys) < len(self._entries):
            encoder.problems.append("a key of the state is no string: give each entry a name")
        problems = len(encoder.problems)
        if self._copies is not None:
            objects = self._copies.objects
            for name in dict.fromkeys(self._copies.travelling() if copies is None else copies):
                content[_COPY + name] = encoder.encode(objects[name], _COPY + name)
        # The script has not asked for a copy to be carried, so what else that holds must not end the run.
        del encoder.problems[problems:]
        # They come last, since a variable can be bound to what it shares with a copy, but not the reverse.
        content |= self._encode_variables(encoder, _REMEMBERED, self._remembered.values())
        content |= self._encode_variables(encoder, _UNSEEN, self._remembered.unseen.values())
        return {**content, _ENTRIES: [self._first_names, keys]}, encoder

    def _encode_variables(self, encoder: ValueEncoder, prefix: str, values: Mapping[str, Any]) -> dict[str, Any]:
        """Each travels whole or not at all, and is a problem only if the run cannot do without it."""
        content = {}
        for path, value in values.items():
            if (encoded := encoder.encode_variable(value, prefix + path)) is not MISSING:
                content[prefix + path] = encoded
            elif why := self._remembered.why_not_carried(path, encoder.problem_kind):
                encoder.problems.append(why)
        return content

    def _sized_as_first(self, values: list[int]) -> list[int]:
        """Return as many numbers as rank 0 has, for its broadcast."""
        count = self._group.broadcast_int(len(values))
        return [0] * count if self._group.rank else values


def _entry_name(key: object) -> str:
    return f"state[{key!r}]"


def _of_rank(rank: int, name: str) -> str:
    return f"rank {rank}/{name}"
