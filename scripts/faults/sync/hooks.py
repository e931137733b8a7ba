"""A world's trainer hooks and event log."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch

from elastic_train.config import FaultSpec
from elastic_train.diloco.engine import StateSource
from elastic_train.diloco.recent_syncs import LossSpike
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.snapshot_publisher import INNER
from elastic_train.diloco.votes_and_weights import Excess
from elastic_train.peer_ckpt.shards import local
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.fault_injection import GARBAGE, FaultPlan
from elastic_train.storage.line_file import LineFile
from scripts.faults.sync.board import Board
from scripts.faults.sync.model import Model, move, parameters, shard
from scripts.faults.sync.positions import Positions
from scripts.faults.sync.spec import RankSpec, WorldSpec

_FLIPPED_BIT = 1 << 20
_PAUSE_S = 0.01


class ReplicaLog:
    """The events of one replica, in a file that all its incarnations write to; rank 0 logs for the replica."""

    def __init__(self, file: LineFile, rank_spec: RankSpec) -> None:
        self._file = file
        self._rank_spec = rank_spec

    def emit(self, event: str, **fields: Any) -> None:
        if self._rank_spec.rank == 0:
            self.emit_for_rank(event, **fields)

    def emit_for_rank(self, event: str, **fields: Any) -> None:
        """Log an event from any rank."""
        rank_spec = self._rank_spec
        self._file.append(
            {
                "event": event,
                "replica": rank_spec.slot,
                "incarnation": rank_spec.incarnation,
                "rank": rank_spec.rank,
                **fields,
            }
        )


class LaggingPlan(FaultPlan):
    """Kills a moment after the point, wherever the rank is by then: in the middle of an exchange, if it is short."""

    def __init__(self, lag_s: float, *specs: Iterable[FaultSpec], **settings: Any) -> None:
        super().__init__(*specs, **settings)
        self._lag_s = lag_s

    def _act(self, spec: FaultSpec) -> None:
        if spec.kind == "kill" and self._lag_s:
            threading.Timer(self._lag_s, super()._act, (spec,)).start()
        else:
            super()._act(spec)


class WorldHooks:
    """Moves the parameters by numbers that depend on slot, incarnation and step alone."""

    def __init__(
        self,
        spec: WorldSpec,
        rank_spec: RankSpec,
        model: Model,
        replica_group: ReplicaGroup,
        board: Board,
        replica_log: ReplicaLog,
    ) -> None:
        self._spec = spec
        self._rank_spec = rank_spec
        self._model = model
        self._replica_group = replica_group
        self._board = board
        self._replica_log = replica_log
        self._parameters = {name: local(p.detach()) for name, p in model.named_parameters()}
        self._shapes = {name: array.shape for name, array in parameters(spec.width).items()}
        self._moments = {name: torch.zeros_like(tensor) for name, tensor in self._parameters.items()}
        self._inputs = torch.ones(1, spec.width)
        self.positions = Positions(rank_spec.slot, spec.replicas)
        self.steps = 0
        """Inner steps of this incarnation."""
        self.outer_step = 0
        self.participants: Sequence[int] = ()
        """Of the last quorum."""
        self.quorums = 0
        """Since the last step that averaged gradients."""
        self.check_drain: Callable[[], None] = lambda: None
        """Raises ``DrainNow`` if the replica must leave at once."""
        self.included = False
        """Whether the last state that was followed had this replica's own contribution in it."""
        self.faults = LaggingPlan(
            spec.lag_s,
            rank_spec.faults,
            replica=rank_spec.slot,
            rank=rank_spec.rank,
            announce=self._announce,
            supervisor_pid=0,
        )

    # -- an inner step

    def compute(self) -> None:
        """Run the forward pass, which with FSDP involves collectives."""
        with torch.no_grad():
            self._model(self._inputs)

    def optimize(self) -> None:
        self.steps += 1
        rank_spec, ranks = self._rank_spec, self._spec.ranks
        for name, array in move(self._shapes, rank_spec.slot, rank_spec.incarnation, self.steps).items():
            change = torch.from_numpy(shard(array, rank_spec.rank, ranks))
            self._parameters[name].add_(change)
            self._moments[name].mul_(0.9).add_(change)
        self.positions.read(self._spec.tokens[rank_spec.slot])

    # -- faults

    def _announce(self, fault: FaultSpec) -> None:
        self._replica_log.emit_for_rank("fault_injected", fault=str(fault), at=self.outer_step)
        if fault.kind == "stop":
            # The supervisor does not watch a rank that waits for its peers.
            self.on_alive()

    def poison(self) -> None:
        next(iter(self._parameters.values())).view(-1)[0] = float("nan")

    def corrupt(self) -> None:
        next(iter(self._parameters.values())).view(-1)[0] = GARBAGE

    def flip_bit_of(self, anchor: Mapping[str, torch.Tensor]) -> None:
        next(iter(anchor.values())).view(-1).view(torch.int32)[0].bitwise_xor_(_FLIPPED_BIT)

    def is_cut_from(self, slot: int) -> bool:
        apart = self._spec.outage(self._board.outage).apart
        return (slot in apart) != (self._rank_spec.slot in apart)

    def suspend_watch(self) -> None:
        """Suspend hang detection until the next heartbeat."""
        self._board.wait_for_peers(self._rank_spec.slot, self._rank_spec.rank)

    def _is_hung(self) -> bool:
        return self._rank_spec.slot in self._spec.outage(self._board.outage).hung

    # -- TrainerHooks

    def on_fault_point(self, point: str) -> None:
        self.faults.fire_due(point, self.outer_step)
        if point == "step" and self._is_hung():
            self.suspend_watch()
            while self._is_hung():
                time.sleep(_PAUSE_S)
        if point == "reduce" and any(map(self.is_cut_from, self.participants)):
            self.faults.abort_groups()
        if point == "quorum":
            self.suspend_watch()

    def on_alive(self) -> None:
        self._board.beat(self._rank_spec.slot, self._rank_spec.rank)

    def on_quorum_wait(self) -> None:
        self.suspend_watch()
        self.check_drain()

    def progress(self) -> torch.Tensor:
        self._replica_log.emit("captured", outer_step=self.outer_step, steps=self.steps)
        progress = self.positions.progress()
        return self._replica_group.sum(progress if self._replica_group.rank == 0 else torch.zeros_like(progress))

    def moments(self) -> Mapping[str, torch.Tensor]:
        return self._moments

    def counters(self) -> dict[str, Any]:
        return {"positions": self.positions.committed.tolist()}

    def load_state(self, snapshot: Snapshot) -> None:
        for name, moment in snapshot.sections[INNER].items():
            self._moments[name].copy_(moment)
        self.positions.restore(snapshot.header["extra"]["positions"])

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        self.included = included
        self.positions.follow(snapshot.header["extra"]["positions"])

    def checkpoint_until(self, outer_step: int) -> str | None:
        return None

    def spare_checkpoint(self, path: str, loss: float) -> None:
        raise AssertionError("a world has no checkpoints")


