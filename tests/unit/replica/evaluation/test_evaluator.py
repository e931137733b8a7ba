"""Which replica evaluates the global model, leaving no trace in the training. The trainer is torchtitan's own."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st
from torch.nn import functional
from torchtitan.trainer import Trainer

from elastic_train.config import (
    ActivationCheckpointConfig,
    DilocoConfig,
    ModelConfig,
    RunConfig,
    TrainingConfig,
    ValidationConfig,
)
from elastic_train.data.position import ShardPosition
from elastic_train.data.shards.opening import open_documents
from elastic_train.data.sources import find_source
from elastic_train.diloco.engine import Sync, SyncKind
from elastic_train.diloco.outer_state import flatten, split
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.exchange.store import open_store
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.evaluation.evaluator import Evaluation
from elastic_train.replica.evaluation.turns import evaluating_slot
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.training_state import moments
from tests.support.replica_groups import Alone

CPU = torch.device("cpu")


def turns(schedule: OuterSchedule, freq: int, members: list[set[int]] | None = None) -> dict[int, int]:
    """Which slot evaluates after which outer step; ``members`` take part in one after the other, by default 0 1 2."""
    found = {}
    for outer_step in range(1, schedule.outer_steps + 1):
        slot = evaluating_slot(schedule, outer_step, freq, members[outer_step - 1] if members else {0, 1, 2})
        if slot is not None:
            found[outer_step] = slot
    return found


@pytest.mark.parametrize(
    ("freq", "expected"),
    [
        # More often than there are commits: after each.
        (5, {1: 1, 2: 2, 3: 0, 4: 1}),
        (20, {1: 1, 2: 2, 3: 0, 4: 1}),
        # At the first commit after steps 30 and 60. The controller asks for the last state.
        (30, {2: 1, 3: 2}),
        (40, {2: 1, 4: 2}),
        (1000, {}),
    ],
)
def test_they_take_turns_when_it_is_time(freq: int, expected: dict[int, int]) -> None:
    assert turns(OuterSchedule(steps=100, sync_every=20), freq) == expected


def test_the_last_outer_steps_of_fragments_are_one_model() -> None:
    schedule = OuterSchedule(steps=40, sync_every=20, fragments=2)

    # Outer steps 4 and 5 are both of step 40, and only the last state has the whole model.
    assert turns(schedule, 10) == {1: 1, 2: 2, 3: 0}


@given(st.data(), st.integers(1, 60), st.integers(1, 4))
def test_whichever_replica_is_missing_one_of_those_present_does_it(
    data: st.DataObject, freq: int, fragments: int
) -> None:
    schedule = OuterSchedule(steps=100, sync_every=12, fragments=fragments)
    all_slots = [set(range(4))] * schedule.outer_steps
    present = [data.draw(st.sets(st.integers(0, 3), min_size=1)) for _ in all_slots]

    found = turns(schedule, freq, present)

    assert found.keys() == turns(schedule, freq, all_slots).keys()
    assert all(slot in present[outer_step - 1] for outer_step, slot in found.items())


class Engine:
    """The parameters as two fragments, with the anchor that they began at."""

    def __init__(self, trainer: Trainer) -> None:
        self.fragments = flatten(split(trainer.model_parts, 2), device=CPU, pin_memory=False)
        self.left_out: list[int] = []
        self.outer_step = 0

    def before_optimizer(self) -> None:
        pass

    def write_anchor(self) -> None:
        for fragment in self.fragments:
            fragment.write_parameters()

    def leave_out(self, steps: int) -> None:
        self.left_out.append(steps)


class Rank(Trainer):
    """torchtitan's trainer with what an evaluation needs to know of its replica."""

    def __init__(self, config: RunConfig, folder: Path) -> None:
        super().__init__(translate(config, slot=1, run_dir=folder))
        self.run_config = config
        self.schedule = OuterSchedule(steps=config.training.steps, sync_every=10)
        self.replica_group = Alone()
        self.drain_request = DrainRequest()
        self.incarnation = SimpleNamespace(slot=1)
        self.heartbeat = SimpleNamespace(during=lambda phase: contextlib.nullcontext())
        self.faults = SimpleNamespace(fire_due=lambda point, step: None)
        self.reads_data = True
        self.first_step_done = True
        self.step_s = 1e-6
        self.engine = Engine(self)
        self.told: list[tuple[Any, ...]] = []
        self.sync_events = SimpleNamespace(
            validated=lambda *values: self.told.append(values[:5]), note=lambda text: self.told.append((text,))
        )
        trainer: Any = self
        self.evaluation = Evaluation(trainer)
        self.batches = self.batch_generator(self.dataloader)

    def evaluate(self, outer_step: int = 1, participants: tuple[int, ...] = (0, 1)) -> Any:
        """What is said about it."""
        self.told.clear()
        self.evaluation.after(Sync(kind=SyncKind.COMMITTED, outer_step=outer_step, participants=participants))
        return self.told[0] if self.told else None

    def everything(self) -> dict[str, Any]:
        """All that the next inner step follows from, as it is now."""
        named = [(name, parameter) for part in self.model_parts for name, parameter in part.named_parameters()]
        trainer: Any = self
        return {
            **{f"parameter {name}": parameter.detach().full_tensor().clone() for name, parameter in named},
            **{f"gradient {name}": parameter.grad.full_tensor().clone() for name, parameter in named},
            **{f"buffer {name}": value.clone() for part in self.model_parts for name, value in part.named_buffers()},
            **{f"moment {name}": value.clone() for name, value in moments(trainer).items()},
            "random numbers": torch.get_rng_state(),
            "positions": self.dataloader.positions().rows.clone(),
            "counters": torch.tensor([self.step, self.ntokens_seen, self.metrics_processor.ntokens_since_last_log]),
            "training": torch.tensor([part.training for part in self.model_parts]),
        }


