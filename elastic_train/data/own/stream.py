"""Reads the batches of a stream, epoch after epoch, by their numbers.

Each process reads all of its stream and keeps its own batches, as ``datasets`` does if its files do not divide among
the ranks. So the order is that of a plain loop with any replicas, and a survivor has a dead replica's batch at once.

A restarted replica begins at a *mark*, which has the stream's ``state_dict``. That may lack something, as the content
of a shuffle buffer. So a mark has a digest of its batch, and if the stream gives another, it is read from further back.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from itertools import count, islice
from typing import Any, NamedTuple

from elastic_train.config import ConfigError
from elastic_train.data import read_monitor
from elastic_train.data.own.digest import digest_of
from elastic_train.data.own.given import GivenData, private_copy, set_epoch
from elastic_train.data.own_dataset import seed_generators

_PROBED = 3


class Mark(NamedTuple):
    """A stream's position just before a batch."""

    number: int
    digest: str
    epoch: int
    """In which the batch before it lies."""
    epoch_begins: int
    """The number of that epoch's first batch."""
    state: Any
    """None if the stream has none that leads back here."""


class StreamTask(NamedTuple):
    """One batch."""

    number: int
    mark: Mark | None = None
    """The last one up to that batch, if the reader is far from there."""

    @property
    def record(self) -> str:
        """A stream cannot leave a sample out."""
        return ""


class ReadStream(NamedTuple):
    batch: Any
    epoch: int
    marks: list[Mark]
    """Those that the reader has passed since its last batch."""


class StreamProbe(NamedTuple):
    digest: str
    is_resumable: bool
    """Whether its ``state_dict`` leads back to the same samples."""


class _Read(NamedTuple):
    epoch: int
    samples: list[Any]


class StreamReader:
    """Keeps the last batches that it has passed, as they are not asked for quite in their order."""

    def __init__(self, given: GivenData, seed: int, *, window: int, mark_every: int) -> None:
        self._given = given
        self._stream = stream = given.dataset
        """A copy of the script's, unless that has none."""
        self._seed = seed
        self._window = window
        self._mark_every = mark_every
        self._has_state = hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")
        self._is_resumable = False
        self._first_state = self._state()
        self._kept: dict[int, _Read] = {}
        self._marks: list[Mark] = []
        self._next = 0
        self._batches: Iterator[_Read] = iter(())

    def read(self, task: StreamTask) -> ReadStream:
        epoch, samples = self._find(task)
        seed_generators(self._seed, "batch", task.number)
        marks, self._marks = self._marks, []
        # The batch may be read again, and a collator may take entries out of its samples.
        samples = [copy.copy(sample) if isinstance(sample, dict) else sample for sample in samples]
        return ReadStream(self._given.collate(samples if self._given.is_batched else samples[0]), epoch, marks)

    def seek(self, task: StreamTask) -> None:
        self._find(task)

    def epoch_near(self, number: int, reach: int) -> int:
        """Return the epoch of a batch, or of the nearest one that is kept or at most ``reach`` ahead."""
        return self._find(StreamTask(max(min(self._kept), min(number, self._next + reach)))).epoch

    def probe(self) -> StreamProbe:
        """Call it first, in the process that reads."""
        self._open(0, 0, 0)
        self._find(StreamTask(0))
        state = self._state()
        first = [self._find(StreamTask(number)) for number in range(_PROBED)]
        if self._has_state:
            self._is_resumable = self._gives(Mark(1, digest_of(first[1].samples), 0, 0, state), 1, 0, state)
            self._open(0, 0, 0)
        return StreamProbe(digest_of([batch.samples for batch in first]), self._is_resumable)

    def _find(self, task: StreamTask) -> _Read:
        number, mark = task
        if number not in self._kept:
            if mark is not None and (number < self._next or self._next <= mark.number):
                self._return_to(mark)
            elif number < self._next:
                self._open(0, 0, 0)
            self._advance(number)
        return self._kept[number]

    def _return_to(self, mark: Mark) -> None:
        if mark.state is not None and self._gives(mark, mark.number, mark.epoch, mark.state):
            return
        # A restarted replica has read towards its peers before it has got their mark.
        if mark.state is None and mark.epoch_begins <= self._next <= mark.number:
            self._advance(mark.number)
            if digest_of(self._kept[mark.number].samples) == mark.digest:
                return
        # A stream that counts its epochs itself can only be read from the first on.
        for number, epoch in dict.fromkeys([(mark.epoch_begins, mark.epoch), (0, 0)]):
            if self._gives(mark, number, epoch):
                return
        raise ConfigError(
            f"batch {mark.number} of the script's stream has other samples here than in the run so far: give every "
            "replica and every resume the same data, and give the stream's generators a seed"
        )

    def _gives(self, mark: Mark, number: int, epoch: int, state: Any = None) -> bool:
        """Return whether the stream has the mark's batch, if it is read from that state on."""
        self._open(number, epoch, min(number, mark.epoch_begins), state)
        self._advance(mark.number)
        return digest_of(self._kept[mark.number].samples) == mark.digest

    def _open(self, number: int, epoch: int, epoch_begins: int, state: Any = None) -> None:
        self._renew()
        if state is not None:
            self._stream.load_state_dict(copy.deepcopy(state))
        self._kept, self._marks, self._next = {}, [], number
        self._batches = self._read_from(number, epoch, epoch_begins)

    def _renew(self) -> None:
        """Make the stream what it was when the script gave it."""
        if (unused := private_copy(self._given.dataset)) is not None:
            self._stream = unused
        elif self._has_state:
            self._stream.load_state_dict(copy.deepcopy(self._first_state))

    def _advance(self, number: int) -> None:
        monitor = read_monitor.current()
        while self._next <= number:
            self._kept[self._next] = next(self._batches)
            self._kept.pop(self._next - self._window, None)
            self._next += 1
            monitor.record_progress()

    def _read_from(self, number: int, first_epoch: int, epoch_begins: int) -> Iterator[_Read]:
        given, mark = self._given, None
        size = given.batch_size or 1
        least = size if given.loader is not None and given.loader.drop_last else 1
        for epoch in count(first_epoch):
            samples = self._samples(epoch, is_at_start=number == epoch_begins)
            while True:
                # In every process, the stream draws the same numbers for a batch.
                seed_generators(self._seed, "stream", number)
                if len(batch := list(islice(samples, size))) < least:
                    break
                if mark is not None:
                    self._marks.append(mark._replace(digest=digest_of(batch)))
                yield _Read(epoch, batch)
                number += 1
                mark = None
                if number % self._mark_every == 0:
                    mark = Mark(number, "", epoch, epoch_begins, self._state() if self._is_resumable else None)
            if number == epoch_begins:
                raise ConfigError(f"the stream of run.batches is empty in epoch {epoch}")
            epoch_begins = number

    def _samples(self, epoch: int, *, is_at_start: bool) -> Iterator[Any]:
        set_epoch(self._stream, epoch)
        is_empty = True
        for sample in self._stream:
            is_empty = False
            yield sample
        if is_empty and is_at_start:
            # It goes on from where it is, which is the end of the last epoch.
            self._renew()
            set_epoch(self._stream, epoch)
            yield from self._stream

    def _state(self) -> Any:
        return copy.deepcopy(self._stream.state_dict()) if self._has_state else None
