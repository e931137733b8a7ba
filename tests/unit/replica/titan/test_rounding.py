"""Updates that are too small for bfloat16 arrive on average: in an inner step, and across the outer sync."""

import copy

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from elastic_train.config import OptimizerConfig
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.replica.titan import rounding
from elastic_train.replica.titan.optimizers import InnerOptimizers
from elastic_train.replica.titan.rounding import round_stochastically

CPU = torch.device("cpu")


def generator():
    return torch.Generator().manual_seed(0)


@given(st.floats(-(2.0**100), 2.0**100, width=32, allow_subnormal=False))
def test_a_value_becomes_one_of_its_neighbours_and_is_right_on_average(value):
    rounded = round_stochastically(torch.full((20_000,), value), generator())

    low, high = rounded.min(), rounded.max()
    assert high in (low, torch.nextafter(low, high))
    assert rounded.double().mean().item() == pytest.approx(value, rel=2**-7 / 50, abs=0)


def test_a_bfloat16_value_is_not_changed_by_rounding():
    held = torch.arange(-(2**15), 2**15).to(torch.int16).view(torch.bfloat16)
    nan_of_an_accelerator = torch.full((100,), 0x7FFFFFFF, dtype=torch.int32).view(torch.float32)

    torch.testing.assert_close(round_stochastically(held.float(), generator()), held, atol=0, rtol=0, equal_nan=True)
    assert round_stochastically(nan_of_an_accelerator, generator()).isnan().all()


def model_of(dtype):
    """A matrix and a norm, all ones."""
    model = nn.ModuleDict({"layers": nn.Linear(48, 48, bias=False, dtype=dtype), "norm": nn.RMSNorm(2048, dtype=dtype)})
    nn.init.ones_(model.layers.weight)
    return model


def optimizers_of(model, seed, **settings):
    """Without a seed they round to the nearest number."""
    ours = OptimizerConfig(lr=3e-4, stochastic_rounding=seed is not None, **settings)
    return InnerOptimizers.Config(settings=ours, rounding_seed=seed or 0).build(model_parts=[model])


def train(model, optimizers, steps, gradient=1.0):
    for _ in range(steps):
        for parameter in model.parameters():
            pattern = torch.eye(48) if parameter.dim() == 2 else torch.ones(2048)
            parameter.grad = (gradient * pattern).to(parameter.dtype)
        optimizers.step()


@pytest.mark.parametrize(
    "settings",
    [{"name": "Adam", "implementation": "for-loop"}, {"implementation": "foreach"}, {}, {"name": "Muon"}],
    ids=str,
)
def test_small_updates_and_weight_decay_add_up_as_in_float32(settings, monkeypatch):
    monkeypatch.setattr(rounding, "_PIECE", 1000)
    moved = []
    for dtype, seed in ((torch.float32, None), (torch.bfloat16, 1), (torch.bfloat16, None)):
        model = model_of(dtype)
        train(model, optimizers_of(model, seed, weight_decay=1.0, **settings), 100)
        moved.append([1 - parameter.float().mean().item() for parameter in model.parameters()])

    exact, stochastic, nearest = moved
    assert stochastic == pytest.approx(exact, rel=0.03)
    assert nearest == [0, 0]


def test_a_slow_second_moment_falls_as_in_float32():
    seconds = []
    for dtype, seed in ((torch.float32, None), (torch.bfloat16, 1)):
        model = model_of(dtype)
        optimizers = optimizers_of(model, seed, beta2=0.999)
        train(model, optimizers, 1)
        train(model, optimizers, 200, gradient=0.0)
        seconds.append(optimizers.state_dict()["state.norm.weight.exp_avg_sq"].float().mean().item())

    assert seconds[1] == pytest.approx(seconds[0], rel=0.01)


@pytest.mark.parametrize("name", ["AdamW", "Muon"])
def test_the_state_and_the_seed_decide_the_rounding(name):
    model = model_of(torch.bfloat16)
    optimizers = optimizers_of(model, 1, name=name)
    train(model, optimizers, 3)
    resumed = {seed: copy.deepcopy(model) for seed in (1, 2)}
    for seed, other in resumed.items():
        its_own = optimizers_of(other, seed, name=name)
        its_own.load_state_dict(copy.deepcopy(optimizers.state_dict()))
        train(other, its_own, 20)

    train(model, optimizers, 20)

    for original, same, other in zip(model.parameters(), resumed[1].parameters(), resumed[2].parameters(), strict=True):
        assert torch.equal(original, same)
        assert not torch.equal(original, other)


def test_the_state_is_that_of_torchs_adamw():
    def kinds(seed):
        state = optimizers_of(model_of(torch.bfloat16), seed).state_dict()
        return {key: (value.shape, value.dtype) for key, value in state.items() if key.startswith("state.")}

    assert kinds(1) == kinds(None)


@pytest.mark.parametrize(("from_rounded", "expected"), [(True, 1 + 16 * 2**-10), (False, 1 + 2**-10)])
def test_outer_steps_below_the_resolution_of_the_parameters_add_up(from_rounded, expected):
    """In each interval one of eight replicas moves a weight to the next number. Their plain mean is the new anchor."""
    weight = nn.Parameter(torch.ones(1, dtype=torch.bfloat16))
    fragment = FlatFragment(nn.ParameterList([weight]), device=CPU, pin_memory=False, from_rounded=from_rounded)
    idle, moved = torch.empty(1), torch.empty(1)

    for _ in range(16):
        fragment.write_pseudo_gradient(idle)
        weight.data += 2**-7
        fragment.write_pseudo_gradient(moved)
        fragment.stage(fragment.committed.anchor - (7 * idle + moved) / 8, torch.zeros(1))
        fragment.adopt(carry=False)

    assert fragment.committed.anchor.item() == expected


def test_following_a_peer_adds_no_update_of_its_own():
    torch.manual_seed(0)
    weights = nn.Parameter(torch.ones(1000, dtype=torch.bfloat16))
    fragment = FlatFragment(nn.ParameterList([weights]), device=CPU, pin_memory=False, from_rounded=True)
    update = torch.empty(1000)

    for _ in range(3):
        fragment.stage(1 + torch.rand(1000) / 50, torch.zeros(1000))
        fragment.adopt(carry=True)

    fragment.write_pseudo_gradient(update)
    assert not update.any()
