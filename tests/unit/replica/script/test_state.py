import copy
import dataclasses
import itertools
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.optim import lr_scheduler

from elastic_train.config import ConfigError
from elastic_train.diloco.replica_group import ReplicaGroup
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
    return ScriptState(objects, torch.device("cpu"), ReplicaGroup(1))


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
        (OrderedDict(words=np.array([print])), r"state\['words'\] is a ndarray"),
        ({copy.Error(): 1}, "state is a dict, with a Error as a key"),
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

    ScriptState({"kept": received}, torch.device("meta"), ReplicaGroup(1)).load(sent)

    assert {name: tensor.device.type for name, tensor in received.items()} == {"host": "cpu", "device": "meta"}


def heal(joiner, donor):
    joiner.load(donor.export())


def test_every_name_that_the_script_has_for_a_value_stays_live():
    def script():
        ema, shadows, array = torch.nn.BatchNorm1d(2), [torch.zeros(2)], np.zeros(3)
        learned, seen, recent = torch.nn.Parameter(torch.zeros(1)), set(), deque(maxlen=2)
        nested = {"pair": (learned, array), "again": shadows[0], "seen": seen, "recent": recent}
        state = state_of({"ema": ema.state_dict(), "shadows": shadows, "bare": array, "nested": nested})
        return SimpleNamespace(**locals())

    donor, joiner = script(), script()
    donor.ema(torch.randn(4, 2))
    donor.shadows[0] += 1
    donor.array += 2
    donor.learned.data = torch.ones(1)
    donor.seen.add("a")
    donor.recent.extend([1, 2, 3])
    shadow = joiner.shadows[0]

    heal(joiner.state, donor.state)

    torch.testing.assert_close(joiner.ema.state_dict(), donor.ema.state_dict(), rtol=0, atol=0)
    assert joiner.shadows[0] is shadow is joiner.nested["again"]
    assert (shadow.tolist(), joiner.array.tolist(), joiner.learned.tolist()) == ([1, 1], [2, 2, 2], [1])
    assert (joiner.seen, joiner.recent) == ({"a"}, deque([2, 3]))


def test_entries_that_only_begin_as_one_tensor_part_and_leave_that_tensor_alone():
    def script():
        zeros, weight = torch.zeros(2), torch.nn.Parameter(torch.ones(2))
        sums = {"all": zeros, "logged": zeros, "best": weight.detach(), "weight": weight, "by": {weight: 0}}
        state = ScriptState({"sums": sums}, torch.device("cpu"), ReplicaGroup(1), shared=lambda: {"weight": weight})
        return SimpleNamespace(**locals())

    donor, joiner = script(), script()
    donor.sums.update(all=torch.full([2], 5.0), logged=torch.full([2], 3.0), best=torch.full([2], 7.0))
    donor.sums["by"][donor.weight] = 4

    heal(joiner.state, donor.state)

    assert [joiner.sums[key][0] for key in ("all", "logged", "best")] == [5, 3, 7]
    assert (joiner.zeros.tolist(), joiner.weight.tolist()) == ([0, 0], [1, 1])
    assert joiner.sums["weight"] is joiner.weight
    assert joiner.sums["by"][joiner.weight] == 4


Best = namedtuple("Best", "loss step")


@dataclasses.dataclass(slots=True)
class Progress:
    tokens: int = 0


def test_ordinary_objects_arrive_with_their_types_also_if_the_loop_has_added_them():
    def script():
        entries = {"progress": Progress(), "noise": torch.Generator(), "nested": {"by": defaultdict(lambda: 7)}}
        return entries, ScriptState({}, torch.device("cpu"), ReplicaGroup(1), entries=entries)

    (sent, donor), (received, joiner) = script(), script()
    own = dict(received)
    sent["progress"].tokens = 9
    sent["noise"].manual_seed(5)
    sent["nested"]["by"]["a"] += 1
    plain = {
        "best": Best(np.float32(0.5), np.int8(3)),
        "counts": defaultdict(list, a=[1]),
        "words": np.array(["a", "bc"]),
        "flipped": np.arange(6).reshape(2, 3)[::-1].T,
        "number": 3,
        "shape": torch.Size([2]),
    }
    generators = {"numpy": np.random.default_rng(1), "legacy": np.random.RandomState(2), "python": random.Random(3)}
    sent.update(plain | generators, names=SimpleNamespace(a=1))

    assert donor.find_problem() == ""
    heal(joiner, donor)

    assert described({key: received[key] for key in plain}) == described(plain)
    assert [received[key].random() for key in generators] == [each.random() for each in generators.values()]
    assert (own["progress"].tokens, own["noise"].initial_seed(), received["names"].a) == (9, 5, 1)
    assert (own["nested"]["by"]["a"], own["nested"]["by"]["b"], received["counts"]["b"]) == (8, 7, [])


def test_an_object_that_clears_itself_before_it_loads_gets_its_state():
    class History:
        def __init__(self, losses):
            self.losses = losses

        def state_dict(self):
            return {"losses": self.losses}

        def load_state_dict(self, state):
            self.losses.clear()
            self.losses.extend(state["losses"])

    heal(state_of({"history": (own := History([]))}), state_of({"history": History([1, 2])}))

    assert own.losses == [1, 2]


@pytest.mark.parametrize(
    ("late", "message"),
    [(print, "nothing is unpickled"), (torch.nn.Linear(1, 1), "put it into the state before run.batches")],
)
def test_what_cannot_be_carried_later_is_found_and_costs_no_other_entry(late, message):
    sent, received = {"steps": 0, "late": None}, {"steps": 0, "late": None}
    donor, joiner = state_of({"stats": sent}), state_of({"stats": received})
    assert not any(donor.find_problem() for _ in range(10))
    sent.update(steps=10, late=late)

    problem = next(filter(None, (donor.find_problem() for _ in range(10))))
    heal(joiner, donor)

    assert problem.startswith("stats['late'] is a ")
    assert message in problem
    assert received == {"steps": 10, "late": None}


def test_the_search_for_problems_becomes_rare_if_it_takes_long(monkeypatch):
    clock = itertools.count()
    monkeypatch.setattr("elastic_train.runtime.monotonic", lambda: next(clock))
    searches = []
    state = ScriptState({}, torch.device("cpu"), ReplicaGroup(1), shared=lambda: searches.append(1) or {})

    for _ in range(2000):
        next(clock)
        state.find_problem()

    assert 10 < len(searches) < 25


def test_a_checkpoint_keeps_the_states_of_two_ranks_apart_and_what_is_equal_once():
    class Group:
        """Rank 0 makes its calls first."""

        ranks = 2

        def __init__(self, rank, sent):
            self.rank, self._sent = rank, sent

        def broadcast(self, values):
            values = self._sent.pop(0) if self.rank else self._sent.append(values) or values
            return SimpleNamespace(wait=lambda: values)

        def broadcast_int(self, value):
            return self.broadcast([value]).wait()[0]

    def ranks(seen):
        sent, kept = [], [{"ema": torch.ones(9) * max(seen), "seen": torch.tensor(n), "count": n} for n in seen]
        return kept, [ScriptState({"kept": kept[at]}, torch.device("cpu"), Group(at, sent)) for at in (0, 1)]

    (_, writers), (loaded, readers) = ranks([3, 4]), ranks([0, 0])
    checkpoint = writers[0].tensors() | writers[1].tensors()
    for reader in readers:
        reader.load(checkpoint)

    assert [(each["seen"].item(), each["count"], each["ema"][0].item()) for each in loaded] == [(3, 3, 4), (4, 4, 4)]
    assert sum("ema" in name for name in checkpoint) == 1
