"""A script's dataset: anything with a length and an index.

Its samples form one endless sequence, each epoch in another order. A *place* is a number in that sequence, and shard s
of S has the places s, s + S, s + 2 S and so on. So the run's loader deals out places as it does any samples, and needs
nothing of the dataset. All readers together get the places in their order, which is that of a single process.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from itertools import count
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.multiprocessing  # It lets tensors pass between processes in shared memory.

from elastic_train.data.position import ShardPosition
from elastic_train.data.shuffle import permuted, shuffle_key
from elastic_train.system_calls import end_with

if TYPE_CHECKING:
    from elastic_train.data.shards.opening import Samples

Places = tuple[int, ...]

BATCHES_AHEAD = 2
"""For each worker, as in torch's ``DataLoader``."""
_NO_LABELS = torch.zeros(1, dtype=torch.int64)


def places_of_shard(shards: int, shard: int, start: ShardPosition) -> Samples:
    """Yield a shard's places as samples of one token."""
    for taken in count(start.samples):
        yield ({"input": torch.tensor([taken * shards + shard])}, _NO_LABELS), ShardPosition(samples=taken + 1)


def indices_at(places: Sequence[int], size: int, seed: int) -> list[int]:
    """Return the indices of the samples at these places, in a dataset of that size."""
    epochs, offsets = np.divmod(np.array(places, dtype=np.int64), size)
    for epoch in set(epochs.tolist()):
        offsets[epochs == epoch] = permuted(offsets[epochs == epoch], size, shuffle_key(seed, epoch))
    indices: list[int] = offsets.tolist()
    return indices


def seed_generators(*parts: int | str) -> None:
    """Seed the generators of Python, numpy and torch, with that of this thread's accelerator."""
    seed = shuffle_key(*parts)
    random.seed(seed)
    np.random.seed(seed % 2**32)
    # torch.manual_seed takes a millisecond, for the backends that are not in use.
    torch.default_generator.manual_seed(seed)
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.manual_seed(seed)


class DatasetReader:
    """Makes the batch of any places. Its random numbers, as for augmentation, depend only on those and the seeds."""

    def __init__(
        self, dataset: Any, collate: Callable[[list[Any]], Any], *, workers: int, order_seed: int, seed: int
    ) -> None:
        """Call it before any connection to a peer is open: a worker's copy would keep that from closing."""
        self.size = len(dataset)
        self.ahead = BATCHES_AHEAD * workers
        """How many batches it can prepare."""
        self._dataset = dataset
        self._collate = collate
        self._order_seed = order_seed
        self._seed = seed
        self._prepared: dict[Places, Future[Any]] = {}
        self._workers = None
        if workers:
            context = multiprocessing.get_context("fork")
            self._workers = ProcessPoolExecutor(workers, context, _become_worker, (self, os.getpid()))
            # The first task starts them all.
            self._workers.submit(int).result()

    def read(self, places: Places, upcoming: Iterable[Places] = (), *, kept: int = 0) -> Any:
        """Return a batch, and have the workers prepare the ``upcoming`` ones.

        Args:
            kept: how many prepared batches may wait. A failure or a resize leaves some that are never asked for.
        """
        if self._workers is None:
            return self.make_batch(places)
        batch = self._take(self._workers, places)
        for later in upcoming:
            self._prepared[later] = self._take(self._workers, later)
        while len(self._prepared) > kept:
            self._prepared.pop(next(iter(self._prepared))).cancel()
        return batch.result()

    def _take(self, workers: ProcessPoolExecutor, places: Places) -> Future[Any]:
        return self._prepared.pop(places) if places in self._prepared else workers.submit(_make_in_worker, places)

    def make_batch(self, places: Places) -> Any:
        seed_generators(self._seed, "batch", places[0])
        indices = indices_at(places, self.size, self._order_seed)
        read_many = getattr(self._dataset, "__getitems__", None)
        return self._collate(read_many(indices) if read_many else [self._dataset[index] for index in indices])

    def close(self) -> None:
        if self._workers is not None:
            self._workers.shutdown(cancel_futures=True)


_reader_of_worker: list[DatasetReader] = []


def _become_worker(reader: DatasetReader, parent: int) -> None:
    end_with(parent)
    # A notice of preemption, or Ctrl-C, goes to all processes, and the parent may need more batches before it leaves.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    torch.set_num_threads(1)
    _reader_of_worker.append(reader)


def _make_in_worker(places: Places) -> Any:
    return _reader_of_worker[0].make_batch(places)
