"""A barrier that holds the ranks of a replica until each has its next batch.

One rank may wait many minutes for a data hub or a file system. A collective begun meanwhile would time out.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import timedelta
from itertools import count
from typing import Self, TypeVar

import torch.distributed as dist

from elastic_train.replica.health.heartbeat import Heartbeat, Phase
from elastic_train.replica.incarnation import Incarnation

T = TypeVar("T")

_POLL = timedelta(seconds=20)
"""Timeout of one wait in the store."""


class DataGate:
    """The gate of one rank. All ranks of the replica pass it equally often."""

    def __init__(self, store: dist.Store, ranks: int, heartbeat: Heartbeat) -> None:
        """
        Args:
            store: a store that only this incarnation uses.
            ranks: how many ranks wait for each other; 1: the gate is always open.
        """
        self._store = dist.PrefixStore("data_gate", store)
        self._ranks = ranks
        self._heartbeat = heartbeat
        self._batch_numbers = count()

    @classmethod
    def of(cls, incarnation: Incarnation, store: dist.Store, heartbeat: Heartbeat) -> Self:
        """Make a rank's gate. It is always open unless a rank may wait long for its data."""
        data = incarnation.data
        may_be_late = data is not None and any(source.is_streamed or source.is_local for source in data.training)
        return cls(store, incarnation.config.orchestrator.procs_per_replica if may_be_late else 1, heartbeat)

    def batches(self, rank_batches: Iterable[T]) -> Iterable[T]:
        """Return the batches of this rank, each once every rank has its own. Several loaders can share the gate."""
        return rank_batches if self._ranks == 1 else self._hold(rank_batches)

    def _hold(self, rank_batches: Iterable[T]) -> Iterator[T]:
        for batch in rank_batches:
            self._wait_for_all(next(self._batch_numbers))
            yield batch

    def _wait_for_all(self, number: int) -> None:
        if self._store.add(f"{number} arrived", 1) == self._ranks:
            self._store.set(f"{number} open", "")
            # All ranks have passed the previous barrier.
            self._store.delete_key(f"{number - 1} arrived")
            self._store.delete_key(f"{number - 1} open")
            return
        with self._heartbeat.during(Phase.DATA):
            while not self._is_open(number):
                # Only the rank that waits for its data can time out.
                self._heartbeat.record_progress(Phase.DATA)

    def _is_open(self, number: int) -> bool:
        try:
            self._store.wait([f"{number} open"], _POLL)
        except dist.DistStoreError:
            return False
        return True
