"""Groups of a replica's ranks within one process: of a single rank, and of ranks that are threads."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import TypeVar

import torch
import torch.distributed as dist

from elastic_train.diloco.replica_group import Broadcast, ReplicaGroup


@contextlib.contextmanager
def group_of_one() -> Iterator[None]:
    """The default group of this process alone, over gloo."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


TIMEOUT_S = 30.0

T = TypeVar("T")


class Alone(ReplicaGroup):
    """The group of a replica of one rank."""

    def __init__(self) -> None:
        self.rank, self.ranks, self._aborted = 0, 1, False


class Together(ReplicaGroup):
    """The group of one of several ranks, which meet in the rows that they share."""

    def __init__(self, rank: int, rows: list[list[int]], here: threading.Barrier) -> None:
        self.rank, self.ranks, self._aborted = rank, len(rows), False
        self._rows, self._here = rows, here

    def gather(self, values: Sequence[int]) -> list[list[int]]:
        self._rows[self.rank] = list(values)
        self._here.wait(TIMEOUT_S)
        rows = list(self._rows)
        self._here.wait(TIMEOUT_S)
        return rows

    def broadcast(self, values: Sequence[int]) -> Broadcast:
        return Broadcast(torch.tensor(self.gather(values)[0], dtype=torch.int64), None)

    def barrier(self) -> None:
        self._here.wait(TIMEOUT_S)


def together(ranks: int) -> list[ReplicaGroup]:
    """The groups of all ranks of one replica."""
    rows: list[list[int]] = [[] for _ in range(ranks)]
    here = threading.Barrier(ranks)
    return [Together(rank, rows, here) for rank in range(ranks)]


def on_each_rank(ranks: int, act: Callable[[int], T]) -> list[T]:
    """Have all ranks act at the same time; their results, or the first failure."""
    with ThreadPoolExecutor(ranks) as pool:
        return [done.result() for done in [pool.submit(act, rank) for rank in range(ranks)]]
