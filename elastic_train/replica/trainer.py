"""One rank's training loop: torchtitan's trainer between elastic outer syncs.

torchtitan does the inner step (forward and backward under FSDP, clipping, optimizer, LR schedule, metrics). This
module decides what happens around it: who is in the quorum, what a joiner takes over, which step it is.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

from elastic_train.replica.titan import fixes  # isort: skip  (must come before the rest of torchtitan)

import torch
import torch.distributed as dist
from torchtitan.components.dataloader import DataloaderExhaustedError
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.distributed.utils import set_pg_timeouts
from torchtitan.trainer import Trainer

from elastic_train.config import ConfigError
from elastic_train.diloco.engine import NoPeerState, OuterSync, Sync, SyncKind, Trained
from elastic_train.diloco.outer_state import outer_lr_hint
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.events import EventWriter, LineFile
from elastic_train.exchange.group import Group
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.shards import local
from elastic_train.peer_ckpt.tls import tls_of
from elastic_train.replica.accelerator_checks import FREE_WITHIN_S, MemoryNeed, require_accelerator
from elastic_train.replica.checkpoint.content import OuterContent, parameters, read, whole_state
from elastic_train.replica.checkpoint.storage import Checkpoint, CheckpointInfo, training_identity
from elastic_train.replica.checkpoint.writer import CheckpointWriter, NotWritten
from elastic_train.replica.data.loader import DataError
from elastic_train.replica.data.run_data import DATA_FILE
from elastic_train.replica.data.sample_log import SampleLog
from elastic_train.replica.data_gate import behind_gate
from elastic_train.replica.drain_request import DrainNow, DrainRequest
from elastic_train.replica.engines import make_elastic_engine, make_torchft_engine
from elastic_train.replica.evaluation import Evaluation
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.health.heartbeat import Heartbeat, Phase
from elastic_train.replica.incarnation import Incarnation, TrainResult, rank_log_path
from elastic_train.replica.sync_events import SyncEvents
from elastic_train.replica.titan.step_metrics import logging_rank
from elastic_train.replica.titan.steps import lr_step, needs_warm_up, set_lr_step, throw_away_step
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.torchft_manager import make_group
from elastic_train.replica.weights.loading import load_weights

logger = logging.getLogger(__name__)


_ON_CPU = (
    "on a CPU the model trains in float32 and attends across the borders of packed documents: "
    "there is no fast bfloat16 and no attention kernel with a document mask"
)
_AUTO_IS_GLOO = (
    'diloco.backend = "auto" means gloo between replicas, through host memory, on accelerators too: '
    'set it to "nccl" for NCCL or RCCL'
)


class ElasticTrainer(Trainer):
    """A rank that trains, syncs with its peers, and gives or takes state.

    Building it does everything that needs no peer. ``run`` then trains to the end of the run.
    """

    step: int
    """The nominal step (``diloco.schedule``): the inner step of the run that this rank is at."""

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
        require_accelerator(config, fixes.DEVICE, os.environ)
        log = rank_log_path(incarnation.run_dir, incarnation.slot, int(os.environ["RANK"]))
        self._memory_need = MemoryNeed(log.with_suffix(".device_memory"))
        if not self._memory_need.wait(lambda: torch.cuda.mem_get_info(int(os.environ["LOCAL_RANK"]))[0]):
            events.emit("note", text=f"the accelerator's memory is still in use after {FREE_WITHIN_S:g} s; going on")
        if config.diloco.backend == "nccl":
            # NCCL would connect replicas of one host by shared memory, which a death leaves broken.
            os.environ.setdefault("NCCL_HOSTID", f"{incarnation.host}-replica-{incarnation.slot}")
        # torchtitan warns if the log of the rank that has a pipeline's loss is not kept: all are.
        os.environ.setdefault("LOG_RANK", ",".join(map(str, range(config.orchestrator.procs_per_replica))))
        # A peer, a snapshot or a file has the weights that replace these.
        has_weights = incarnation.joining or incarnation.resume or config.checkpoint.initial_load_path
        super().__init__(
            translate(
                config,
                slot=incarnation.slot,
                run_dir=incarnation.run_dir,
                data=incarnation.data,
                new_weights=not has_weights,
            )
        )
        self.incarnation = incarnation
        self.run_config = config
        self.heartbeat = heartbeat
        self.faults = faults
        self.drain_request = drain_request
        self.schedule = OuterSchedule(
            steps=config.training.steps,
            sync_every=config.diloco.sync_every,
            fragments=config.diloco.fragments,
            first=incarnation.resume.facts.outer_step if incarnation.resume else 0,
        )
        self.control = ReplicaGroup(config.comm.init_timeout_seconds)
        self.rank = self.control.rank
        self.sync_events = SyncEvents(events, self.control)
        self.metrics_processor.note = lambda text: events.emit("note", text=text)
        if self.rank == logging_rank(self.parallel_dims, self.config.parallelism.pipeline_parallel_schedule):
            self.metrics_processor.sink = lambda record: self._logged(record, metrics)

        batch_rank = self.parallel_dims.get_mesh("batch").get_local_rank() if self.parallel_dims.dp_enabled else 0
        batch_ranks = [row[0] for row in self.control.gather([batch_rank])]
        # Ranks that share a batch (tensor, context, pipeline parallel) read the same; one of them counts.
        self.reads_data = batch_ranks.index(batch_rank) == self.rank
        if config.training.dataloader.log_samples and self.reads_data:
            self.dataloader.log_to(
                SampleLog(
                    incarnation.run_dir,
                    replica=incarnation.slot,
                    incarnation=incarnation.number,
                    reader=self.dataloader.reader,
                )
            )
        self._data_ranks = len(set(batch_ranks)) * self.parallel_dims.cp
        self._tokens_trained = 0
        self._first_step_done = False
        self._losses: list[torch.Tensor] = []
        self._grad_norm: float | None = None
        self._slowness = 0.0
        self.step_s = 0.0
        """What an inner step of the last interval took, on average."""
        self.has_state = not incarnation.joining
        """Whether the parameters are those of the run."""

        if self.tokenizer.get_vocab_size() > self.model_config.vocab_size:
            raise ConfigError(
                f"the tokenizer has {self.tokenizer.get_vocab_size()} tokens, the model {config.model.flavor} room for "
                f"{self.model_config.vocab_size}: set model.hf_assets_path or model.flavor to a pair that fits"
            )
        if (incarnation.slot, incarnation.number, self.rank) == (0, 0, 0):
            if fixes.DEVICE.kind == "cpu":
                events.emit("note", text=_ON_CPU)
            elif config.diloco.backend == "auto":
                events.emit("note", text=_AUTO_IS_GLOO)
        if (incarnation.slot, incarnation.number) == (0, 0):
            hint = outer_lr_hint(config.diloco.outer_lr, config.orchestrator.replicas)
            if hint is not None:
                self.sync_events.note(hint)
        self._evaluation = Evaluation(self) if config.validation.enable else None
        self._writer = self._make_writer()
        self.restored: OuterContent | None = None
        """The outer state of a durable snapshot, until the engine has it."""
        if incarnation.resume is not None and not incarnation.joining:
            self.restored = read(self, incarnation.resume)
        elif config.checkpoint.initial_load_path is not None and not incarnation.joining:
            self._begin_from(Path(config.checkpoint.initial_load_path))
        self._store = self._make_store()
        self._group = self._make_group()
        self._engine: OuterSync | None = None
        for optimizer in self.optimizers:
            optimizer.register_step_pre_hook(self._before_optimizer)
        faults.abort_groups = self._abort_groups
        faults.poison = self._poison
        faults.flip_bit = self._flip_bit
        faults.slow_down = self._slow_down
        if not incarnation.joining:
            # Before the release, so that the Lighthouse knows everybody when the first one asks for a quorum.
            self._make_engine()
            self.restored = None
            self.engine.open_membership()
        heartbeat.record_progress(Phase.IDLE)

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

    def run(self, late: bool = False) -> TrainResult:
        """Train from wherever the quorum stands to the last step of the run, or until this replica is to leave.

        Args:
            late: it was built for a cold start that went on without it, so it takes a peer's state.

        Raises:
            NoPeerState: a joiner could not get a peer's state.
            SyncFailed: too many syncs failed in a row.
            ReplicaBroken: another rank of this replica is gone.
        """
        self.heartbeat.record_progress(Phase.BUILD)
        if self.incarnation.joining:
            if self.control.any(needs_warm_up(self)):
                self._warm_up()
            self._make_engine()
        if self.incarnation.joining or late:
            self._join()
        else:
            self.engine.enter()
        self.heartbeat.record_progress(Phase.BUILD)
        with self.config.profiler.build(global_step=self.step, base_folder=self.config.dump_folder) as profiler:
            own = behind_gate(self.dataloader, self.incarnation, self._store, self.heartbeat)
            batches = self.batch_generator(own)
            stays = True
            while stays and self.outer_step < self.schedule.outer_steps:
                try:
                    stays = self._train_interval(batches, profiler)
                except DrainNow:
                    stays = False
                    # What is left is the state after a commit, which can be written and gone on from.
                    self.engine.rewind()
        if self.outer_step < self.schedule.outer_steps:
            self.engine.leave()
            self.sync_events.left(self.step, self.outer_step)
            self.heartbeat.record_progress(Phase.IDLE)
            return TrainResult.LEFT
        # Stock DiLoCo throws tokens away when a sync fails.
        exact = self.run_config.diloco.engine == "elastic"
        self.sync_events.finished(self.step, self.outer_step, self._tokens_trained if exact else None)
        self.heartbeat.record_progress(Phase.IDLE)
        return TrainResult.FINISHED

    def save(self, *, whole: bool, wait: bool) -> None:
        """Write a snapshot that torchtitan's tools read, beside the training; every rank of the replica calls it.

        Args:
            whole: all that a run can go on from; else the parameters alone, in ``checkpoint.export_dtype``.
            wait: until it is there.

        Raises:
            NotWritten: one that is waited for could not be written.
        """
        settings = self.run_config.checkpoint
        model_only = not whole
        with self.heartbeat.during(Phase.SAVE):
            facts = CheckpointInfo(
                step=self.step,
                outer_step=self.outer_step,
                state_hash=self.engine.anchor_hash(self._gathered),
                whole=not model_only,
                origin=training_identity(self.run_config),
            )
            # So that there is one copy on the host at a time.
            self._writer.join()
            state = self._copied(TORCH_DTYPE_MAP[settings.export_dtype] if model_only else None)
            if state is None:
                failure = f"no snapshot of step {self.step}: a rank could not copy its state, and its log says why"
                self.sync_events.note(failure)
                if wait:
                    raise NotWritten(failure)
                return
            self._writer.start(state, facts)
            if wait:
                self._writer.wait()

    def close(self) -> None:
        self._writer.close()
        super().close()
        if self._engine is not None:
            self._engine.close()
        self._group.abort()

    def _begin_from(self, folder: Path) -> None:
        """Take over the weights that the config names."""
        spec, in_hf = self.config.model_spec, self.run_config.checkpoint.initial_load_in_hf
        load_weights(self.model_parts, folder, spec.state_dict_adapter(self.model_config, None) if in_hf else None)

    def _before_optimizer(self, *_: object) -> None:
        # The throw-away step comes before the engine.
        if self._engine is not None:
            self._engine.before_optimizer()

    def _warm_up(self) -> None:
        began = time.monotonic()
        with self.heartbeat.during(Phase.FIRST_STEP):
            throw_away_step(self)
        logger.info("the throw-away step took %.2f s", time.monotonic() - began)

    def _join(self) -> None:
        self.has_state = False
        try:
            sync = self.engine.join()
        except NoPeerState as error:
            self.sync_events.heal_failed("heal_failed", str(error))
            raise
        self.settle(sync)
        self.has_state = True

    def _train_interval(self, batches: Iterator[Any], profiler: Any) -> bool:
        """Inner steps and the sync after them; whether this replica stays.

        Raises:
            DrainNow: it does not, and there is no time for the sync.
        """
        began, steps = time.monotonic(), 0
        while not self.engine.due:
            # Said before the step and heard after it, it costs nothing.
            word = self.control.broadcast(
                [int(self.drain_request.leaves_no_time_for(self.engine.steps_to_sync * self.step_s))]
            )
            self.inner_step(batches)
            steps += 1
            self.step_s = (time.monotonic() - began) / steps
            profiler.step()
            if word.wait()[0]:
                raise DrainNow
        sync = self.engine.sync()
        self.settle(sync)
        # What it carries over is not lost: one more sync takes it in.
        return sync.carried > 0 or not self.control.broadcast([int(self.drain_request.given)]).wait()[0]

    def check_drain(self) -> None:
        """Called while a quorum is waited for; every rank calls.

        Raises:
            DrainNow: there is no time to wait for it.
        """
        if self.control.broadcast([int(self.drain_request.leaves_no_time_for(0.0))]).wait()[0]:
            raise DrainNow

    # -- one inner step ------------------------------------------------------------------------------------------

    def inner_step(self, batches: Iterator[Any]) -> None:
        """Train one inner step, whichever step of the run the engine says it is."""
        began = time.monotonic()
        self.step = self.engine.next_step
        self._put_lr_at(self.step - 1)
        self.heartbeat.record_progress(Phase.STEP if self._first_step_done else Phase.FIRST_STEP, self.step)
        self.faults.passing("step", self.step)
        self.gc_handler.run(self.step)
        seen = self.ntokens_seen
        self._losses.clear()
        self._grad_norm = None
        try:
            self.train_step(batches)
        except DataloaderExhaustedError as error:
            raise DataError(
                f"the dataset ended at step {self.step} of {self.schedule.steps}: lower training.steps or give more"
            ) from error
        tokens = (self.ntokens_seen - seen) * self._data_ranks
        self._tokens_trained += tokens
        time.sleep(max(0.0, self.run_config.debug.min_step_s - (time.monotonic() - began)))
        time.sleep(self._slowness * (time.monotonic() - began))
        if not self._first_step_done:
            self._first_step_done = True
            set_pg_timeouts(timedelta(seconds=self.config.comm.train_timeout_seconds), self.parallel_dims)
            if fixes.DEVICE.kind != "cpu":
                self._memory_need.record(torch.cuda.memory_reserved(self.device))
            self.sync_events.first_step(self.step)
        # What a rank's loss lacks to the mean over the replica is what its other data ranks add.
        loss = torch.stack(self._losses).sum() * self._data_ranks if self._losses else None
        self.engine.step_ended(
            Trained(tokens=tokens, seconds=time.monotonic() - began, loss=loss, grad_norm=self._grad_norm)
        )
        self.heartbeat.record_progress(Phase.STEP)

    def forward_backward_step(self, **batch: Any) -> torch.Tensor:
        """torchtitan's, with its loss kept where it is: reading it would wait for an accelerator."""
        loss = super().forward_backward_step(**batch)
        if not self.parallel_dims.pp_enabled or self.pp_has_last_stage:
            self._losses.append(loss.detach().clone())
        return loss

    def _put_lr_at(self, steps: int) -> None:
        """The LR follows the nominal step, which a commit can move."""
        if lr_step(self.lr_schedulers) != steps:
            set_lr_step(self.lr_schedulers, steps)

    def _logged(self, record: dict[str, Any], metrics: LineFile) -> None:
        """A logged step becomes a line of metrics.jsonl. ``train_step`` logs before its tokens are counted."""
        self._grad_norm = record["grad_norm"]
        metrics.append(
            {
                "t": round(time.time(), 6),
                "replica": self.incarnation.slot,
                "incarnation": self.incarnation.number,
                "outer_step": self.outer_step,
                "tokens": self._tokens_trained + self._step_tokens,
                **record,
            }
        )

    @property
    def _step_tokens(self) -> int:
        training = self.run_config.training
        per_rank = training.local_batch_size * training.seq_len * self.gradient_accumulation_steps
        return per_rank * self._data_ranks // self.parallel_dims.cp

    # -- the outer sync ------------------------------------------------------------------------------------------

    def at_point(self, point: str) -> None:
        """The outer sync has come to a named point; a fault that waits there acts."""
        if point == "quorum":
            self.heartbeat.record_progress(Phase.QUORUM)
        self.faults.passing(point, self.step)

    def progress(self) -> torch.Tensor:
        """int64 ``[virtual_shards, 7]``: what this replica read since the last commit, on all ranks that read."""
        mine = self.dataloader.positions().delta(self.dataloader.committed)
        return self.control.sum(mine if self.reads_data else torch.zeros_like(mine))

    def settle(self, sync: Sync) -> None:
        """Bring step, LR and data to where the sync left the run."""
        self.step = self.schedule.start(sync.outer_step)
        self._put_lr_at(self.step)
        match sync.kind:
            case SyncKind.COMMITTED:
                assert sync.progress is not None
                self.dataloader.commit(self.dataloader.committed.plus(sync.progress))
                self.dataloader.retire(sync.retired)
                self.sync_events.committed(sync, step=self.step, anchor_hash=self.engine.anchor_hash(self._gathered))
            case SyncKind.FAILED:
                self.sync_events.failed(sync)
                self.dataloader.restore(self.dataloader.committed)
        self.engine.settled()
        self.heartbeat.record_progress(Phase.STEP, self.step)
        if sync.committed:
            self._save_if_due(sync)
            if self._evaluation is not None:
                self._evaluation.after(sync)

    def _save_if_due(self, sync: Sync) -> None:
        """One replica writes, the lowest slot in the quorum, at the first commit after each interval of steps."""
        settings = self.run_config.checkpoint
        due = settings.enable and self.schedule.passes(self.outer_step, settings.interval)
        if not due or self.step >= self.schedule.steps or min(sync.participants) != self.incarnation.slot:
            return
        if self._writer.is_busy():
            self.sync_events.note(f"no snapshot of step {self.step}: the one before is still being written")
            return
        self.save(whole=True, wait=False)

    def _copied(self, model_as: torch.dtype | None) -> dict[str, Any] | None:
        """What a snapshot holds, the whole state or the parameters alone in a type; None if any rank cannot copy it."""
        state: dict[str, Any] | None = None
        try:
            state = whole_state(self) if model_as is None else parameters(self, model_as)
        except (RuntimeError, MemoryError):  # torch's allocators raise a RuntimeError
            logger.exception("the state of step %d could not be copied to the host", self.step)
        return state if self.control.all(state is not None) else None

    def _gathered(self, value: int) -> list[int]:
        return [row[0] for row in self.control.gather([value])]

    # -- membership, and faults that strike it -------------------------------------------------------------------

    def _make_group(self) -> Group:
        config, incarnation = self.run_config, self.incarnation
        if config.diloco.engine == "torchft":
            # Its replicas do not register, so the registry cannot tell that one has returned.
            return make_group(config.diloco, fixes.DEVICE, self.device)
        directory = RegistryClient(incarnation.registry, incarnation.token, tls=tls_of(config.peer_ckpt))
        return make_group(config.diloco, fixes.DEVICE, self.device, directory.vacant)

    def _make_writer(self) -> CheckpointWriter:
        settings, incarnation = self.run_config.checkpoint, self.incarnation

        def saved(snapshot: Checkpoint, duration_s: float) -> None:
            self.sync_events.saved(snapshot.facts.outer_step, str(snapshot.path), duration_s)

        return CheckpointWriter(
            incarnation.run_dir / settings.folder,
            slot=incarnation.slot,
            incarnation=incarnation.number,
            keep=settings.keep_latest_k,
            device=self.device,
            control=self.control,
            on_saved=saved,
            on_failed=self.sync_events.note,
            enclosed=(incarnation.run_dir / DATA_FILE,),
        )

    def _make_engine(self) -> None:
        make = make_elastic_engine if self.run_config.diloco.engine == "elastic" else make_torchft_engine
        self.engine = make(self, self._group, self._store)

    def _poison(self) -> None:
        shards = (local(p.detach()) for part in self.model_parts for p in part.parameters())
        next(shard for shard in shards if shard.numel()).view(-1)[0] = math.nan

    def _flip_bit(self) -> None:
        """One bit of the anchor, as failing memory would."""
        anchor = next(tensor for tensor in self.engine.anchor().values() if tensor.numel())
        local(anchor).view(-1)[:1].view(torch.int32).bitwise_xor_(1 << 20)

    def _slow_down(self) -> None:
        self._slowness = 1.0

    def _abort_groups(self) -> None:
        """What a failing collective library does to this rank: nothing that it is a member of works any more."""
        self.control.abort()
        self._group.abort()
        dist.distributed_c10d._abort_process_group()

    def _make_store(self) -> dist.TCPStore:
        """The replica's own store, hosted by rank 0, new in every incarnation: peers rendezvous in it."""
        host, timeout = self.incarnation.hosts[0], timedelta(seconds=self.run_config.comm.init_timeout_seconds)
        if self.rank == 0:
            store = open_store(host, timeout)
            self.control.gather([store.port])
            return store
        port = self.control.gather([0])[0][0]
        return dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout)
