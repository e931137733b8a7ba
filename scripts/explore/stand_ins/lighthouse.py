"""torchft's Lighthouse and Manager, after its ``src/lighthouse.rs`` and ``src/manager.rs``."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

from elastic_train.config import DilocoConfig
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.replica.engines.manager import ManagerAddress
from scripts.explore.kernel import KERNEL, Process
from scripts.explore.stand_ins.collectives import Store
from scripts.explore.stand_ins.network import NETWORK, Answer
from scripts.explore.threads import Future, ThreadPoolExecutor, sleep

_RETRY_S = 0.5
_MANAGER_KEY = "manager_addr"


@dataclass(frozen=True, kw_only=True)
class QuorumMember:
    replica_id: str
    step: int
    store_address: str = ""
    commit_failures: int = 0


class Quorum(NamedTuple):
    quorum_id: int
    participants: list[QuorumMember]


@dataclass
class _Request:
    member: QuorumMember
    joined_at: float
    caller: Process
    answer: Answer = field(default_factory=Answer)


class LighthouseServer:
    def __init__(
        self, bind: str, min_replicas: int, join_timeout_ms: int, quorum_tick_ms: int, heartbeat_timeout_ms: int
    ) -> None:
        self._host = KERNEL.process.host
        self._port = NETWORK.listen(self._host, int(bind.rpartition(":")[2]), self)
        self._started_at = KERNEL.now
        self._min_replicas = min_replicas
        self._join_timeout_s = join_timeout_ms / 1000
        self._tick_s = quorum_tick_ms / 1000
        self._heartbeat_timeout_s = heartbeat_timeout_ms / 1000
        self._heartbeats: dict[str, float] = {}
        self._requests: dict[str, list[_Request]] = {}
        """By replica. The last counts, and all get its answer: an earlier incarnation's may come late."""
        self._last: list[str] | None = None
        self._quorum_id = 0
        self._is_ticking = False

    def address(self) -> str:
        return f"http://{self._host}:{self._port}"

    def shutdown(self) -> None:
        NETWORK.close(self.address())

    def heartbeat(self, replica_id: str) -> None:
        self._heartbeats[replica_id] = KERNEL.now

    def quorum(self, member: QuorumMember, caller: Process) -> Quorum:
        self.heartbeat(member.replica_id)
        self._requests.setdefault(member.replica_id, []).append(request := _Request(member, KERNEL.now, caller))
        self._form_quorum()
        if self._requests and not self._is_ticking:
            self._is_ticking = True
            KERNEL.after(self._tick_s * KERNEL.chance.random(), self._tick)
        return request.answer.wait(None)

    def _tick(self, _: None) -> None:
        self._form_quorum()
        self._is_ticking = bool(self._requests)
        if self._is_ticking:
            KERNEL.after(self._tick_s, self._tick)

    def _healthy(self) -> set[str]:
        # A Manager's own heartbeats are no messages: there would be more of them than of all others.
        for manager in _ManagerServer.beating.get(self.address(), ()):
            # So a restarted Lighthouse knows a replica only from its next heartbeat on.
            if (heard_at := manager.last_heartbeat(self._host)) >= max(self._started_at, manager.started_at):
                self._heartbeats[manager.replica_id] = max(heard_at, self._heartbeats.get(manager.replica_id, heard_at))
        return {name for name, at in self._heartbeats.items() if KERNEL.now - at < self._heartbeat_timeout_s}

    def _form_quorum(self) -> None:
        healthy = self._healthy()
        names = sorted(healthy & self._requests.keys())
        requests = [self._requests[name][-1] for name in names]
        if self._last is None or not set(self._last) <= set(names):
            if len(names) < self._min_replicas or len(names) <= len(healthy) // 2:
                return
            waited_s = KERNEL.now - min(request.joined_at for request in requests)
            if len(names) < len(healthy) and waited_s < self._join_timeout_s:
                return
        self._quorum_id += names != self._last or any(request.member.commit_failures for request in requests)
        self._last, quorum = names, Quorum(self._quorum_id, [request.member for request in requests])
        for name in names:
            for request in self._requests.pop(name):
                request.answer.set(quorum)
        # A request that was left out is made again, unless its caller is gone.
        left_out, self._requests = self._requests, {}
        for name, own_requests in left_out.items():
            if again := [request for request in own_requests if request.caller.is_alive]:
                self._requests[name], again[-1].joined_at = again, KERNEL.now


class LighthouseClient:
    def __init__(self, address: str, connect_timeout: timedelta) -> None:
        self._address = address
        deadline = KERNEL.now + connect_timeout.total_seconds()
        while not self._is_up():
            if KERNEL.now > deadline:
                raise RuntimeError(f"cannot connect to {address}")
            sleep(_RETRY_S / 5)

    def heartbeat(self, replica_id: str, timeout: timedelta) -> None:
        try:
            process, server = NETWORK.listener(self._address)
            if process is KERNEL.process:
                server.heartbeat(replica_id)
            else:
                NETWORK.call(process, partial(server.heartbeat, replica_id), timeout.total_seconds())
        except ConnectionError as error:
            raise RuntimeError(f"{self._address}: {error}") from error

    def _is_up(self) -> bool:
        try:
            process = NETWORK.listener(self._address).process
        except OSError:
            return False
        return process.is_alive and NETWORK.connects(KERNEL.process.host, process.host)


