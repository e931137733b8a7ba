"""Copies that a run cannot carry are noticed, and nothing else that has the shapes of the weights."""

import copy
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim.swa_utils import AveragedModel

from elastic_train.data import read_monitor
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script import lost_copies
from elastic_train.replica.script.lost_copies import LostCopies
from elastic_train.replica.script.matrices import Matrices, is_averaged
from elastic_train.replica.script.variables import reached_from


def made_in_the_loop(own, model, _):
    own.average = getattr(own, "average", None) or AveragedModel(model)
    own.average.update_parameters(model)


def assigned_anew(own, model, _):
    weights = model.state_dict()
    own.average = {name: 0.9 * getattr(own, "average", weights)[name] + 0.1 * weights[name] for name in weights}


def on_each_parameter(own, model, _):
    own.average = model
    for each in model.parameters():
        each.running = getattr(each, "running", each).detach().lerp(each.detach(), 0.01)


def flat(own, model, _):
    weights = parameters_to_vector(model.parameters()).detach()
    own.average = getattr(own, "average", weights).lerp(weights, 0.1)


def in_an_array(own, model, _):
    weights = model[0].weight.detach().numpy()
    own.average = 0.9 * getattr(own, "average", weights) + 0.1 * weights


def a_step_behind(own, model, _):
    if hasattr(own, "last"):
        own.average = getattr(own, "average", own.last).lerp(own.last, 0.1)
    own.last = model[0].weight.detach().clone()


def late_and_rare(own, model, step):
    if step >= 50 and step % 10 == 0:
        assigned_anew(own, model, step)


def temporaries(own, model, _):
    weight = model[0].weight
    own.copy, own.half, own.live = copy.deepcopy(model), weight.detach().bfloat16(), model.state_dict()
    own.gradient, own.noise = weight.grad.clone(), torch.randn_like(weight)
    own.adapted = weight.detach() - 0.05 * weight.grad
    own.sum = getattr(own, "sum", 0) + weight.grad


def problem_of(after_step, monkeypatch, carried=lambda own: [], before=None, is_declared=False):
    monkeypatch.setattr(lost_copies, "_TIME_PER_SEARCH", 0)
    torch.manual_seed(0)
    model, own = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 1)), SimpleNamespace()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    lost = LostCopies(
        model, Matrices(model), lambda: reached_from({"own": own}, []), lambda: carried(own), ReplicaGroup(1)
    )
    own.target = before and before(model)
    lost.note_beginning(reached_from({"own": own}, []), [own.target] * is_declared)
    # As the run does, so that no other copy gets its memory.
    own.first = [own.target]
    for step in range(1, 101):
        optimizer.zero_grad()
        (model(torch.randn(8, 6)) - 1).square().mean().backward()
        optimizer.step()
        after_step(own, model, step)
        lost.look()
    return lost.problem


@pytest.mark.parametrize(
    "after_step", [made_in_the_loop, assigned_anew, on_each_parameter, flat, in_an_array, a_step_behind, late_and_rare]
)
def test_an_average_is_named(after_step, monkeypatch):
    assert "an average of the weights in `own.average" in problem_of(after_step, monkeypatch)


def test_what_lasts_for_one_step_is_none(monkeypatch):
    assert problem_of(temporaries, monkeypatch) == ""


@pytest.mark.parametrize("as_carried", [lambda each: each, torch.clone, torch.Tensor.bfloat16])
def test_one_that_the_state_has_is_not_lost(as_carried, monkeypatch):
    assert problem_of(assigned_anew, monkeypatch, lambda own: map(as_carried, own.average.values())) == ""


@given(st.integers(0, 1000), st.floats(1e-3, 0.99), st.sampled_from([torch.float32, torch.float64]))
def test_fuzz_any_share_of_the_way_is_an_average_unless_one_number_strays(seed, share, dtype):
    before, weights = torch.randn(2, 64, dtype=dtype, generator=torch.Generator().manual_seed(seed))
    after = (1 - share) * before + share * weights

    assert is_averaged(before, after, [-weights, weights])
    assert not is_averaged(before, weights, [weights])
    after[seed % 64] += 1e-3
    assert not is_averaged(before, after, [weights])


@pytest.mark.parametrize("lag", [1, 2])
def test_an_earlier_copy_of_weights_that_only_decay_is_no_average(lag):
    weights = [torch.linspace(-1, 1, 64) * 0.999**step for step in range(4)]

    assert not is_averaged(weights[2 - lag], weights[3 - lag], weights[2:])


def test_a_rank_reads_its_state_when_another_has_found_an_average():
    carried, group = mock.Mock(return_value=[]), mock.Mock(any=lambda _: True)

    LostCopies(model := nn.Linear(2, 2), Matrices(model), list, carried, group).look()

    carried.assert_called_once()


def weights_of(model):
    return copy.deepcopy(model.state_dict())


KEPT = {
    "a target network": ("ends", copy.deepcopy, {"is_called": True}),
    "a module of the state": ("ends", copy.deepcopy, {"is_declared": True}),
    "a dict of the state": ("ends", weights_of, {"is_declared": True}),
    "left by an evaluation": ("warns", copy.deepcopy, {}),
    "loaded first, and then left by a save": ("warns", weights_of, {}),
    "first made in the loop": ("warns", copy.deepcopy, {"before": None}),
    "for one step": ("", copy.deepcopy, {"every": 1, "is_called": True}),
    "never replaced": ("", copy.deepcopy, {"every": 999, "is_called": True}),
}


@pytest.mark.parametrize("kind", KEPT)
def test_a_copy_that_is_assigned_anew_and_kept(kind, monkeypatch):
    outcome, make, options = KEPT[kind]
    options = {"before": make} | options
    every, is_called = options.pop("every", 12), options.pop("is_called", False)
    monkeypatch.setattr(read_monitor, "current", current := mock.Mock())

    def after_step(own, model, step):
        if is_called:
            own.target[0](torch.ones(6))
        if step % every == 0:
            own.target = make(model)

    problem = problem_of(after_step, monkeypatch, **options)

    warns = any("lacks `own.target`" in call.args[0] for call in current().note.call_args_list)
    assert ("another copy of the weights to `own.target`" in problem, warns) == (outcome == "ends", outcome == "warns")
