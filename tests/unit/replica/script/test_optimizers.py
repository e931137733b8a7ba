import copy

import pytest
import torch
import transformers
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import ConfigError
from elastic_train.replica.script.optimizers import ScriptOptimizers, as_tallies, mean_settings
from elastic_train.replica.training_state import load_moments, moments


class Preconditioned(torch.optim.Optimizer):
    """Like Shampoo it has a state that is larger than its parameter, and it counts in a number."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["count"] = state.get("count", 0) + 1
            state["left"] = state.get("left", 0) + parameter.grad @ parameter.grad.T
            parameter.sub_(state["left"] @ parameter.grad / state["count"] / 100)


OPTIMIZERS = {
    "AdamW": torch.optim.AdamW,
    "SGD": lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9),
    "NAdam": torch.optim.NAdam,
    "Muon": torch.optim.Muon,
    "Adafactor": torch.optim.Adafactor,
    "Adafactor of transformers": transformers.Adafactor,
    "preconditioned": Preconditioned,
}


def replica(name):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 5, bias=False)
    optimizers = ScriptOptimizers([OPTIMIZERS[name](model.parameters())], model)
    optimizers.carry_numbers()
    return model, optimizers


def train(model, optimizers, steps):
    for step in range(steps):
        model.weight.grad = (model.weight.detach() * (step + 2)).sin()
        optimizers.step()
    optimizers.check_moments()
    return model.weight.tolist()


def from_peer(donor, joiner):
    load_moments(joiner, copy.deepcopy(moments(donor)))


def from_checkpoint(donor, joiner):
    stored = donor.state_dict()
    joiner.allocate({name: tensor.to("meta") for name, tensor in stored.items()})
    for name, tensor in joiner.state_dict().items():
        tensor.copy_(stored[name])


@pytest.mark.parametrize("load", [from_peer, from_checkpoint])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_optimizer_that_has_never_stepped_goes_on_like_its_donor(name, load):
    donor, joiner = replica(name), replica(name)
    train(*donor, 3)
    joiner[0].load_state_dict(donor[0].state_dict())

    load(donor[1], joiner[1])

    assert train(*joiner, 3) == train(*donor, 3)


def test_between_two_stages_an_optimizer_has_its_own_numbers_again():
    model, optimizers = replica("preconditioned")
    (optimizer,) = optimizers
    for stage in (1, 2):
        train(model, optimizers, 3)

        optimizers.release_numbers()

        assert optimizer.state[model.weight].keys() == {"count", "left"}
        assert optimizer.state[model.weight]["count"] == 3 * stage
        optimizers.carry_numbers()
        optimizers.check_moments()


def test_a_state_that_is_no_tensor_is_refused():
    model, optimizers = replica("SGD")
    next(iter(optimizers)).state[model.weight]["history"] = [torch.zeros(1)]

    with pytest.raises(ConfigError, match="the state 'history' of SGD is a list"):
        optimizers.check_moments()


@given(st.lists(st.floats(0, 1e9), min_size=1, max_size=4), st.integers(1, 100_000))
def test_the_mean_of_equal_settings_is_exact(settings, passes):
    assert mean_settings([passes * half for half in as_tallies(settings)], passes) == settings


@given(st.floats(0, 10), st.floats(0, 10))
def test_the_mean_of_different_settings_lies_between_them(one, other):
    (mean,) = mean_settings([sum(pair) for pair in zip(as_tallies([one]), as_tallies([other]), strict=True)], 2)

    assert min(one, other) <= mean <= max(one, other)