def is_responding(address: str, timeout_s: float) -> bool:
    try:
        return NETWORK.call(NETWORK.listener(address).process, lambda: True, timeout_s)
    except OSError:
        return False


class _ManagerServer:
    """In rank 0. It asks the Lighthouse once all ranks have asked, and again until that answers."""

    beating: dict[str, list[_ManagerServer]] = {}  # noqa: RUF012
    """By the address of their Lighthouse."""

    def __init__(self, address: ManagerAddress, store_address: str, heartbeat_s: float) -> None:
        self.process = KERNEL.process
        self.replica_id = address.replica_id
        self.started_at, self.closed_at = KERNEL.now, float("inf")
        self._address = address
        self._store_address = store_address
        self._waiting: list[Answer] = []
        self._heartbeat_s = heartbeat_s
        self.beating.setdefault(address.lighthouse, []).append(self)
        KERNEL.on_close.append(self.beating.clear)

    def last_heartbeat(self, host: str) -> float:
        """Return when a heartbeat last reached ``host``; before ``started_at`` if none has."""
        heard_at = min(NETWORK.heard_at(self.process, host), self.closed_at)
        return self.started_at + (heard_at - self.started_at) // self._heartbeat_s * self._heartbeat_s

    def quorum(self, step: int, commit_failures: int) -> Quorum | None:
        """Return None once it is shut down."""
        self._waiting.append(answer := Answer())
        if len(self._waiting) == self._address.ranks:
            waiting, self._waiting = self._waiting, []
            quorum = self._ask(step, commit_failures)
            for other in waiting:
                other.set(quorum)
        return answer.wait(None)

    def _ask(self, step: int, commit_failures: int) -> Quorum | None:
        member = QuorumMember(
            replica_id=self.replica_id, step=step, store_address=self._store_address, commit_failures=commit_failures
        )
        while KERNEL.now < self.closed_at:
            try:
                process, server = NETWORK.listener(self._address.lighthouse)
                return NETWORK.call(process, partial(server.quorum, member, self.process), None, blocks=True)
            except OSError:
                sleep(_RETRY_S)
        return None


class Manager:
    """What ``make_manager`` returns, as far as ``QuorumRequest`` uses it."""

    def __init__(
        self,
        address: ManagerAddress,
        *,
        config: DilocoConfig,
        min_replicas: int,
        store: Store,
        group: Group,
        heartbeat_s: float = 0.1,
    ) -> None:
        self._address = address
        self._group = group
        if address.rank == 0:
            LighthouseClient(address.lighthouse, timedelta(seconds=config.connect_timeout_s))
            store.set(_MANAGER_KEY, _ManagerServer(address, f"{store.host}:{store.port}", heartbeat_s))
        self._server: _ManagerServer = store.get(_MANAGER_KEY)
        self._client: Any = SimpleNamespace(_quorum=self._ask)
        self._executor = ThreadPoolExecutor(1)
        self._quorum_future: Future[None] | None = None
        self._quorum_id, self._step = -1, 0
        self._error: SimpleNamespace | None = None

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._step = state["step"]

    def start_quorum(self, *, allow_heal: bool) -> None:
        self._error, self._quorum_future = None, self._executor.submit(self._form_group)

    def errored(self) -> SimpleNamespace | None:
        return self._error

    def shutdown(self, wait: bool) -> None:
        if self._address.rank == 0:
            self._server.closed_at = min(self._server.closed_at, KERNEL.now)
        self._executor.shutdown(wait)

    def _ask(self, *, step: int, commit_failures: int) -> SimpleNamespace:
        ask = partial(self._server.quorum, step, commit_failures)
        quorum = ask() if self._address.rank == 0 else NETWORK.call(self._server.process, ask, None, blocks=True)
        if quorum is None:
            raise RuntimeError("the manager was shut down")
        names = [member.replica_id for member in quorum.participants]
        max_step = max(member.step for member in quorum.participants)
        newest = [member for member in quorum.participants if member.step == max_step]
        return SimpleNamespace(
            quorum_id=quorum.quorum_id,
            replica_ids=names,
            replica_rank=names.index(self._address.replica_id),
            max_step=max_step,
            store_address=newest[self._address.rank % len(newest)].store_address,
        )

    def _form_group(self) -> None:
        quorum = self._client._quorum(step=self._step, commit_failures=0)
        rank, ranks = self._address.rank, self._address.ranks
        if quorum.quorum_id == self._quorum_id:
            return
        self._quorum_id = quorum.quorum_id
        slots = [int(name.partition(":")[0].rpartition("_")[2]) for name in quorum.replica_ids]
        try:
            self._group.configure(
                f"{quorum.store_address}/torchft/{quorum.quorum_id}/{rank}",
                self._address.replica_id.partition(":")[0],
                quorum.replica_rank,
                len(slots),
                quorum.quorum_id,
                rank,
                ranks,
                [slot * ranks + rank for slot in slots],
            )
        except Exception as error:
            self._error = SimpleNamespace(original_exception=error)
