"""A backend for tests on a CPU that fails as NCCL does. A hidden gloo group moves the numbers.

- An operation returns at once, and so does its ``wait``. Only ``is_completed`` reports its end.
- A missing member is not reported: the set-up blocks, and an operation never ends. An abort notifies no peer.
- Only the watchdog reports an error, after the timeout.
- An abort ends pending operations without an error and with garbage in their tensors. Later ones raise.
- Unless the backend is reconfigurable, the watchdog ends the process by SIGABRT, also after an abort.
"""

from __future__ import annotations

import os
import resource
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType

from elastic_train.exchange.communicator import Setup
from elastic_train.exchange.nccl import NcclCommunicator

_FOR_EVER = timedelta(hours=1)
_GARBAGE = 77


class Work:
    """An operation in the stream."""

    def __init__(self) -> None:
        self.ended = threading.Event()

    def wait(self) -> bool:
        return True

    def is_completed(self) -> bool:
        return self.ended.is_set()


class NcclLike:
    """Has the methods of torch's backends that the exchange calls."""

    def __init__(self, store: dist.Store, rank: int, world: int, timeout_s: float, *, reconfigurable: bool) -> None:
        self._gloo = dist.ProcessGroupGloo(store, rank, world, _FOR_EVER)
        self._timeout_s = timeout_s
        self._reconfigurable = reconfigurable
        self._error = ErrorType.SUCCESS
        self._pending: dict[Work, Sequence[torch.Tensor]] = {}

    def allreduce(self, tensors: list[torch.Tensor], options: object) -> Work:
        return self._start(lambda: self._gloo.allreduce(tensors), tensors)

    def allgather(self, rows: list[list[torch.Tensor]], tensors: list[torch.Tensor], options: object) -> Work:
        return self._start(lambda: self._gloo.allgather(rows, tensors), rows[0])

    def alltoall_base(self, out: torch.Tensor, tensor: torch.Tensor, *splits_and_options: object) -> Work:
        return self._start(lambda: self._gloo.alltoall_base(out, tensor, [], []), [out])

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Work:
        return self._start(lambda: self._gloo.send(tensors, peer, tag), [])

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Work:
        return self._start(lambda: self._gloo.recv(tensors, peer, tag), tensors)

    def get_error(self) -> ErrorType:
        return self._error

    def abort(self) -> None:
        self._error = ErrorType.COMM_ERROR
        for work, written in list(self._pending.items()):
            for tensor in written:
                tensor.fill_(_GARBAGE)
            work.ended.set()

    def _start(self, operation: Callable[[], Any], written: Sequence[torch.Tensor]) -> Work:
        if self._error != ErrorType.SUCCESS:
            raise dist.DistBackendError("NCCL communicator was aborted")
        work, watchdog = Work(), threading.Timer(self._timeout_s, self._time_out)
        self._pending[work] = written

        def stream() -> None:
            with suppress(RuntimeError):
                operation().wait()
                watchdog.cancel()
                del self._pending[work]
                work.ended.set()

        watchdog.daemon = True
        watchdog.start()
        threading.Thread(target=stream, daemon=True).start()
        return work

    def _time_out(self) -> None:
        if not self._reconfigurable:
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.abort()
        # Also after an abort: this is the late write that must not reach the next group's tensors.
        self.abort()


def connect(setup: Setup, *, reconfigurable: bool = True) -> NcclLike:
    """Connect it for ``NcclCommunicator`` or ``IsolatedCommunicator``."""
    store = setup.store("nccl", _FOR_EVER.total_seconds())
    return NcclLike(store, setup.rank, setup.world, setup.backstop.total_seconds(), reconfigurable=reconfigurable)


def library() -> NcclCommunicator:
    """The ``Library`` of a reconfigurable one in this process."""
    return NcclCommunicator(connect)
