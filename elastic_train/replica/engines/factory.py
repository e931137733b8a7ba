"""Builds the outer sync engine of ``diloco.engine`` and adapts the trainer to it.

The elastic engine reads and loads the trainer's state through ``ElasticAdapter``. The torchft engine does so through
``TorchftAdapter``, inside torchft's quorum.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import cache, lru_cache, partial
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torchft.manager import MANAGER_ADDR_KEY

from elastic_train import titan_fixes
from elastic_train.config import digest
from elastic_train.config.optimizer_checks import rounds_stochastically
from elastic_train.data.position import PositionTable
from elastic_train.device import numa_node_of
from elastic_train.diloco.buckets import working_device
from elastic_train.diloco.elastic import ElasticEngine
from elastic_train.diloco.engine import COLD_START_STEP, NoPeerState, OuterSync
from elastic_train.diloco.group_planner import GroupPlanner
from elastic_train.diloco.outer_state import FlatFragment, flatten, split
from elastic_train.diloco.peers import EngineSettings, TransferSettings
from elastic_train.diloco.quorum import QuorumRequest, await_members
from elastic_train.diloco.snapshot_publisher import OUTER
from elastic_train.exchange.group import Group
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.members import JoinStage
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.net.outage import OutageLogger
from elastic_train.net.tls import tls_of
from elastic_train.peer_ckpt.shared_memory import open_memory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.accelerator_checks import rounding_of
from elastic_train.replica.checkpoint.content import OuterContent, into_flat
from elastic_train.replica.checkpoint.job_record import earlier_checkpoint_folders
from elastic_train.replica.checkpoint.storage import checkpoints_in, is_resumable, run_files, spare
from elastic_train.replica.engines.manager import (
    HealingHooks,
    ManagerAddress,
    ManagerQuorum,
    RegistryHeartbeat,
    ReplicaManager,
    ended_among,
    heartbeat_period_s,
    make_group,
    make_healing_manager,
    make_manager,
    send_heartbeat,
)
from elastic_train.replica.engines.torchft.engine import SyncHooks, TorchftEngine
from elastic_train.replica.engines.torchft.transport import MeteredHTTPTransport
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.titan.muon import Muon
from elastic_train.replica.training_state import (
    RankTrainer,
    counters,
    export_state,
    load_counters,
    load_moments,
    load_state,
    moments,
)
from elastic_train.storage.store_path import location

logger = logging.getLogger(__name__)

_client = lru_cache(maxsize=1)(RegistryClient)
_group_planner = lru_cache(maxsize=1)(GroupPlanner)


def make_engine(trainer: RankTrainer, group: Group, store: dist.TCPStore) -> OuterSync:
    """Build the engine that ``diloco.engine`` selects."""
    make = make_elastic_engine if trainer.run_config.diloco.engine == "elastic" else make_torchft_engine
    return make(trainer, group, store)


def make_peer_group(trainer: RankTrainer) -> Group:
    """Build the group that connects this rank to the same rank of other replicas."""
    config = trainer.run_config
    if config.diloco.engine == "torchft":
        # This engine's replicas do not register, so the registry cannot see that one has returned.
        return make_group(config.diloco, titan_fixes.DEVICE, trainer.device)
    group = make_group(config.diloco, titan_fixes.DEVICE, trainer.device, _registry_of(trainer).fetch_vacant_slots)
    if trainer.incarnation.joining:
        # Its group then connects beside the throw-away step and the transfer.
        _group_planner_of(trainer, group).enter(JoinStage.BUILDING)
    return group


def _group_planner_of(trainer: RankTrainer, group: Group) -> GroupPlanner:
    """Return this process's one preparer of groups."""
    incarnation = trainer.incarnation
    member = incarnation.slot, incarnation.number
    return _group_planner(
        group.prepared,
        _registry_of(trainer),
        member=member,
        rank=trainer.rank,
        host=incarnation.host,
        is_enabled=trainer.run_config.diloco.prepare_groups,
    )


