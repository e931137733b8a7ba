"""What a rank has before any model is built, whatever trains it."""

from __future__ import annotations

import os
from typing import NamedTuple, Self

import torch

from elastic_train.device import detect
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.events import EventWriter
from elastic_train.replica.accelerator_checks import MemoryNeed, require_accelerator
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.engines.builder import EngineBuilder
from elastic_train.replica.engines.factory import make_engine_builder
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.health.heartbeat import Heartbeat
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.rank_setup import await_free_memory, set_environment
from elastic_train.replica.sync_events import SyncEvents
from elastic_train.storage.line_file import Lines


class RankServices(NamedTuple):
    """A rank's logs, and its connections to its supervisor."""

    incarnation: Incarnation
    rank: int
    events: EventWriter
    metrics: Lines
    heartbeat: Heartbeat
    faults: FaultPlan
    drain_request: DrainRequest
    engine_builder: EngineBuilder
    """It is prepared already, as that work overlaps with the build of the model."""

    @classmethod
    def start(
        cls,
        incarnation: Incarnation,
        *,
        events: EventWriter,
        metrics: Lines,
        heartbeat: Heartbeat,
        faults: FaultPlan,
        drain_request: DrainRequest,
    ) -> Self:
        """Do all that must precede the model. Call it under torchrun's variables, before any process group."""
        require_accelerator(incarnation.config, detect(), os.environ)
        engine_builder, rank = make_engine_builder(incarnation.config.diloco), int(os.environ["RANK"])
        engine_builder.prepare(incarnation, events)
        await_free_memory(incarnation, rank, events)
        set_environment(incarnation)
        return cls(incarnation, rank, events, metrics, heartbeat, faults, drain_request, engine_builder)

    def for_next_stage(self, incarnation: Incarnation, events: EventWriter, faults: FaultPlan) -> Self:
        """Return those of an incarnation that keeps this process, which needs no second setup."""
        engine_builder = make_engine_builder(incarnation.config.diloco)
        engine_builder.prepare(incarnation, events)
        return self._replace(incarnation=incarnation, events=events, faults=faults, engine_builder=engine_builder)

    @property
    def is_first(self) -> bool:
        """Whether this is rank 0 of the first replica, at a start of the whole run."""
        return self.rank == self.incarnation.slot == 0 and not self.incarnation.joining

    def make_context(self, device: torch.device, replica_group: ReplicaGroup) -> RankContext:
        return RankContext(
            incarnation=self.incarnation,
            device=device,
            live=self.incarnation.make_live_config(),
            replica_group=replica_group,
            heartbeat=self.heartbeat,
            sync_events=SyncEvents(self.events, replica_group),
            faults=self.faults,
        )

    def record_memory_need(self, device: torch.device) -> None:
        """Tell the next incarnation how much of the accelerator's memory to wait for."""
        if device.type != "cpu":
            MemoryNeed(self.incarnation.memory_need_file(self.rank)).record(torch.cuda.memory_reserved(device))
