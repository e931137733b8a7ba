"""Notices copies of the weights that the run cannot carry, because a script makes them in its loop.

A restarted replica would begin them anew. But a loop makes many tensors with the shapes of the weights, and most serve
one step. Two kinds do not:

- An *average*, such as an EMA, shows by how it moves from step to step (``matrices.is_averaged``).
- A *kept* copy is still there after the next step. It is state if it has replaced an object of the script's ``state``,
  or a module that the script goes on to call, such as a target network. Any other may be what is left of a save or an
  evaluation, so that gets a warning.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import cache
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import nn

from elastic_train import runtime
from elastic_train.data import read_monitor
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.matrices import Matrices, is_averaged
from elastic_train.replica.script.variables import Found, TensorPlace, places_in
from elastic_train.tensors.samples import Numbers, is_plain_float, memory_of, sample, spread

_FIRST_STEPS = 4
_WATCHED_STEPS = 24
"""How long it waits for a tensor to move. An average may do so only at every tenth step."""
_TIME_PER_SEARCH = 200
"""The training between two searches takes this many times as long as a search."""
_MOST_TENSORS = 256
_REMEDY = (
    "which a restarted replica would not get: make it before the loop, and change it only in place, as by lerp_ or "
    "load_state_dict. The run then carries it, but a resume of this one begins it anew"
)


class _Matrix(NamedTuple):
    value: Numbers
    holder: Found | None
    """The copy that it is part of; None if it may as well be data."""


class _Seen(NamedTuple):
    value: weakref.ref[Numbers]
    numbers: torch.Tensor
    weights: list[torch.Tensor]
    """Samples of the matrices with its shape, at that time."""


class LostCopies:
    """A *search* looks at the script's objects after several steps in a row. Each rank times its own."""

    def __init__(
        self,
        model: nn.Module,
        matrices: Matrices,
        objects: Callable[[], Iterable[Found]],
        carried: Callable[[], Iterable[Numbers]],
        group: ReplicaGroup,
    ) -> None:
        """``objects`` returns what the script has by now, and ``carried`` what a restarted replica would get."""
        self._matrices, self._objects, self._carried, self._group = matrices, objects, carried, group
        self._first_memory: set[int] = set()
        self._first_holders: dict[str, bool] = {}
        """By path: whether the script's state has the copy that was there before the loop."""
        self._model = model
        self._watching_calls = ExitStack()
        self._uncalled: set[str] = set()
        self._seen: dict[str, _Seen] = {}
        """By path: those of the running search that have not moved yet."""
        self._steps = self._steps_of_search = 0
        self._search_s = self._next_at = 0.0
        self.problem = ""
        """Why the run cannot go on; empty if it can."""

    def note_beginning(self, objects: Iterable[Found], in_state: Iterable[Any]) -> None:
        """Take all of the script's objects before the loop."""
        declared = set(map(id, in_state))
        for found, places in self._with_places(objects):
            self._first_memory.update(memory_of(place.value) for place in places)
            if _is_copy(found, places):
                self._first_holders[found.path] = id(found.value) in declared

    def look(self) -> None:
        """All ranks call it after the script's lines that follow a step."""
        self.stop_watching_calls()
        averages, kept = self._search()
        # A `state_dict` may run collectives.
        if not self._group.any(bool(averages or kept)):
            return
        carried = list(filter(is_plain_float, self._carried()))
        holders = {holder.path: holder.value for value, holder in kept if holder and not _is_among(value, carried)}
        for path, holder in holders.items():
            self._judge_kept(path, holder)
        if lost := [path for path, value in averages.items() if not _is_among(value, carried)]:
            self.problem = f"the script keeps an average of the weights in `{min(lost)}`, {_REMEDY}"

    def stop_watching_calls(self) -> None:
        self._watching_calls.close()
        while self._uncalled:
            _warn_of(self._uncalled.pop())

    def _judge_kept(self, path: str, holder: Any) -> None:
        def refuse(*_: object) -> None:
            self.problem = f"the script assigns another copy of the weights to `{path}`, {_REMEDY}"
            self._uncalled.discard(path)

        if self._first_holders.get(path):
            refuse()
        elif path in self._first_holders and isinstance(holder, nn.Module):
            self._uncalled.add(path)
            for module in holder.modules():
                self._watching_calls.enter_context(module.register_forward_pre_hook(refuse))
        else:
            _warn_of(path)

    def _search(self) -> tuple[dict[str, Numbers], list[_Matrix]]:
        """Return the averages that have moved in this step, by path, and the parts of kept copies."""
        self._steps += 1
        began, before = runtime.monotonic(), self._seen
        is_new = not before or self._steps <= _FIRST_STEPS
        if not before and began < self._next_at and self._steps > _FIRST_STEPS:
            return {}, []
        weights, averages, kept = cache(self._matrices.samples), {}, []
        self._seen = {}
        for path, matrix in self._find().items():
            if not (is_new or path in before):
                continue
            value, old = matrix.value, before.get(path)
            new = _Seen(weakref.ref(value), sample(value), weights(value.shape))
            has_moved = old is not None and not torch.equal(old.numbers, new.numbers)
            if is_new or not has_moved:
                self._seen[path] = new
            if old is None:
                continue
            # The script may update an average before its pass, as MoCo does.
            if has_moved and is_averaged(old.numbers, new.numbers, old.weights + new.weights):
                averages[path] = value
            is_kept = old.value() is value and not has_moved and memory_of(value) not in self._first_memory
            # To compare it with the state once in a search is enough.
            if is_kept and matrix.holder and not self._steps_of_search:
                kept.append(matrix)
        self._plan(is_new, runtime.monotonic() - began)
        return averages, kept

    def _plan(self, is_new: bool, took_s: float) -> None:
        self._steps_of_search = 0 if is_new else self._steps_of_search + 1
        self._search_s = took_s + (0.0 if is_new else self._search_s)
        self._next_at = runtime.monotonic() + _TIME_PER_SEARCH * self._search_s
        if self._steps_of_search >= _WATCHED_STEPS:
            self._seen = {}

    def _find(self) -> dict[str, _Matrix]:
        matrices: dict[str, _Matrix] = {}
        for found, places in self._with_places(self._objects()):
            holder = found if _is_copy(found, places) else None
            for place in spread(places):
                matrices.setdefault(place.path, _Matrix(place.value, holder))
        return dict(islice(matrices.items(), _MOST_TENSORS))

    def _with_places(self, objects: Iterable[Found]) -> Iterator[tuple[Found, list[TensorPlace]]]:
        # FSDP may show parameters that it has gathered.
        own = set(map(id, [*self._model.parameters(), *self._model.buffers()]))
        for found in objects:
            yield found, [at for at in places_in(found) if id(at.value) not in own and self._matrices.fit(at.value)]


def _warn_of(path: str) -> None:
    text = f"warning: a restarted replica lacks `{path}`: keep it in `state` if later lines need it"
    read_monitor.current().note(text, f"lacks {path.partition('[')[0]}")


def _is_copy(found: Found, places: list[TensorPlace]) -> bool:
    """Data may have the shape of one matrix too, but hardly those of several."""
    return len({place.value.shape for place in places}) > (0 if isinstance(found.value, nn.Module) else 1)


def _is_among(value: Numbers, carried: Iterable[Numbers]) -> bool:
    """A ``state_dict`` may return copies, also of another type."""
    numbers, alike = sample(value), (each for each in carried if each.shape == value.shape)
    return any(
        memory_of(each) == memory_of(value) or (own := sample(each)).equal(numbers.to(own.dtype)) for each in alike
    )
