"""The buffers of a script's model that have no mean, such as a queue and its pointer. They end as under DDP.

There each rank begins a step with the buffers of rank 0, and changes them by its own batches in turn. Here the passes
of each slot begin with the buffers of the last step. The replica that trains the first slot sends those that differ
afterwards, and all take them.

Only their values show all changes, since a write through ``.data`` leaves no other trace. So the small ones are
*watched*: each step compares them. Large ones *rest* until their version counter moves, and are else compared only in
a process's first steps, and then ever more rarely.

A buffer that is not persistent and changes its shape is a cache, such as a table of RoPE. Its module has noted its
size, so each replica keeps its own.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import torch

from elastic_train.config import ConfigError
from elastic_train.diloco.gradients.hooks import BufferChanges
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.replica.script.norm_statistics import Place
from elastic_train.replica.script.state_encoding import flat_copy, is_writable

NO_SLOT = -1
"""Of a pass that belongs to no step."""
_WATCHED_BYTES_ON_HOST, _WATCHED_BYTES_ON_ACCELERATOR = 1 << 20, 1 << 27
"""Of all buffers that are watched from the start. Comparing them takes about 0.2 ms."""
_FIRST_STEPS = 3

Values = dict[str, torch.Tensor | None]
_Key = TypeVar("_Key")
_joined: Callable[[list[torch.Tensor]], torch.Tensor] = torch._utils._flatten_dense_tensors
"""Of a single tensor it may return a view."""
_split_like: Callable[[torch.Tensor, list[torch.Tensor]], list[torch.Tensor]] = torch._utils._unflatten_dense_tensors


@dataclass
class _Buffer:
    place: Place
    is_persistent: bool
    shared: torch.Tensor | None
    """Its copy among the tensors that engines and checkpoints get. Only one of finite floats has that."""
    committed: torch.Tensor | None
    """As of the last commit."""
    start: torch.Tensor | None
    """Where a slot's passes begin: with the script's changes after that commit. Under DiLoCo it is ``shared``."""
    home: torch.Tensor | None
    """The script's own tensor. One that a pass puts in its place may be a view of anything, so it is not filled."""
    mark: object = None
    """Of a resting one: ``_mark_of`` when it was last compared."""

    @property
    def follows_shared(self) -> bool:
        return self.shared is not None and self.start is self.shared

    def is_cache_unlike(self, value: torch.Tensor | None) -> bool:
        live = self.place.live
        return not self.is_persistent and live is not None and (value is None or value.shape != live.shape)


