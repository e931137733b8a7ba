"""A replica's membership at the Lighthouse: torchft's Manager, its group of peers, and its heartbeats.

torchft reads a dozen settings from the environment. Here every setting is an argument.

Under the elastic engine a replica normally sends heartbeats along two paths. The Lighthouse notices a death only by
missing heartbeats, and has one timeout for that. With a long one, survivors would wait for a replica that was seen to
die. With a short one, each pause of a living replica would drop it. So the Lighthouse gets a short timeout, and:

- the Manager sends its own heartbeats to the Lighthouse, as in torchft;
- ``RegistryHeartbeat`` sends others to the registry. Its relay (``lighthouse/actor.py``) then beats in the replica's
  name until that is known dead, or has been silent for the long ``lighthouse.heartbeat_timeout_ms``.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Iterator, Sequence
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
from torchft.manager import Manager

from elastic_train import runtime
from elastic_train.config import DilocoConfig, RunConfig
from elastic_train.device import Device
from elastic_train.diloco.common.quorum import StrangerInQuorum, replica_name
from elastic_train.exchange.libraries import accelerator_library
from elastic_train.exchange.reconfigurable_group import Ended, Group, none_ended
from elastic_train.lighthouse.liveness import HEARTBEATS_PER_TIMEOUT, MANAGER_HEARTBEATS_PER_TIMEOUT
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.replica.incarnation import Incarnation

logger = logging.getLogger(__name__)

_HEARTBEAT_S = 0.1
"""torchft's own period."""
_NEVER = timedelta(days=30)
_RETRY_PAUSE = timedelta(seconds=0.5)
"""Pause between quorum retries. While the Lighthouse is down, each also waits up to diloco.connect_timeout_s."""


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


def make_group(config: DilocoConfig, device: Device, torch_device: torch.device, ended: Ended = none_ended) -> Group:
    """Make the group of one rank with its peers.

    Args:
        torch_device: the rank's own accelerator.
        ended: as for ``Group``.

    Raises:
        ConfigError: ``diloco.backend`` cannot be used here.
    """
    # Under torchft's engine no rendezvous comes before the set-up, so members may reach it late.
    connect_s = config.connect_timeout_s if not config.traits.heals_in_quorum else config.timeout_s
    group = partial(Group, connect_s=connect_s, timeout_s=config.timeout_s, ended=ended)
    if config.backend != "nccl":
        return group()
    library = accelerator_library(device.kind, torch_device, overlaps=config.overlaps)
    return group(library=library, device=torch_device, spare=True)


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
            lighthouse=incarnation.lighthouse_for_ranks,
            host=incarnation.host,
            run=hashlib.blake2b(f"{incarnation.token} {incarnation.restores}".encode(), digest_size=8).hexdigest(),
        )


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
    """Build this rank's Manager for an engine that transfers states itself. It requests quorums and never heals.

    A request stays pending until it is answered, even across a Lighthouse restart. The Lighthouse would keep a
    timed-out request, and give the next caller a quorum with an absent member.

    Args:
        store: the replica's own store, new in every incarnation (rank 0 hosts it).

    Raises:
        RuntimeError: the Lighthouse is down.
    """
    with _use_run_id(address.run), listen_at(address.host):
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
            **manager_settings(address, config, min_replicas, store, group),
        )


def manager_settings(
    address: ManagerAddress, config: DilocoConfig, min_replicas: int, store: dist.TCPStore, group: Group
) -> dict[str, Any]:
    """Return the arguments of a Manager that are the same for all engines."""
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
def _use_run_id(run: str) -> Iterator[None]:
    """Give a Manager built in this block the id of the slot's previous incarnation.

    torchft gives each Manager a new id, but the Lighthouse waits for every id with a recent heartbeat. Survivors would
    wait for the dead incarnation although the replica is back. Reusing the id replaces the dead entry. This is safe: an
    incarnation's first request forces new groups, and the old processes are gone before it starts.
    """
    original = torchft.manager.uuid
    torchft.manager.uuid = SimpleNamespace(uuid4=lambda: run)
    try:
        yield
    finally:
        torchft.manager.uuid = original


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


def send_heartbeat(address: ManagerAddress, config: DilocoConfig) -> bool:
    """Send one heartbeat before the Managers are built. Return False if the Lighthouse does not answer.

    The Lighthouse forms a quorum once more than half of the replicas with a heartbeat request one. This heartbeat makes
    it count this replica before the start barrier opens.
    """
    try:
        send_heartbeat_as(address, config, address.replica_id)
    except Exception as error:
        logger.debug("the Lighthouse does not answer: %s", error)
        return False
    return True


class RegistryHeartbeat:
    """Sends heartbeats to the registry, which relays them to the Lighthouse (``lighthouse/actor.py``)."""

    def __init__(self, registry: RegistryClient, address: ManagerAddress, incarnation: int, timeout_ms: int) -> None:
        self._send = partial(registry.send_heartbeat, address.slot, incarnation, address.replica_id)
        self._timeout_ms = timeout_ms
        self._stopped = runtime.Event()
        self._thread = runtime.Thread(target=self._run, name="heartbeat", daemon=True)

    def start(self) -> None:
        """Send the first heartbeat now, and the others from a thread."""
        self._send(self._timeout_ms)
        self._thread.start()

    def stop(self) -> None:
        """Report to the registry that the replica has left. Do nothing if not started."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(self._timeout_ms / 1000 / HEARTBEATS_PER_TIMEOUT):
            self._send(self._timeout_ms)
        self._send(0)


def send_heartbeat_as(address: ManagerAddress, config: DilocoConfig, replica_id: str) -> None:
    """Send one heartbeat to the Lighthouse. Raise if it does not answer."""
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
