"""torchft's Manager as its own DiLoCo uses it: it heals inside the quorum, and votes on each commit.

torchft does not expose a quorum's result. Here the last quorum is a value that can be logged.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed as dist
import torchft.manager
from torchft.checkpointing import CheckpointTransport
from torchft.coordination import LighthouseClient
from torchft.manager import REPLICA_ID_KEY, Manager

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.quorum import StrangerInQuorum
from elastic_train.diloco.engine import COLD_START_STEP, FaultHook
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.lighthouse.members import replica_name
from elastic_train.replica.incarnation import Incarnation


def slot_of(replica_id: str) -> int:
    """Return the slot in a torchft replica id (``replica_<slot>:<id of the Manager>``).

    Raises:
        StrangerInQuorum: the id has another form.
    """
    if (name := re.fullmatch(r"replica_([0-9]{1,9})", replica_id.partition(":")[0])) is None:
        raise StrangerInQuorum(replica_id)
    return int(name[1])


@dataclass(frozen=True, kw_only=True)
class ManagerAddress:
    """A rank's slot, its position in the replica, and the addresses that its Manager needs."""

    slot: int
    rank: int
    ranks: int
    lighthouse: str
    host: str
    """Name under which peers reach this replica's manager."""

    @classmethod
    def of(cls, incarnation: Incarnation, *, rank: int, ranks: int) -> ManagerAddress:
        lighthouse = incarnation.lighthouse_for_ranks
        return cls(slot=incarnation.slot, rank=rank, ranks=ranks, lighthouse=lighthouse, host=incarnation.host)


@dataclass(frozen=True, kw_only=True)
class ManagerQuorum:
    """The result of the last quorum on this rank."""

    quorum_id: int
    participants: tuple[int, ...]
    """Slots, in the order of the group's ranks."""
    donor: int | None
    """Slot whose same rank gives this rank its state, if this replica is behind."""
    outer_step: int
    """The newest outer step that a member has."""


class _QuorumRecorder:
    """Wraps torchft's ManagerClient to keep its last quorum, which the Manager discards."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.quorum: ManagerQuorum | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def _quorum(self, **request: Any) -> Any:
        answer = self._client._quorum(**request)
        source = answer.recover_src_replica_rank
        self.quorum = ManagerQuorum(
            quorum_id=answer.quorum_id,
            participants=tuple(slot_of(i) for i in answer.replica_ids),
            donor=slot_of(answer.replica_ids[source]) if answer.heal and source is not None else None,
            outer_step=answer.max_step - COLD_START_STEP,
        )
        return answer


class ReplicaManager(Manager):
    """torchft's Manager with the points of a sync at which a fault can be injected."""

    def __init__(
        self, *, hook: FaultHook, on_quorum: Callable[[ManagerQuorum], None], lighthouse: str, **settings: Any
    ) -> None:
        self._hook = hook
        self._on_quorum = on_quorum
        self._has_new_request = False
        super().__init__(lighthouse_addr=lighthouse, **settings)
        self._recorder = _QuorumRecorder(self._client)
        self._client: Any = self._recorder

    @property
    def quorum(self) -> ManagerQuorum | None:
        """The last quorum that this replica was a member of."""
        return self._recorder.quorum

    def start_quorum(self, *args: Any, **kwargs: Any) -> None:
        self._has_new_request = True
        super().start_quorum(*args, **kwargs)

    def wait_quorum(self) -> None:
        # Called once by start_quorum, after the request was sent, and by every later operation.
        first = self._has_new_request
        self._has_new_request = False
        if first:
            self._hook("quorum")
        super().wait_quorum()
        if first and self.quorum is not None:
            self._on_quorum(self.quorum)

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        self._hook("vote")
        passed = super().should_commit(timeout)
        if passed:
            self._hook("commit")
        return passed


@dataclass(frozen=True, kw_only=True)
class HealingHooks:
    """Settings with which torchft heals a lagging replica inside the quorum."""

    transport: CheckpointTransport[Any]
    transfer_timeout_s: float
    export_state: Callable[[], dict[str, object]]
    load_state: Callable[[dict[str, object]], None]
    first_step: int
    """torchft's step counter; 0 makes the replica heal in its first quorum."""


def make_healing_manager(
    address: ManagerAddress,
    *,
    config: DilocoConfig,
    min_replicas: int,
    store: dist.TCPStore,
    group: Group,
    healing: HealingHooks,
    hook: FaultHook,
    on_quorum: Callable[[ManagerQuorum], None],
) -> ReplicaManager:
    """Build this rank's Manager for the torchft engine. It starts heartbeats, so survivors may wait for it."""
    connect_timeout = timedelta(seconds=config.connect_timeout_s)
    with listen_at(address.host):
        manager = ReplicaManager(
            hook=hook,
            on_quorum=on_quorum,
            lighthouse=address.lighthouse,
            load_state_dict=healing.load_state,
            state_dict=healing.export_state,
            use_async_quorum=False,
            timeout=timedelta(seconds=max(config.timeout_s, healing.transfer_timeout_s)),
            quorum_timeout=timedelta(seconds=config.quorum_timeout_s),
            checkpoint_transport=healing.transport,
            quorum_retries=config.quorum_retries,
            pg=group,
            min_replica_size=min_replicas,
            connect_timeout=connect_timeout,
            rank=address.rank,
            world_size=address.ranks,
            store_addr=store.host,
            store_port=store.port,
            replica_id=replica_name(address.slot),
            hostname=address.host,
            port=config.manager_port,
            init_sync=False,
        )
    manager.load_state_dict({"step": healing.first_step, "batches_committed": 0})
    if address.rank == 0:
        # The first heartbeat, under the id that torchft has chosen.
        client = LighthouseClient(address.lighthouse, connect_timeout=connect_timeout)
        client.heartbeat(store.get(REPLICA_ID_KEY).decode(), connect_timeout)
    return manager


@contextmanager
def listen_at(host: str) -> Iterator[None]:
    """Bind a Manager built in this block to one address. torchft would bind it to all."""
    original = torchft.manager.ManagerServer

    def serve(*, bind: str, **settings: Any) -> Any:
        bind_host = f"[{host}]" if ":" in host else host
        return original(bind=f"{bind_host}:{bind.rpartition(':')[2]}", **settings)

    torchft.manager.ManagerServer = serve
    try:
        yield
    finally:
        torchft.manager.ManagerServer = original