@pytest.fixture(scope="module")
def rank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rank]:
    store = open_store("127.0.0.1")
    held_out = tmp_path_factory.mktemp("data") / "held_out.jsonl"
    held_out.write_text("".join(json.dumps({"text": "held out " * number}) + "\n" for number in range(20)))
    config = RunConfig(
        model=ModelConfig(name="deepseek_v3", flavor="tiny"),
        training=TrainingConfig(local_batch_size=2, seq_len=32, steps=100),
        activation_checkpoint=ActivationCheckpointConfig(mode="none"),
        validation=ValidationConfig(enable=True, dataset=str(held_out), freq=10, steps=3),
    )
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 1, "MASTER_PORT": store.port}.items():
            patch.setenv(name, str(value))
        patch.setenv("MASTER_ADDR", "127.0.0.1")
        patch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        trainer = Rank(config, tmp_path_factory.mktemp("run"))
        yield trainer
        trainer.close()
        dist.destroy_process_group()


def test_the_anchor_is_evaluated_and_the_training_does_not_notice(rank: Rank) -> None:
    outer_step, step, at_the_start, tokens, _ = rank.evaluate()
    assert (outer_step, step, tokens) == (1, 10, 3 * 2 * 32)
    assert 7 < at_the_start < 9
    rank.step = 1
    rank.train_step(rank.batches)
    trained = rank.evaluate()[2]
    assert trained != at_the_start
    before = rank.everything()

    rank.run_config = replace(rank.run_config, diloco=DilocoConfig(fragments=2))
    assert rank.evaluate()[2] == at_the_start

    rank.run_config = replace(rank.run_config, diloco=DilocoConfig())
    rank.engine.outer_step = 1
    rank.evaluation.make_up(1, trained=True)
    rank.evaluation.at_rest()
    assert [told[2] for told in rank.told] == [at_the_start] * 3

    after = rank.everything()
    assert [name for name, value in before.items() if not torch.equal(after[name], value)] == []
    # The next pass is one of the parameters that are in place, none that FSDP has kept.
    assert rank.evaluate()[2] == trained


