"""The order of a ``DataLoader``: the indices of its batches, epoch after epoch, by their numbers.

Every process runs the sampler from its first epoch on, and keeps the batches that it needs. Indices are cheap, and so
a sampler needs no state that could be carried, whatever it keeps in itself.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import count, islice
from typing import Any, NamedTuple

import numpy as np
import torch

from elastic_train.config import ConfigError
from elastic_train.data import read_monitor
from elastic_train.data.own.given import GivenData, private_copy, set_epoch

_AT_ONCE = 256


class Drawn(NamedTuple):
    """A batch as its sampler gives it."""

    epoch: int
    indices: Any


class _Generators(NamedTuple):
    """The states of the global generators on the host."""

    python: Any
    numpy: Any
    torch: torch.Tensor

    def swap(self) -> _Generators:
        """Load these, and return those that they replace."""
        replaced = _present_generators()
        random.setstate(self.python)
        np.random.set_state(self.numpy)
        torch.set_rng_state(self.torch)
        return replaced


class SamplerOrder:
    """Its sampler finds the global generators as they are now, whatever the passes draw from them."""

    def __init__(self, given: GivenData) -> None:
        self._given = given
        self._needed = 0
        self._generators: _Generators
        self._batches: Iterator[Drawn]
        self._kept: deque[Drawn]
        self._first: int
        """The number of the first batch that is kept."""
        self._first_generators = _present_generators()
        self._given_parts = given.sampler, given.loader.generator
        self._unused = private_copy(self._given_parts)
        """None: the sampler has no copy, so all its batches are kept."""
        self._begin()

    def at(self, number: int) -> Drawn:
        if number < self._first:
            # A replica whose share lags behind has first read towards its peers.
            self._begin()
        while number >= self._first + len(self._kept):
            others = self._generators.swap()
            try:
                self._kept.extend(islice(self._batches, _AT_ONCE))
            finally:
                self._generators = others.swap()
            for _ in range(min(min(self._needed, number) - self._first, len(self._kept))):
                self._kept.popleft()
                self._first += 1
            read_monitor.current().record_progress()
        return self._kept[number - self._first]

    def release(self, number: int) -> None:
        """Declare that no batch before this one is needed any more."""
        self._needed = 0 if self._unused is None else number

    def _begin(self) -> None:
        sampler, generator = private_copy(self._unused) or self._given_parts
        self._generators = self._first_generators
        self._batches = _batches_of(self._given, sampler, generator)
        self._kept = deque()
        self._first = 0


def _batches_of(given: GivenData, sampler: Iterable[Any], generator: torch.Generator | None) -> Iterator[Drawn]:
    for epoch in count():
        inner: Any = sampler
        while inner is not None:
            set_epoch(inner, epoch)
            inner = getattr(inner, "batch_sampler", getattr(inner, "sampler", None))
        batches, is_empty = iter(sampler), True
        if not (epoch and given.loader.persistent_workers):
            # The loader draws its workers' seed here. Without that, a shuffled order would be another.
            torch.empty((), dtype=torch.int64).random_(generator=generator)
        for indices in batches:
            is_empty = False
            # A sampler may fill the same list again.
            yield Drawn(epoch, list(indices) if given.is_batched else indices)
        if is_empty:
            raise ConfigError(f"the DataLoader of run.batches is empty in epoch {epoch}")


def _present_generators() -> _Generators:
    return _Generators(random.getstate(), np.random.get_state(), torch.get_rng_state())
