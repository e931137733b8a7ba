"""One process of a world: one rank of a replica, with the engine, from its start to the end of the run."""

from __future__ import annotations

import os
import time
import traceback
from datetime import timedelta
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torchft.coordination import LighthouseClient
from torchft.manager import MANAGER_ADDR_KEY, REPLICA_ID_KEY, Manager

from elastic_train.diloco.connections import Connections
from elastic_train.diloco.elastic import ElasticEngine
from elastic_train.diloco.engine import IncompatibleReplica, OuterSync, Sync, SyncKind
from elastic_train.diloco.gradients.engine import GradientEngine
from elastic_train.diloco.gradients.model_state import ModelState
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.model_tensors import layout_digest, layout_of
from elastic_train.diloco.outer_state import flatten, split
from elastic_train.diloco.quorum import QuorumRequest, await_members
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.settings import EngineSettings, TransferSettings
from elastic_train.exchange.communicator import GlooCommunicator
from elastic_train.exchange.nccl import NcclCommunicator
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.session import Session
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.process_setup import redirect_output
from elastic_train.replica.drain_request import DrainNow
from elastic_train.replica.engines.manager import ManagerAddress, RegistryHeartbeat, ended_among
from elastic_train.storage.line_file import LineFile
from scripts.faults.sync.board import Board, Stage
from scripts.faults.sync.hooks import ReplicaLog, WorldHooks, WorldListener
from scripts.faults.sync.model import build
from scripts.faults.sync.outages import cut_requests, slow_fetches
from scripts.faults.sync.spec import HOST, RankSpec, WorldSpec
from scripts.faults.sync.step_hooks import WorldStepHooks, limit_buckets
from scripts.testbed import nccl_like
from scripts.testbed.slow_setup import slow_down

DONE, FAILED, REFUSED = 0, 1, 3

_CPU = torch.device("cpu")
_LOCAL_TIMEOUT_S = 30.0
_FOREVER_S = 3600.0
_RETRIES = 36000
_HEARTBEAT_S = 0.1


def events_of(folder: Path, slot: int) -> Path:
    """Return the path of a replica's event log."""
    return folder / f"replica_{slot}.jsonl"


def state_of(folder: Path, slot: int, rank: int) -> Path:
    """Where a rank writes its state at the end, as ``WorldResult.states`` has it."""
    return folder / f"replica_{slot}.{rank}.npz"


def run_rank(spec: WorldSpec, rank_spec: RankSpec, board: Board, folder: Path) -> None:
    """Run one incarnation. Never returns: the process ends with DONE, FAILED or REFUSED."""
    redirect_output(folder / f"replica_{rank_spec.slot}.{rank_spec.rank}.log")
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    replica_log = ReplicaLog(LineFile(events_of(folder, rank_spec.slot)), rank_spec)
    try:
        WorldRank(spec, rank_spec, board, replica_log).run(folder)
        code = DONE
    except IncompatibleReplica as error:
        replica_log.emit_for_rank("refused", error=str(error))
        code = REFUSED
    except Exception as error:
        traceback.print_exc()
        replica_log.emit_for_rank("rank_failed", error=f"{type(error).__name__}: {error}")
        code = FAILED
    # A request that is still pending would hold the process.
    os._exit(code)


