"""Averaged gradients between replicas that die and return, against one process of plain PyTorch in float64."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

import pytest
import torch
from torch import nn

from elastic_train.diloco.engine import Diverged
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.diloco.gradients import piecewise_heal
from elastic_train.diloco.gradients.piecewise_heal import PiecewiseHeal
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.lighthouse.members import CommitId, RunChange
from elastic_train.replica.script.buffers import OtherBuffers
from elastic_train.replica.script.norm_statistics import Place
from tests.support.elastic_world import TIMEOUT_S
from tests.support.gradient_world import (
    GRADIENTS,
    MAX_NORM,
    SHAPE,
    GradientReplica,
    gradient_world,
    make_model,
    rejoin,
    sample,
)

ALL = range(SHAPE.replicas)


def check_against_one_process(replica: GradientReplica, slots_of_steps: Iterable[Sequence[int]]) -> None:
    """``slots_of_steps`` has for each step the slots whose data it trains on."""
    model, optimizer = make_model(freezes=replica.freezes)
    model.double()
    position = [0] * SHAPE.replicas
    for slots in slots_of_steps:
        parts = [sample(slot, position[slot] + number) for slot in slots for number in range(SHAPE.passes)]
        inputs, labels = map(torch.cat, zip(*parts, strict=True))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs.double()), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        position = [count + SHAPE.passes * (slot in slots) for slot, count in enumerate(position)]

    assert replica.position == position
    for own, expected in zip(replica.model.parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(own, expected.float(), rtol=0.0, atol=1e-6)
        moments = {key: moment.float() for key, moment in optimizer.state[expected].items()}
        torch.testing.assert_close(replica.optimizer.state[own], moments, rtol=1e-4, atol=1e-7)


class WithFrozen(GradientReplica):
    freezes = True


class LosingFrozen(WithFrozen):
    """A restart finds other frozen weights than the run has."""

    def make_frozen(self, incarnation: int) -> FrozenParameters:
        super().make_frozen(incarnation)
        self.model[0].weight.data += incarnation
        return FrozenParameters([self.model])


@pytest.mark.parametrize("kind", [GradientReplica, WithFrozen, LosingFrozen])
def test_a_run_with_a_death_and_a_return_equals_one_process_without_faults(kind: type[GradientReplica]) -> None:
    steps = 12
    with gradient_world(steps, replica_class=kind) as run:
        run.each(lambda replica: replica.until_step(2))
        survivors = run.replicas[0], run.replicas[2]
        run.kill(1)

        commits, _ = run.each(lambda replica: replica.until_step(4), survivors)

        assert [sync.participants for sync in commits] == [(0, 2)] * 2
        rejoin(run, joiner := run.restart(1), steps)

        assert len({replica.anchor_hash() for replica in run.replicas}) == 1
        for replica in run.replicas:
            check_against_one_process(replica, [ALL] * steps)
            # A survivor keeps its gradients when an attempt fails.
            assert len(set(replica.trained)) == len(replica.trained)
        ((_, _, fetched, *_),) = joiner.sync_events.of("on_heal_finished")
        # Each trained parameter comes with two moments and its count of steps.
        trained = sum(3 * each.nbytes + 4 for each in joiner.model.parameters() if each.requires_grad)
        assert sum(fetched.values()) == trained + joiner.model[0].weight.nbytes * (kind is LosingFrozen)


class WithHistory(GradientReplica):
    """From step 5 on, each pass notes itself in a buffer."""

    def make_frozen(self, incarnation: int) -> FrozenParameters:
        frozen, self.notes = super().make_frozen(incarnation), nn.Module()
        self.notes.register_buffer("history", torch.zeros(0, 2, dtype=torch.int64))
        places = {"history": Place(self.notes, "history")}
        self.model.leading_buffers = OtherBuffers(places, {}, torch.device("cpu"))
        return frozen

    def train(self, micro_batch: MicroBatch):
        self.model.leading_buffers.begin_pass(micro_batch)
        if self.engine.next_step >= 5:
            self.notes.history = torch.cat([self.notes.history, torch.tensor([micro_batch])])
        return super().train(micro_batch)


def test_two_survivors_stop_sharing_the_first_slot_when_its_passes_begin_to_change_a_buffer() -> None:
    with gradient_world(7, replica_class=WithHistory) as run:
        run.each(lambda replica: replica.until_step(2))
        run.kill(0)

        run.each(lambda replica: replica.until_step(7), run.replicas[1:])

        for replica in run.replicas[1:]:
            assert any(step == 4 and micro_batch.slot == 0 for step, micro_batch in replica.trained)
            assert replica.notes.history.tolist() == [[0, 0], [0, 1]] * 3
            check_against_one_process(replica, [ALL] * 7)


def test_a_joiner_fetches_the_whole_state_again_if_the_registry_refuses_it(monkeypatch: pytest.MonkeyPatch) -> None:
    steps = 16
    with gradient_world(steps) as run:
        run.each(lambda replica: replica.until_step(2))
        run.kill(1)
        run.each(lambda replica: replica.until_step(3), run.replicas[::2])
        joiner, asked = run.restart(1), []
        confirm = joiner.connections.committer.confirm

        def refuse_once(commit: CommitId) -> bool:
            asked.append(commit)
            if len(asked) > 1:
                return confirm(commit)
            for parameter in joiner.model.parameters():
                parameter.data += 1
            return False

        monkeypatch.setattr(joiner.connections.committer, "confirm", refuse_once)

        rejoin(run, joiner, steps)

        assert len(asked) == 2
        assert [call[3] for call in joiner.sync_events.of("on_heal_finished")] == [asked[1].outer_step]
        assert not joiner.sync_events.of("on_fenced")
        check_against_one_process(joiner, [ALL] * steps)


def test_a_joiner_follows_no_further_step_if_its_last_piece_arrives_after_the_sum(monkeypatch) -> None:
    poll, steps = PiecewiseHeal.poll, 12
    monkeypatch.setattr(piecewise_heal, "BEGIN_S", TIMEOUT_S)
    monkeypatch.setattr(PiecewiseHeal, "poll", lambda heal, _: heal._fetch.backlog and poll(heal, TIMEOUT_S))
    with gradient_world(steps, replace(GRADIENTS, overlap_backward=False)) as run:
        run.each(lambda replica: replica.until_step(2))
        run.kill(1)
        run.each(lambda replica: replica.until_step(3), run.replicas[::2])

        rejoin(run, joiner := run.restart(1), steps)

        ((*_, first_step),) = joiner.sync_events.of("on_heal_started")
        assert joiner.trained[0][0] == first_step + 2
        check_against_one_process(joiner, [ALL] * steps)


class Scaled(GradientReplica):
    """Its loss is so much larger."""

    scale = 1.0

    def train(self, micro_batch):
        with self.model.register_forward_hook(self._scale_gradient):
            return (yield from super().train(micro_batch))

    def _scale_gradient(self, model, inputs, output):
        output.register_hook(lambda gradient: gradient * self.scale)


@pytest.mark.parametrize(("first", "later"), [(1e30, 1e30), (0.0, 1.0), (1e-25, 1.0)])
def test_gradients_of_any_size_are_applied(monkeypatch, first: float, later: float) -> None:
    with gradient_world(4, replica_class=Scaled) as run:
        for step, scale in ((2, first), (4, later)):
            monkeypatch.setattr(Scaled, "scale", scale)
            run.each(lambda replica, step=step: replica.until_step(step))

        norm = run.replicas[0].engine._runner._recent_norms[-1]
        assert later / 100 < norm < later * 100


@pytest.mark.slow
def test_gradients_that_a_flipped_exponent_has_made_are_never_applied() -> None:
    with gradient_world(4, replica_class=Scaled) as run:
        run.each(lambda replica: replica.until_step(2))
        run.replicas[1].scale = 2.0**100

        with pytest.raises(Exception, match="times the usual size"):
            run.each(lambda replica: replica.until_step(3))


def test_a_replica_is_deserted_only_outside_a_standing_quorum() -> None:
    with gradient_world(4) as run:
        assert run.replicas[0].engine.is_deserted
        run.each(lambda replica: replica.until_step(1))
        assert not run.replicas[0].engine.is_deserted


def test_a_lone_replica_whose_frozen_weights_have_changed_fails_at_its_next_check() -> None:
    with gradient_world(12, replica_class=WithFrozen) as run:
        run.each(lambda replica: replica.until_step(2))
        run.kill(0)
        run.kill(1)
        (survivor := run.replicas[2]).until_step(3)
        survivor.model[0].weight.data[0, 0] *= 0.5

        with pytest.raises(Diverged, match="frozen parameters have changed"):
            survivor.until_step(6)


@pytest.mark.parametrize("is_suspect", [False, True])
def test_a_lone_survivor_trains_for_vacated_slots_unless_their_data_may_be_deadly(is_suspect: bool) -> None:
    with gradient_world(4) as run:
        run.each(lambda replica: replica.until_step(2))
        survivor = run.replicas[2]
        if is_suspect:
            survivor.registry_client.report_suspect(0, 0)
        for slot in (0, 1):
            run.kill(slot)
        survivor.registry_client.report_change(RunChange(number=1, vacated=(0, 1)))

        survivor.until_step(4)

        check_against_one_process(survivor, [ALL] * 2 + [[2] if is_suspect else ALL] * 2)
        assert [call[1:3] for call in survivor.sync_events.of("note_once")] == [("smaller batch", 2)] * is_suspect


def test_all_replicas_take_a_change_with_the_same_step_and_train_to_the_new_end() -> None:
    with gradient_world(4) as run:
        run.each(lambda replica: replica.until_step(1))
        run.change(RunChange(number=1, settings={"training.steps": 6}, saves=True))

        run.each(lambda replica: replica.until_step(6))

        (taken,) = {(replica.live.revision.outer_step, replica.live.revision.writer) for replica in run.replicas}
        assert taken == (3, (0, 0))
        check_against_one_process(run.replicas[1], [ALL] * 6)