class OtherBuffers:
    """Those of one rank. Implements ``hooks.LeadingBuffers``."""

    def __init__(self, places: Mapping[str, Place], shared: Mapping[str, torch.Tensor], device: torch.device) -> None:
        self._device = device
        self._watched: dict[str, _Buffer] = {}
        self._resting: dict[str, _Buffer] = {}
        room = _WATCHED_BYTES_ON_HOST if device.type == "cpu" else _WATCHED_BYTES_ON_ACCELERATOR
        sizes = {name: 0 if place.live is None else place.live.nbytes for name, place in places.items()}
        for name in sorted(places, key=sizes.__getitem__):
            place, live, room = places[name], places[name].live, room - sizes[name]
            if room >= 0 or live is None:
                kind, copy = self._watched, _copy(live)
            else:
                kind, copy = self._resting, shared[name] if name in shared else live.detach().to("cpu", copy=True)
            is_persistent = place.key not in place.module._non_persistent_buffers_set
            kind[name] = _Buffer(place, is_persistent, shared.get(name), copy, copy, live, _mark_of(live))
        self._steps = 0
        self._slot: int | None = None
        """Whose passes may have changed the buffers since they were those of ``start``."""
        self._ends: dict[int, Values] = {}
        """By slot: those that differed from the commit after its last pass."""
        self._uncommitted: list[str] | None = None
        """Those that differ from the commit now, if that is known."""
        self._unsent: set[str] = set()
        """Those that were loaded with the script's last changes, which the peers' commits lack."""
        self._are_changed_by_passes = False
        self._have_old_starts = False
        """Whether ``start`` is still to be copied, unless it is ``shared``. Steps that are made alone need none."""

    def __bool__(self) -> bool:
        return bool(self._watched or self._resting)

    def begin_pass(self, micro_batch: MicroBatch) -> None:
        """Let a pass go on from the one before it in its slot."""
        if micro_batch.number == 0 or micro_batch.slot != self._slot:
            self.begin_passes(micro_batch.slot)
        self._uncommitted = None

    def begin_passes(self, slot: int | None) -> None:
        """Undo the passes since the last step, before those of a slot. None: this replica makes the step alone."""
        if slot is not None:
            self._renew_starts()
        names = [name for name, buffer in self._watched.items() if buffer.follows_shared]
        if self._slot is not None:
            self._uncommitted = None
            self._end_passes(self._slot)
            names += self._differing({name: buffer.start for name, buffer in self._watched.items()})
        self._write({name: self._watched[name].start for name in names})
        self._slot, self._uncommitted = slot, None

    def wake(self, *, is_thorough: bool = False) -> str:
        """Watch each resting buffer that has changed. Return the name of one that may have done so steps ago."""
        late, is_early = "", self._steps < _FIRST_STEPS
        for name, buffer in list(self._resting.items()):
            mark, live = _mark_of(buffer.place.live), buffer.place.live
            if (is_early or is_thorough or mark != buffer.mark) and not _are_equal([live], [buffer.committed]):
                late = name if mark == buffer.mark and not is_early else late
                self._watch(name)
            buffer.mark = mark
        return late

    def keep(self) -> None:
        """Let the next passes begin with what the script has made of them since the step.

        Raises:
            ConfigError: one has changed unseen.
        """
        self.check(is_thorough=self._steps.bit_count() == 1)
        self._steps, self._slot, self._uncommitted = self._steps + 1, None, None
        for buffer in self._watched.values():
            buffer.home = buffer.place.live
        _copy_to_starts(list(self._watched.values()))
        self._have_old_starts = False

    def check(self, *, is_thorough: bool) -> None:
        """As ``wake``, but raise ConfigError for a change that the replicas may have missed."""
        if late := self.wake(is_thorough=is_thorough):
            raise ConfigError(
                f"the script has changed the large buffer {late} through .data or numpy, which the other replicas "
                "have not seen: change the buffer itself, under torch.no_grad()"
            )

    @torch.no_grad()
    def share(self) -> None:
        """After a step that this replica has made alone: put the buffers where DiLoCo averages them, if they fit."""
        self.wake(is_thorough=self._steps.bit_count() == 1)
        self._steps, self._slot, self._uncommitted = self._steps + 1, None, None
        copies = []
        for buffer in self._watched.values():
            live = buffer.home = buffer.place.live
            buffer.start = None
            if live is not None and buffer.shared is not None and _layout(live) == _layout(buffer.shared):
                buffer.start = buffer.shared
                copies.append((buffer.shared, live))
        _copy_into(copies)
        self._have_old_starts = True

    # -- for the engine of averaged gradients

    def changes(self, slot: int | None) -> BufferChanges:
        if self._slot is not None:
            self._end_passes(self._slot)
        values = {} if slot is None else self._ends[slot]
        return BufferChanges(self._are_changed_by_passes, _packed(values) if values else None)

    @torch.no_grad()
    def take(self, packed: torch.Tensor | None) -> None:
        values = {} if packed is None else _unpacked(packed)
        names = [*values, *self._find_uncommitted()]
        for name, value in values.items():
            buffer = self._watch(name)
            new = buffer.committed = self._placed(buffer, value)
            if buffer.shared is not None and new is not None and _layout(new) == _layout(buffer.shared):
                # The replicas would take a state that is not finite for a diverged one.
                buffer.shared.copy_(new.nan_to_num(0.0, 0.0, 0.0))
        self._write({name: self._watched[name].committed for name in names})
        for buffer in self._watched.values():
            buffer.start = buffer.committed
        self._slot, self._ends, self._uncommitted, self._unsent = None, {}, None, set()
        self._have_old_starts = False

    # -- for a joiner and a checkpoint

    def state_dict(self) -> dict[str, Any]:
        """Return what the shared copies lack. An export takes the persistent ones from ``buffers``."""
        self._renew_starts()
        buffers = self._watched | self._resting
        own = {name: each for name, each in buffers.items() if not each.follows_shared}
        return {
            "buffers": {name: buffer.start for name, buffer in own.items() if buffer.is_persistent},
            "not_persistent": {name: each.start for name, each in self._watched.items() if not each.is_persistent},
            "watched": sorted(self._watched),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Call it after the shared copies were loaded."""
        buffers, stored = self._watched | self._resting, state["buffers"] | state.get("not_persistent", {})
        for name in buffers.keys() & state.get("watched", ()):
            self._watch(name)
        for name, buffer in buffers.items():
            if name not in stored:
                buffer.committed = buffer.committed if buffer.shared is None else buffer.shared
            elif name in self._resting:
                buffer.committed = _copy(stored[name])
            else:
                buffer.committed = self._placed(buffer, stored[name])
            buffer.start = buffer.committed
        self._write({name: each.start for name, each in buffers.items() if each.is_persistent or name in self._watched})
        for buffer in self._resting.values():
            buffer.mark = _mark_of(buffer.place.live)
        self._slot, self._uncommitted = None, None
        self._unsent, self._have_old_starts = set(self._watched), False

    def _renew_starts(self) -> None:
        if self._have_old_starts:
            _copy_to_starts([buffer for buffer in self._watched.values() if not buffer.follows_shared])
            self._have_old_starts = False

    def _watch(self, name: str) -> _Buffer:
        if (buffer := self._resting.pop(name, None)) is not None:
            buffer.committed = buffer.start = self._placed(buffer, buffer.committed)
            self._watched[name], self._uncommitted = buffer, None
        return self._watched[name]

    def _placed(self, buffer: _Buffer, value: torch.Tensor | None) -> torch.Tensor | None:
        """Return a copy on the buffer's device."""
        device = self._device if buffer.home is None else buffer.home.device
        return None if value is None else value.to(device, copy=True)

    def _end_passes(self, slot: int) -> None:
        names = self._find_uncommitted()
        if names or self._are_changed_by_passes:
            # A pass may undo the script's change, as with a count that it resets. A joiner has only what was changed.
            by_passes = self._differing({name: buffer.start for name, buffer in self._watched.items()})
            names, self._are_changed_by_passes = [*names, *by_passes], self._are_changed_by_passes or bool(by_passes)
        self._ends[slot] = {name: _copy(self._watched[name].place.live) for name in {*names, *self._unsent}}

    def _find_uncommitted(self) -> list[str]:
        if self._uncommitted is None:
            for buffer in self._watched.values():
                if buffer.is_cache_unlike(buffer.committed):
                    buffer.committed = buffer.start = _copy(buffer.place.live)
            self._uncommitted = self._differing({name: buffer.committed for name, buffer in self._watched.items()})
        return self._uncommitted

    def _differing(self, values: Values) -> list[str]:
        """Return the names of the live buffers that are not these values. It waits for the device."""
        live = {name: self._watched[name].place.live for name in values}
        if _are_equal(list(live.values()), list(values.values())):
            return []
        return [name for name, value in values.items() if not _are_equal([live[name]], [value])]

    @torch.no_grad()
    def _write(self, values: Values) -> None:
        made: dict[int, tuple[torch.Tensor | None, torch.Tensor | None]] = {}
        """For each tensor that is replaced, its successor: two modules may have the same."""
        copies = []
        for name, value in values.items():
            buffer = self._watched.get(name) or self._resting[name]
            live, home = buffer.place.live, buffer.home
            if buffer.is_cache_unlike(value):
                continue
            if home is not None and value is not None and live is home and _layout(home) == _layout(value):
                if (home.is_contiguous() or is_writable(home)) and not home.is_inference():
                    copies.append((home.detach() if home.requires_grad else home, value))
                    continue
                if _are_equal([home], [value]):
                    continue
            new = made[id(live)][1] if live is not None and id(live) in made else self._placed(buffer, value)
            made[id(live)] = live, new
            buffer.home = buffer.place.module._buffers[buffer.place.key] = new
        _copy_into(copies)


def _copy(tensor: torch.Tensor | None) -> torch.Tensor | None:
    return None if tensor is None else tensor.detach().clone(memory_format=torch.contiguous_format)


def _copy_into(pairs: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> None:
    if pairs:
        torch._foreach_copy_([target for target, _ in pairs], [source for _, source in pairs])


@torch.no_grad()
def _copy_to_starts(buffers: Sequence[_Buffer]) -> None:
    """Make ``start`` a copy of each live buffer, with one kernel for all of a type."""
    for buffer in buffers:
        buffer.start = None
    for owners, lives in _by_kind((buffer, buffer.place.live) for buffer in buffers):
        copies = _split_like(_joined(lives), lives) if lives[1:] else [_copy(lives[0])]
        for buffer, copy in zip(owners, copies, strict=True):
            buffer.start = copy


def _by_kind(pairs: Iterable[tuple[_Key, torch.Tensor | None]]) -> Iterable[tuple[list[_Key], list[torch.Tensor]]]:
    """Return the keys and the tensors of each type and device."""
    groups: dict[object, tuple[list[_Key], list[torch.Tensor]]] = {}
    for key, tensor in pairs:
        if tensor is not None:
            keys, tensors = groups.setdefault((tensor.dtype, tensor.device), ([], []))
            keys.append(key)
            tensors.append(tensor)
    return groups.values()


def _layout(tensor: torch.Tensor | None) -> object:
    return None if tensor is None else (tensor.dtype, tensor.shape)


def _mark_of(tensor: torch.Tensor | None) -> object:
    """Return what changes with each write, but for one through ``.data`` or numpy."""
    return None if tensor is None else (id(tensor), tensor.data_ptr(), tensor.is_inference() or tensor._version)


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    # A single number is contiguous with any stride.
    return tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


@torch.no_grad()
def _are_equal(ours: list[torch.Tensor | None], theirs: list[torch.Tensor | None]) -> bool:
    """Compare the bits, so that NaN equals itself. It takes few kernels for any number of tensors."""
    if list(map(_layout, ours)) != list(map(_layout, theirs)):
        return False
    sides: tuple[list[torch.Tensor], list[torch.Tensor]] = [], []
    for others, tensors in _by_kind(zip(theirs, ours, strict=True)):
        device = tensors[0].device
        sides[0].append(_bytes(_joined(tensors)))
        sides[1].append(_bytes(_joined([each.to(device) for each in others if each is not None])))
    if not sides[0]:
        return True
    device = sides[0][-1].device
    one, other = (torch.cat([p.to(device) for p in side]) if side[1:] else side[0].to(device) for side in sides)
    # Words are eight times quicker.
    in_words = not any(number % 8 for each in (one, other) for number in (len(each), each.storage_offset()))
    return torch.equal(one.view(torch.int64), other.view(torch.int64)) if in_words else torch.equal(one, other)


def _packed(values: Values) -> torch.Tensor:
    """Return bytes on the host: the length of a header, that JSON with names, types and shapes, and the numbers."""
    layouts = {
        name: None if t is None else [str(t.dtype).removeprefix("torch."), t.shape] for name, t in values.items()
    }
    header = json.dumps(layouts).encode()
    start = torch.frombuffer(bytearray(len(header).to_bytes(8) + header), dtype=torch.uint8)
    return torch.cat([start, *(_bytes(tensor).cpu() for tensor in values.values() if tensor is not None)])


def _unpacked(packed: torch.Tensor) -> Values:
    at = 8 + int.from_bytes(packed[:8].numpy().tobytes())
    values: Values = {}
    for name, layout in json.loads(packed[8:at].numpy().tobytes()).items():
        values[name] = None
        if layout is not None:
            dtype, shape = getattr(torch, layout[0]), torch.Size(layout[1])
            start, at = at, at + shape.numel() * dtype.itemsize
            values[name] = flat_copy(packed[start:at]).view(dtype).view(shape)
    return values