class WorldRank:
    """A rank and its engine."""

    def __init__(self, spec: WorldSpec, rank_spec: RankSpec, board: Board, replica_log: ReplicaLog) -> None:
        self._spec = spec
        self._rank_spec = rank_spec
        self._board = board
        self._replica_log = replica_log
        self._store = self._make_store()
        dist.init_process_group(
            "gloo",
            store=dist.PrefixStore("replica", self._store),
            rank=rank_spec.rank,
            world_size=spec.ranks,
            timeout=timedelta(seconds=_LOCAL_TIMEOUT_S),
        )
        self._replica_group = replica_group = ReplicaGroup(_LOCAL_TIMEOUT_S)
        self._model = model = build(spec.width, spec.ranks, has_experts=spec.averages_gradients)
        self._group = Group(
            connect_s=spec.diloco.timeout_s,
            timeout_s=spec.diloco.timeout_s,
            library=nccl_like.library if spec.nccl_like else None,
            ended=RegistryClient(rank_spec.registry, rank_spec.token).fetch_vacant_slots,
        )
        slow_down(NcclCommunicator if spec.nccl_like else GlooCommunicator, spec.setup_s)
        self._log_setups()
        self._hooks = hooks = WorldHooks(spec, rank_spec, model, replica_group, board, replica_log)
        if spec.transfer_s:
            slow_fetches(spec.transfer_s)
        if any(outage.apart for outage in spec.outages):
            cut_requests(hooks.is_cut_from)
        hooks.check_drain = self._check_deserted
        hooks.faults.abort_groups = self._group.abort
        hooks.faults.poison, hooks.faults.corrupt = hooks.poison, hooks.corrupt
        hooks.faults.flip_bit = lambda: hooks.flip_bit_of(self._engine.anchor())
        self._connections = Connections(
            EngineSettings(
                largest_step=1.0,
                slot=rank_spec.slot,
                incarnation=rank_spec.incarnation,
                host=HOST,
                registry=rank_spec.registry,
                token=rank_spec.token,
                config_digest=int(rank_spec.slot in spec.foreign),
                transfers=TransferSettings(timeout_s=spec.transfer_timeout_s, piece_bytes=_part_bytes(spec, 2)),
                channel_device=_CPU if spec.channels else None,
                watchdog_s=15.0,
            ),
            config=spec.diloco,
            replica_group=replica_group,
            group=self._group,
            make_quorum_request=self._make_quorum_request,
            hooks=hooks,
            sync_events=WorldListener(replica_log, hooks),
        )
        self._step_hooks: WorldStepHooks | None = None
        self._engine = self._build_gradient_engine() if spec.averages_gradients else self._build_diloco()

    def _build_diloco(self, blank: bool = False) -> OuterSync:
        parts = split([self._model], self._spec.diloco.fragments)
        self._fragments = flatten(parts, device=_CPU, pin_memory=False, blank=blank)
        return ElasticEngine(
            self._connections, schedule=self._spec.schedule, fragments=self._fragments, hooks=self._hooks
        )

    def _build_gradient_engine(self) -> OuterSync:
        spec, model = self._spec, self._model
        limit_buckets(_part_bytes(spec, 3))
        self._step_hooks = step_hooks = WorldStepHooks(
            spec,
            model,
            self._replica_group,
            self._hooks,
            self._replica_log,
            log_commit=self._log_commit,
            is_draining=partial(self._board.drains, self._rank_spec.slot),
        )
        return GradientEngine(
            self._connections,
            schedule=spec.schedule,
            state=ModelState([model], [step_hooks.optimizer]),
            shape=step_hooks.shape,
            hooks=step_hooks,
            layout_digest=layout_digest(map(layout_of, split([model], spec.diloco.fragments))),
            build_diloco=self._build_diloco if spec.changes_to_diloco else None,
        )

    def run(self, folder: Path) -> None:
        """Train to the end of the run or of a drain, and serve the others until the world ends."""
        spec, rank_spec, board = self._spec, self._rank_spec, self._board
        slot_and_rank = rank_spec.slot, rank_spec.rank
        if rank_spec.joining:
            if rank_spec.incarnation == 0 and rank_spec.slot in spec.first_slots:
                board.enter(*slot_and_rank, Stage.READY)
                board.wait_for_release()
                board.wait_for_outer_step(spec.late[rank_spec.slot])
            self._apply_sync(self._engine.join())
        else:
            self._engine.open_membership()
            board.enter(*slot_and_rank, Stage.READY)
            board.wait_for_release()
            self._engine.enter()
        board.enter(*slot_and_rank, Stage.TRAINING)
        try:
            while self._engine.outer_step < spec.schedule.outer_steps and self._train_interval():
                continue
        except DrainNow:
            self._engine.rewind()
        engine = self._engine
        if has_left := engine.outer_step < spec.schedule.outer_steps:
            engine.leave()
        board.wait_for_peers(*slot_and_rank)
        self._write_state(state_of(folder, *slot_and_rank))
        self._replica_log.emit(
            "replica_left" if has_left else "replica_finished",
            outer_step=engine.outer_step,
            tokens=self._gradient_tokens + (engine.tokens if isinstance(engine, ElasticEngine) else 0),
            positions=self._hooks.positions.committed.tolist(),
        )
        board.enter(*slot_and_rank, Stage.LEFT if has_left else Stage.FINISHED)
        board.wait_for_the_end()
        engine.close()

    def _train_interval(self) -> bool:
        """Run an interval and its sync, and return whether the replica stays: as the trainer, without a deadline."""
        self._check_deserted()
        while not self._engine.due:
            self._step()
        self._check_deserted()
        sync = self._engine.sync()
        self._apply_sync(sync)
        stays = sync.carried > 0 or not sync.may_leave
        return stays or not self._replica_group.any(self._board.drains(self._rank_spec.slot))

    def _check_deserted(self) -> None:
        if self._replica_group.any(self._board.drains(self._rank_spec.slot) and self._engine.is_deserted):
            raise DrainNow

    @property
    def _gradient_tokens(self) -> int:
        return 0 if self._step_hooks is None else self._step_hooks.tokens

    def _step(self) -> None:
        spec, slot = self._spec, self._rank_spec.slot
        began = time.monotonic()
        self._hooks.on_alive()
        self._hooks.on_fault_point("step")
        self._engine.run_step(self._move_parameters)
        time.sleep(max(0.0, spec.step_s[slot] - (time.monotonic() - began)))
        self._engine.step_ended(Trained(tokens=spec.tokens[slot], seconds=time.monotonic() - began))

    def _move_parameters(self) -> None:
        self._hooks.compute()
        self._engine.before_optimizer()
        self._hooks.optimize()

    def _apply_sync(self, sync: Sync) -> None:
        hooks, predecessor = self._hooks, self._engine
        self._engine = engine = predecessor.successor
        hooks.outer_step = sync.outer_step
        if sync.kind is SyncKind.COMMITTED:
            assert sync.progress is not None
            hooks.positions.commit(sync.progress)
            if isinstance(predecessor, GradientEngine):
                self._log_step(sync)
            if sync.is_logged:
                self._log_commit(sync)
        elif sync.kind is not SyncKind.POSTPONED:
            anchor_hash = engine.anchor_hash(self._replica_group.gather_int)
            self._replica_log.emit(
                "state_taken", outer_step=sync.outer_step, kind=sync.kind.value, anchor_hash=anchor_hash
            )
        if isinstance(predecessor, GradientEngine):
            # Another replica may have trained this one's last batch.
            hooks.positions.restore(hooks.positions.committed.tolist())
        engine.settled()
        self._board.set_outer_step(self._rank_spec.slot, self._rank_spec.rank, sync.outer_step)

    def _log_step(self, sync: Sync) -> None:
        """Log each step that has averaged gradients, which a trainer does not."""
        assert self._step_hooks is not None
        self._replica_log.emit(
            "step_committed",
            outer_step=sync.outer_step,
            participants=sync.participants,
            members=sorted(self._hooks.participants),
            retired=sync.retired,
            quorums=self._hooks.quorums,
            t=round(time.monotonic(), 4),
            **self._step_hooks.metrics,
        )
        self._hooks.quorums = 0

    def _log_commit(self, sync: Sync) -> None:
        self._replica_log.emit(
            "sync_committed",
            outer_step=sync.outer_step,
            steps=self._hooks.steps,
            participants=sync.participants,
            tokens=sync.tokens,
            all_tokens=sync.all_tokens,
            anchor_hash=self._engine.anchor_hash(self._replica_group.gather_int),
            bytes=sync.bytes,
            t=round(time.monotonic(), 4),
            wait_s=round(sync.wait_s, 4),
            reduce_s=round(sync.reduce_s, 4),
        )

    def _make_quorum_request(self) -> QuorumRequest:
        # A joiner that meets the change to DiLoCo had a Manager before, which its other ranks must not find.
        self._replica_group.any(self._rank_spec.rank == 0 and self._store.delete_key(MANAGER_ADDR_KEY))
        return make_quorum_request(self._spec, self._rank_spec, self._store, self._group)

    def _log_setups(self) -> None:
        """Log for each new group whether it was prepared."""
        take = self._group.prepared.take

        def logged(quorum_id: int) -> Session | None:
            session = take(quorum_id)
            self._replica_log.emit_for_rank("group_made", key=quorum_id, prepared=session is not None)
            return session

        self._group.prepared.take = logged  # type: ignore[method-assign]

    def _make_store(self) -> dist.TCPStore:
        """The replica's own, new in every incarnation."""
        rank_spec, timeout = self._rank_spec, timedelta(seconds=_LOCAL_TIMEOUT_S)
        if rank_spec.rank == 0:
            store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False, timeout=timeout)
            self._board.set_port(rank_spec.slot, store.port)
            return store
        return dist.TCPStore(
            HOST, self._board.port(rank_spec.slot), is_master=False, wait_for_workers=False, timeout=timeout
        )

    def _write_state(self, path: Path) -> None:
        arrays = {} if self._step_hooks is None else self._step_hooks.state()
        for number, fragment in enumerate(self._fragments if self._step_hooks is None else ()):
            arrays[f"{number}.anchor"] = fragment.committed.anchor.numpy()
            arrays[f"{number}.momentum"] = fragment.committed.momentum.numpy()
        np.savez(path, **arrays)  # type: ignore[arg-type]


