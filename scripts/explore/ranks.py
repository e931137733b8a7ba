"""The process of a simulated rank: the product's actor and loop around the model's stand-in."""

from __future__ import annotations

import operator
import traceback
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, ClassVar, Protocol

import torch

from elastic_train.config.script import with_steps
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.diloco.engine import Passes, Sync
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.events import Record
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.engines.builder import EngineBuilder
from elastic_train.replica.engines.factory import make_engine_builder
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.health.heartbeat import Heartbeat, Phase
from elastic_train.replica.incarnation import Incarnation, ScriptEnd, TrainEnd
from elastic_train.replica.loop import TrainingLoop
from elastic_train.replica.rank_services import RankServices
from elastic_train.replica.trainer_actor import PreparedRank, TrainerActor
from elastic_train.runtime import LONGEST_PAUSE_S
from scripts.explore.kernel import KERNEL
from scripts.explore.schedule import Settings
from scripts.explore.stand_ins.actors import ActorProcess, this_process
from scripts.explore.stand_ins.collectives import DISTRIBUTED, connect_store, open_store
from scripts.explore.stand_ins.hosts import SegmentEvents
from scripts.explore.stand_ins.model import Batches, Trainer
from scripts.explore.threads import sleep

_HOST = torch.device("cpu")
_NO_METRICS: Any = None


class Observer(Protocol):
    """What the world learns of its ranks, and tells them."""

    batches: Batches
    settings: Settings

    def on_rank(self, rank: Rank) -> None: ...

    def on_point(self, rank: Rank, point: str) -> None: ...

    def on_sync(self, rank: Rank, sync: Sync | None) -> None:
        """Check a state before the loop applies it; None: the one that the rank starts with."""

    def on_pass(self, rank: Rank) -> None: ...

    def on_concluded(self, rank: Rank) -> None:
        """The rank's script has run its lines after the loop."""

    def on_next_stage(self, rank: Rank, earlier: TrainingLoop | None) -> None:
        """The rank's script begins a further stage, with the result of that loop, or else of the checkpoints."""

    def on_state_dropped(self, rank: Rank) -> None: ...

    def on_doubt_aborted(self, rank: Rank, outer_step: int) -> None: ...

    def on_handed_over(self, rank: Rank) -> None: ...

    def build_s(self) -> float: ...

    def step_s(self) -> float: ...


class Rank(TrainerActor):
    """The product's actor, but for how it prepares its process and builds its model."""

    observer: ClassVar[Observer]
    drain_requests: ClassVar[dict[ActorProcess, _DrainRequest]] = {}

    def __init__(self, incarnation: Incarnation, replica_actor: Any) -> None:
        super().__init__(incarnation, replica_actor)
        self.process = this_process()
        self.number = self._rank
        self.drain_request = current_request()
        self._present = self
        """As the world knows its present incarnation. Each further stage in this process has a copy of this object."""
        self._appear_as(incarnation)

    def __str__(self) -> str:
        return f"{self.incarnation.slot}.{self.incarnation.number}" + f"/{self.number}" * bool(self.number)

    def _appear_as(self, incarnation: Incarnation) -> None:
        self.incarnation = incarnation
        self.loop: TrainingLoop | None = None
        self.faults = _Faults(self)
        self.in_next_pass: list[Callable[[], object]] = []
        """What faults do to its computation."""
        self.loaded_step = -1
        """Of a peer's state that has arrived, until the loop applies it."""
        self.has_begun = False
        """Whether its loop has been started."""
        self.on_must_leave: Callable[[float], object] = lambda within_s: None
        self.observer.on_rank(self)
        self.drain_request.on_request = self.on_must_leave

    def _prepare(self) -> PreparedRank:
        return PreparedRank(port=open_store(self.incarnation.host).port if self.number == 0 else 0, archive="")

    def _build(self, port: int) -> None:
        incarnation, config, observer = self.incarnation, self.incarnation.config, self.observer
        events = _Events(self)
        self._heartbeat = Heartbeat(incarnation.heartbeat_file(self.number))
        builder = make_engine_builder(config.diloco)
        builder.prepare(incarnation, events)
        sleep(observer.build_s())
        store = connect_store(f"{incarnation.hosts[0]}:{port}", LONGEST_PAUSE_S)
        DISTRIBUTED.init_process_group(store, self.number, config.orchestrator.procs_per_replica)
        if config.job.script:
            self._script: Any = SimpleNamespace(
                call=operator.call,
                leave_loop=lambda: self._loop().release(),
                conclude=lambda: self._present._conclude(),  # noqa: PLW0108
                traceback_of=lambda _: traceback.format_exc(),
            )
        self._trainer: Any = self._begin_stage(events, builder, None)

    def _build_next_stage(self) -> None:
        earlier, self._present = self._loop(), copy(self)
        self._present._appear_as(self._incarnation)
        events, builder = _Events(self._present), make_engine_builder(self._incarnation.config.diloco)
        builder.prepare(self._incarnation, events)
        self._trainer = self._present._begin_stage(events, builder, earlier)

    def _begin_stage(self, events: _Events, builder: EngineBuilder, earlier: TrainingLoop | None) -> SimpleNamespace:
        """Build the loop, with a new model. ``earlier`` is that of the stage which this process has finished."""
        incarnation, observer = self.incarnation, self.observer
        if incarnation.stage.finished:
            observer.on_next_stage(self, earlier)
            observer.on_point(self, "next_stage")
            sleep(observer.build_s())
        self._heartbeat.record_progress(Phase.BUILD)
        if incarnation.config.training.steps == OPEN_LENGTH:
            config = with_steps(incarnation.config, incarnation.stage.first_step + observer.settings.steps)
            incarnation = replace(incarnation, config=config)
        services = RankServices(
            incarnation, self.number, events, _NO_METRICS, self._heartbeat, self.faults, self.drain_request, builder
        )
        context = services.make_context(_HOST, ReplicaGroup(LONGEST_PAUSE_S))
        trainer = Trainer(context, observer.batches, observer.step_s, self._on_pass)
        self.loop = _Loop(self, trainer, services)
        if incarnation.config.job.script and self.number == 0:
            plan = {"stage": incarnation.stage.number, "steps": context.schedule.steps, "tokens": 0, "step_tokens": 0}
            events.emit("script_joined", **plan, batch_size=1, accumulate=1)
        return SimpleNamespace(loop=self.loop, close=self.loop.close, train_all=trainer.train_all)

    def _conclude(self) -> ScriptEnd:
        self.observer.on_point(self, "conclude")
        sleep(self.observer.step_s())
        self.observer.on_concluded(self)
        is_last = self.incarnation.stage.number == self.observer.settings.stages
        return ScriptEnd.EXITED if is_last else ScriptEnd.NEXT_STAGE

    def _on_pass(self) -> None:
        self.observer.on_pass(self)
        while self.in_next_pass:
            self.in_next_pass.pop()()


