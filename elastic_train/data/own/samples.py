"""Reads the batches of a dataset with a length and an index.

A sample that raises twice while another can be read is left out at once. One that kills its process or hangs is a
record, as any in a file: the run skips it after two deaths (``read_monitor``). Another sample of its batch takes its
place, as a loop may count on a batch's size.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch.utils.data import Subset

from elastic_train.data import read_monitor
from elastic_train.data.own.digest import digest_of
from elastic_train.data.own.given import GivenData, set_epoch
from elastic_train.data.own_dataset import seed_generators

_PROBED = 12
_PROBES = 3
"""A dataset with a generator of its own may give the same samples twice by chance."""
_NAMED = 4


class SampleTask(NamedTuple):
    """One batch."""

    key: int
    """Decides its random numbers, as for augmentation."""
    indices: Sequence[Any]
    epoch: int | None = None
    """For the ``set_epoch`` of a loader's dataset."""

    @property
    def record(self) -> str:
        named = ", ".join(map(str, self.indices[:_NAMED])) + ", ..." * (len(self.indices) > _NAMED)
        return f"the batch with the samples {named}"


class ReadSamples(NamedTuple):
    batch: Any
    errors: dict[str, str]
    """By the records that were left out."""


class SampleReader:
    """A batch depends only on its task, so any process can read it."""

    def __init__(self, given: GivenData, seed: int, *, skips: bool) -> None:
        """``skips``: whether to leave out a sample that raises."""
        self._given = given
        self._seed = seed
        self._skips = skips
        self._skipped = read_monitor.current().skipped
        self._spare: list[Any] = []
        """The index of a sample that could be read."""
        inner = given.dataset
        while isinstance(inner, Subset):
            inner = inner.dataset
        self._reads_many = given.is_batched and all(hasattr(each, "__getitems__") for each in (given.dataset, inner))

    def read(self, task: SampleTask) -> ReadSamples:
        given, errors = self._given, dict[str, str]()
        seed_generators(self._seed, "batch", task.key)
        if task.epoch is not None:
            set_epoch(given.dataset, task.epoch)
        monitor = read_monitor.current()
        if task.record in self._skipped:
            samples = self._read_spare() * len(task.indices)
        elif self._reads_many:
            monitor.report_reading(task.record)
            try:
                samples = given.dataset.__getitems__(task.indices)
            except Exception:
                samples = self._read_each(task.indices, errors)
        else:
            samples = self._read_each(task.indices, errors)
        monitor.report_reading(task.record)
        batch = given.collate(samples if given.is_batched else samples[0])
        monitor.report_reading("")
        return ReadSamples(batch, errors)

    def probe(self, indices: Sequence[Any]) -> str:
        """Return a digest of some of these samples; empty if they are not the same each time, or cannot be read."""
        chosen, digests = indices[:: -(-len(indices) // _PROBED)], set()
        for _ in range(_PROBES):
            # Without the script's seed, which may differ between its ranks.
            seed_generators("probe")
            errors: dict[str, str] = {}
            samples = self._read_each(chosen, errors)
            digests.add("" if errors or not self._skipped.isdisjoint(map(_record_of, chosen)) else digest_of(samples))
        read_monitor.current().report_reading("")
        return digests.pop() if len(digests) == 1 else ""

    def _read_each(self, indices: Sequence[Any], errors: dict[str, str]) -> list[Any]:
        samples, failed = [], {}
        for index in indices:
            if _record_of(index) not in self._skipped:
                try:
                    samples.append(self._read_one(index))
                except Exception as error:
                    if not self._skips or _is_of_the_system(error):
                        raise
                    failed[index] = error
        if failed and not samples and (len(indices) > 1 or not self._spare):
            # That is the dataset's fault, and not a sample's.
            read_monitor.current().report_reading("")
            raise next(iter(failed.values()))
        for index in failed:
            # In an outage this raises too. After one, the sample can be read.
            self._read_spare()
            try:
                samples.append(self._read_one(index))
            except Exception as error:
                errors[_record_of(index)] = f"{type(error).__name__}: {error}".partition("\n")[0]
        samples = samples or self._read_spare()
        return [samples[at % len(samples)] for at in range(len(indices))]

    def _read_one(self, index: Any) -> Any:
        read_monitor.current().report_reading(_record_of(index))
        sample, self._spare = self._given.dataset[index], [index]
        return sample

    def _read_spare(self) -> list[Any]:
        read_monitor.current().report_reading("")
        return [self._given.dataset[self._spare[0] if self._spare else 0]]


def _is_of_the_system(error: Exception) -> bool:
    """Return whether an error tells of the memory, the disk or the network, and not of a sample."""
    is_of_a_file = not isinstance(error, OSError) or error.errno in (None, errno.ENOENT)
    return not is_of_a_file or isinstance(error, MemoryError | ConnectionError | TimeoutError)


def _record_of(index: Any) -> str:
    return f"sample {index} of the dataset"
