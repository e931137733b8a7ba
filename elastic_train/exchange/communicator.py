"""The interface of a collective library (connect, run, abort), and its gloo implementation.

``GlooCommunicator`` adds to torch's backend: a working abort, a check for closed connections, and a tree for small
operations among many members.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from itertools import cycle, islice
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import AllgatherOptions, AllreduceOptions, AllToAllOptions

from elastic_train.exchange.store import connect_store

_UNUSED_TAG = 1 << 20
"""No message has this tag or a higher one."""
_INSTANT = timedelta(milliseconds=1)
_LARGE_BYTES = 1 << 16
_CHECKED = 3
_FEW_MEMBERS = 8
_SMALL_PART_BYTES = 1 << 14
"""gloo's rings cost each member several messages for every other one. Among more than a few members, and with less than
this in each part, the messages cost more than their bytes.
"""


class ExchangeError(RuntimeError):
    """A set-up or an operation failed or timed out. The group must be set up again."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """One set-up of a group, as one member sees it."""

    address: str
    """``host:port/prefix`` of the rendezvous store. It is unique to this set-up."""
    rank: int
    world: int
    connect_s: float
    timeout_s: float

    @property
    def backstop(self) -> timedelta:
        """The library's own timeout of an operation. It is longer than the group's, so the group handles failures."""
        return timedelta(seconds=2 * self.timeout_s)

    def store(self, name: str, timeout_s: float) -> dist.Store:
        """Connect to the part of the store that belongs to one library."""
        place, _, prefix = self.address.partition("/")
        return dist.PrefixStore(f"{prefix}/{name}", connect_store(place, timeout_s))


class Collective(StrEnum):
    """The kinds of operations."""

    ALL_REDUCE = "all-reduce"
    ALL_GATHER = "all-gather"
    ALL_TO_ALL = "all-to-all"
    SEND = "send"
    RECEIVE = "receive"


@dataclass(frozen=True)
class Operation:
    """One operation on contiguous tensors."""

    kind: Collective
    tensor: torch.Tensor
    out: torch.Tensor | None = None
    """``[world, *tensor.shape]`` for an all-gather, like ``tensor`` for an all-to-all. The others work in place."""
    peer: int = 0
    """Rank of the other side of a send or a receive."""

    @property
    def result(self) -> torch.Tensor:
        return self.tensor if self.out is None else self.out

    def start(self, backend: Any, timeout: timedelta) -> Any:
        """Start it on one of torch's backends, and return the work."""

        def with_timeout(options: Any) -> Any:
            options.timeout = timeout
            return options

        match self.kind:
            case Collective.ALL_REDUCE:
                return backend.allreduce([self.tensor], with_timeout(AllreduceOptions()))
            case Collective.ALL_GATHER:
                return backend.allgather([list(self.result)], [self.tensor], with_timeout(AllgatherOptions()))
            case Collective.ALL_TO_ALL:
                return backend.alltoall_base(self.result, self.tensor, [], [], with_timeout(AllToAllOptions()))
            case Collective.SEND:
                return backend.send([self.tensor], self.peer, 0)
            case Collective.RECEIVE:
                return backend.recv([self.tensor], self.peer, 0)


class Communicator(Protocol):
    """A library's connections for one set-up. ``connect`` and ``run`` may raise anything, or never return."""

    def connect(self, setup: Setup) -> None: ...

    def run(self, operation: Operation) -> None:
        """Return once the result is in memory."""

    def abort(self) -> None:
        """Close the connections without waiting for a peer. Any thread may call it, at any time, and repeatedly."""


Library = Callable[[], Communicator]
"""Makes the communicator for the next set-up."""


class GlooCommunicator:
    """Works in place, on host memory."""

    def __init__(self) -> None:
        self._backend: Any = None
        self._peers: list[int] = []
        self.checks = 0
        """Receives that ``closed_peer`` has posted. gloo keeps about 100 bytes of each until the connections close."""

    def connect(self, setup: Setup) -> None:
        self._setup = setup
        self._peers = [(setup.rank + step) % setup.world for step in range(1, setup.world)]
        self._to_check = cycle(self._peers)
        store = setup.store("gloo", setup.connect_s)
        self._backend = dist.ProcessGroupGloo(store, setup.rank, setup.world, timedelta(seconds=setup.connect_s))

    def run(self, operation: Operation) -> None:
        backend, timeout = self._backend, self._setup.backstop
        if backend is None:
            raise ExchangeError("the group was aborted")
        if _suits_a_tree(operation, self._setup.world):
            works = _through_tree(operation, backend, self._setup)
        elif operation.kind is Collective.ALL_GATHER and operation.tensor.nbytes >= _LARGE_BYTES:
            # torch's all-gather would allocate the whole result once more.
            works = [backend.recv([operation.result[peer]], peer, 0) for peer in self._peers]
            works += [backend.send([operation.tensor], peer, 0) for peer in self._peers]
            operation.result[self._setup.rank].copy_(operation.tensor)
        else:
            works = [operation.start(backend, timeout)]
        for work in works:
            work.wait(timeout)

    def closed_peer(self) -> int | None:
        """Return a member that has died or aborted, of the next few. gloo refuses a receive from it at once.

        Each check is a message to the peer. A member that finds one aborts, so the news spreads from one to all.
        """
        backend = self._backend
        for peer in islice(self._to_check, min(_CHECKED, len(self._peers))) if backend is not None else ():
            self.checks += 1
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


def _suits_a_tree(operation: Operation, world: int) -> bool:
    is_small = 0 < operation.result.nbytes < world * _SMALL_PART_BYTES
    return world > _FEW_MEMBERS and is_small and operation.kind in (Collective.ALL_REDUCE, Collective.ALL_GATHER)


def _through_tree(operation: Operation, backend: Any, setup: Setup) -> list[Any]:
    """Sum or gather up a binomial tree, and send rank 0's result down. Return this member's last sends.

    A member sends two messages on average, and all get the same bits.
    """
    rank, result = setup.rank, operation.result
    # This member and those below it are ranks rank to rank + span - 1, as far as they exist.
    span = rank & -rank or 1 << setup.world.bit_length()
    children = [child for bit in range(span.bit_length() - 1) if (child := rank + (1 << bit)) < setup.world]
    if operation.kind is Collective.ALL_GATHER:
        result[rank].copy_(operation.tensor)
        for work in [backend.recv([result[child : 2 * child - rank]], child, 0) for child in children]:
            work.wait(setup.backstop)
        own = result[rank : rank + span]
    else:
        own, part = result, torch.empty_like(result)
        for child in children:
            backend.recv([part], child, 0).wait(setup.backstop)
            own += part
    if rank:
        backend.send([own], rank - span, 0).wait(setup.backstop)
        backend.recv([result], rank - span, 0).wait(setup.backstop)
    return [backend.send([result], child, 0) for child in reversed(children)]