def _registry_of(trainer: RankTrainer) -> RegistryClient:
    """Return this process's one client of the registry."""
    incarnation = trainer.incarnation
    return _client(incarnation.registry, incarnation.token, tls=tls_of(trainer.run_config.peer_ckpt))


def make_store(trainer: RankTrainer) -> dist.TCPStore:
    """Open the store in which peers rendezvous. Rank 0 hosts a new one in each incarnation."""
    host, timeout = trainer.incarnation.hosts[0], timedelta(seconds=trainer.run_config.comm.init_timeout_seconds)
    if trainer.rank == 0:
        store = open_store(host, timeout)
        trainer.replica_group.gather([store.port])
        return store
    port = trainer.replica_group.gather([0])[0][0]
    return dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout)


def largest_lr(trainer: RankTrainer) -> float:
    """Return the largest learning rate of the next inner step. The step of the experts' bias counts as one."""
    rates = [float(group["lr"]) for optimizer in trainer.optimizers for group in optimizer.param_groups]
    return max(*rates, _bias_step(*trainer.model_parts))


@cache
def _bias_step(*model_parts: nn.Module) -> float:
    modules = (module for part in model_parts for module in part.modules())
    return max(getattr(module, "load_balance_coeff", None) or 0.0 for module in modules)


class ElasticAdapter:
    """Implements ``diloco.engine.TrainerHooks`` for a rank's trainer."""

    def __init__(self, trainer: RankTrainer) -> None:
        self._trainer = trainer
        self._thread = threading.current_thread()

    def on_fault_point(self, point: str) -> None:
        self._trainer.on_fault_point(point)

    def on_alive(self) -> None:
        if threading.current_thread() is self._thread:
            trainer = self._trainer
            trainer.heartbeat.record_progress(Phase.SYNC if trainer.has_state else Phase.BUILD)

    def on_quorum_wait(self) -> None:
        self._trainer.heartbeat.record_progress(Phase.QUORUM)
        self._trainer.check_drain()

    def progress(self) -> torch.Tensor:
        return self._trainer.progress()

    def moments(self) -> Mapping[str, torch.Tensor]:
        return moments(self._trainer)

    def counters(self) -> dict[str, Any]:
        return counters(self._trainer)

    def load_state(self, snapshot: Snapshot) -> None:
        load_moments(self._trainer, snapshot.sections["inner"])
        load_counters(self._trainer, snapshot.header["extra"])
        self._trainer.dataloader.retire(snapshot.header["retired"])

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        dataloader = self._trainer.dataloader
        if self._trainer.has_state:
            # Peers committed only this replica's own progress on its shards, so its read position stays.
            dataloader.commit(PositionTable.from_list(snapshot.header["extra"]["positions"]))
        else:
            # A joiner has the counters of its moments, and its predecessor may have counted in a later commit.
            load_counters(self._trainer, snapshot.header["extra"])
        dataloader.retire(snapshot.header["retired"])

    def checkpoint_until(self, outer_step: int) -> str | None:
        trainer = self._trainer
        incarnation, step = trainer.incarnation, trainer.schedule.start(outer_step)
        own = checkpoints_in(location(trainer.run_config.checkpoint.folder, incarnation.run_dir))
        # The losses that a checkpoint stores reach back before it, and so may a rise.
        found = [*own, *incarnation.earlier_checkpoints]
        return next((str(path) for its_step, path in found if its_step <= step and is_resumable(path)), None)

    def spare_checkpoint(self, path: str, loss: float) -> None:
        run_dir, folder = self._trainer.incarnation.run_dir, self._trainer.run_config.checkpoint.folder
        earlier = earlier_checkpoint_folders(run_dir, run_files(run_dir, folder))
        spare(location(folder, run_dir), location(path), loss, earlier=earlier)


