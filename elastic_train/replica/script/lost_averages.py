"""Notices an average of the weights that the run cannot carry, such as an EMA that a script first makes in its loop.

A restarted replica would begin it anew, and has no object to load it into. A loop makes many tensors with the shapes of
the weights, and most last for one batch. So the run goes by how one moves from step to step (``matrices.is_averaged``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from itertools import islice
from typing import NamedTuple

import torch

from elastic_train import runtime
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.matrices import Matrices, is_averaged
from elastic_train.replica.script.variables import Found, places_in
from elastic_train.tensors.samples import Numbers, is_plain_float, memory_of, sample, spread

_FIRST_STEPS = 4
_WATCHED_STEPS = 24
"""How long it waits for a tensor to move. An average may do so only at every tenth step."""
_TIME_PER_SEARCH = 200
"""The training between two searches takes this many times as long as a search."""
_MOST_TENSORS = 256


class _Seen(NamedTuple):
    numbers: torch.Tensor
    weights: list[torch.Tensor]
    """Samples of the matrices with its shape, at that time."""


class LostAverages:
    """A *search* looks at the script's objects after several steps in a row. Each rank times its own."""

    def __init__(
        self,
        matrices: Matrices,
        objects: Callable[[], Iterable[Found]],
        carried: Callable[[], Iterable[Numbers]],
        group: ReplicaGroup,
    ) -> None:
        """``objects`` returns what the script has by now, and ``carried`` what a restarted replica would get."""
        self._matrices, self._objects, self._carried, self._group = matrices, objects, carried, group
        self._seen: dict[str, _Seen] = {}
        """By path: those of the running search that have not moved yet."""
        self._steps = self._steps_of_search = 0
        self._search_s = self._next_at = 0.0
        self.problem = ""
        """Why the run cannot go on; empty if it can."""

    def look(self) -> None:
        """All ranks call it after the script's lines that follow a step."""
        averages = self._search()
        # A `state_dict` may run collectives.
        if not self._group.any(bool(averages)):
            return
        carried = list(filter(is_plain_float, self._carried()))
        if lost := [path for path, value in averages.items() if not _is_among(value, carried)]:
            self.problem = (
                f"the script keeps an average of the weights in `{min(lost)}`, which a restarted replica would begin "
                "anew: make a module, list or dict for it before the loop, and update that in place"
            )

    def _search(self) -> dict[str, Numbers]:
        """Return the averages that have moved in this step, by path."""
        self._steps += 1
        began = runtime.monotonic()
        if not self._seen and began < self._next_at and self._steps > _FIRST_STEPS:
            return {}
        weights, before = cache(self._matrices.samples), self._seen
        values = self._values()
        is_new = not before or self._steps <= _FIRST_STEPS
        now = {at: _Seen(sample(each), weights(each.shape)) for at, each in values.items() if is_new or at in before}
        moved = {at for at in now if at in before and not torch.equal(now[at].numbers, before[at].numbers)}
        # The script may update one before its pass, as MoCo does.
        pairs = ((at, before[at], now[at]) for at in moved)
        averages = [at for at, old, new in pairs if is_averaged(old.numbers, new.numbers, old.weights + new.weights)]
        self._steps_of_search = 0 if is_new else self._steps_of_search + 1
        self._seen = {at: each for at, each in now.items() if is_new or at not in moved}
        self._search_s = (0.0 if is_new else self._search_s) + runtime.monotonic() - began
        self._next_at = runtime.monotonic() + _TIME_PER_SEARCH * self._search_s
        if self._steps_of_search >= _WATCHED_STEPS:
            self._seen = {}
        return {at: values[at] for at in averages}

    def _values(self) -> dict[str, Numbers]:
        values = {}
        for found in self._objects():
            for place in spread([each for each in places_in(found) if self._matrices.may_be_copied_in(each.value)]):
                values[place.path] = place.value
        return dict(islice(values.items(), _MOST_TENSORS))


def _is_among(value: Numbers, carried: Iterable[Numbers]) -> bool:
    """A ``state_dict`` may return copies, also of another type."""
    numbers, alike = sample(value), (each for each in carried if each.shape == value.shape)
    return any(
        memory_of(each) == memory_of(value) or (own := sample(each)).equal(numbers.to(own.dtype)) for each in alike
    )
