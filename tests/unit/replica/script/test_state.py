import copy
from collections import Counter, OrderedDict, defaultdict

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.optim import lr_scheduler

from elastic_train.config import ConfigError
from elastic_train.replica.script.state import ScriptState
from elastic_train.tensors.shards import StateMismatch

KEYS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text()
TENSORS = st.builds(
    lambda shape, dtype: (7 * torch.randn(shape)).to(dtype),
    st.lists(st.integers(0, 3), max_size=3),
    st.sampled_from([torch.float32, torch.bfloat16, torch.int64, torch.bool, torch.uint8]),
)
VALUES = st.recursive(
    KEYS | st.floats() | st.binary() | TENSORS | st.lists(st.integers(-9, 9)).map(np.array) | st.sets(st.integers()),
    lambda inner: st.lists(inner) | st.lists(inner).map(tuple) | st.dictionaries(KEYS | st.tuples(KEYS, KEYS), inner),
    max_leaves=12,
)


def state_of(objects):
    return ScriptState(objects, torch.device("cpu"))


def described(value):
    """Return what is equal only for the same types and values."""
    if isinstance(value, dict):
        return type(value), [(described(key), described(entry)) for key, entry in value.items()]
    if isinstance(value, list | tuple):
        return type(value), [described(entry) for entry in value]
    if isinstance(value, torch.Tensor | np.ndarray):
        return type(value), value.dtype, value.shape, value.tolist()
    return type(value), value if isinstance(value, set) else repr(value)


@pytest.mark.parametrize("way", ["export", "tensors"])
@given(value=VALUES)
def test_fuzz_a_value_arrives_as_it_was(way, value):
    sent, received = {"value": value}, {"stale": 1}

    state_of({"a": received}).load(getattr(state_of({"a": sent}), way)())

    assert described(received) == described(sent)


def test_the_states_of_random_generators_and_of_a_module_arrive():
    norm, generator = torch.nn.BatchNorm1d(2), np.random.default_rng(1)
    norm(torch.randn(5, 2))
    sent = {"numpy": generator.bit_generator.state, "torch": torch.get_rng_state(), "counts": Counter("aab")}
    sent["recent"] = OrderedDict(b=1, a=2)
    other_norm, received = torch.nn.BatchNorm1d(2), {}

    state_of({"norm": other_norm, "rest": received}).load(state_of({"norm": norm, "rest": sent}).export())

    assert described(received) == described(sent)
    torch.testing.assert_close(other_norm.state_dict(), norm.state_dict(), rtol=0, atol=0)


def test_an_export_is_not_changed_by_later_steps():
    kept = {"mean": torch.zeros(3)}
    state = state_of({"kept": kept})
    exported = state.export()
    for _ in range(2):
        kept["mean"] += 1
        state.load(exported)

        assert kept["mean"].tolist() == [0, 0, 0]


SCHEDULES = {
    "lambda": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step),
    "multi step": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [2, 7]),
    "restarts": lambda optimizer: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 3),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=20),
    "cyclic": lambda optimizer: lr_scheduler.CyclicLR(optimizer, 0.1, 1.0, 3, mode="exp_range"),
    "plateau": lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, patience=5),
    "sequential": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 9)], [6]
    ),
}


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_of_torch_goes_on_where_its_donor_is(name):
    optimizers = [torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.5, 0.9) for _ in range(2)]
    donor, joiner = map(SCHEDULES[name], optimizers)

    def rates(schedule, steps):
        for _ in range(steps):
            schedule.step(*([1.0] if name == "plateau" else []))
            yield schedule.optimizer.param_groups[0]["lr"]

    *_, optimizers[1].param_groups[0]["lr"] = rates(donor, 4)
    state_of({"schedule": joiner}).load(state_of({"schedule": donor}).export())

    assert list(rates(joiner, 6)) == list(rates(donor, 6))


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (7, "state is a int, which a restarted replica cannot get: pass an object with state_dict"),
        ({"hooks": [1, print]}, r"state\['hooks'\]\[1\] is a builtin_function_or_method, .* nothing is unpickled"),
        (OrderedDict(words=np.array(["a", "b"])), r"state\['words'\] is a ndarray"),
        ({"counts": defaultdict(int)}, r"state\['counts'\] is a defaultdict"),
        ({copy.Error(): 1}, "state is a Error"),
    ],
)
def test_what_cannot_be_carried_is_named_by_its_path(value, message):
    with pytest.raises(ConfigError, match=message):
        state_of({"state": value})


def test_the_state_of_another_script_is_refused_before_anything_is_loaded():
    own = {"steps": 1}

    with pytest.raises(StateMismatch, match="only one of this script and the run so far has average and schedule"):
        state_of({"own": own, "average": {}}).load(state_of({"own": {}, "schedule": {}}).export())

    assert own == {"steps": 1}


def test_a_tensor_that_the_joiner_has_not_made_yet_goes_to_its_device():
    sent = state_of({"kept": {"host": torch.zeros(2), "device": torch.zeros(2, device="meta")}}).tensors()
    sent["kept['device']"], received = torch.zeros(2), {}

    ScriptState({"kept": received}, torch.device("meta")).load(sent)

    assert {name: tensor.device.type for name, tensor in received.items()} == {"host": "cpu", "device": "meta"}
