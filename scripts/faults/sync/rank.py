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
from torchft.manager import REPLICA_ID_KEY, Manager

from elastic_train.diloco.connections import Connections
from elastic_train.diloco.elastic import ElasticEngine
from elastic_train.diloco.engine import IncompatibleReplica, Sync, SyncKind
from elastic_train.diloco.interval import Trained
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
from scripts.faults.sync.outages import cut_requests
from scripts.faults.sync.spec import HOST, RankSpec, WorldSpec
from scripts.testbed import nccl_like
from scripts.testbed.slow_setup import slow_down

DONE, FAILED, REFUSED = 0, 1, 3

_CPU = torch.device("cpu")
_TRANSFER_TIMEOUT_S = 10.0
_LOCAL_TIMEOUT_S = 30.0
_FOREVER_S = 3600.0
_RETRIES = 36000
_HEARTBEAT_S = 0.1


def events_of(folder: Path, slot: int) -> Path:
    """Return the path of a replica's event log."""
    return folder / f"replica_{slot}.jsonl"


def state_of(folder: Path, slot: int, rank: int) -> Path:
    """Where a rank writes its outer state at the end: ``<fragment>.anchor`` and ``<fragment>.momentum``."""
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
        model = build(spec.width, spec.ranks)
        self._group = Group(
            connect_s=spec.diloco.timeout_s,
            timeout_s=spec.diloco.timeout_s,
            library=nccl_like.library if spec.nccl_like else None,
            ended=RegistryClient(rank_spec.registry, rank_spec.token).fetch_vacant_slots,
        )
        slow_down(NcclCommunicator if spec.nccl_like else GlooCommunicator, spec.setup_s)
        self._log_setups()
        self._hooks = hooks = WorldHooks(spec, rank_spec, model, replica_group, board, replica_log)
        self._fragments = flatten(split([model], spec.diloco.fragments), device=_CPU, pin_memory=False)
        if any(outage.apart for outage in spec.outages):
            cut_requests(hooks.is_cut_from)
        hooks.check_drain = self._check_deserted
        hooks.faults.abort_groups = self._group.abort
        hooks.faults.poison, hooks.faults.corrupt = hooks.poison, hooks.corrupt
        hooks.faults.flip_bit = lambda: hooks.flip_bit_of(self._fragments[0])
        connections = Connections(
            EngineSettings(
                largest_step=1.0,
                slot=rank_spec.slot,
                incarnation=rank_spec.incarnation,
                host=HOST,
                registry=rank_spec.registry,
                token=rank_spec.token,
                config_digest=int(rank_spec.slot in spec.foreign),
                transfers=TransferSettings(timeout_s=_TRANSFER_TIMEOUT_S),
                channel_device=_CPU if spec.channels else None,
                watchdog_s=15.0,
            ),
            config=spec.diloco,
            replica_group=replica_group,
            group=self._group,
            make_quorum_request=lambda: make_quorum_request(spec, rank_spec, self._store, self._group),
            hooks=hooks,
            sync_events=WorldListener(replica_log, hooks),
        )
        self._engine = ElasticEngine(connections, schedule=spec.schedule, fragments=self._fragments, hooks=hooks)

    def run(self, folder: Path) -> None:
        """Train to the end of the run or of a drain, and serve the others until the world ends."""
        spec, rank_spec, board, engine = self._spec, self._rank_spec, self._board, self._engine
        slot_and_rank = rank_spec.slot, rank_spec.rank
        if rank_spec.joining:
            self._apply_sync(engine.join())
        else:
            engine.open_membership()
            board.enter(*slot_and_rank, Stage.READY)
            board.wait_for_release()
            engine.enter()
        board.enter(*slot_and_rank, Stage.TRAINING)
        try:
            while engine.outer_step < spec.schedule.outer_steps and self._train_interval():
                continue
        except DrainNow:
            engine.rewind()
        if has_left := engine.outer_step < spec.schedule.outer_steps:
            engine.leave()
        board.wait_for_peers(*slot_and_rank)
        self._write_state(state_of(folder, *slot_and_rank))
        self._replica_log.emit(
            "replica_left" if has_left else "replica_finished",
            outer_step=engine.outer_step,
            tokens=engine.tokens,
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
        return sync.carried > 0 or not self._replica_group.any(self._board.drains(self._rank_spec.slot))

    def _check_deserted(self) -> None:
        if self._replica_group.any(self._board.drains(self._rank_spec.slot) and self._engine.is_deserted):
            raise DrainNow

    def _step(self) -> None:
        spec, slot = self._spec, self._rank_spec.slot
        began = time.monotonic()
        self._hooks.on_alive()
        self._hooks.on_fault_point("step")
        self._hooks.compute()
        self._engine.before_optimizer()
        self._hooks.optimize()
        time.sleep(max(0.0, spec.step_s[slot] - (time.monotonic() - began)))
        self._engine.step_ended(Trained(tokens=spec.tokens[slot], seconds=time.monotonic() - began))

    def _apply_sync(self, sync: Sync) -> None:
        hooks, engine = self._hooks, self._engine
        hooks.outer_step = sync.outer_step
        anchor_hash = engine.anchor_hash(lambda value: [value])
        if sync.kind is SyncKind.COMMITTED:
            assert sync.progress is not None
            hooks.positions.commit(sync.progress)
            self._replica_log.emit(
                "sync_committed",
                outer_step=sync.outer_step,
                steps=hooks.steps,
                participants=sync.participants,
                tokens=sync.tokens,
                all_tokens=sync.all_tokens,
                anchor_hash=anchor_hash,
                bytes=sync.bytes,
                t=round(time.monotonic(), 4),
                wait_s=round(sync.wait_s, 4),
                reduce_s=round(sync.reduce_s, 4),
            )
        else:
            self._replica_log.emit(
                "state_taken", outer_step=sync.outer_step, kind=sync.kind.value, anchor_hash=anchor_hash
            )
        engine.settled()
        self._board.set_outer_step(self._rank_spec.slot, self._rank_spec.rank, sync.outer_step)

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
        arrays = {}
        for number, fragment in enumerate(self._fragments):
            arrays[f"{number}.anchor"] = fragment.committed.anchor.numpy()
            arrays[f"{number}.momentum"] = fragment.committed.momentum.numpy()
        np.savez(path, **arrays)  # type: ignore[arg-type]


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
