"""gloo between replicas, with what torch's backend lacks: an abort that works, and a look at the connections."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from elastic_train.exchange.communicator import Collective, ExchangeError, Operation, Setup

_UNUSED_TAG = 1 << 20
"""No message has this tag or a higher one."""
_INSTANT = timedelta(milliseconds=1)
_LARGE_BYTES = 1 << 16


class GlooCommunicator:
    """Works in place, on host memory."""

    def __init__(self) -> None:
        self._backend: Any = None
        self._peers: list[int] = []

    def connect(self, setup: Setup) -> None:
        self._setup = setup
        self._peers = [(setup.rank + step) % setup.world for step in range(1, setup.world)]
        store = setup.store("gloo", setup.connect_s)
        self._backend = dist.ProcessGroupGloo(store, setup.rank, setup.world, timedelta(seconds=setup.connect_s))

    def run(self, operation: Operation) -> None:
        backend, timeout = self._backend, self._setup.backstop
        if backend is None:
            raise ExchangeError("the group was aborted")
        if operation.kind is Collective.ALL_GATHER and operation.tensor.nbytes >= _LARGE_BYTES:
            # torch's all-gather would allocate the whole result once more.
            works = [backend.recv([operation.result[peer]], peer, 0) for peer in self._peers]
            works += [backend.send([operation.tensor], peer, 0) for peer in self._peers]
            operation.result[self._setup.rank].copy_(operation.tensor)
        else:
            works = [operation.start(backend, timeout)]
        for work in works:
            work.wait(timeout)

    def closed_peer(self) -> int | None:
        """Return a member that has died or aborted. gloo refuses a receive from it at once."""
        backend = self._backend
        for peer in self._peers if backend is not None else ():
            try:
                backend.recv([torch.empty(1)], peer, _UNUSED_TAG)
            except RuntimeError:
                return peer
        return None

    def abort(self) -> None:
        backend, self._backend = self._backend, None
        if backend is None:
            return
        # The backend's own abort does nothing. But a receive that times out closes all connections of its network
        # interface, and the tag chooses the interface.
        for interface in range(len(backend.options._devices)):
            for peer in self._peers:
                with suppress(RuntimeError):
                    backend.recv([torch.empty(1)], peer, _UNUSED_TAG + interface).wait(_INSTANT)
