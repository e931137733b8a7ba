"""One rank's training loop: joining, inner steps, outer syncs, checkpoints, and leaving on a drain request.

A ``ModelTrainer`` has the model: torchtitan's trainer (``trainer``), or a user's script (``script``). The loop hands
it the forward and backward passes to run (``steps``), and has it clip, step its optimizer and log.

Engines, checkpoints and evaluation never get the loop. They get what they need of its ``RankContext`` (what stays the
same), its ``TrainingState`` (what training changes) and its ``OuterSync`` (the outer state).

All ranks of a replica must take the same branches, but requests, deadlines and the controller's death reach them at
different times. If each rank acted on what it sees, they would deadlock:

1. After step 41 rank 0 sees that the drain's deadline has come, and leaves the loop.
2. Rank 1 does not, begins step 42, and waits for rank 0 in FSDP's all-gather.
3. Rank 0 waits for rank 1 in the next collective on its own way out.

So each such condition passes through a collective of the ``ReplicaGroup`` first, and all ranks act on its result.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import torch
from torch.utils.hooks import RemovableHandle

from elastic_train import runtime
from elastic_train.config.derived import tokens_of_step
from elastic_train.config.mixture import training_sources
from elastic_train.data.loader import Batch
from elastic_train.data.sample_log import SampleLog
from elastic_train.device import describe_hardware, detect
from elastic_train.diloco.engine import NoPeerState, OuterSync, Passes, Sync, SyncFailed, SyncKind
from elastic_train.diloco.gradients.hooks import PassResult
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.replica_group import ReplicaBroken
from elastic_train.replica.checkpoint.checkpointer import Checkpointer
from elastic_train.replica.checkpoint.content import OuterContent, load_checkpoint
from elastic_train.replica.data_events import DataEvents
from elastic_train.replica.data_gate import DataGate
from elastic_train.replica.drain_request import DrainNow, DrainRequest
from elastic_train.replica.engines.builder import LoopCallbacks
from elastic_train.replica.evaluation.evaluator import Evaluator
from elastic_train.replica.evaluation.turns import MAKE_UP
from elastic_train.replica.health.error_text import one_line
from elastic_train.replica.health.exception_causes import of_exception
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.incarnation import GaveUp, TrainEnd, TrainResult
from elastic_train.replica.pace import Pace
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.rank_services import RankServices
from elastic_train.replica.rank_setup import device_notes, open_replica_store
from elastic_train.replica.startup import rank_parent
from elastic_train.replica.steps import Pass, StepParts, StepResult
from elastic_train.replica.training_state import TrainingState, largest_lr, move_lr_to
from elastic_train.storage.relay import RelayedLines

logger = logging.getLogger(__name__)


class ModelTrainer(Protocol):
    """One rank's model, and what trains it. All ranks of a replica call each method together."""

    context: RankContext
    state: TrainingState
    step_parts: StepParts
    counts_data: bool
    """False on all but one of the ranks that read the same batches."""

    def load_initial_weights(self) -> None:
        """Load the weights that a new run starts from, if the config names any."""

    def load_frozen_weights(self) -> None:
        """On a joiner: try to get the frozen parameters without a peer. The heal checks them."""

    def warm_up(self) -> None:
        """On a joiner: do what makes the first step slow, before any peer waits for it."""

    def make_evaluator(self, drain_request: DrainRequest, has_trained: Callable[[], bool]) -> Evaluator | None:
        """Return None if the run has no evaluations."""