def make_elastic_engine(trainer: RankTrainer, group: Group, store: dist.TCPStore) -> ElasticEngine:
    """Build the elastic engine. The replica becomes a member later, in ``open_membership``."""
    incarnation, config = trainer.incarnation, trainer.run_config
    anchor_device = trainer.device if config.diloco.anchor_device == "device" else torch.device("cpu")
    place = trainer.rank - incarnation.ranks.start
    path = incarnation.memory[place] if incarnation.memory else ""
    memory = open_memory(path, pin=titan_fixes.DEVICE.pins_memory, node=numa_node_of(trainer.device))
    fragments = flatten(
        split(trainer.model_parts, config.diloco.fragments),
        device=anchor_device,
        pin_memory=titan_fixes.DEVICE.pins_memory,
        allocate=memory.allocate if memory is not None else None,
        blank=incarnation.joining,
        received=memory.previous_snapshot.sections.get(OUTER)
        if memory is not None and memory.previous_snapshot is not None
        else None,
        from_rounded=rounds_stochastically(config),
    )
    if trainer.restored is not None:
        _fill(fragments, trainer, trainer.restored)
    working = working_device(group.device, fragments[0])
    rounding = rounding_of(config.diloco, titan_fixes.DEVICE, working)
    logger.info("this rank computes the outer step on %s; all replicas must have %s", working, rounding)
    hooks = ElasticAdapter(trainer)

    return ElasticEngine(
        EngineSettings(
            slot=incarnation.slot,
            incarnation=incarnation.number,
            host=incarnation.host,
            registry=incarnation.registry,
            token=incarnation.token,
            config_digest=xxhash.xxh3_64_intdigest(f"{digest(config)} {rounding}".encode()) >> 1,
            transfers=TransferSettings.of(config.peer_ckpt),
            snapshots=config.peer_ckpt.snapshots,
            channel_device=group.device if config.peer_ckpt.transport == "process_group" else None,
            tls=tls_of(config.peer_ckpt),
            watchdog_s=config.recovery.hang_timeout_s + config.recovery.silence_timeout_s,
            quorums_before=incarnation.quorums_before,
            largest_step=max([1.0, *(each.largest_step() for each in trainer.optimizers if isinstance(each, Muon))]),
        ),
        config=config.diloco,
        schedule=trainer.schedule,
        fragments=fragments,
        replica_group=trainer.replica_group,
        group=group,
        make_quorum_request=partial(_make_quorum_request, trainer, hooks, group, store),
        hooks=hooks,
        sync_events=trainer.sync_events,
        memory=memory,
        recent=None if trainer.restored is None else trainer.restored.recent,
        registry=_registry_of(trainer),
        group_planner=_group_planner_of(trainer, group),
    )


def _make_quorum_request(
    trainer: RankTrainer, hooks: ElasticAdapter, group: Group, store: dist.TCPStore
) -> QuorumRequest:
    """Make the replica a member: from here on it sends heartbeats, and its peers wait for it."""
    incarnation, config = trainer.incarnation, trainer.run_config
    address = ManagerAddress.of(incarnation, rank=trainer.rank, ranks=trainer.replica_group.ranks)
    if address.rank == 0:
        # A replica that was late at the start had a Manager before, which its other ranks must not find.
        store.delete_key(MANAGER_ADDR_KEY)
    _await_lighthouse(trainer, hooks, address)
    registry = _registry_of(trainer)
    heartbeat = RegistryHeartbeat(registry, address, incarnation.number, config.lighthouse.heartbeat_timeout_ms)
    if address.rank == 0 and config.relays_heartbeats:
        heartbeat.start()
    return QuorumRequest(
        make_manager(
            address,
            config=config.diloco,
            min_replicas=config.lighthouse.min_replicas,
            store=store,
            group=group,
            heartbeat_s=heartbeat_period_s(config),
        ),
        partial(
            await_members,
            rank=address.rank,
            ended=partial(ended_among, registry),
            timeout_s=config.diloco.connect_timeout_s,
            run=address.run,
            own_store=store,
            prepared=group.prepared,
        ),
        heartbeat.stop,
    )


