"""One rank's training loop: torchtitan's trainer between elastic outer syncs.

torchtitan does the inner step (forward and backward under FSDP, clipping, optimizer, LR schedule, metrics). This
module does the rest: joining, outer syncs, the step number, and leaving on a drain request.

Engines, checkpoints and evaluation never get the trainer. They get what they need of its ``RankContext`` (what stays
the same), its ``TrainingState`` (what training changes) and its ``OuterSync`` (the outer state).
"""

from __future__ import annotations

import logging
import os
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import torch
from torchtitan.components.dataloader import DataloaderExhaustedError
from torchtitan.distributed.utils import set_pg_timeouts
from torchtitan.trainer import Trainer

from elastic_train.config.derived import tokens_of_step
from elastic_train.config.model.schema import is_wrapped, model_title
from elastic_train.data.sample_log import SampleLog
from elastic_train.data.sources import DataError
from elastic_train.diloco.engine import NonFinite, NoPeerState, OuterSync, Sync, SyncFailed, SyncKind
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.events import EventWriter
from elastic_train.peer_ckpt.shards import combine
from elastic_train.replica.accelerator_checks import FREE_WITHIN_S, MemoryNeed, require_accelerator
from elastic_train.replica.checkpoint.checkpointer import Checkpointer
from elastic_train.replica.checkpoint.content import OuterContent, load_checkpoint
from elastic_train.replica.data_events import DataEvents
from elastic_train.replica.data_gate import DataGate
from elastic_train.replica.drain_request import DrainNow, DrainRequest
from elastic_train.replica.engines.builder import LoopCallbacks
from elastic_train.replica.engines.factory import make_engine_builder
from elastic_train.replica.evaluation.evaluator import Evaluator
from elastic_train.replica.evaluation.turns import MAKE_UP
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.health.error_text import one_line
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.health.heartbeat import Heartbeat, Phase
from elastic_train.replica.incarnation import GaveUp, Incarnation, TrainEnd, TrainResult
from elastic_train.replica.own_code import archive
from elastic_train.replica.rank_context import RankContext, schedule_of
from elastic_train.replica.rank_setup import check_vocabulary, device_notes, open_replica_store, set_environment
from elastic_train.replica.startup import rank_parent
from elastic_train.replica.sync_events import SyncEvents
from elastic_train.replica.titan.comm_traces import defer_traces_folder
from elastic_train.replica.titan.garbage import GarbageCollector
from elastic_train.replica.titan.lr_schedule import move_lr_to
from elastic_train.replica.titan.step_metrics import logging_rank
from elastic_train.replica.titan.step_parts import StepParts
from elastic_train.replica.titan.throw_away_step import builds_slowly, throw_away_step
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.training_state import StepCounters, TrainingState, largest_lr
from elastic_train.replica.weights.loading import load_weights
from elastic_train.replica.wrapped.model import WrappedModel
from elastic_train.storage.line_file import LineFile
from elastic_train.storage.relay import RelayedLines
from elastic_train.storage.store_path import location

logger = logging.getLogger(__name__)


