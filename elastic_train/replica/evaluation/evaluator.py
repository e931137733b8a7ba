"""The held-out loss of the shared model: one replica evaluates the anchor for all.

torchtitan's validator runs the passes. A replica evaluates after a commit if it is its turn (``evaluation_turns``), and
shortens its next interval by the time spent, so that its peers need not wait. The controller asks for the first and the
last evaluation, and for those that were lost (``orchestrator.evaluations``). These cost no inner step.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule

from elastic_train.data.mixing import names_of
from elastic_train.diloco.engine import Sync
from elastic_train.diloco.model_tensors import synced_tensors
from elastic_train.diloco.votes_and_weights import float_bits, float_of
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.compilation.cache import compiles
from elastic_train.replica.evaluation.batches import EvaluationAborted, HeldOutData
from elastic_train.replica.evaluation.turns import evaluating_slot, is_due
from elastic_train.replica.health.heartbeat import Phase, PhaseTimeouts
from elastic_train.replica.training_state import RankTrainer

_TIMEOUT_FRACTION = 0.8
"""An evaluation aborts after this fraction of its phase's timeout, before it counts as a hang."""
_LEAVES = "the replica is draining"


class Evaluation:
    """Evaluates on one rank. All ranks of the replica must call it together."""

    def __init__(self, trainer: RankTrainer) -> None:
        self._trainer = trainer
        self._give_up_at = 0.0
        self._made_up = 0
        self._has_run = False
        self._trains = False
        """Whether the running evaluation interrupts training."""
        validator = trainer.validator
        microbatch_size = validator.parallelism.pipeline_parallel_microbatch_size
        microbatches = validator.local_batch_size // microbatch_size if trainer.parallel_dims.pp_enabled else 1
        self._data = [
            HeldOutData(
                replace(validator.dl_config, sources=(source,)),
                trainer.replica_group,
                self._abort_reason,
                microbatches=microbatches,
            )
            for source in validator.dl_config.sources
        ]
        self._names = names_of(trainer.run_config, validator.dl_config.sources) if len(self._data) > 1 else []

    def after(self, sync: Sync) -> None:
        """Evaluate if it is this replica's turn. The trainer must have applied the commit."""
        trainer = self._trainer
        config = trainer.run_config
        turn = evaluating_slot(trainer.schedule, sync.outer_step, config.validation.freq, sync.participants)
        if turn != trainer.incarnation.slot:
            return
        seconds = self._on_the_way(sync.outer_step, trained=False)
        if len(sync.participants) > 1 and trainer.step_s:
            trainer.engine.leave_out(trainer.replica_group.broadcast([round(seconds / trainer.step_s)]).wait()[0])

    def make_up(self, lost: int, *, trained: bool) -> float:
        """Between two inner steps, make an evaluation that another replica has lost. Return the seconds it took.

        If the anchor of that outer step is gone, the present one stands in for it, unless that is evaluated anyway.

        Args:
            lost: the outer step that the controller asked for last; 0: none.
            trained: whether this interval has had an inner step.
        """
        trainer = self._trainer
        config, outer_step = trainer.run_config, trainer.engine.outer_step
        # With overlap a sync may have begun, and peers would wait for this replica's vote.
        if lost <= self._made_up or (trained and config.diloco.overlap_steps):
            return 0.0
        self._made_up = lost
        if outer_step > lost and is_due(trainer.schedule, outer_step, config.validation.freq):
            return 0.0
        return self._on_the_way(outer_step, trained=True)

    def at_rest(self) -> None:
        """Evaluate the state that the replica begins or ends with. A drain's deadline ends the evaluation."""
        trainer = self._trainer
        outer_step = trainer.engine.outer_step
        self._evaluate(outer_step, self._at_anchor() if outer_step else nullcontext())

    def _on_the_way(self, outer_step: int, *, trained: bool) -> float:
        """Evaluate, unless the replica is to leave: the controller then asks another. Return the seconds it took."""
        began, diloco = time.monotonic(), self._trainer.run_config.diloco
        # Right after a commit, the parameters equal the anchor.
        is_apart = trained or diloco.fragments > 1 or diloco.overlap_steps > 0
        self._trains = True
        try:
            self._evaluate(outer_step, self._at_anchor() if is_apart else nullcontext())
        finally:
            self._trains = False
        return time.monotonic() - began

    def _evaluate(self, outer_step: int, model: AbstractContextManager[None]) -> None:
        """Log the held-out loss of the parameters that ``model`` puts in place, or why there is none."""
        trainer = self._trainer
        began, step = time.monotonic(), trainer.schedule.start(outer_step)
        # A pass without gradients has kernels of its own.
        is_warm = trainer.first_step_done and (self._has_run or not compiles(trainer.run_config))
        phase = Phase.EVALUATE if is_warm else Phase.FIRST_EVALUATE
        self._has_run = True
        timeout_s = PhaseTimeouts.of(trainer.run_config).of_phase(phase)
        assert timeout_s is not None, "only an idle rank has none"
        self._give_up_at = began + _TIMEOUT_FRACTION * timeout_s
        try:
            with trainer.heartbeat.during(phase), model:
                trainer.faults.fire_due("evaluate", step)
                loss, tokens, sources = self._losses(step)
        except EvaluationAborted as reason:
            if str(reason) != _LEAVES:
                trainer.sync_events.note(f"outer step {outer_step} was not evaluated: {reason}")
        else:
            trainer.sync_events.validated(outer_step, step, loss, tokens, time.monotonic() - began, sources)

    def _abort_reason(self) -> str:
        drain = self._trainer.drain_request
        if drain.is_requested and self._trains:
            return _LEAVES
        if drain.leaves_no_time_for(0.0):
            return "the stop leaves no time for it; raise orchestrator.drain_timeout_s, or lower validation.steps"
        if time.monotonic() > self._give_up_at:
            return "it takes longer than recovery.evaluate_hang_timeout_s allows; lower validation.steps"
        return ""

    def _losses(self, step: int) -> tuple[float, int, list[dict[str, Any]]]:
        """Return the mean loss over the held-out tokens, their number, and of a mixture both by source.

        Raises:
            EvaluationAborted: on all ranks.
        """
        metrics = self._trainer.metrics_processor
        with metrics.measure_separately():
            if not self._names:
                return *self._loss(self._data[0], step), []
            metrics.validates_one_source = True
            losses, counts = zip(*(self._loss(data, step) for data in self._data), strict=True)
            metrics.validates_one_source = False
            mean = sum(loss * tokens for loss, tokens in zip(losses, counts, strict=True)) / sum(counts)
            by_name = dict(zip(self._names, losses, strict=True))
            metrics.log_validation(mean, step, {f"source_held_out_loss/{name}": loss for name, loss in by_name.items()})
        sources = zip(self._names, losses, counts, strict=True)
        return mean, sum(counts), [{"name": name, "loss": loss, "tokens": tokens} for name, loss, tokens in sources]

    def _loss(self, data: HeldOutData, step: int) -> tuple[float, int]:
        """Return the mean loss over the held-out tokens of one source, and their number."""
        trainer = self._trainer
        metrics = trainer.metrics_processor
        trainer.validator.dl_config = data
        try:
            trainer.validator.validate(trainer.model_parts, step)
        finally:
            for part in trainer.model_parts:
                part.train()
                _shard(part)
        has_loss = not trainer.parallel_dims.pp_enabled or trainer.pp_has_last_stage
        rows = trainer.replica_group.gather(
            [int(has_loss), float_bits(metrics.validation_loss), data.tokens if trainer.reads_data else 0]
        )
        return next(float_of(row[1]) for row in rows if row[0]), sum(row[2] for row in rows)

    @contextmanager
    def _at_anchor(self) -> Iterator[None]:
        """Set parameters and persistent buffers to the anchor for the block, then restore them."""
        trainer = self._trainer
        # The engine may still be reading the parameters.
        trainer.engine.before_optimizer()
        shards = [local(tensor.detach()) for part in trainer.model_parts for _, tensor in synced_tensors(part)]
        own = [shard.to("cpu", copy=True) for shard in shards]
        trainer.engine.write_anchor()
        try:
            yield
        finally:
            for shard, value in zip(shards, own, strict=True):
                shard.copy_(value)


def _shard(part: torch.nn.Module) -> None:
    """Drop the parameters that a pass without gradients left gathered. The next pass would use these stale copies."""
    for module in part.modules():
        if isinstance(module, FSDPModule):
            module.reshard()
