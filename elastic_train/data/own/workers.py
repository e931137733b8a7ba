"""Calls a reader of batches in forked processes, ahead of the step; without workers, in the script's own process."""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from typing import Any, NamedTuple, TypeVar, cast

import torch
import torch.multiprocessing  # It lets tensors pass between processes in shared memory.
from torch.utils.data._utils import worker as torch_worker

from elastic_train.data import read_monitor
from elastic_train.data.own.changes import Attributes, Changes
from elastic_train.data.own.given import GivenData
from elastic_train.system_calls import end_with

BATCHES_AHEAD = 2
"""For each worker, as in torch's ``DataLoader``."""

_POLL_S = 1.0

_Key = TypeVar("_Key", bound=Hashable)
_Result = TypeVar("_Result")


class _Prepared(NamedTuple):
    task: Any
    result: Future[Any]


class Workers:
    """The reader has a method ``read``, whose argument is a task with a ``record``."""

    def __init__(self, reader: Any, given: GivenData, attributes: Attributes) -> None:
        """Call it before any connection to a peer is open: a worker's copy would keep that from closing."""
        # A stream has one order, and so one reader.
        count = min(given.workers, 1) if given.is_stream else given.workers
        self.ahead = BATCHES_AHEAD * count
        """How many batches it can prepare."""
        self._reader = reader
        self._attributes = attributes
        self._changes: Changes = {}
        self._prepared: dict[Hashable, _Prepared] = {}
        self._pool = None
        if count:
            context = multiprocessing.get_context("fork")
            self._progress = context.RawValue("q")
            arguments = (self, given, count, context.Value("i"), os.getpid())
            self._pool = ProcessPoolExecutor(count, context, _become_worker, arguments)
            # The first task starts them all.
            self._pool.submit(int).result()

    def read(self, key: _Key, upcoming: Iterable[_Key], plan: Callable[[_Key], Any], *, kept: int) -> Any:
        """Return what the reader makes of ``plan(key)``, and have the workers prepare the ``upcoming`` ones.

        Args:
            kept: how many prepared batches may wait. A failure or a resize leaves some that are never asked for.
        """
        read = type(self._reader).read
        if self._pool is None:
            return self.call(read, plan(key))
        monitor = read_monitor.current()
        try:
            for each in (key, *upcoming):
                if (prepared := self._prepared.pop(each, None)) is None:
                    prepared = _Prepared(task := plan(each), self._submit(read, task))
                self._prepared[each] = prepared
            monitor.report_reading(self._prepared[key].task.record)
            result = self._await(self._prepared[key].result)
        except BrokenProcessPool:
            # Any sample on its way may have killed the worker. Here it kills this process too, which then names it.
            for task, _ in self._prepared.values():
                if task.record:
                    read(self._reader, task)
            monitor.report_reading("")
            raise
        monitor.report_reading("")
        del self._prepared[key]
        while len(self._prepared) > kept:
            self._prepared.pop(next(iter(self._prepared))).result.cancel()
        return result

    def call(self, method: Callable[..., _Result], *arguments: Any) -> _Result:
        """Return the result of a method of the reader."""
        if self._pool is None:
            try:
                return method(self._reader, *arguments)
            finally:
                self._ignore(self._attributes.take_changes())
        try:
            return cast(_Result, self._await(self._submit(method, *arguments)))
        except BrokenProcessPool:
            # As in ``read``.
            method(self._reader, *arguments)
            raise

    def pass_on(self, changes: Changes) -> None:
        """Read all later batches with these changes to the dataset, which include the earlier ones."""
        self._changes = dict(changes)
        while self._prepared:
            self._prepared.popitem()[1].result.cancel()

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def _ignore(self, paths: Iterable[str]) -> None:
        """What reading changes, such as a cache, is each process's own."""
        self._attributes.ignored.update(paths)

    def _await(self, result: Future[Any]) -> Any:
        """A stream may be read for hours before a batch, which is no hang."""
        progress = self._progress.value
        while not wait([result], _POLL_S).done:
            if progress != (progress := self._progress.value):
                read_monitor.current().record_progress()
        value, changed = result.result()
        self._ignore(changed)
        return value

    def _submit(self, method: Callable[..., Any], *arguments: Any) -> Future[Any]:
        assert self._pool is not None
        return self._pool.submit(_call_in_worker, self._changes, method, *arguments)


class _WorkerMonitor(read_monitor.ReadMonitor):
    """Stands for the parent's, which writes to the parent's heartbeat."""

    def __init__(self, progress: Any) -> None:
        self.skipped = read_monitor.current().skipped
        self._progress = progress

    def record_progress(self) -> None:
        self._progress.value += 1


_workers_of_parent: list[Workers] = []


def _become_worker(workers: Workers, given: GivenData, count: int, started: Any, parent: int) -> None:
    end_with(parent)
    # A notice of preemption, or Ctrl-C, goes to all processes, and the parent may need more batches before it leaves.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    torch.set_num_threads(1)
    read_monitor.install(_WorkerMonitor(workers._progress))
    _workers_of_parent.append(workers)
    with started.get_lock():
        own, started.value = started.value, started.value + 1
    info = torch_worker.WorkerInfo(id=own, num_workers=count, seed=torch.initial_seed() + own, dataset=given.dataset)
    torch_worker._worker_info = info
    if given.loader is not None and given.loader.worker_init_fn is not None:
        given.loader.worker_init_fn(own)
    if given.is_stream:
        # In a worker, a stream of `datasets` would shuffle in another way.
        torch_worker._worker_info = None


def _call_in_worker(changes: Changes, method: Callable[..., Any], *arguments: Any) -> tuple[Any, list[str]]:
    (workers,) = _workers_of_parent
    workers._attributes.apply(changes)
    workers._attributes.take_changes()
    return method(workers._reader, *arguments), list(workers._attributes.take_changes())