class TrainingLoop:
    """A rank that trains, syncs with its peers, and acts as donor or joiner.

    The constructor does all that needs no peer. ``Steps(loop.run())`` then trains to the end of the run.
    """

    def __init__(self, trainer: ModelTrainer, services: RankServices) -> None:
        self._trainer = trainer
        self._services = services
        self._engine_builder = services.engine_builder
        self._drain_request = drain_request = services.drain_request
        self.context = context = trainer.context
        self.state = state = trainer.state
        self.tokens_trained = 0
        """By this incarnation, in the passes that have ended."""
        self.step_tokens = 0
        """Those of the running inner step."""
        self._results: list[PassResult] = []
        """Of that step's passes."""
        self.step_s = 0.0
        """Mean duration of an inner step in the last interval."""
        self.pace = Pace(context.device)
        self.is_first = services.is_first
        """Whether this replica is the lowest that took part in its last commit."""
        self.participants: Sequence[int] = ()
        """Of that commit."""
        self.applied_outer_step = context.schedule.first
        """That of the committed data positions. The engine is ahead of it until ``apply_sync``."""
        self.is_orphan = False
        """Whether a rank of this replica has lost the controller."""
        self.has_stopped = False
        """Whether ``run`` has returned, with the state of the last commit if it has any."""
        self._evaluator = trainer.make_evaluator(drain_request, lambda: self.tokens_trained > 0)
        self._lost_evaluation = 0
        """The controller's request (``MAKE_UP``), as all ranks know it."""
        self._checkpointer = Checkpointer(context, state, is_orphan=lambda: self.is_orphan)

        incarnation = context.incarnation
        self._logged_revision = context.live.revision
        state.dataloader.skips = incarnation.skips
        if context.config.training.dataloader.log_samples and trainer.counts_data:
            origin = {"replica": incarnation.slot, "incarnation": incarnation.number, "reader": state.dataloader.reader}
            state.dataloader.log_to(SampleLog(incarnation.run_dir, **origin, open_file=RelayedLines))
        self._follow_first_revision()
        restored = None if incarnation.joining else self._load_first_state()
        if incarnation.joining and not context.config.diloco.traits.heals_in_quorum:
            # A heal in the quorum is torchft's, and brings all parameters.
            trainer.load_frozen_weights()
        self._data_events = DataEvents(context, state.dataloader, services.events, counts_data=trainer.counts_data)
        if incarnation.is_first_start:
            self._log_plan()
        elif not incarnation.joining:
            self._data_events.log_progress(context.schedule.first)

        self._store = open_replica_store(context)
        self._data_gate = DataGate.of(incarnation, self._store, context.heartbeat)
        self._batches: Iterator[Batch] = iter(self._data_gate.batches(state.dataloader))
        self.callbacks = LoopCallbacks(
            on_fault_point=self.on_fault_point,
            data_progress=self.data_progress,
            check_drain=self.check_drain,
            is_draining=lambda: drain_request.is_requested,
            drop_state=self._drop_state,
            log_commit=self._log_commit,
            step_parts=trainer.step_parts,
            run_pass=self._run_pass,
            gate=self._data_gate.batches,
            counts_data=trainer.counts_data,
        )
        self._group = self._engine_builder.make_group(context)
        self._engine: OuterSync | None = None
        self._hooks: list[RemovableHandle] = []
        for optimizer in state.optimizers:
            self._hooks.append(optimizer.register_step_pre_hook(self._on_optimizer_step))
        self.call_after_optimizers(self.pace.end_alone)
        # A joiner has no engine yet, so the anchor is looked up later.
        aborts = (context.replica_group.abort, self._group.abort)
        context.faults.attach(state.model_parts, lambda: self.engine.anchor(), aborts)  # noqa: PLW0108
        if not incarnation.joining:
            # Before the start barrier opens, so that the Lighthouse has all replicas at the first quorum request.
            self._build_engine(restored)
            self.engine.open_membership()
        context.heartbeat.record_progress(Phase.IDLE)

    @property
    def step(self) -> int:
        return self.state.counters.step

    @property
    def has_state(self) -> bool:
        """Whether the parameters are those of the run."""
        return self.state.is_loaded

    @property
    def outer_step(self) -> int:
        """Committed outer syncs."""
        return self.engine.outer_step

    @property
    def engine(self) -> OuterSync:
        assert self._engine is not None, "a joiner makes its engine when it joins"
        return self._engine

    @engine.setter
    def engine(self, engine: OuterSync) -> None:
        self._engine = engine

    def prepare_to_join(self) -> None:
        """Do what takes a joiner long, and needs no place among the replicas. A successor does so before ``run``."""
        self.context.heartbeat.record_progress(Phase.BUILD)
        self._trainer.warm_up()
        self._engine_builder.await_prefetch(self.context, lambda: self._drain_request.is_requested)
        if self._engine_builder.begins_as_guest(self.context):
            self._build_engine(restored=None)
            with suppress(DrainNow):
                self.engine.fetch_as_guest()
        self.context.heartbeat.record_progress(Phase.IDLE)

    def await_slot(self) -> None:
        """On a successor that is a guest: keep its state current until its predecessor has ended."""
        if self._engine is not None:
            with suppress(DrainNow):
                self._engine.follow_as_guest(lambda: self._drain_request.is_slot_free)
        self.context.heartbeat.record_progress(Phase.IDLE)

    def run(self, late: bool = False) -> Passes[TrainEnd]:
        """Train from the quorum's current step until the run ends or this replica is drained.

        Args:
            late: the cold start went ahead without this replica, so it must load a donor's state.

        Raises:
            NoPeerState: a joiner could not get a peer's state.
            SyncFailed: too many syncs failed in a row, under an engine that does not retry them.
            ReplicaBroken: another rank of this replica is gone.
        """
        context = self.context
        if context.incarnation.joining and not context.incarnation.is_successor:
            self.prepare_to_join()
        context.heartbeat.record_progress(Phase.BUILD)
        if self._engine is None:
            self._build_engine(restored=None)
        gave_up = yield from self._train_intervals(joins=context.incarnation.joining or late)
        self.has_stopped = True
        if self.outer_step < context.schedule.outer_steps or not self.has_state:
            self.engine.leave()
            if gave_up is None and self.has_state:
                context.sync_events.on_left(self.step, self.outer_step)
            context.heartbeat.record_progress(Phase.IDLE)
            return gave_up or TrainResult.LEFT
        lost_no_token = context.config.diloco.traits.retries_syncs
        context.sync_events.on_finished(self.step, self.outer_step, self.tokens_trained if lost_no_token else None)
        context.heartbeat.record_progress(Phase.IDLE)
        return TrainResult.FINISHED

    def save(self, full: bool) -> None:
        """Write a checkpoint and wait for it, as ``Checkpointer.save`` describes. All ranks must call this."""
        self._checkpointer.save(self.engine, full=full, wait=True)

    def finish_write(self) -> None:
        """Wait for a background write, unless its storage stalls. All ranks must call this."""
        self._checkpointer.finish_write()

    def isolate(self) -> None:
        """Commit nothing more, and leave at once: peers may soon count this replica as dead. For any thread."""
        self.is_orphan = True
        self._drain_request.request(0.0)
        self._group.abort()

    def evaluate(self) -> None:
        """Evaluate the shared model, before or after ``run``. All ranks must call this."""
        assert self._evaluator is not None, "only a run with evaluations asks for one"
        self._evaluator.evaluate_idle(self.engine)

    def write_metrics(self, record: dict[str, Any]) -> None:
        """Append a logged step to metrics.jsonl. One rank of the replica calls this."""
        incarnation = self.context.incarnation
        origin = {"t": round(runtime.now(), 6), "replica": incarnation.slot, "incarnation": incarnation.number}
        progress = {"outer_step": self.outer_step, "tokens": self.tokens_trained}
        self._services.metrics.append(origin | progress | record)

    def call_after_optimizers(self, call: Callable[[], None]) -> None:
        """Have it called after each step of each optimizer, until ``release``."""
        self._hooks += [optimizer.register_step_post_hook(lambda *_: call()) for optimizer in self.state.optimizers]

    def close(self) -> None:
        self._checkpointer.close()
        if self._engine is not None:
            self._engine.close()
        self._group.abort()

    def release(self) -> None:
        """Close, and leave the model to a script that goes on. That may keep this object, so free what is large."""
        self.close()
        for hook in self._hooks:
            hook.remove()
        self._engine = None
        self.context.live.listeners.clear()

    def _follow_first_revision(self) -> None:
        live, dataloader = self.context.live, self.state.dataloader
        live.listeners.append(lambda: dataloader.set_weights(training_sources(live.config)))
        dataloader.set_weights(training_sources(live.config))
        slots = dataloader.owners.with_quota(live.data_slots(live.schedule.first_step))
        if slots and slots != dataloader.owners.slots:
            dataloader.deal(slots)

    def _load_first_state(self) -> OuterContent | None:
        """Load the checkpoint or the initial weights that the run starts from. Return a checkpoint's outer state."""
        context, resume = self.context, self.context.incarnation.resume
        if resume is None or not context.incarnation.stage.has_written(resume):
            self.state.counters.step = context.schedule.first_step
            self._trainer.load_initial_weights()
            return None
        averages_gradients = context.schedule.diloco_from > context.schedule.first
        return load_checkpoint(resume, self.state, context.config.diloco, averages_gradients=averages_gradients)

    def _log_plan(self) -> None:
        context, schedule = self.context, self.context.schedule
        notes = list(device_notes(context.config))
        if schedule.diloco_from > schedule.first:
            until = f", up to step {schedule.gradient_steps}" if schedule.gradient_steps < schedule.steps else ""
            notes.append(f"the replicas average their gradients at every step{until}")
        for note in notes:
            context.sync_events.note_once(note, schedule.first, note)
        self._checkpointer.warn_of_little_room()
        self._data_events.log_plan()

    def _build_engine(self, restored: OuterContent | None) -> None:
        self.engine = self._engine_builder.build(
            self.context, self.state, self.callbacks, group=self._group, store=self._store, restored=restored
        )

    def _on_optimizer_step(self, *_: object) -> None:
        # The throw-away step runs before the engine exists.
        if self._engine is not None:
            self._engine.before_optimizer()
        self.pace.begin_alone()

    def _join(self) -> bool:
        """Load a peer's state. Return whether this replica stays: one that is drained has trained nothing to sync."""
        self.state.is_loaded = False
        try:
            sync = self.engine.join()
        except NoPeerState as error:
            self.context.sync_events.on_heal_failed("heal_failed", str(error))
            raise
        self.apply_sync(sync)
        return not self.context.replica_group.broadcast_bool(self._drain_request.is_requested)

    def _enter(self) -> bool:
        self.engine.enter()
        return True

    def _drop_state(self) -> None:
        if self.state.is_loaded:
            self.state.is_loaded = False
            self.context.sync_events.on_state_dropped(self.outer_step)

    def _train_intervals(self, *, joins: bool) -> Passes[GaveUp | None]:
        """Train until the run ends or this replica stops. Its state is then that of its last commit, if it has one."""
        gave_up = None
        try:
            stays = self._join() if joins else self._enter()
            self.context.heartbeat.record_progress(Phase.BUILD)
            while stays and self.outer_step < self.context.schedule.outer_steps:
                stays = yield from self._train_interval()
        except DrainNow:
            pass
        except (SyncFailed, ReplicaBroken) as error:
            # An orphan may get no result of its sync, as its peers and the registry end too.
            may_give_up = self.has_state and (isinstance(error, SyncFailed) or self.is_orphan)
            if not (may_give_up and self.context.config.diloco.traits.retries_syncs):
                raise
            logger.exception("this replica gives up")
            cause, text, trace = of_exception(error), one_line(error), traceback.format_exc()
            gave_up = GaveUp(ReplicaFailure(cause=cause, rank=0, step=self.step, error=text, traceback=trace))
        else:
            return None
        if self.has_state:
            self.engine.rewind()
        return gave_up

    def _train_interval(self) -> Passes[bool]:
        """Run the inner steps of one interval and its sync. Return whether this replica stays.

        Raises:
            DrainNow: a drain request leaves no time for the sync.
        """
        yield from self._run_inner_steps()
        self.check_drain()
        sync = self.engine.sync()
        if sync.committed and sync.outer_step <= self.context.schedule.diloco_from:
            # What a script does after the optimizer's step, as with its schedule, is part of this commit's state.
            self.context.heartbeat.record_progress(Phase.STEP)
            self._choose_first(sync)
            yield None
        self.apply_sync(sync)
        # Stay for one more sync if work was carried over, so that it is not lost, or if no inner step is left.
        stays = sync.carried > 0 or not sync.may_leave or self.step == self.context.schedule.steps
        if stays:
            return True
        if self._has_handed_over(sync):
            return False
        return not self.context.replica_group.broadcast_bool(self._drain_request.is_requested)

    def _has_handed_over(self, sync: Sync) -> bool:
        """Return whether this replica was removed, and one that stays has all that it has trained."""
        incarnation, revision = self.context.incarnation, self.context.live.revision
        is_removed = revision.number >= incarnation.added_in and incarnation.slot not in revision.replicas
        has_heir = not set(revision.replicas).isdisjoint(sync.participants)
        return is_removed and has_heir and not self.engine.has_unsynced_steps

    def _run_inner_steps(self) -> Passes[None]:
        """Train until a sync is due, or raise ``DrainNow``."""
        began, steps = runtime.monotonic(), 0
        self._check_deserted()
        while not self.engine.due:
            if self._evaluator is not None:
                began += self._evaluator.make_up(self.engine, self._lost_evaluation, trained=steps > 0)
            # Start the broadcast before the step and read it after, so that it overlaps with compute.
            no_time = self._drain_request.leaves_no_time_for(self.engine.steps_to_sync * self.step_s)
            requests = self.context.replica_group.broadcast([int(no_time), MAKE_UP.outer_step])
            yield from self.run_inner_step()
            steps += 1
            self.step_s = (runtime.monotonic() - began) / steps
            drain_now, self._lost_evaluation = requests.wait()
            if drain_now:
                self._check_orphan()
                raise DrainNow

    def check_drain(self) -> None:
        """Raise ``DrainNow`` in an orphan, or if a drain must not wait longer. All ranks must call this."""
        self._check_orphan()
        self._check_deserted()
        if self.context.replica_group.broadcast_bool(self._drain_request.leaves_no_time_for(0.0)):
            raise DrainNow

    def _check_deserted(self) -> None:
        """End a drain that has no member to sync with: this replica would commit alone, or wait in vain."""
        is_draining = self.has_state and self._drain_request.is_requested
        if self.context.replica_group.broadcast_bool(is_draining and self.engine.is_deserted):
            raise DrainNow

    def _check_orphan(self) -> None:
        # With several hosts, only some ranks may have lost the controller.
        if self.context.replica_group.any(rank_parent.is_orphan()):
            self.is_orphan = True
            raise DrainNow

    # -- one inner step ------------------------------------------------------------------------------------------

    def run_inner_step(self) -> Passes[None]:
        """Train one inner step. The engine sets its number."""
        context, state = self.context, self.state
        began, first_mark, has_trained = runtime.monotonic(), self.pace.mark(), self.tokens_trained > 0
        state.counters.step = step = self.engine.next_step
        move_lr_to(state.lr_schedulers, step - 1)
        state.dataloader.set_step(step)
        context.heartbeat.record_progress(Phase.STEP if has_trained else Phase.FIRST_STEP, step)
        context.faults.fire_due("step", step)

        self.step_tokens, self._results, finished = 0, [], list[StepResult]()
        yield from self.engine.run_passes(self._run_own_passes)
        # A script may set the rate beside its pass.
        tokens, lr = self.step_tokens, largest_lr(state.optimizers, state.model_parts)
        self.engine.run_step(lambda: finished.append(self._trainer.step_parts.finish_step(self._results)))
        if finished:
            yield None
        loss, grad_norm = finished[0] if finished else StepResult()

        # A replica that trains the batches of others too takes longer.
        min_step_s = context.config.debug.min_step_s * tokens / tokens_of_step(context.config)
        step_s = max(min_step_s, runtime.monotonic() - began) * (1 + context.faults.slowness)
        if min_step_s or context.faults.slowness:
            self.pace.begin_alone()
            runtime.sleep(max(0.0, began + step_s - runtime.monotonic()))
            self.pace.end_alone()
        if tokens and has_trained:
            self.pace.add_step(first_mark, tokens)
        elif tokens:
            self._services.record_memory_need(context.device)
            context.sync_events.on_first_step(step, detect().kind, describe_hardware(context.device))
        self.engine.step_ended(
            Trained(
                tokens=tokens,
                labels=sum(result.labels for result in self._results),
                seconds=runtime.monotonic() - began,
                loss=loss,
                grad_norm=grad_norm,
                lr=lr,
            )
        )
        context.heartbeat.record_progress(Phase.STEP)

    def _run_own_passes(self) -> Passes[None]:
        parts, slot = self._trainer.step_parts, self.context.incarnation.slot
        by_pass = parts.read(self._batches)
        divisor, tokens = parts.begin_step(by_pass), tokens_of_step(self.context.config) // parts.passes
        for number, batches in enumerate(by_pass):
            upcoming = partial(self.state.dataloader.upcoming, parts.passes, number)
            yield from self._run_pass(Pass(MicroBatch(slot, number), batches, divisor, tokens, upcoming))

    def _run_pass(self, next_pass: Pass) -> Passes[PassResult]:
        result: PassResult = yield next_pass
        self._results.append(result)
        self.step_tokens += next_pass.tokens
        self.tokens_trained += next_pass.tokens
        return result

    # -- the outer sync ------------------------------------------------------------------------------------------

    def on_fault_point(self, point: str) -> None:
        """Handle a named point of the outer sync: fire any fault that is due there."""
        if point == "quorum":
            self.context.heartbeat.record_progress(Phase.QUORUM)
        self.context.faults.fire_due(point, self.step)
        if rank_parent.is_orphan():
            # The group may be newer than the one that ``isolate`` has aborted.
            self._group.abort()

    def data_progress(self) -> torch.Tensor:
        """Return how far the replica's ranks have read since the last commit, as int64 ``[virtual_shards, 7]``."""
        delta = self.state.dataloader.positions().delta(self.state.dataloader.committed)
        return self.context.replica_group.sum(delta if self._trainer.counts_data else torch.zeros_like(delta))

    def apply_sync(self, sync: Sync) -> None:
        """Update step, LR and data positions after a sync. Save and evaluate if due."""
        context, predecessor = self.context, self.engine
        self.engine, self.state.is_loaded = predecessor.successor, True
        self.state.counters.step, self.applied_outer_step = context.schedule.start(sync.outer_step), sync.outer_step
        self._choose_first(sync)
        move_lr_to(self.state.lr_schedulers, self.step)
        if (revision := context.live.revision) != self._logged_revision:
            # Joiners log it too, as the events of the replicas that made it may be lost.
            self._logged_revision, topic = revision, f"revision {revision.number} at {revision.outer_step}"
            context.sync_events.emit("run_changed", **context.live.event_fields(), once=[topic, revision.outer_step])
        match sync.kind:
            case SyncKind.COMMITTED:
                assert sync.progress is not None
                self.state.dataloader.commit(self.state.dataloader.committed.plus(sync.progress))
                self.state.hand_over_shards(sync.outer_step, sync.participants, sync.overlapping)
                if sync.is_logged:
                    self._log_commit(sync)
            case SyncKind.FAILED:
                context.sync_events.on_failed(sync)
                self.state.dataloader.restore(self.state.dataloader.committed)
        if self.engine is not predecessor:
            # The run changes to DiLoCo, which reads on from where the loader stands. If a peer has trained this slot's
            # last batch, that is before the committed positions, and the batch would be trained twice.
            self.state.dataloader.restore(self.state.dataloader.committed)
        self.engine.settled()
        context.heartbeat.record_progress(Phase.STEP, self.step)
        if sync.committed:
            self._checkpointer.save_if_due(self.engine, sync)
            if self._evaluator is not None:
                self._evaluator.evaluate_if_due(self.engine, sync, self.step_s)

    def _choose_first(self, sync: Sync) -> None:
        if sync.participants:
            self.participants = sync.participants
            self.is_first = min(sync.participants) == self.context.incarnation.slot

    def _log_commit(self, sync: Sync) -> None:
        anchor_hash = self.engine.anchor_hash(self.context.replica_group.gather_int)
        step = self.context.schedule.start(sync.outer_step)
        self.context.sync_events.on_committed(sync, step=step, anchor_hash=anchor_hash)
        self._data_events.log_progress(sync.outer_step)