class _Loop(TrainingLoop):
    def __init__(self, rank: Rank, *arguments: Any, **options: Any) -> None:
        self._rank = rank
        super().__init__(*arguments, **options)

    def _build_engine(self, restored: Any) -> None:
        super()._build_engine(restored)
        engine: Any = self.engine
        committer, held = engine._connections.committer, engine._connections.held
        committer.confirm, held.take = self._after("confirm", committer.confirm), self._after("answered", held.take)

    def _after(self, point: str, call: Callable[..., bool]) -> Callable[..., bool]:
        """Return a function that passes a fault point before it makes the call."""

        def call_after_point(*arguments: object) -> bool:
            self._rank.observer.on_point(self._rank, point)
            return call(*arguments)

        return call_after_point

    def run(self, late: bool = False) -> Passes[TrainEnd]:
        self._rank.has_begun = True
        return super().run(late)

    def _enter(self) -> bool:
        self._rank.observer.on_sync(self._rank, None)
        return super()._enter()

    def apply_sync(self, sync: Sync) -> None:
        self._rank.observer.on_sync(self._rank, sync)
        self._rank.loaded_step = -1
        super().apply_sync(sync)

    def _has_handed_over(self, sync: Sync) -> bool:
        if has_handed_over := super()._has_handed_over(sync):
            self._rank.observer.on_handed_over(self._rank)
        return has_handed_over

    def _drop_state(self) -> None:
        self._rank.observer.on_state_dropped(self._rank)
        super()._drop_state()


class _Faults(FaultPlan):
    """Tells the world of each fault point."""

    def __init__(self, rank: Rank) -> None:
        super().__init__((), replica=0, rank=0, announce=lambda spec: None, supervisor_pid=0)
        self._rank = rank

    def fire_due(self, point: str, step: int) -> None:
        self._rank.observer.on_point(self._rank, point)


class _Events(SegmentEvents):
    """Makes a fault point of each event."""

    def __init__(self, rank: Rank) -> None:
        incarnation = rank.incarnation
        path = incarnation.segment_paths.events
        super().__init__(path, "", replica=incarnation.slot, incarnation=incarnation.number, rank=rank.number)
        self._rank = rank

    def emit(self, event: str, /, **fields: Any) -> Record:
        record = super().emit(event, **fields)
        if event in ("heal_finished", "caught_up"):
            self._rank.loaded_step = fields["outer_step"]
        elif event == "doubt_settled" and fields["outcome"] == "abort":
            self._rank.observer.on_doubt_aborted(self._rank, fields["outer_step"])
        self._rank.observer.on_point(self._rank, event)
        return record


class _DrainRequest(DrainRequest):
    """Tells the world of each request, which an orphan makes too."""

    on_request: Callable[[float], object] = staticmethod(lambda within_s: None)

    def request(self, within_s: float) -> None:
        super().request(within_s)
        self.on_request(within_s)


def current_request() -> _DrainRequest:
    """As ``drain_request.current_request``, for the running process."""
    if (request := Rank.drain_requests.get(this_process())) is None:
        request = Rank.drain_requests[this_process()] = _DrainRequest()
        KERNEL.on_close.append(Rank.drain_requests.clear)
    return request
