"""The trainer's side of the elastic engine: what it takes from the trainer, and what it puts in place there."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
import xxhash
from torchft.manager import MANAGER_ADDR_KEY

from elastic_train.config import digest
from elastic_train.device import numa_node_of
from elastic_train.diloco.elastic import ElasticEngine
from elastic_train.diloco.flat import FlatFragment, flatten
from elastic_train.diloco.fragments import split
from elastic_train.diloco.peers import Transfers
from elastic_train.diloco.presence import EngineSettings
from elastic_train.diloco.quorum import QuorumRequest
from elastic_train.diloco.rendezvous import await_members
from elastic_train.peer_ckpt.directory import RegistryClient
from elastic_train.peer_ckpt.outage import OutageLogger
from elastic_train.peer_ckpt.shared_memory import open_memory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.peer_ckpt.tls import tls_of
from elastic_train.replica.accelerator import rounding_of
from elastic_train.replica.data.position import PositionTable
from elastic_train.replica.durable.content import OuterContent
from elastic_train.replica.durable.outer import into_flat
from elastic_train.replica.membership import (
    ManagerAddress,
    RegistryHeartbeat,
    ended_among,
    make_manager,
    send_heartbeat,
)
from elastic_train.replica.state import counters, load_counters, load_moments, moments
from elastic_train.replica.titan import fixes
from elastic_train.replica.watch.beacon import Phase

if TYPE_CHECKING:
    from elastic_train.exchange.group import Group
    from elastic_train.replica.trainer import ElasticTrainer

logger = logging.getLogger(__name__)


class ElasticAdapter:
    """A rank's trainer as the engine sees it (``diloco.trainee.TrainerHooks``)."""

    def __init__(self, trainer: ElasticTrainer) -> None:
        self._trainer = trainer
        self._thread = threading.current_thread()

    def at_point(self, point: str) -> None:
        self._trainer.at_point(point)

    def alive(self) -> None:
        if threading.current_thread() is self._thread:
            trainer = self._trainer
            trainer.beacon.record_progress(Phase.SYNC if trainer.has_state else Phase.BUILD)

    def waiting(self) -> None:
        self._trainer.beacon.record_progress(Phase.QUORUM)
        self._trainer.check_drain()

    def progress(self) -> torch.Tensor:
        return self._trainer.progress()

    def moments(self) -> Mapping[str, torch.Tensor]:
        return moments(self._trainer)

    def counters(self) -> dict[str, Any]:
        return counters(self._trainer)

    def take(self, snapshot: Snapshot) -> None:
        load_moments(self._trainer, snapshot.sections["inner"])
        load_counters(self._trainer, snapshot.header["extra"])
        self._trainer.dataloader.retire(snapshot.header["retired"])

    def follow(self, snapshot: Snapshot, *, included: bool) -> None:
        # Of its own shards the peers have committed nothing but what this replica gave them, so its own reading goes
        # on where it is.
        self._trainer.dataloader.commit(PositionTable.from_list(snapshot.header["extra"]["positions"]))
        self._trainer.dataloader.retire(snapshot.header["retired"])