def _part_bytes(spec: WorldSpec, matrices: int) -> int:
    """Return a rank's bytes of that many square matrices. The model is about as large as seven."""
    return matrices * 4 * spec.width**2 // spec.ranks


def make_quorum_request(spec: WorldSpec, rank_spec: RankSpec, store: dist.TCPStore, group: Group) -> QuorumRequest:
    """Create a Manager that never heals, and start the replica's heartbeats."""
    connect = timedelta(seconds=spec.diloco.connect_timeout_s)
    manager = Manager(
        pg=group,
        load_state_dict=None,
        state_dict=None,
        min_replica_size=1,
        use_async_quorum=True,
        timeout=timedelta(seconds=_LOCAL_TIMEOUT_S),
        quorum_timeout=timedelta(seconds=_FOREVER_S),
        connect_timeout=connect,
        rank=rank_spec.rank,
        world_size=spec.ranks,
        store_addr=store.host,
        store_port=store.port,
        lighthouse_addr=rank_spec.lighthouse,
        replica_id=f"replica_{rank_spec.slot}",
        hostname=HOST,
        heartbeat_interval=timedelta(seconds=_HEARTBEAT_S if spec.diloco.grace_s is None else _FOREVER_S),
        port=0,
        init_sync=False,
        quorum_retries=_RETRIES,
    )
    registry, run = (
        RegistryClient(rank_spec.registry, rank_spec.token),
        store.get(REPLICA_ID_KEY).decode().partition(":")[2],
    )
    address = ManagerAddress(
        slot=rank_spec.slot, rank=rank_spec.rank, ranks=spec.ranks, lighthouse=rank_spec.lighthouse, host=HOST, run=run
    )
    heartbeat = RegistryHeartbeat(registry, address, rank_spec.incarnation, spec.heartbeat_timeout_ms)
    if rank_spec.rank == 0:
        if spec.diloco.grace_s is not None:
            heartbeat.start()
        # Before the release, so that the first quorum includes this replica.
        client = LighthouseClient(rank_spec.lighthouse, connect_timeout=connect)
        client.heartbeat(address.replica_id, connect)
    ended = partial(ended_among, registry)
    rendezvous = partial(
        await_members, rank=rank_spec.rank, ended=ended, timeout_s=spec.diloco.timeout_s, prepared=group.prepared
    )
    return QuorumRequest(manager, rendezvous, heartbeat.stop)
