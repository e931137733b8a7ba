"""A joiner's way to its donor's state."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig

from elastic_train.data.loader import ElasticDataLoader
from elastic_train.data.position import ShardPosition
from elastic_train.replica.engines.torchft.engine import SyncHooks
from elastic_train.replica.engines.torchft.state import export_state, load_state
from elastic_train.replica.training_state import StepCounters, TrainingState, largest_lr, load_moments, moments
from elastic_train.tensors.shards import StateMismatch
from tests.support.char_tokenizer import CharTokenizer
from tests.support.ranks import make_incarnation
from tests.support.torchft_replicas import lighthouse, member

SHARDS = 3


class Rank(TrainingState):
    """A model of two parts that learns to predict the next byte."""

    def __init__(self, engine, **fields):
        super().__init__(counters=StepCounters(), live=make_incarnation().make_live_config(), **fields)
        self.engine = engine

    def export(self):
        return export_state(self, self.engine)

    def load(self, exported):
        load_state(self, self.engine, exported)

    def inner_step(self) -> None:
        inputs, labels = next(iter(self.dataloader))
        self.optimizers.zero_grad()
        hidden = self.model_parts[0](inputs["input"])
        logits = self.model_parts[1](nn.functional.dropout(hidden, 0.5))
        nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten()).backward()
        self.optimizers.step()
        self.lr_schedulers.step()
        self.counters.step += 1
        self.counters.ntokens_seen += labels.numel()

    def outer_step(self) -> None:
        outcome = self.engine.sync()
        assert outcome.committed
        self.dataloader.commit(self.dataloader.committed.plus(outcome.progress))

    def count(self, **counters: int) -> None:
        vars(self.counters).update(counters)

    def train(self, outer_steps: int) -> None:
        for _ in range(outer_steps):
            self.inner_step()
            self.inner_step()
            self.outer_step()


@contextlib.contextmanager
def rank(seed: int, width: int = 8) -> Iterator[Any]:
    torch.manual_seed(seed)
    parts = [nn.Embedding(256, width), nn.Linear(width, 256)]
    optimizers: OptimizersContainer = OptimizersContainer.Config(
        implementation="for-loop",
        param_groups=[ParamGroupConfig(pattern=".*", optimizer_name="AdamW", optimizer_kwargs={"lr": 0.01})],
    ).build(model_parts=parts)
    schedulers = LRSchedulersContainer.Config(warmup_steps=20).build(optimizers=optimizers, training_steps=40)
    loader = ElasticDataLoader.Config(virtual_shards=SHARDS).build(
        dp_world_size=1, dp_rank=0, tokenizer=CharTokenizer(has_bos=False, has_eos=False), seq_len=5, local_batch_size=2
    )
    hooks = SyncHooks(
        on_fault_point=lambda point: None,
        progress=lambda: loader.positions().delta(loader.committed),
        on_state=lambda: None,
    )
    with lighthouse() as address, member(address, [nn.ModuleList(parts)], optimizers, hooks=hooks) as seat:
        yield Rank(
            model_parts=parts,
            optimizers=optimizers,
            lr_schedulers=schedulers,
            dataloader=loader,
            engine=seat.engine,
        )


@pytest.fixture
def donor() -> Iterator[Any]:
    with rank(seed=0) as state:
        state.train(2)
        yield state


@pytest.fixture
def joiner() -> Iterator[Any]:
    with rank(seed=1) as state:
        yield state


def learning_rate(state: Any) -> float:
    return float(state.optimizers.optimizers[0].param_groups[0]["lr"])


def test_a_joiner_goes_on_like_its_donor(donor: Any, joiner: Any) -> None:
    sent = donor.export()
    rng_state = torch.get_rng_state()
    joiner.train(1)

    joiner.load(sent)

    assert joiner.export()["hash"] == sent["hash"]
    assert (joiner.counters.step, joiner.counters.ntokens_seen) == (4, donor.counters.ntokens_seen)
    assert learning_rate(joiner) == learning_rate(donor)
    after = []
    for state in (donor, joiner):
        torch.set_rng_state(rng_state)
        state.train(2)
        after.append(state.export())
    assert after[0]["hash"] == after[1]["hash"]
    assert after[0]["hash"] != sent["hash"]


def test_exported_state_is_unchanged_by_further_training(donor: Any, joiner: Any) -> None:
    sent = donor.export()

    donor.train(1)
    joiner.load(sent)

    assert joiner.export()["hash"] == sent["hash"]
    assert donor.export()["hash"] != sent["hash"]


def test_uncommitted_reading_is_not_handed_on(donor: Any, joiner: Any) -> None:
    donor.inner_step()

    joiner.load(donor.export())

    assert donor.dataloader.positions() != donor.dataloader.committed
    assert joiner.dataloader.positions() == joiner.dataloader.committed == donor.dataloader.committed


def one_bit_of(tensor: torch.Tensor) -> None:
    tensor.detach().view(-1).view(torch.uint8)[0] ^= 1


def moment(state: Any, name: str) -> Any:
    return next(iter(state.optimizers.optimizers[1].state.values()))[name]


CHANGES = {
    "parameter": lambda state: one_bit_of(state.model_parts[1].bias),
    "first moment": lambda state: one_bit_of(moment(state, "exp_avg")),
    "optimizer step": lambda state: moment(state, "step").add_(1),
    "anchor": lambda state: one_bit_of(state.engine.anchor()["0.1.bias"]),
    "outer momentum": lambda state: one_bit_of(state.engine.momentum()["0.1.bias"]),
    "step": lambda state: state.count(step=5),
    "rate": lambda state: state.lr_schedulers.step(),
    "tokens": lambda state: state.count(ntokens_seen=0),
    "random numbers": lambda state: torch.rand(1),
    "positions": lambda state: state.dataloader.commit(
        state.dataloader.committed.replace({1: ShardPosition(document=9)})
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_hash_changes_with_every_part_of_the_state(donor: Any, change: str) -> None:
    before = donor.export()["hash"]
    assert donor.export()["hash"] == before

    CHANGES[change](donor)

    assert donor.export()["hash"] != before


def test_a_state_of_another_model_is_refused(donor: Any, tmp_path: Path) -> None:
    with rank(seed=1, width=4) as other:
        before = other.export()

        with pytest.raises(StateMismatch, match=r"0\.weight has shape \(256, 8\), not \(256, 4\)"):
            other.load(donor.export())

        assert other.export()["hash"] == before["hash"]


# -- what a joiner takes over beside the outer state, under the elastic engine ----------------------------------------


def copied(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in tensors.items()}


def same(first: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return first.keys() == other.keys() and all(torch.equal(tensor, other[name]) for name, tensor in first.items())


def parameters(state: Any) -> dict[str, torch.Tensor]:
    return {
        f"{part}.{name}": parameter.detach()
        for part, module in enumerate(state.model_parts)
        for name, parameter in module.named_parameters()
    }


def through_json(state: Any) -> Any:
    return json.loads(json.dumps(state.export_counters()))


def test_moments_and_counters_make_a_joiner_go_on_like_its_donor(donor: Any, joiner: Any) -> None:
    sent_moments, sent_counters = copied(moments(donor.optimizers)), through_json(donor)
    sent_parameters = copied(parameters(donor))
    joiner.train(1)
    assert not same(moments(joiner.optimizers), sent_moments)
    torch.rand(7)

    with torch.no_grad():
        for name, parameter in parameters(joiner).items():
            parameter.copy_(sent_parameters[name])
    load_moments(joiner.optimizers, sent_moments)
    joiner.load_counters(sent_counters)

    assert same(moments(joiner.optimizers), sent_moments)
    assert joiner.export_counters() == donor.export_counters() | {"rng": sent_counters["rng"]}
    assert learning_rate(joiner) == learning_rate(donor)
    joiner.inner_step()
    donor.load_counters(sent_counters)
    donor.inner_step()
    assert same(parameters(joiner), parameters(donor))
    assert same(moments(joiner.optimizers), moments(donor.optimizers))
    assert joiner.export_counters() == donor.export_counters()
    assert joiner.dataloader.positions() == donor.dataloader.positions()
    assert not same(moments(joiner.optimizers), sent_moments)


def test_moments_are_those_that_the_optimizer_goes_on_with(donor: Any) -> None:
    live = moments(donor.optimizers)

    assert live.keys() == {
        f"{part}.{key}" for part in ("0.0", "1.0", "1.1") for key in ("exp_avg", "exp_avg_sq", "step")
    }
    before = copied(live)
    donor.inner_step()
    assert all(torch.equal(tensor, live[name]) for name, tensor in moments(donor.optimizers).items())
    assert not same(live, before)


def test_moments_that_were_taken_over_are_the_joiners_own(donor: Any, joiner: Any) -> None:
    sent = copied(moments(donor.optimizers))
    load_moments(joiner.optimizers, sent)

    for tensor in sent.values():
        tensor.fill_(-1)

    assert same(moments(joiner.optimizers), moments(donor.optimizers))


def test_donor_without_a_step_clears_the_joiners_moments(donor: Any, joiner: Any) -> None:
    assert moments(joiner.optimizers) == {}

    load_moments(donor.optimizers, moments(joiner.optimizers))

    assert moments(donor.optimizers) == {}
    donor.inner_step()


@pytest.mark.parametrize("name", ["0.1.exp_avg", "1.2.exp_avg", "2.0.exp_avg"])
def test_moments_of_a_parameter_that_is_not_there_are_refused(donor: Any, name: str) -> None:
    before = copied(moments(donor.optimizers))

    with pytest.raises(StateMismatch, match=f"have a parameter {name[:3]}, ours have none"):
        load_moments(donor.optimizers, {**copied(before), name: torch.ones(2)})

    assert same(moments(donor.optimizers), before)


def test_moments_of_another_shape_are_refused(donor: Any, joiner: Any) -> None:
    sent = copied(moments(donor.optimizers))
    sent["0.0.exp_avg_sq"] = torch.ones(256, 4)

    with pytest.raises(StateMismatch, match=r"exp_avg_sq has shape \(256, 4\), not \(256, 8\)"):
        load_moments(joiner.optimizers, sent)

    assert moments(joiner.optimizers) == {}


def test_counters_include_only_committed_data_positions(donor: Any, joiner: Any) -> None:
    donor.inner_step()

    joiner.load_counters(through_json(donor))

    assert donor.dataloader.positions() != donor.dataloader.committed
    assert joiner.dataloader.positions() == joiner.dataloader.committed == donor.dataloader.committed
    assert (joiner.counters.step, joiner.counters.ntokens_seen) == (donor.counters.step, donor.counters.ntokens_seen)


def test_counters_bring_back_the_same_random_numbers(donor: Any) -> None:
    sent = through_json(donor)
    drawn = torch.rand(5)

    donor.load_counters(sent)

    assert torch.equal(torch.rand(5), drawn)
    assert not torch.equal(torch.rand(5), drawn)


def test_counters_of_another_number_of_shards_are_refused(donor: Any) -> None:
    sent = through_json(donor)
    sent["positions"] = sent["positions"][:-1]

    with pytest.raises(ValueError, match="positions of 2 virtual shards"):
        donor.load_counters(sent)


@pytest.mark.parametrize(("bias_step", "expected"), [(None, 3e-4), (1e-3, 1e-3)])
def test_the_step_of_the_experts_bias_counts_as_a_learning_rate(bias_step: float | None, expected: float) -> None:
    model = nn.Sequential(nn.Linear(1, 1))
    model[0].load_balance_coeff = bias_step
    optimizers = [SimpleNamespace(param_groups=[{"lr": 1e-4}, {"lr": 3e-4}])]

    assert largest_lr(optimizers, [model]) == expected