def make_elastic_engine(trainer: ElasticTrainer, group: Group, store: dist.TCPStore) -> ElasticEngine:
    """The engine of ``diloco.engine = "elastic"``; it becomes a member by ``open_membership``."""
    incarnation, config = trainer.incarnation, trainer.run_config
    anchor_device = trainer.device if config.diloco.anchor_device == "device" else torch.device("cpu")
    place = trainer.rank - incarnation.ranks.start
    path = incarnation.memory[place] if incarnation.memory else ""
    memory = open_memory(path, pin=fixes.DEVICE.pins_memory, node=numa_node_of(trainer.device))
    fragments = flatten(
        split(trainer.model_parts, config.diloco.fragments),
        device=anchor_device,
        pin_memory=fixes.DEVICE.pins_memory,
        allocate=memory.allocate if memory is not None else None,
        blank=incarnation.joining,
    )
    if trainer.restored is not None:
        _fill(fragments, trainer, trainer.restored)
    rounding = rounding_of(config.diloco, fixes.DEVICE)
    logger.info("all replicas must have the same device and versions; this one has %s", rounding)
    trainee = ElasticAdapter(trainer)

    return ElasticEngine(
        EngineSettings(
            slot=incarnation.slot,
            incarnation=incarnation.number,
            host=incarnation.host,
            registry=incarnation.registry,
            token=incarnation.token,
            config_digest=xxhash.xxh3_64_intdigest(f"{digest(config)} {rounding}".encode()) >> 1,
            transfers=Transfers(
                timeout_s=config.peer_ckpt.timeout_s,
                idle_s=config.peer_ckpt.idle_timeout_s,
                donors=config.peer_ckpt.donors,
                streams=config.peer_ckpt.streams,
            ),
            snapshots=config.peer_ckpt.snapshots,
            channel_device=group.device if config.peer_ckpt.transport == "process_group" else None,
            tls=tls_of(config.peer_ckpt),
            watchdog_s=config.recovery.hang_timeout_s + config.recovery.silence_timeout_s,
            quorums_before=incarnation.quorums_before,
        ),
        config=config.diloco,
        schedule=trainer.schedule,
        fragments=fragments,
        control=trainer.control,
        group=group,
        make_seat=partial(_make_seat, trainer, trainee, group, store),
        trainee=trainee,
        journal=trainer.journal,
        memory=memory,
    )


def _make_seat(trainer: ElasticTrainer, trainee: ElasticAdapter, group: Group, store: dist.TCPStore) -> QuorumRequest:
    """Make the replica a member: from here on it sends heartbeats, and its peers wait for it."""
    incarnation, config = trainer.incarnation, trainer.run_config
    seat = ManagerAddress.of(incarnation, rank=trainer.rank, ranks=trainer.control.ranks)
    if seat.rank == 0:
        # A replica that was late at the start had a Manager before, which its other ranks must not find.
        store.delete_key(MANAGER_ADDR_KEY)
    _await_lighthouse(trainer, trainee, seat)
    directory = RegistryClient(incarnation.registry, incarnation.token, tls=tls_of(config.peer_ckpt))
    heartbeat = RegistryHeartbeat(directory, seat, incarnation.number, config.lighthouse.heartbeat_timeout_ms)
    if seat.rank == 0 and config.known_death_ms < config.lighthouse.heartbeat_timeout_ms:
        heartbeat.start()
    return QuorumRequest(
        make_manager(seat, config=config.diloco, min_replicas=config.lighthouse.min_replicas, store=store, group=group),
        partial(
            await_members,
            rank=seat.rank,
            ended=partial(ended_among, directory),
            timeout_s=config.diloco.connect_timeout_s,
        ),
        heartbeat.stop,
    )


def _await_lighthouse(trainer: ElasticTrainer, trainee: ElasticAdapter, seat: ManagerAddress) -> None:
    """Returns when the Lighthouse has heard of this replica: it may be away for a while, and no Manager can be made
    without it."""
    diloco = trainer.run_config.diloco
    end, outage = time.monotonic() + diloco.quorum_timeout_s, OutageLogger("the Lighthouse", logger)
    trainer.journal.waits("the Lighthouse", lambda: f"{seat.lighthouse} does not answer")
    while True:
        heard = trainer.rank == 0 and send_heartbeat(seat, diloco)
        if trainer.control.broadcast([int(heard)]).wait()[0]:
            outage.is_over()
            trainer.journal.wait_ended()
            return
        outage.goes_on(seat.lighthouse)
        trainee.alive()
        if trainer.control.any(time.monotonic() > end):
            raise TimeoutError("the Lighthouse did not answer within diloco.quorum_timeout_s")


def _fill(fragments: Sequence[FlatFragment], trainer: ElasticTrainer, outer: OuterContent) -> None:
    """Let new fragments hold the outer state of a durable snapshot. Before the engine hashes what they hold."""
    parts = trainer.model_parts
    into_flat(parts, len(fragments), outer.momentum, {str(i): f.committed.momentum for i, f in enumerate(fragments)})
    if outer.anchor is not None:
        into_flat(parts, len(fragments), outer.anchor, {str(i): f.committed.anchor for i, f in enumerate(fragments)})
        for fragment in fragments:
            # What the parameters held beyond the anchor is read again: the positions in the data do not count it.
            fragment.write_parameters()
