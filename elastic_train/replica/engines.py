"""The trainer's side of the elastic engine: what it takes from the trainer, and what it puts in place there.

The trainer's side of stock DiLoCo: torchft asks for the state and gives it, inside its quorum.
"""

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
from elastic_train.diloco.engine import COLD_START_STEP, NoPeerState
from elastic_train.diloco.outer_state import FlatFragment, flatten, split
from elastic_train.diloco.peers import EngineSettings, Transfers
from elastic_train.diloco.quorum import QuorumRequest, await_members
from elastic_train.diloco.torchft_engine import SyncHooks, TorchftEngine
from elastic_train.lighthouse.registry_client import OutageLogger, RegistryClient
from elastic_train.peer_ckpt.shared_memory import open_memory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.peer_ckpt.tls import tls_of
from elastic_train.peer_ckpt.torchft_transport import MeteredHTTPTransport
from elastic_train.replica.accelerator_checks import rounding_of
from elastic_train.replica.checkpoint.content import OuterContent, into_flat
from elastic_train.replica.data.position import PositionTable
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.titan import fixes
from elastic_train.replica.torchft_manager import (
    HealingHooks,
    ManagerAddress,
    ManagerQuorum,
    RegistryHeartbeat,
    ReplicaManager,
    ended_among,
    make_manager,
    make_stock_manager,
    send_heartbeat,
)
from elastic_train.replica.trainer_state import counters, export_state, load_counters, load_moments, load_state, moments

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
            trainer.heartbeat.record_progress(Phase.SYNC if trainer.has_state else Phase.BUILD)

    def waiting(self) -> None:
        self._trainer.heartbeat.record_progress(Phase.QUORUM)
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
    hooks = ElasticAdapter(trainer)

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
        make_quorum_request=partial(_make_quorum_request, trainer, hooks, group, store),
        hooks=hooks,
        sync_events=trainer.sync_events,
        memory=memory,
    )


def _make_quorum_request(
    trainer: ElasticTrainer, hooks: ElasticAdapter, group: Group, store: dist.TCPStore
) -> QuorumRequest:
    """Make the replica a member: from here on it sends heartbeats, and its peers wait for it."""
    incarnation, config = trainer.incarnation, trainer.run_config
    seat = ManagerAddress.of(incarnation, rank=trainer.rank, ranks=trainer.control.ranks)
    if seat.rank == 0:
        # A replica that was late at the start had a Manager before, which its other ranks must not find.
        store.delete_key(MANAGER_ADDR_KEY)
    _await_lighthouse(trainer, hooks, seat)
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


def _await_lighthouse(trainer: ElasticTrainer, hooks: ElasticAdapter, seat: ManagerAddress) -> None:
    """Returns when the Lighthouse has heard of this replica: it may be away for a while, and no Manager can be made
    without it."""
    diloco = trainer.run_config.diloco
    end, outage = time.monotonic() + diloco.quorum_timeout_s, OutageLogger("the Lighthouse", logger)
    trainer.sync_events.waits("the Lighthouse", lambda: f"{seat.lighthouse} does not answer")
    while True:
        heard = trainer.rank == 0 and send_heartbeat(seat, diloco)
        if trainer.control.broadcast([int(heard)]).wait()[0]:
            outage.is_over()
            trainer.sync_events.wait_ended()
            return
        outage.goes_on(seat.lighthouse)
        hooks.alive()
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


class TorchftAdapter:
    """Gives and takes states for one rank, and passes on what torchft says."""

    def __init__(self, trainer: ElasticTrainer) -> None:
        self._trainer = trainer
        self._received_hash: int | None = None
        self._export_error: Exception | None = None
        self.manager: ReplicaManager | None = None
        incarnation, config = trainer.incarnation, trainer.run_config
        self.transport = MeteredHTTPTransport(
            timeout_s=config.peer_ckpt.timeout_s,
            chunks=config.peer_ckpt.http_chunks,
            advertise_host=incarnation.host,
            on_receive=self._receives,
        )
        self.hooks = SyncHooks(
            at_point=trainer.at_point,
            progress=trainer.progress,
            on_state=self._state_is_in_place,
            participants=lambda: self._quorum.participants,
        )

    @property
    def _quorum(self) -> ManagerQuorum:
        assert self.manager is not None
        quorum = self.manager.quorum
        assert quorum is not None, "a member has entered a quorum"
        return quorum

    def on_quorum(self, quorum: ManagerQuorum) -> None:
        self._trainer.heartbeat.record_progress(Phase.SYNC)
        if self._export_error is not None:
            raise self._export_error
        self._trainer.sync_events.quorum(quorum.quorum_id, quorum.participants)

    def give_state(self) -> dict[str, object]:
        """torchft asks for the state that a joiner gets; the main thread waits for the quorum meanwhile."""
        trainer = self._trainer
        try:
            trainer.faults.passing("snapshot", trainer.step)
            state = export_state(trainer)
        except Exception as error:
            # torchft would only log it, and the joiner would wait for a state that never comes.
            self._export_error = error
            raise
        trainer.sync_events.served(trainer.outer_step, state["hash"])
        return state

    def take_state(self, state: dict[str, object]) -> None:
        """Take over a donor's state and prove it: what is in place now must hash to what the donor had."""
        load_state(self._trainer, state)
        self._received_hash = export_state(self._trainer)["hash"]
        if self._received_hash != state["hash"]:
            raise NoPeerState("the state in place differs from the donor's: it was damaged on the way")

    def _receives(self) -> None:
        quorum = self._quorum
        assert quorum.donor is not None
        self._trainer.sync_events.heal_started([quorum.donor], quorum.outer_step)

    def _state_is_in_place(self) -> None:
        donor, transfer = self._quorum.donor, self.transport.received
        assert donor is not None
        assert transfer is not None
        assert self._received_hash is not None
        trainer = self._trainer
        trainer.sync_events.heal_finished(
            donor, {donor: transfer.bytes}, trainer.outer_step, transfer.duration_s, self._received_hash
        )
        trainer.sync_events.joined(trainer.outer_step, trainer.step)


def make_torchft_engine(trainer: ElasticTrainer, group: Group, store: dist.TCPStore) -> TorchftEngine:
    """The engine of ``diloco.engine = "torchft"``; a member of the Lighthouse's replicas from here on."""
    incarnation, config = trainer.incarnation, trainer.run_config
    hooks = TorchftAdapter(trainer)
    hooks.manager = make_stock_manager(
        ManagerAddress.of(incarnation, rank=trainer.rank, ranks=trainer.control.ranks),
        config=config.diloco,
        min_replicas=config.lighthouse.min_replicas,
        store=store,
        group=group,
        healing=HealingHooks(
            transport=hooks.transport,
            transfer_timeout_s=config.peer_ckpt.timeout_s,
            export_state=hooks.give_state,
            load_state=hooks.take_state,
            first_step=0 if incarnation.joining else COLD_START_STEP,
        ),
        hook=trainer.at_point,
        on_quorum=hooks.on_quorum,
    )
    return TorchftEngine(
        hooks.manager,
        split(trainer.model_parts, config.diloco.fragments),
        trainer.optimizers,
        config.diloco,
        trainer.schedule,
        pin_memory=fixes.DEVICE.pins_memory,
        hooks=hooks.hooks,
    )
