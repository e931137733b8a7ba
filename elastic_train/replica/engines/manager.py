"""A replica's quorum membership: builds torchft's Manager and records its quorums.

torchft reads a dozen settings from the environment and does not expose a quorum's result. Here every setting is an
argument, and the last quorum is a value that can be logged.
"""

from __future__ import annotations

import hashlib
import logging
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
import torchft.manager
from torchft.checkpointing import CheckpointTransport
from torchft.coordination import LighthouseClient
from torchft.manager import REPLICA_ID_KEY, Manager

from elastic_train.config import DilocoConfig, RunConfig
from elastic_train.device import Device
from elastic_train.diloco.engine import COLD_START_STEP, FaultHook
from elastic_train.diloco.quorum import StrangerInQuorum, replica_name
from elastic_train.exchange.group import Ended, Group, none_ended
from elastic_train.exchange.libraries import accelerator_library
from elastic_train.lighthouse.liveness import HEARTBEATS_PER_TIMEOUT, MANAGER_HEARTBEATS_PER_TIMEOUT
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.replica.incarnation import Incarnation

logger = logging.getLogger(__name__)

_HEARTBEAT_S = 0.1
"""torchft's own period."""
_NEVER = timedelta(days=30)
_RETRY_PAUSE = timedelta(seconds=0.5)
"""Pause between quorum retries. While the Lighthouse is down, each also waits up to diloco.connect_timeout_s."""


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


def slot_of(replica_id: str) -> int:
    """Return the slot in a torchft replica id (``replica_<slot>:<id of the run or Manager>``).

    Raises:
        StrangerInQuorum: the id has another form.
    """
    if (name := re.fullmatch(r"replica_([0-9]{1,9})", replica_id.partition(":")[0])) is None:
        raise StrangerInQuorum(replica_id)
    return int(name[1])


def ended_among(registry: RegistryClient, replica_ids: Sequence[str]) -> list[str]:
    """Return the ids of the replicas that the registry lists as ended."""
    slots = {slot_of(replica_id): replica_id for replica_id in replica_ids}
    return [slots[slot] for slot in sorted(registry.fetch_vacant_slots(slots))]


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
        self._announced = False
        super().__init__(lighthouse_addr=lighthouse, **settings)
        self._recorder = _QuorumRecorder(self._client)
        self._client: Any = self._recorder

    @property
    def quorum(self) -> ManagerQuorum | None:
        """The last quorum that this replica was a member of."""
        return self._recorder.quorum

    def start_quorum(self, *args: Any, **kwargs: Any) -> None:
        self._announced = True
        super().start_quorum(*args, **kwargs)

    def wait_quorum(self) -> None:
        # Called once by start_quorum, after the request was sent, and by every later operation.
        first = self._announced
        self._announced = False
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


def make_group(config: DilocoConfig, device: Device, place: torch.device, ended: Ended = none_ended) -> Group:
    """Make the group of one rank with its peers.

    Args:
        place: the rank's own accelerator.
        ended: as for ``Group``.

    Raises:
        ConfigError: ``diloco.backend`` cannot be used here.
    """
    # Under torchft's engine no rendezvous comes before the set-up, so members may reach it late.
    connect_s = config.connect_timeout_s if not config.traits.heals_in_quorum else config.timeout_s
    group = partial(Group, connect_s=connect_s, timeout_s=config.timeout_s, ended=ended)
    if config.backend != "nccl":
        return group()
    library = accelerator_library(device.kind, place, overlaps=config.overlap_steps > 0)
    return group(library=library, device=place, spare=True)


@dataclass(frozen=True, kw_only=True)
class ManagerAddress:
    """A rank's slot, its position in the replica, and the addresses that its Manager needs."""

    slot: int
    rank: int
    ranks: int
    lighthouse: str
    host: str
    """Name under which peers reach this replica's manager."""
    run: str = ""
    """Identifies the run attempt at the Lighthouse, which other runs may share. The Lighthouse's records of an earlier
    run attempt must not apply to the new replicas."""

    @property
    def replica_id(self) -> str:
        """torchft's id of the replica under the elastic engine, the same in all incarnations."""
        return f"{replica_name(self.slot)}:{self.run}"

    @classmethod
    def of(cls, incarnation: Incarnation, *, rank: int, ranks: int) -> ManagerAddress:
        return cls(
            slot=incarnation.slot,
            rank=rank,
            ranks=ranks,
            lighthouse=incarnation.lighthouse,
            host=incarnation.host,
            run=hashlib.blake2b(f"{incarnation.token} {incarnation.restores}".encode(), digest_size=8).hexdigest(),
        )


@dataclass(frozen=True, kw_only=True)
class HealingHooks:
    """Settings with which torchft heals a lagging replica inside the quorum."""

    transport: CheckpointTransport[Any]
    transfer_timeout_s: float
    export_state: Callable[[], dict[str, object]]
    load_state: Callable[[dict[str, object]], None]
    first_step: int
    """torchft's step counter; 0 makes the replica heal in its first quorum."""


def heartbeat_period_s(config: RunConfig) -> float:
    """Return the seconds between a Manager's heartbeats: as long as the Lighthouse's timeout allows, if it is known."""
    if config.diloco.grace_s is not None:
        # The relay sends all but the first, so that it can withhold those of a late replica.
        return _NEVER.total_seconds()
    if config.lighthouse.address:
        return _HEARTBEAT_S
    return max(_HEARTBEAT_S, config.known_death_ms / 1000 / MANAGER_HEARTBEATS_PER_TIMEOUT)


