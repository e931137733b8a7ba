"""torch's TCPStore and gloo: between replicas below the product's ``Group``, and between the ranks of one replica."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any, TypeVar

import torch
import torch.distributed

from elastic_train.exchange.communicator import Collective, Operation, Setup
from scripts.explore.kernel import KERNEL, Process, Waiters
from scripts.explore.stand_ins.network import NETWORK

T = TypeVar("T")

_STORE_TIMEOUT = timedelta(minutes=5)


class _StoreServer:
    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.waiters: Waiters = []

    def set(self, key: str, value: Any) -> Any:
        self.values[key] = value.encode() if isinstance(value, str) else value
        KERNEL.wake(self.waiters)
        return value

    def wait(self, keys: Sequence[str]) -> list[Any]:
        KERNEL.wait_for(self.waiters, lambda: all(key in self.values for key in keys))
        return [self.values[key] for key in keys]


class Store:
    """A client of a TCPStore. Its values may be any objects."""

    def __init__(self, host: str, port: int, *, timeout: timedelta, **_: object) -> None:
        self.host, self.port = host, port
        self._process, self._server = NETWORK.listener(f"{host}:{port}")
        self._timeout_s = timeout.total_seconds()

    def set(self, key: str, value: Any) -> None:
        self._call(lambda: self._server.set(key, value))

    def get(self, key: str) -> Any:
        return self.multi_get([key])[0]

    def multi_get(self, keys: Sequence[str]) -> list[Any]:
        return self._call(partial(self._server.wait, keys), blocks=True)

    def add(self, key: str, amount: int) -> int:
        return self._call(lambda: self._server.set(key, self._server.values.get(key, 0) + amount))

    def check(self, keys: Sequence[str]) -> bool:
        return self._call(lambda: all(key in self._server.values for key in keys))

    def delete_key(self, key: str) -> bool:
        return self._call(lambda: self._server.values.pop(key, None) is not None)

    def list_keys(self) -> list[str]:
        return self._call(lambda: list(self._server.values))

    def _call(self, work: Callable[[], T], *, blocks: bool = False) -> T:
        if self._process is KERNEL.process and not blocks:
            return work()
        try:
            return NETWORK.call(self._process, work, self._timeout_s, blocks=blocks)
        except OSError as error:
            raise torch.distributed.DistNetworkError(f"the store at {self.host}: {error}") from error


def open_store(host: str, timeout: timedelta = _STORE_TIMEOUT) -> Store:
    host = KERNEL.process.host
    return Store(host, NETWORK.listen(host, 0, _StoreServer()), timeout=timeout)


def connect_store(address: str, timeout_s: float) -> Store:
    host, _, port = address.rpartition(":")
    return Store(host, int(port), timeout=timedelta(seconds=timeout_s))


class _Pairs:
    """One member's connections to all others. An exchange ends where every member's part has arrived.

    So each member may or may not complete one in which a peer dies, which includes all that gloo's rings allow.
    """

    def __init__(self, rank: int) -> None:
        self.process = KERNEL.process
        self.rank = rank
        self.members: Sequence[_Pairs] = ()
        self.closed: set[int] = set()
        """The members whose connections have ended."""
        self.is_aborted = False
        self._arrived: dict[int, dict[int, Any]] = {}
        self._exchanges = 0
        self._waiters: Waiters = []
        self.process.on_exit.append(self.abort)

    def send(self, part_for: Callable[[int], Any]) -> int:
        """Begin the next exchange, and return its number."""
        number, self._exchanges = self._exchanges, self._exchanges + 1
        self._arrived.setdefault(number, {})[self.rank] = part_for(self.rank)
        for member in self.members if not self.is_aborted else ():
            if member is not self:
                message = (self.rank, number, part_for(member.rank))
                NETWORK.send(self.process, member.process, member._on_part, message, member._on_reset)
        return number

    def receive(self, number: int, timeout_s: float | None = None, ranks: Sequence[int] | None = None) -> list[Any]:
        """Return the parts of these ranks, by default of all. Raises RuntimeError."""
        parts, ranks = self._arrived[number], range(len(self.members)) if ranks is None else ranks

        def is_over() -> bool:
            missing = [rank for rank in ranks if rank not in parts]
            return self.is_aborted or not missing or not self.closed.isdisjoint(missing)

        if not KERNEL.wait_for(self._waiters, is_over, timeout_s):
            self.abort()
            raise RuntimeError("gloo: timed out waiting for a peer")
        if self.is_aborted or any(rank not in parts for rank in ranks):
            raise RuntimeError("gloo: connection closed by peer")
        return [parts[rank] for rank in ranks]

    def abort(self) -> None:
        if not self.is_aborted:
            self.is_aborted = True
            KERNEL.wake(self._waiters)
            for member in self.members:
                if member is not self:
                    NETWORK.send_for(self.process.host, member.process, member._on_closed, self.rank)

    def _on_part(self, message: tuple[int, int, Any]) -> None:
        rank, number, part = message
        if rank not in self.closed:
            self._arrived.setdefault(number, {})[rank] = part
            KERNEL.wake(self._waiters)

    def _on_reset(self, message: tuple[int, int, Any]) -> None:
        self._on_closed(message[0])

    def _on_closed(self, rank: int) -> None:
        self.closed.add(rank)
        KERNEL.wake(self._waiters)


class GlooCommunicator:
    """As ``exchange.communicator.GlooCommunicator``, for the collectives."""

    checks = 0

    def __init__(self, *, carries_data: bool = True) -> None:
        self._pairs: _Pairs | None = None

    def connect(self, setup: Setup) -> None:
        address, _, prefix = setup.address.partition("/")
        pairs = self._pairs = _Pairs(setup.rank)
        store = connect_store(address, setup.connect_s)
        store.set(f"{prefix}/{setup.rank}", pairs)
        pairs.members = store.multi_get([f"{prefix}/{rank}" for rank in range(setup.world)])
        # A peer may have ended before it knew of this member.
        pairs.closed |= {member.rank for member in pairs.members if member.is_aborted and not member.members}
        pairs.receive(pairs.send(lambda rank: None), setup.connect_s)

    def run(self, operation: Operation) -> None:
        assert self._pairs is not None
        pairs, own = self._pairs, operation.tensor.clone()
        is_scattered = operation.kind is Collective.ALL_TO_ALL
        number = pairs.send(own.view(len(pairs.members), -1).__getitem__ if is_scattered else lambda rank: own)
        parts = pairs.receive(number)
        if any(part.shape != parts[0].shape for part in parts):
            KERNEL.on_crash(f"the members of a group have started different operations: {operation.kind}")
        if operation.kind is Collective.ALL_REDUCE:
            operation.tensor.copy_(sum(parts[1:], parts[0]))
        else:
            operation.result.copy_(torch.stack(parts).view_as(operation.result))

    def find_closed_peer(self) -> int | None:
        return None if self._pairs is None else min(self._pairs.closed, default=None)

    def abort(self) -> None:
        if self._pairs is not None:
            self._pairs.abort()


class RankGroup:
    """A process group of the ranks of one replica."""

    def __init__(self, store: Store, name: str, rank: int, ranks: int, timeout: timedelta) -> None:
        self._pairs = _Pairs(rank)
        self._timeout_s = timeout.total_seconds()
        if ranks > 1:
            store.set(f"{name}/{rank}", self._pairs)
            self._pairs.members = store.multi_get([f"{name}/{other}" for other in range(ranks)])
            self._pairs.closed |= {member.rank for member in self._pairs.members if member.is_aborted}
        else:
            self._pairs.members = [self._pairs]

    def start(self, kind: str, value: T, ranks: Sequence[int] | None = None) -> Callable[[], list[T]]:
        """Send ``value`` to all ranks. Return the function that waits for the values of ``ranks``, by default all."""
        number = self._pairs.send(lambda rank: (kind, value))

        def wait() -> list[T]:
            kinds, values = zip(*self._pairs.receive(number, self._timeout_s, ranks), strict=True)
            if set(kinds) != {kind}:
                KERNEL.on_crash(f"the ranks of a replica are out of step: {kinds} meets {kind}")
            return list(values)

        return wait


class Distributed:
    """The part of ``torch.distributed`` that the ranks of a replica use among themselves."""

    ReduceOp = torch.distributed.ReduceOp
    TCPStore = Store

    def __init__(self) -> None:
        self._ranks: dict[Process, SimpleNamespace] = {}

    def init_process_group(self, store: Store, rank: int, ranks: int) -> None:
        self._ranks[KERNEL.process] = SimpleNamespace(store=store, rank=rank, ranks=ranks, groups=0)
        KERNEL.on_close.append(self._ranks.clear)

    def is_initialized(self) -> bool:
        return True

    def get_rank(self) -> int:
        return int(self._ranks[KERNEL.process].rank)

    def get_world_size(self) -> int:
        return int(self._ranks[KERNEL.process].ranks)

    def new_group(self, *, backend: str, timeout: timedelta) -> RankGroup:
        own = self._ranks[KERNEL.process]
        own.groups += 1
        return RankGroup(own.store, f"group_{own.groups}", own.rank, own.ranks, timeout)

    def destroy_process_group(self, group: RankGroup) -> None:
        """Do nothing: no rank waits in it."""

    def all_gather(self, by_rank: Sequence[torch.Tensor], tensor: torch.Tensor, *, group: RankGroup) -> None:
        for target, part in zip(by_rank, group.start(f"gather {len(tensor)}", tensor.clone())(), strict=True):
            target.copy_(part)

    def all_reduce(self, tensor: torch.Tensor, op: Any = None, *, group: RankGroup) -> None:
        parts = torch.stack(group.start(f"reduce {tensor.shape}", tensor.clone())())
        tensor.copy_(parts.amin(0) if op == self.ReduceOp.MIN else parts.sum(0))

    def broadcast(self, tensor: torch.Tensor, src: int, *, group: RankGroup, async_op: bool) -> SimpleNamespace:
        wait = group.start(f"broadcast {len(tensor)}", tensor.clone(), [src])
        return SimpleNamespace(wait=lambda: tensor.copy_(wait()[0]))


DISTRIBUTED = Distributed()