def test_loss_and_tokens_are_those_of_all_documents(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank.validator.config, "steps", -1)
    (model,) = rank.model_parts
    source = find_source(rank.run_config.validation.dataset, "")
    documents = open_documents(source, 1).shard(0).documents(ShardPosition(epoch=1))
    inputs, labels, places = [], [], []
    for document in documents:
        tokens = rank.tokenizer.encode(document.text, add_bos=True, add_eos=True)
        inputs += tokens[:-1]
        labels += tokens[1:]
        places += range(len(tokens) - 1)
    total = 0.0
    with torch.no_grad():
        for start in range(0, len(inputs), 32):
            part = slice(start, start + 32)
            # A document that began earlier goes on at 0.
            rest = [*places[part], 0].index(0)
            positions = torch.tensor([[*range(rest), *places[part][rest:]]])
            predicted = model(torch.tensor([inputs[part]]), positions=positions)
            total += functional.cross_entropy(predicted[0].float(), torch.tensor(labels[part]), reduction="sum").item()

    *_, loss, tokens, _ = rank.evaluate()

    assert tokens == len(labels)
    assert loss == pytest.approx(total / len(labels), rel=1e-5)


def test_its_time_is_taken_off_the_interval_if_others_would_wait(rank: Rank) -> None:
    rank.engine.left_out.clear()
    assert rank.evaluate(outer_step=2, participants=(0, 1)) is None
    assert rank.evaluate(outer_step=2, participants=(1,)) is not None
    assert rank.engine.left_out == []

    assert rank.evaluate(outer_step=3, participants=(0, 1)) is not None
    assert len(rank.engine.left_out) == 1
    assert rank.engine.left_out[0] > 1


def test_a_lost_evaluation_is_made_once_and_costs_no_step(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    def evaluated(lost: int, at: int, *, trained: bool = True) -> list[int]:
        rank.told.clear()
        rank.engine.outer_step = at
        rank.evaluation.make_up(lost, trained=trained)
        return [told[0] for told in rank.told]

    rank.engine.left_out.clear()
    config = replace(rank.run_config, validation=replace(rank.run_config.validation, freq=20))
    monkeypatch.setattr(rank, "run_config", config)
    assert evaluated(2, at=2) == [2]
    assert evaluated(2, at=2) == []
    assert evaluated(4, at=5) == [5]
    # That is another replica's turn.
    assert evaluated(5, at=6) == []
    monkeypatch.setattr(rank, "run_config", replace(config, diloco=DilocoConfig(overlap_steps=2)))
    assert evaluated(6, at=6) == []
    assert evaluated(6, at=7, trained=False) == [7]
    assert rank.engine.left_out == []


def test_one_that_is_to_leave_evaluates_only_afterwards_and_in_time(
    rank: Rank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rank, "drain_request", DrainRequest())
    monkeypatch.setattr(rank.engine, "outer_step", 1)
    rank.drain_request.request(600.0)

    assert rank.evaluate() is None
    assert all(part.training for part in rank.model_parts)
    rank.evaluation.at_rest()
    assert rank.told.pop()[:2] == (1, 10)
    rank.drain_request.request(0.0)
    rank.evaluation.at_rest()
    assert rank.told.pop()[0].startswith("outer step 1 was not evaluated: the stop leaves no time for it")


@pytest.mark.parametrize(("has_trained", "phase"), [(False, Phase.FIRST_EVALUATE), (True, Phase.EVALUATE)])
def test_before_the_first_step_it_has_the_time_of_that_step(
    rank: Rank, monkeypatch: pytest.MonkeyPatch, has_trained: bool, phase: Phase
) -> None:
    phases: list[Phase] = []
    recovery = replace(rank.run_config.recovery, evaluate_hang_timeout_s=1e-9)
    monkeypatch.setattr(rank, "run_config", replace(rank.run_config, recovery=recovery))
    monkeypatch.setattr(rank, "first_step_done", has_trained)
    monkeypatch.setattr(rank.heartbeat, "during", lambda each: contextlib.nullcontext(phases.append(each)))

    rank.evaluation.at_rest()

    assert phases == [phase]
    assert ("was not evaluated: it takes longer" in str(rank.told.pop())) == has_trained


def test_a_rank_that_compiles_has_that_time_for_its_first_evaluation(
    rank: Rank, monkeypatch: pytest.MonkeyPatch
) -> None:
    phases: list[Phase] = []
    monkeypatch.setattr("elastic_train.replica.evaluation.evaluator.compiles", lambda config: True)
    monkeypatch.setattr(rank.heartbeat, "during", lambda each: contextlib.nullcontext(phases.append(each)))
    monkeypatch.setattr(rank.evaluation, "_has_run", False)

    for _ in range(2):
        rank.evaluation.at_rest()

    assert phases == [Phase.FIRST_EVALUATE, Phase.EVALUATE]