class WorldListener:
    """``SyncListener`` of a world."""

    def __init__(self, replica_log: ReplicaLog, hooks: WorldHooks) -> None:
        self._replica_log = replica_log
        self._hooks = hooks

    def on_quorum(self, number: int, participants: Sequence[int]) -> None:
        self._hooks.participants = participants
        self._hooks.quorums += 1
        self._replica_log.emit("quorum", number=number, participants=sorted(participants))

    def on_wait(self, subject: str, explain: Callable[[], str]) -> None:
        """Do nothing: commit events already record the wait."""

    def on_wait_ended(self) -> None:
        """As ``on_wait``."""

    def on_retry(self, outer_step: int, attempt: int, cause: str, duration_s: float) -> None:
        self._replica_log.emit(
            "sync_retried", outer_step=outer_step, attempt=attempt, cause=cause, duration_s=duration_s
        )

    def on_doubt_resolved(self, outer_step: int, outcome: str, duration_s: float) -> None:
        self._replica_log.emit("doubt_settled", outer_step=outer_step, outcome=outcome, duration_s=duration_s)

    def on_fenced(self, cause: str, outer_step: int, excess: Excess | None = None) -> None:
        self._replica_log.emit("fenced", cause=cause, outer_step=outer_step)

    def on_loss_spike(self, outer_step: int, step: int, spike: LossSpike, checkpoint: str | None) -> None:
        """Do nothing: a world has no checkpoint to name."""

    def on_heal_started(self, donors: Sequence[int], outer_step: int) -> None:
        self._replica_log.emit("heal_started", donors=list(donors), outer_step=outer_step)

    def on_transfer_started(self) -> None: ...

    def on_transfer_progress(self, received: int, total: int, donors: Mapping[int, int]) -> None: ...

    def on_heal_finished(
        self,
        primary: int,
        donors: Mapping[int, int],
        outer_step: int,
        duration_s: float,
        rank_hash: int,
        source: StateSource = StateSource.PEERS,
    ) -> None:
        self._replica_log.emit(
            "heal_finished",
            donor=primary,
            donors=sorted(donors),
            outer_step=outer_step,
            bytes=sum(donors.values()),
            source=source.value,
            steps=self._hooks.steps,
        )

    def on_heal_failed(self, cause: str, error: str) -> None:
        self._replica_log.emit("heal_failed", cause=cause, error=error)

    def on_state_served(self, outer_step: int, state_hash: int) -> None:
        self._replica_log.emit_for_rank("state_served", outer_step=outer_step)

    def on_joined(self, outer_step: int, step: int) -> None:
        self._replica_log.emit("joined", outer_step=outer_step, step=step, steps=self._hooks.steps)

    def on_caught_up(self, outer_step: int, tokens: int, donor: int) -> None:
        self._replica_log.emit(
            "caught_up",
            outer_step=outer_step,
            tokens=tokens,
            donor=donor,
            included=self._hooks.included,
            steps=self._hooks.steps,
        )

    def note(self, text: str) -> None:
        self._replica_log.emit("note", text=text)
