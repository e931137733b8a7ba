"""Answers the calls of the engine for averaged gradients: reads any slot's micro-batches, trains, and steps."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch

from elastic_train.config.derived import tokens_of_step
from elastic_train.data.loader import Batch, ElasticDataLoader
from elastic_train.diloco.engine import Passes, Sync
from elastic_train.diloco.gradients.hooks import Clipping, PassResult
from elastic_train.diloco.gradients.shares import BatchShape, MicroBatch
from elastic_train.machine_limits import usable_memory
from elastic_train.replica.engines.builder import LoopCallbacks
from elastic_train.replica.engines.elastic.adapter import LoopAdapter
from elastic_train.replica.evaluation.turns import is_due
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.steps import Pass
from elastic_train.replica.training_state import TrainingState, move_lr_to


class _SlotStep(NamedTuple):
    """A slot's data of the next step."""

    by_pass: list[list[Batch]]
    log_calls: list[Callable[[], None]]
    """For each sample; none if samples are not logged."""


class GradientAdapter(LoopAdapter):
    """Implements ``diloco.gradients.hooks.StepHooks`` for one rank."""

    def __init__(self, context: RankContext, state: TrainingState, callbacks: LoopCallbacks) -> None:
        super().__init__(context, state, callbacks)
        self._parts = callbacks.step_parts
        self._whole_shape = BatchShape(
            replicas=context.live.first_config.orchestrator.replicas,
            passes=self._parts.passes,
            pass_tokens=tokens_of_step(context.config) // self._parts.passes,
        )
        self._divisor = torch.tensor(self._parts.divisor(), device=context.device)
        self._loaders = {context.incarnation.slot: state.dataloader}
        self._read: dict[int, _SlotStep] = {}
        self._known_splits: set[int] = set()
        """The numbers of micro-batches of a slot with which this rank has trained."""

    def _alive_phase(self) -> Phase:
        # The peers wait for a joiner in every step, so it has no more time than they.
        return Phase.SYNC

    def batch_shape(self) -> BatchShape:
        live = self._context.live
        if not live.config.diloco.constant_batch:
            return self._whole_shape
        return self._whole_shape.split_for(len(live.revision.replicas), self._parts.divisible_rows)

    def data_slot(self) -> int:
        slot, owners = self._context.incarnation.slot, self._state.dataloader.owners
        if owners.has_data(slot):
            return slot
        others = [other for other in owners.slots if owners.has_data(other)]
        return others[slot % len(others)]

    def train(self, micro_batch: MicroBatch) -> Passes[PassResult]:
        slot, number = micro_batch
        if slot not in self._read:
            loader = self._seek(slot)
            with loader.defer_log() as log_calls:
                self._read[slot] = _SlotStep(self._parts.read(self._callbacks.gate(loader)), log_calls)
        shape, (by_pass, log_calls) = self.batch_shape(), self._read[slot]
        whole, part = divmod(number, parts := shape.passes // len(by_pass))
        batches = [_rows_of(batch, part, parts) for batch in by_pass[whole]]
        samples = len(log_calls) // shape.passes
        for log_sample in log_calls[number * samples : (number + 1) * samples]:
            log_sample()

        def upcoming(steps: int) -> list[Batch]:
            return [_rows_of(batch, part, parts) for batch in self._loaders[slot].upcoming(len(by_pass), whole, steps)]

        heartbeat = self._context.heartbeat
        next_pass = Pass(micro_batch, batches, self._divisor, shape.pass_tokens, upcoming)
        # Another shape compiles the model again, and does so on all replicas at once.
        with nullcontext() if shape.passes in self._known_splits else heartbeat.during(Phase.FIRST_STEP):
            result = yield from self._callbacks.run_pass(next_pass)
        self._known_splits.add(shape.passes)
        heartbeat.record_progress(heartbeat.sample().phase)
        return result

    def divisor(self) -> int:
        return self._parts.divisor()

    def progress(self, slots: Collection[int]) -> torch.Tensor:
        committed = self._state.dataloader.committed
        total = torch.zeros_like(committed.rows)
        for slot in slots if self._callbacks.counts_data else ():
            total += self._loaders[slot].positions().delta(committed)
        return total

    def take_tallies(self) -> torch.Tensor:
        return self._parts.take_tallies()

    def clipping(self) -> Clipping:
        return self._parts.clipping

    def optimize(self, outer_step: int, tallies: torch.Tensor, *, moves_buffers: bool = True) -> None:
        self._parts.optimize(self._context.schedule.start(outer_step), tallies, moves_buffers=moves_buffers)
        self._forget_step(keeps_stand_ins=outer_step < self._context.schedule.diloco_from)

    def log_step(self, loss: float, max_loss: float, grad_norm: float) -> None:
        self._parts.log(loss, max_loss, grad_norm)

    def log_commit(self, sync: Sync) -> None:
        self._callbacks.log_commit(sync)

    def interrupts_at(self, outer_step: int) -> bool:
        config, schedule = self._context.config, self._context.schedule
        saves = config.checkpoint.enable and schedule.passes(outer_step, config.checkpoint.interval)
        return saves or (config.validation.enable and is_due(schedule, outer_step, config.validation.freq))

    def is_draining(self) -> bool:
        return self._callbacks.is_draining()

    def rewind(self, outer_step: int) -> None:
        state = self._state
        state.counters.step = self._context.schedule.start(outer_step)
        move_lr_to(state.lr_schedulers, state.counters.step)
        state.dataloader.restore(state.dataloader.committed)
        self._forget_step(keeps_stand_ins=False)

    def load_counters(self, counters: Mapping[str, Any]) -> None:
        self._state.load_counters(counters)

    def advance_data(self, outer_step: int, progress: torch.Tensor) -> None:
        self._state.load_positions(self._state.dataloader.committed.plus(progress))
        self._state.hand_over_shards(outer_step, (), ())

    def has_room_for(self, size: int) -> bool:
        # Half of the room is left to the pieces, and to other replicas on this host.
        return 2 * size * len(self._context.incarnation.ranks) < usable_memory().available

    def _seek(self, slot: int) -> ElasticDataLoader:
        """Return the loader of a slot at its committed positions. Another replica may have read its last step."""
        own = self._state.dataloader
        if slot not in self._loaders:
            self._loaders[slot] = own.open_stand_in(slot)
        loader = self._loaders[slot]
        loader.follow(own)
        loader.set_step(self._state.counters.step)
        return loader

    def _forget_step(self, *, keeps_stand_ins: bool) -> None:
        """Drop the step's batches. A stand-in stays open, and reads ahead, for as long as each step uses it."""
        for slot, loader in list(self._loaders.items()):
            if loader is not self._state.dataloader and not (keeps_stand_ins and slot in self._read):
                self._loaders.pop(slot).close()
        self._read.clear()


def _rows_of(batch: Batch, part: int, parts: int) -> Batch:
    """Return one of so many equal parts of a batch's sequences."""
    inputs, labels = batch
    if parts == 1:
        return batch
    return {name: tensor.chunk(parts)[part] for name, tensor in inputs.items()}, labels.chunk(parts)[part]
