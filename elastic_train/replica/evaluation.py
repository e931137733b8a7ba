"""The loss of the global model on held-out data: after a commit, one replica evaluates the anchor for all.

torchtitan's validator does the passes. Time and evaluating replica follow from the commit alone, without a message.
What an evaluation costs is taken off the interval of its replica, so that the others need not wait.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from torch.distributed.fsdp import FSDPModule

from elastic_train.diloco.consensus import float_bits, float_of
from elastic_train.diloco.engine import Sync
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.data.held_out import GivenUp, HeldOutData
from elastic_train.replica.health.heartbeat import Phase

if TYPE_CHECKING:
    from elastic_train.replica.trainer import ElasticTrainer

_OF_ITS_BUDGET = 0.8
"""After this part of recovery.evaluate_hang_timeout_s an evaluation gives up, before it counts as hanging."""


def evaluator(schedule: OuterSchedule, outer_step: int, freq: int, participants: Collection[int]) -> int | None:
    """The slot that evaluates the model of ``outer_step``; None if no evaluation is due.

    One is due at the first commit after every ``freq`` inner steps, and at the last one of the run. Those who took part
    in the commit take turns.
    """
    on_the_way = schedule.start(outer_step) < schedule.steps and schedule.passes(outer_step, freq)
    if not on_the_way and outer_step < schedule.outer_steps:
        return None
    # How many were due so far: one in each interval at most.
    number = min(outer_step, schedule.start(outer_step) // freq)
    return sorted(participants)[number % len(participants)]


class Evaluation:
    """Evaluates for one rank. Every rank of the replica calls together."""

    def __init__(self, trainer: ElasticTrainer) -> None:
        self._trainer = trainer
        self._give_up_at = 0.0
        validator = trainer.validator
        microbatch_size = validator.parallelism.pipeline_parallel_microbatch_size
        self._data = HeldOutData(
            validator.dl_config,
            trainer.control,
            self._obstacle,
            microbatches=validator.local_batch_size // microbatch_size if trainer.parallel_dims.pp_enabled else 1,
        )
        validator.dl_config = self._data

    def after(self, sync: Sync) -> None:
        """Evaluate, if it is this replica's turn after a commit. The trainer is where that has left the run."""
        trainer = self._trainer
        config = trainer.run_config
        turn = evaluator(trainer.schedule, sync.outer_step, config.validation.freq, sync.participants)
        if turn != trainer.incarnation.slot:
            return
        began = time.monotonic()
        self._give_up_at = began + _OF_ITS_BUDGET * config.recovery.evaluate_hang_timeout_s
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

    def _obstacle(self) -> str:
        if self._trainer.drain_request.given:
            return "the replica is to leave"
        if time.monotonic() > self._give_up_at:
            return "it takes longer than recovery.evaluate_hang_timeout_s allows; lower validation.steps"
        return ""

    def _evaluate(self) -> tuple[float, int]:
        """The mean loss over the held-out tokens, and how many there were.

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
        knows = not trainer.parallel_dims.pp_enabled or trainer.pp_has_last_stage
        rows = trainer.control.gather(
            [int(knows), float_bits(metrics.validation_loss), self._data.tokens if trainer.reads_data else 0]
        )
        return next(float_of(row[1]) for row in rows if row[0]), sum(row[2] for row in rows)

    @contextmanager
    def _at_anchor(self) -> Iterator[None]:
        """The parameters are the anchor inside, and what they were again afterwards."""
        trainer = self._trainer
        diloco = trainer.run_config.diloco
        if diloco.fragments == 1 and not diloco.overlap_steps:
            # They are right after a commit.
            yield
            return
        shards = [local(p.detach()) for part in trainer.model_parts for p in part.parameters()]
        own = [shard.to("cpu", copy=True) for shard in shards]
        trainer.engine.write_anchor()
        try:
            yield
        finally:
            for shard, value in zip(shards, own, strict=True):
                shard.copy_(value)


def _shard(part: torch.nn.Module) -> None:
    """Drop the gathered parameters that a pass without gradients leaves behind: the next pass would use them, whatever
    has been written to the shards since."""
    for module in part.modules():
        if isinstance(module, FSDPModule):
            module.reshard()