class ElasticTrainer(Trainer):
    """A rank that trains, syncs with its peers, and acts as donor or joiner.

    The constructor does all that needs no peer. ``run`` then trains to the end of the run.
    """

    def __init__(
        self,
        incarnation: Incarnation,
        *,
        events: EventWriter,
        metrics: LineFile,
        heartbeat: Heartbeat,
        faults: FaultPlan,
        drain_request: DrainRequest,
    ) -> None:
        config = incarnation.config
        require_accelerator(config, titan_fixes.DEVICE, os.environ)
        self._engine_builder = make_engine_builder(config.diloco)
        self._engine_builder.prepare(incarnation, events)
        self._memory_need = MemoryNeed(incarnation.memory_need_file(int(os.environ["RANK"])))
        if not self._memory_need.wait(lambda: torch.cuda.mem_get_info(int(os.environ["LOCAL_RANK"]))[0]):
            events.emit("note", text=f"the accelerator's memory is still in use after {FREE_WITHIN_S:g} s; going on")
        set_environment(incarnation)
        archive.use(incarnation.code)
        # A donor, a checkpoint or a file will replace the initial weights.
        has_weights = incarnation.joining or incarnation.resume or config.checkpoint.initial_load_path
        self._counters = StepCounters()
        super().__init__(
            defer_traces_folder(
                translate(
                    config,
                    slot=incarnation.slot,
                    run_dir=incarnation.run_dir,
                    data=incarnation.data,
                    new_weights=not has_weights,
                )
            )
        )
        self.drain_request = drain_request
        schedule = schedule_of(incarnation)
        replica_group = ReplicaGroup(self.config.comm.init_timeout_seconds)
        self.context = RankContext(
            incarnation=incarnation,
            device=self.device,
            schedule=schedule,
            replica_group=replica_group,
            heartbeat=heartbeat,
            sync_events=SyncEvents(events, replica_group),
            faults=faults,
        )
        self.state = TrainingState(
            model_parts=self.model_parts,
            optimizers=self.optimizers,
            lr_schedulers=self.lr_schedulers,
            dataloader=self.dataloader,
            counters=self._counters,
            is_loaded=not incarnation.joining,
        )
        self.metrics_processor.note = lambda text: events.emit("note", text=text)
        self.metrics_processor.gather_texts = replica_group.gather_texts
        if replica_group.rank == logging_rank(self.parallel_dims, self.config.parallelism.pipeline_parallel_schedule):
            self.metrics_processor.sink = lambda record: self._write_metrics(record, metrics)

        batch_rank = self.parallel_dims.get_mesh("batch").get_local_rank() if self.parallel_dims.dp_enabled else 0
        batch_ranks = replica_group.gather_int(batch_rank)
        # Ranks that share a batch (tensor, context, pipeline parallel) read the same data. Count only one.
        self._counts_data = batch_ranks.index(batch_rank) == replica_group.rank
        if config.training.dataloader.log_samples and self._counts_data:
            self.dataloader.log_to(
                SampleLog(
                    incarnation.run_dir,
                    replica=incarnation.slot,
                    incarnation=incarnation.number,
                    reader=self.dataloader.reader,
                    open_file=RelayedLines,
                )
            )
        self._data_ranks = len(set(batch_ranks)) * self.parallel_dims.cp
        self._garbage = GarbageCollector(self.gc_handler)
        self._tokens_trained = 0
        self._tokens_before_step = 0
        self._has_trained = False
        self._losses: list[torch.Tensor] = []
        self._grad_norm: float | None = None
        self.step_s = 0.0
        """Mean duration of an inner step in the last interval."""
        self.is_orphan = False
        """Whether a rank of this replica has lost the controller."""
        self.has_stopped = False
        """Whether ``run`` has returned, with the state of the last commit."""

        check_vocabulary(
            model_title(config.model),
            tokenizer_size=self.tokenizer.get_vocab_size(),
            model_size=self.model_config.vocab_size,
        )
        self._evaluator: Evaluator | None = None
        if config.validation.enable:
            self._evaluator = Evaluator(
                self.context,
                self.model_parts,
                self.validator,
                drain_request,
                counts_data=self._counts_data,
                has_trained=lambda: self._has_trained,
            )
        self._lost_evaluation = 0
        """The controller's request (``MAKE_UP``), as all ranks know it."""
        self._checkpointer = Checkpointer(self.context, self.state, is_orphan=lambda: self.is_orphan)
        begins_the_run = not (incarnation.joining or incarnation.restores)
        if begins_the_run:
            notes = list(device_notes(config))
            if schedule.diloco_from > schedule.first:
                until = f", up to step {schedule.gradient_steps}" if schedule.gradient_steps < schedule.steps else ""
                notes.append(f"the replicas average their gradients at every step{until}")
            for note in notes:
                self.context.sync_events.note_once(note, schedule.first, note)
            self._checkpointer.warn_of_little_room()
        restored = None if incarnation.joining else self._load_first_state()
        self._data_events = DataEvents(self.context, self.dataloader, events, counts_data=self._counts_data)
        if begins_the_run:
            self._data_events.log_plan()
        elif restored is not None:
            self._data_events.log_progress(schedule.first)
        self._store = open_replica_store(self.context)
        self._data_gate = DataGate.of(incarnation, self._store, heartbeat)
        self.callbacks = LoopCallbacks(
            on_fault_point=self.on_fault_point,
            data_progress=self.data_progress,
            check_drain=self.check_drain,
            is_draining=lambda: drain_request.is_requested,
            drop_state=self._drop_state,
            log_commit=self._log_commit,
            step_parts=StepParts(self, self._data_ranks),
            gate=self._data_gate.batches,
            counts_data=self._counts_data,
        )
        self._group = self._engine_builder.make_group(self.context)
        self._engine: OuterSync | None = None
        for optimizer in self.optimizers:
            optimizer.register_step_pre_hook(self._on_optimizer_step)
        # A joiner has no engine yet, so the anchor is looked up later.
        aborts = (replica_group.abort, self._group.abort)
        faults.attach(self.model_parts, lambda: self.engine.anchor(), aborts)  # noqa: PLW0108
        if not incarnation.joining:
            # Before the start barrier opens, so that the Lighthouse has all replicas at the first quorum request.
            self._build_engine(restored)
            self.engine.open_membership()
        heartbeat.record_progress(Phase.IDLE)

    # torchtitan keeps these two on the trainer. Here they are part of the state, which heals and resumes replace.
    @property
    def step(self) -> int:
        return self._counters.step

    @step.setter
    def step(self, step: int) -> None:
        self._counters.step = step

    @property
    def ntokens_seen(self) -> int:
        return self._counters.ntokens_seen

    @ntokens_seen.setter
    def ntokens_seen(self, tokens: int) -> None:
        self._counters.ntokens_seen = tokens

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

    def run(self, late: bool = False) -> TrainEnd:
        """Train from the quorum's current step until the run ends or this replica is drained.

        Args:
            late: the cold start went ahead without this replica, so it must load a donor's state.

        Raises:
            NoPeerState: a joiner could not get a peer's state.
            SyncFailed: too many syncs failed in a row, under an engine that does not retry them.
            ReplicaBroken: another rank of this replica is gone.
        """
        context = self.context
        context.heartbeat.record_progress(Phase.BUILD)
        if context.incarnation.joining:
            if builds_slowly(context.config):
                self._warm_up()
            self._build_engine(restored=None)
        gave_up = self._train_intervals(joins=context.incarnation.joining or late)
        self.has_stopped = True
        if self.outer_step < context.schedule.outer_steps or not self.has_state:
            self.engine.leave()
            if gave_up is None and self.has_state:
                context.sync_events.on_left(self.step, self.outer_step)
            context.heartbeat.record_progress(Phase.IDLE)
            return gave_up or TrainResult.LEFT
        lost_no_token = context.config.diloco.traits.retries_syncs
        context.sync_events.on_finished(self.step, self.outer_step, self._tokens_trained if lost_no_token else None)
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
        self.drain_request.request(0.0)
        self._group.abort()

    def evaluate(self) -> None:
        """Evaluate the shared model, before or after ``run``. All ranks must call this."""
        assert self._evaluator is not None, "only a run with evaluations asks for one"
        self._evaluator.evaluate_idle(self.engine)

    def close(self) -> None:
        self._checkpointer.close()
        self.dataloader.close()
        super().close()
        if self._engine is not None:
            self._engine.close()
        self._group.abort()

    def _load_first_state(self) -> OuterContent | None:
        """Load the checkpoint or the initial weights that the run starts from. Return a checkpoint's outer state."""
        if self.context.incarnation.resume is not None:
            schedule = self.context.schedule
            return load_checkpoint(
                self.context.incarnation.resume,
                self.state,
                self.context.config.diloco,
                averages_gradients=schedule.diloco_from > schedule.first,
            )
        settings, spec = self.context.config.checkpoint, self.config.model_spec
        model = self.model_parts[0]
        if settings.initial_load_path is not None and settings.initial_load_in_hf and isinstance(model, WrappedModel):
            model.load_pretrained(Path(settings.initial_load_path))
        elif settings.initial_load_path is not None:
            adapter = spec.state_dict_adapter(self.model_config, None) if settings.initial_load_in_hf else None
            load_weights(self.model_parts, location(settings.initial_load_path), adapter)
        return None

    def _build_engine(self, restored: OuterContent | None) -> None:
        self.engine = self._engine_builder.build(
            self.context, self.state, self.callbacks, group=self._group, store=self._store, restored=restored
        )

    def _on_optimizer_step(self, *_: object) -> None:
        # The throw-away step runs before the engine exists.
        if self._engine is not None:
            self._engine.before_optimizer()

    def _warm_up(self) -> None:
        began = time.monotonic()
        with self.context.heartbeat.during(Phase.FIRST_STEP):
            throw_away_step(self)
        logger.info("the throw-away step took %.2f s", time.monotonic() - began)

    def _join(self) -> bool:
        """Load a peer's state. Return whether this replica stays: one that is drained has trained nothing to sync."""
        self.state.is_loaded = False
        try:
            sync = self.engine.join()
        except NoPeerState as error:
            self.context.sync_events.on_heal_failed("heal_failed", str(error))
            raise
        self.apply_sync(sync)
        return not self.context.replica_group.broadcast_bool(self.drain_request.is_requested)

    def _enter(self) -> bool:
        self.engine.enter()
        return True

    def _drop_state(self) -> None:
        if self.state.is_loaded:
            self.state.is_loaded = False
            self.context.sync_events.on_state_dropped(self.outer_step)

    def _train_intervals(self, *, joins: bool) -> GaveUp | None:
        """Train until the run ends or this replica stops. Its state is then that of its last commit, if it has one."""
        gave_up = None
        try:
            stays = self._join() if joins else self._enter()
            self.context.heartbeat.record_progress(Phase.BUILD)
            with self.config.profiler.build(global_step=self.step, base_folder=self.config.dump_folder) as profiler:
                batches = self.batch_generator(self._data_gate.batches(self.dataloader))
                while stays and self.outer_step < self.context.schedule.outer_steps:
                    stays = self._train_interval(batches, profiler)
        except DrainNow:
            pass
        except (SyncFailed, ReplicaBroken) as error:
            # An orphan may be left in doubt, as its peers end too.
            may_give_up = self.has_state and (isinstance(error, SyncFailed) or self.is_orphan)
            if not (may_give_up and self.context.config.diloco.traits.retries_syncs):
                raise
            logger.exception("this replica gives up")
            text, trace = one_line(error), traceback.format_exc()
            cause = "non_finite" if isinstance(error, NonFinite) else "comm_error"
            gave_up = GaveUp(ReplicaFailure(cause=cause, rank=0, step=self.step, error=text, traceback=trace))
        else:
            return None
        if self.has_state:
            self.engine.rewind()
        return gave_up

    def _train_interval(self, batches: Iterator[Any], profiler: Any) -> bool:
        """Run the inner steps of one interval and its sync. Return whether this replica stays.

        Raises:
            DrainNow: a drain request leaves no time for the sync.
        """
        self._run_inner_steps(batches, profiler)
        self.check_drain()
        sync = self.engine.sync()
        self.apply_sync(sync)
        # Stay for one more sync if work was carried over, so that it is not lost.
        stays = sync.carried > 0 or not sync.may_leave
        return stays or not self.context.replica_group.broadcast_bool(self.drain_request.is_requested)

    def _run_inner_steps(self, batches: Iterator[Any], profiler: Any) -> None:
        """Train until a sync is due, or raise ``DrainNow``."""
        began, steps = time.monotonic(), 0
        self._check_deserted()
        while not self.engine.due:
            if self._evaluator is not None:
                began += self._evaluator.make_up(self.engine, self._lost_evaluation, trained=steps > 0)
            # Start the broadcast before the step and read it after, so that it overlaps with compute.
            no_time = self.drain_request.leaves_no_time_for(self.engine.steps_to_sync * self.step_s)
            requests = self.context.replica_group.broadcast([int(no_time), MAKE_UP.outer_step])
            self.run_inner_step(batches)
            steps += 1
            self.step_s = (time.monotonic() - began) / steps
            profiler.step()
            drain_now, self._lost_evaluation = requests.wait()
            if drain_now:
                self._check_orphan()
                raise DrainNow

    def check_drain(self) -> None:
        """Raise ``DrainNow`` in an orphan, or if a drain must not wait longer. All ranks must call this."""
        self._check_orphan()
        self._check_deserted()
        if self.context.replica_group.broadcast_bool(self.drain_request.leaves_no_time_for(0.0)):
            raise DrainNow

    def _check_deserted(self) -> None:
        """End a drain that has no member to sync with: this replica would commit alone, or wait in vain."""
        is_draining = self.has_state and self.drain_request.is_requested
        if self.context.replica_group.broadcast_bool(is_draining and self.engine.is_deserted):
            raise DrainNow

    def _check_orphan(self) -> None:
        # With several hosts, only some ranks may have lost the controller.
        if self.context.replica_group.any(rank_parent.is_orphan()):
            self.is_orphan = True
            raise DrainNow

    # -- one inner step ------------------------------------------------------------------------------------------

    def run_inner_step(self, batches: Iterator[Any]) -> None:
        """Train one inner step. The engine sets its number."""
        context = self.context
        began = time.monotonic()
        self.step = self.engine.next_step
        move_lr_to(self.lr_schedulers, self.step - 1)
        self.dataloader.set_step(self.step)
        context.heartbeat.record_progress(Phase.STEP if self._has_trained else Phase.FIRST_STEP, self.step)
        context.faults.fire_due("step", self.step)
        self._garbage.collect_if_due()
        self._tokens_before_step = self.ntokens_seen
        lr = largest_lr(self.optimizers, self.model_parts)
        self._losses.clear()
        self._grad_norm = None
        labels_before = self.dataloader.labels
        try:
            self.engine.run_step(lambda: self.train_step(batches))
        except DataloaderExhaustedError as error:
            raise DataError(
                f"the dataset ended at step {self.step} of {context.schedule.steps}: lower training.steps or add data"
            ) from error
        tokens = self._step_tokens
        self._tokens_trained += tokens
        self._tokens_before_step = self.ntokens_seen
        # A replica that trains the batches of others too takes longer.
        min_step_s = context.config.debug.min_step_s * tokens / tokens_of_step(context.config)
        time.sleep(max(0.0, min_step_s - (time.monotonic() - began)))
        time.sleep(context.faults.slowness * (time.monotonic() - began))
        if tokens and not self._has_trained:
            self._has_trained = True
            set_pg_timeouts(timedelta(seconds=self.config.comm.train_timeout_seconds), self.parallel_dims)
            if titan_fixes.DEVICE.kind != "cpu":
                self._memory_need.record(torch.cuda.memory_reserved(self.device))
            context.sync_events.on_first_step(self.step, titan_fixes.DEVICE.kind)
        # A rank's loss is only its share of the replica's mean, so scale it by the number of data ranks.
        loss = torch.stack(self._losses).sum() * self._data_ranks if self._losses else None
        self.engine.step_ended(
            Trained(
                tokens=tokens,
                labels=self.dataloader.labels - labels_before if self._counts_data else 0,
                seconds=time.monotonic() - began,
                loss=loss,
                grad_norm=self._grad_norm,
                lr=lr,
            )
        )
        context.heartbeat.record_progress(Phase.STEP)

    def forward_backward_step(self, **batch: Any) -> torch.Tensor:
        """Run torchtitan's step and keep the loss on the device: reading it would wait for the accelerator."""
        with self._own_random_numbers():
            loss = super().forward_backward_step(**batch)
        if not self.parallel_dims.pp_enabled or self.pp_has_last_stage:
            self._losses.append(loss.detach().clone())
        return loss

    @contextmanager
    def _own_random_numbers(self) -> Iterator[None]:
        """Give this pass its own dropout. Ranks share a seed, and a joiner or a resume would repeat earlier numbers."""
        config, on_cpu = self.context.config, titan_fixes.DEVICE.kind == "cpu"
        if not (is_wrapped(config.model) or config.training.loss):
            yield
            return
        place = (config.debug.seed or 0, self.context.incarnation.slot, self.context.rank, self.step, self._step_tokens)
        # Afterwards all are alike again, for the optimizers of ranks that hold the same shard.
        with torch.random.fork_rng(devices=[] if on_cpu else [self.device]):
            torch.manual_seed(combine(place))
            yield

    def _write_metrics(self, record: dict[str, Any], metrics: LineFile) -> None:
        """Append a logged step to metrics.jsonl. ``train_step`` logs before its tokens are counted."""
        self._grad_norm = record["grad_norm"]
        metrics.append(
            {
                "t": round(time.time(), 6),
                "replica": self.context.incarnation.slot,
                "incarnation": self.context.incarnation.number,
                "outer_step": self.outer_step,
                "tokens": self._tokens_trained + self._step_tokens,
                **record,
            }
        )

    @property
    def _step_tokens(self) -> int:
        """The replica's tokens in the running inner step so far."""
        return (self.ntokens_seen - self._tokens_before_step) * self._data_ranks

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
        delta = self.dataloader.positions().delta(self.dataloader.committed)
        return self.context.replica_group.sum(delta if self._counts_data else torch.zeros_like(delta))

    def apply_sync(self, sync: Sync) -> None:
        """Update step, LR and data positions after a sync. Save and evaluate if due."""
        context, predecessor = self.context, self.engine
        self.engine, self.state.is_loaded = predecessor.successor, True
        self.step = context.schedule.start(sync.outer_step)
        move_lr_to(self.lr_schedulers, self.step)
        match sync.kind:
            case SyncKind.COMMITTED:
                assert sync.progress is not None
                self.dataloader.commit(self.dataloader.committed.plus(sync.progress))
                self.dataloader.retire(sync.retired)
                if sync.is_logged:
                    self._log_commit(sync)
            case SyncKind.FAILED:
                context.sync_events.on_failed(sync)
                self.dataloader.restore(self.dataloader.committed)
        if self.engine is not predecessor:
            # Another replica may have trained this one's last batch.
            self.dataloader.restore(self.dataloader.committed)
        self.engine.settled()
        context.heartbeat.record_progress(Phase.STEP, self.step)
        if sync.committed:
            self._checkpointer.save_if_due(self.engine, sync)
            if self._evaluator is not None:
                self._evaluator.evaluate_if_due(self.engine, sync, self.step_s)

    def _log_commit(self, sync: Sync) -> None:
        anchor_hash = self.engine.anchor_hash(self.context.replica_group.gather_int)
        step = self.context.schedule.start(sync.outer_step)
        self.context.sync_events.on_committed(sync, step=step, anchor_hash=anchor_hash)
        self._data_events.log_progress(sync.outer_step)