def _await_lighthouse(trainer: RankTrainer, hooks: ElasticAdapter, address: ManagerAddress) -> None:
    """Retry a heartbeat until the Lighthouse answers. No Manager can be built while the Lighthouse is down."""
    diloco = trainer.run_config.diloco
    end, outage = time.monotonic() + diloco.quorum_timeout_s, OutageLogger("the Lighthouse", logger)
    public = trainer.incarnation.gate or address.lighthouse
    trainer.sync_events.on_wait("the Lighthouse", lambda: f"{public} does not answer")
    while True:
        answered = trainer.rank == 0 and send_heartbeat(address, diloco)
        if trainer.replica_group.broadcast([int(answered)]).wait()[0]:
            outage.record_success()
            trainer.sync_events.on_wait_ended()
            return
        outage.record_failure(public)
        hooks.on_alive()
        if trainer.replica_group.any(time.monotonic() > end):
            raise TimeoutError("the Lighthouse did not answer within diloco.quorum_timeout_s")


def _fill(fragments: Sequence[FlatFragment], trainer: RankTrainer, outer: OuterContent) -> None:
    """Load a checkpoint's outer state into new fragments. Call this before the engine hashes them."""
    parts = trainer.model_parts
    into_flat(parts, len(fragments), outer.momentum, {str(i): f.committed.momentum for i, f in enumerate(fragments)})
    if outer.anchor is not None:
        into_flat(parts, len(fragments), outer.anchor, {str(i): f.committed.anchor for i, f in enumerate(fragments)})
        for fragment in fragments:
            # Drop training beyond the anchor. The data positions exclude it, so its data is read again.
            fragment.write_parameters()


class TorchftAdapter:
    """Exports and loads one rank's state for torchft, and logs torchft's quorums and heals."""

    def __init__(self, trainer: RankTrainer) -> None:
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
            tls=tls_of(config.peer_ckpt),
        )
        self.hooks = SyncHooks(
            on_fault_point=trainer.on_fault_point,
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
        self._trainer.sync_events.on_quorum(quorum.quorum_id, quorum.participants)

    def give_state(self) -> dict[str, object]:
        """Export the state for a joiner. torchft calls this while the main thread waits for the quorum."""
        trainer = self._trainer
        try:
            trainer.faults.fire_due("snapshot", trainer.step)
            state = export_state(trainer)
        except Exception as error:
            # torchft would only log it, and the joiner would wait for a state that never comes.
            self._export_error = error
            raise
        trainer.sync_events.on_state_served(trainer.outer_step, state["hash"])
        return state

    def take_state(self, state: dict[str, object]) -> None:
        """Load a donor's state, and verify that the result has the donor's hash."""
        load_state(self._trainer, state)
        self._received_hash = export_state(self._trainer)["hash"]
        if self._received_hash != state["hash"]:
            raise NoPeerState("the loaded state differs from the donor's: it was damaged in transfer")

    def _receives(self) -> None:
        quorum = self._quorum
        assert quorum.donor is not None
        self._trainer.sync_events.on_heal_started([quorum.donor], quorum.outer_step)

    def _state_is_in_place(self) -> None:
        donor, transfer = self._quorum.donor, self.transport.received
        assert donor is not None
        assert transfer is not None
        assert self._received_hash is not None
        trainer = self._trainer
        trainer.sync_events.on_heal_finished(
            donor, {donor: transfer.bytes}, trainer.outer_step, transfer.duration_s, self._received_hash
        )
        trainer.sync_events.on_joined(trainer.outer_step, trainer.step)


def make_torchft_engine(trainer: RankTrainer, group: Group, store: dist.TCPStore) -> TorchftEngine:
    """Build the torchft engine. The replica becomes a member at the Lighthouse at once."""
    incarnation, config = trainer.incarnation, trainer.run_config
    hooks = TorchftAdapter(trainer)
    hooks.manager = make_healing_manager(
        ManagerAddress.of(incarnation, rank=trainer.rank, ranks=trainer.replica_group.ranks),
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
        hook=trainer.on_fault_point,
        on_quorum=hooks.on_quorum,
    )
    return TorchftEngine(
        hooks.manager,
        split(trainer.model_parts, config.diloco.fragments),
        trainer.optimizers,
        config.diloco,
        trainer.schedule,
        pin_memory=titan_fixes.DEVICE.pins_memory,
        hooks=hooks.hooks,
    )