def make_manager(
    address: ManagerAddress,
    *,
    config: DilocoConfig,
    min_replicas: int,
    store: dist.TCPStore,
    group: Group,
    heartbeat_s: float = _HEARTBEAT_S,
) -> Manager:
    """Build this rank's Manager for the elastic engine. It requests quorums and never heals.

    A request stays pending until it is answered, even across a Lighthouse restart. The Lighthouse would keep a
    timed-out request, and give the next caller a quorum with an absent member.

    Args:
        store: the replica's own store, new in every incarnation (rank 0 hosts it).

    Raises:
        RuntimeError: the Lighthouse is down.
    """
    with _id_for_the_run(address.run), _listening_at(address.host):
        return Manager(
            lighthouse_addr=address.lighthouse,
            load_state_dict=None,
            state_dict=None,
            use_async_quorum=True,
            timeout=timedelta(seconds=config.timeout_s),
            quorum_timeout=_NEVER,
            heartbeat_interval=timedelta(seconds=heartbeat_s),
            checkpoint_transport=_NoTransport(),
            # torchft spreads the retries over the request's timeout.
            quorum_retries=_NEVER // _RETRY_PAUSE,
            **_common(address, config, min_replicas, store, group),
        )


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
    with _listening_at(address.host):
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
            **_common(address, config, min_replicas, store, group),
        )
    manager.load_state_dict({"step": healing.first_step, "batches_committed": 0})
    _send_first_heartbeat(address, config, store)
    return manager


def _common(
    address: ManagerAddress, config: DilocoConfig, min_replicas: int, store: dist.TCPStore, group: Group
) -> dict[str, Any]:
    return {
        "pg": group,
        "min_replica_size": min_replicas,
        "connect_timeout": timedelta(seconds=config.connect_timeout_s),
        "rank": address.rank,
        "world_size": address.ranks,
        "store_addr": store.host,
        "store_port": store.port,
        "replica_id": replica_name(address.slot),
        "hostname": address.host,
        "port": config.manager_port,
        "init_sync": False,
    }


@contextmanager
def _id_for_the_run(run: str) -> Iterator[None]:
    """Give a Manager built in this block the id of the slot's previous incarnation.

    torchft gives each Manager a new id, but the Lighthouse waits for every id with a recent heartbeat. Survivors would
    wait for the dead incarnation although the replica is back. Reusing the id replaces the dead entry. This is safe: an
    incarnation's first request forces new groups, and the old processes are gone before it starts.
    """
    given = torchft.manager.uuid
    torchft.manager.uuid = SimpleNamespace(uuid4=lambda: run)
    try:
        yield
    finally:
        torchft.manager.uuid = given


@contextmanager
def _listening_at(host: str) -> Iterator[None]:
    """Bind a Manager built in this block to one address. torchft would bind it to all."""
    made = torchft.manager.ManagerServer

    def serve(*, bind: str, **settings: Any) -> Any:
        bind_host = f"[{host}]" if ":" in host else host
        return made(bind=f"{bind_host}:{bind.rpartition(':')[2]}", **settings)

    torchft.manager.ManagerServer = serve
    try:
        yield
    finally:
        torchft.manager.ManagerServer = made


def send_heartbeat(address: ManagerAddress, config: DilocoConfig) -> bool:
    """Send one heartbeat before the Managers are built. Return False if the Lighthouse does not answer.

    The Lighthouse forms a quorum once more than half of the replicas with a heartbeat request one. This heartbeat makes
    it count this replica before the start barrier opens.
    """
    try:
        _heartbeat(address, config, address.replica_id)
    except Exception as error:
        logger.debug("the Lighthouse does not answer: %s", error)
        return False
    return True


class RegistryHeartbeat:
    """Sends heartbeats to the registry, which relays them to the Lighthouse (``lighthouse/actor.py``)."""

    def __init__(self, registry: RegistryClient, address: ManagerAddress, incarnation: int, timeout_ms: int) -> None:
        self._beat = partial(registry.send_heartbeat, address.slot, incarnation, address.replica_id)
        self._timeout_ms = timeout_ms
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="heartbeat", daemon=True)

    def start(self) -> None:
        """Send the first heartbeat now, and the others from a thread."""
        self._beat(self._timeout_ms)
        self._thread.start()

    def stop(self) -> None:
        """Report to the registry that the replica has left. Do nothing if not started."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(self._timeout_ms / 1000 / HEARTBEATS_PER_TIMEOUT):
            self._beat(self._timeout_ms)
        self._beat(0)


def _send_first_heartbeat(address: ManagerAddress, config: DilocoConfig, store: dist.TCPStore) -> None:
    """Send one heartbeat under the id that torchft chose for an existing Manager. All ranks call this."""
    if address.rank == 0:
        _heartbeat(address, config, store.get(REPLICA_ID_KEY).decode())


def _heartbeat(address: ManagerAddress, config: DilocoConfig, replica_id: str) -> None:
    timeout = timedelta(seconds=config.connect_timeout_s)
    LighthouseClient(address.lighthouse, connect_timeout=timeout).heartbeat(replica_id, timeout)


class _NoTransport(CheckpointTransport[Any]):
    """A transport that is never used: the elastic engine transfers states itself."""

    def metadata(self) -> str:
        return ""

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        raise AssertionError("this manager never heals")

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        raise AssertionError("this manager never heals")

    def disallow_checkpoint(self) -> None:
        return

    def shutdown(self, wait: bool = True) -> None:
        return
