"""The loss of the global model on held-out data: after a commit, one replica evaluates the anchor for all.

torchtitan's validator runs the passes. The commit alone determines when and on which replica, without a message. That
replica's next interval is shortened by the time spent, so that its peers need not wait.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch.distributed.fsdp import FSDPModule

from elastic_train.diloco.engine import Sync
from elastic_train.diloco.model_tensors import synced_tensors
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.votes_and_weights import float_bits, float_of
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.data.held_out import GivenUp, HeldOutData
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.trainer_state import RankTrainer

_TIMEOUT_FRACTION = 0.8
"""An evaluation aborts after this fraction of recovery.evaluate_hang_timeout_s, before it counts as a hang."""


def evaluator(schedule: OuterSchedule, outer_step: int, freq: int, participants: Collection[int]) -> int | None:
    """Return the slot that evaluates the model of ``outer_step``; None if no evaluation is due.

    One is due at the first commit after every ``freq`` inner steps, and at the run's last commit. The participants of
    the commit take turns.
    """
    on_the_way = schedule.start(outer_step) < schedule.steps and schedule.passes(outer_step, freq)
    if not on_the_way and outer_step < schedule.outer_steps:
        return None
    # Count the evaluations due so far: at most one per interval.
    number = min(outer_step, schedule.start(outer_step) // freq)
    return sorted(participants)[number % len(participants)]


class Evaluation:
    """Evaluates on one rank. All ranks of the replica must call it together."""

    def __init__(self, trainer: RankTrainer) -> None:
        self._trainer = trainer
        self._give_up_at = 0.0
        validator = trainer.validator
        microbatch_size = validator.parallelism.pipeline_parallel_microbatch_size
        self._data = HeldOutData(
            validator.dl_config,
            trainer.control,
            self._abort_reason,
            microbatches=validator.local_batch_size // microbatch_size if trainer.parallel_dims.pp_enabled else 1,
        )
        validator.dl_config = self._data

    def after(self, sync: Sync) -> None:
        """Evaluate if it is this replica's turn. The trainer must have applied the commit."""
        trainer = self._trainer
        config = trainer.run_config
        turn = evaluator(trainer.schedule, sync.outer_step, config.validation.freq, sync.participants)
        if turn != trainer.incarnation.slot:
            return
        began = time.monotonic()
        self._give_up_at = began + _TIMEOUT_FRACTION * config.recovery.evaluate_hang_timeout_s
        try:
            with trainer.heartbeat.during(Phase.EVALUATE):
                loss, tokens = self._evaluate()
        except GivenUp as reason:
            trainer.sync_events.note(f"outer step {sync.outer_step} was not evaluated: {reason}")
        else:
            trainer.sync_events.validated(sync.outer_step, trainer.step, loss, tokens, time.monotonic() - began)
        if len(sync.participants) > 1 and trainer.step_s:
            missed = round((time.monotonic() - began) / trainer.step_s)
            trainer.engine.leave_out(trainer.control.broadcast([missed]).wait()[0])

    def _abort_reason(self) -> str:
        if self._trainer.drain_request.given:
            return "the replica is draining"
        if time.monotonic() > self._give_up_at:
            return "it takes longer than recovery.evaluate_hang_timeout_s allows; lower validation.steps"
        return ""

    def _evaluate(self) -> tuple[float, int]:
        """Return the mean loss over the held-out tokens, and how many there were.

        Raises:
            GivenUp: on all ranks.
        """
        trainer = self._trainer
        metrics = trainer.metrics_processor
        with self._at_anchor(), metrics.apart():
            try:
                trainer.validator.validate(trainer.model_parts, trainer.step)
            finally:
                for part in trainer.model_parts:
                    part.train()
                    _shard(part)
        has_loss = not trainer.parallel_dims.pp_enabled or trainer.pp_has_last_stage
        rows = trainer.control.gather(
            [int(has_loss), float_bits(metrics.validation_loss), self._data.tokens if trainer.reads_data else 0]
        )
        return next(float_of(row[1]) for row in rows if row[0]), sum(row[2] for row in rows)

    @contextmanager
    def _at_anchor(self) -> Iterator[None]:
        """Set parameters and persistent buffers to the anchor for the block, then restore them."""
        trainer = self._trainer
        diloco = trainer.run_config.diloco
        if diloco.fragments == 1 and not diloco.overlap_steps:
            # Right after a commit, the parameters equal the anchor.
            yield
            return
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
