"""What a script changes in its loop and has left out of its state. A second call of a script plays its restart."""

import copy
import gc
import sys
import textwrap
import weakref
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim.swa_utils import AveragedModel

import elastic_train
from elastic_train.config import ConfigError
from elastic_train.replica.script.variables import reached_from
from elastic_train.replica.script.weight_copies import WeightCopies


class Counting:
    """As the EMAs of diffusers and YOLO: with a count, without a ``state_dict``, and with new tensors each time."""

    def __init__(self, model):
        self.updates, self.shadows = 0, [each.detach().clone() for each in model.parameters()]

    def update(self, model):
        self.updates += 1
        pairs = zip(self.shadows, model.parameters(), strict=True)
        self.shadows = [shadow.lerp(weight.detach(), 1 / (1 + self.updates)) for shadow, weight in pairs]


class InBuffers(nn.Module):
    """As that of latent diffusion, with a plain count."""

    def __init__(self, model):
        super().__init__()
        self.updates, self.listed = 0, [model.weight.detach().clone()]
        self.register_buffer("mean", model.weight.detach().clone())

    def update(self, model):
        self.updates += 1
        lerp([self.mean], model)
        lerp(self.listed, model)


class Late:
    def __init__(self, model):
        self.calls, self.total, self.module = 0, torch.zeros(()), copy.deepcopy(model)

    def update(self, _):
        self.calls += 1
        self.total += 1


class Learner(Late):
    def __init__(self, model):
        super().__init__(model)
        self.optimizer = torch.optim.SGD(model.parameters())


class Unhashable(nn.Module):
    __hash__ = None


def lerp(means, model):
    for mean, weight in zip(means, model.parameters(), strict=False):
        mean.data.lerp_(weight.detach(), 0.5)


def in_closure(model):
    means = [each.detach().clone() for each in model.parameters()]
    return lambda model: lerp(means, model) if model else means


COPIES = {
    "module": (copy.deepcopy, lambda own, model: lerp(own.parameters(), model), lambda own: own.state_dict()),
    "averaged model": (AveragedModel, AveragedModel.update_parameters, AveragedModel.state_dict),
    "own class": (Counting, Counting.update, vars),
    "dict": (lambda model: copy.deepcopy(model.state_dict()), lambda own, model: lerp(own.values(), model), dict),
    "tensor": (lambda model: torch.zeros_like(model.weight), lambda own, model: lerp([own], model), torch.clone),
    "in buffers": (InBuffers, InBuffers.update, lambda own: (own.mean, own.listed, own.updates)),
    "only counted so far": (Late, Late.update, lambda own: (own.calls, own.total)),
    "behind much data": (
        lambda model: [*(SimpleNamespace(x=torch.ones(2, 3)) for _ in range(30)), [[[copy.deepcopy(model)]]]],
        lambda own, model: lerp(own[-1][0][0][0].parameters(), model),
        lambda own: own[-1][0][0][0].state_dict(),
    ),
    "in a closure": (in_closure, lambda own, model: own(model), lambda own: own(None)),
    "behind a method": (
        lambda model: Counting(model).update,
        lambda own, model: own(model),
        lambda own: vars(own.__self__),
    ),
    "arrays": (
        lambda model: [model.weight.detach().numpy().copy()],
        lambda own, model: lerp([torch.from_numpy(own[0])], model),
        list,
    ),
    "flat": (
        lambda model: torch.zeros(8),
        lambda own, model: own.lerp_(parameters_to_vector(model.parameters()).detach(), 0.5),
        torch.clone,
    ),
    "another model": (lambda _: nn.Linear(5, 7), lambda own, _: own.weight.data.mul_(0.9), nn.Module.state_dict),
    "in a callback": (
        lambda model: SimpleNamespace(callbacks=[{"ema": Counting(model)}]),
        lambda own, model: own.callbacks[0]["ema"].update(model),
        lambda own: vars(own.callbacks[0]["ema"]),
    ),
}


NO_AVERAGES = {
    "to draw samples": (copy.deepcopy, lambda own, model: own.load_state_dict(model.state_dict()), None),
    "statistic": (lambda model: torch.zeros_like(model.weight), lambda own, _: own.add_(torch.randn(2, 3)), None),
}


def script(make, after_step, steps=6, stored=None, state=lambda _: {}):
    """Return the object, and the state that a peer would get."""
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    own = make(model)
    run = elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1), state=state(own), steps=steps)
    with run, mock.patch.object(WeightCopies, "release"):
        for batch in run.batches(torch.arange(30.0).view(10, 3), 2):
            (loss := model(batch).sin().mean()).backward()
            if run.step(loss):
                after_step(own, model, run.step_number)
    if stored is not None:
        run._loop._state.load(stored)
    return own, run._loop._state.export()


def carried(stored):
    return [name for name in stored if name.startswith("variable")]


@pytest.mark.parametrize("first_step", [1, 6])
@pytest.mark.parametrize("kind", COPIES)
def test_a_restart_gets_a_copy_that_has_changed(kind, first_step):
    make, update, content = COPIES[kind]
    own, stored = script(make, lambda own, model, step: step >= first_step and update(own, model))

    restarted, passed_on = script(make, lambda *_: None, steps=1, stored=stored)

    torch.testing.assert_close(content(restarted), content(own), rtol=0, atol=0)
    assert set(carried(passed_on)) >= set(carried(stored)) != set()


@pytest.mark.parametrize(
    ("make", "after_step"),
    [
        (copy.deepcopy, lambda own, *_: own(torch.ones(3))),
        (copy.deepcopy, lambda own, *_: own.double()),
        (nn.Module.state_dict, lambda *_: None),
        (lambda model: nn.Sequential(model, nn.ReLU()), lambda *_: None),
        (lambda model: [model.weight.detach().T.T], lambda *_: None),
        (lambda model: torch.zeros_like(model.bias), lambda own, *_: own.add_(1)),
        (lambda model: [nn.LazyLinear(2), torch.ones(2, 3).to_sparse(), torch.ones(2, 3, device="meta")], lambda *_: 0),
        (lambda _: Unhashable(), lambda *_: None),
        (Late, lambda *_: None),
        (Learner, lambda own, model, _: own.update(model)),
    ],
    ids=[
        "reference",
        "cast",
        "state_dict",
        "wrapper",
        "view",
        "statistic",
        "without values",
        "unhashable",
        "constant numbers",
        "a trainer's counts",
    ],
)
def test_what_does_not_change_or_is_the_model_itself_does_not_travel(make, after_step):
    assert carried(script(make, after_step)[1]) == []


@pytest.mark.parametrize("entry", [lambda own: own, nn.Module.state_dict], ids=["module", "state_dict"])
def test_a_copy_in_the_state_travels_once(entry):
    make, update, _ = COPIES["module"]

    _, stored = script(make, lambda own, model, _: update(own, model), state=lambda own: {"ema": entry(own)})

    assert carried(stored) == []


WITH_COUNTS = """
import numpy as np, torch, elastic_train, helper
from types import SimpleNamespace
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
total, constant, count, lowest, path = torch.zeros(2, 3), torch.ones(2, 3), 0, 9, None
losses = logged = opened = deadline = unused = 0
trainer = SimpleNamespace(optimizer=optimizer, mean=torch.zeros(2, 3), updates=0, batches=0)
with elastic_train.join(model, optimizer, steps=4) as run:
    for batch in run.batches(torch.ones(10, 3), 2):
        (loss := model(batch).mean()).backward()
        if opened == 0:
            print("opening")
        if run.step(loss) and stored is None:
            helper.update(model)
            total += 1
            trainer.mean += 1
            print(1 / (1 + count + opened + trainer.updates))
            trainer.updates += 1
            trainer.batches += 1
            count += 1
            losses += 0.5
            print(losses / count)
            logged += 1
            opened += 1
            if (score := np.float64(1 / run.step_number)) < lowest - 0.01:
                lowest, path = score, f"{total[0, 0]}.pt"
            if run.step_number > deadline:
                deadline = run.step_number + total.dim()
            if constant is not None:
                unused += 1
                print(constant / unused)
            results["stored"] = run._loop._state.export()
        elif run.step_number == 4:
            run._loop._state.load(stored)
results["with a copy"] = (count, losses, lowest, path, trainer.updates, helper.calls, helper.shadow[0, 0])
results["others"] = (logged, opened, deadline, unused, trainer.batches, helper.is_used)
"""
HELPER = """
import torch
shadow, calls, is_used = torch.zeros(2, 3), 0, False
def update(model):
    global calls, is_used
    calls += 1
    is_used = True
    shadow.add_(calls / calls)
"""


@pytest.mark.parametrize("top", ["if __name__ == '__main__':{}", "def main():{}main()"])
def test_only_the_numbers_that_belong_to_a_changed_copy_travel_with_it(top, tmp_path, monkeypatch):
    text = top.format(textwrap.indent(WITH_COUNTS, "    "))
    (script := tmp_path / "train.py").write_text(text)
    (tmp_path / "helper.py").write_text(HELPER)
    monkeypatch.syspath_prepend(tmp_path)
    results = {}
    for _ in ("first start", "restart"):
        names = {"__name__": "__main__", "results": results, "stored": results.get("stored")}
        exec(compile(text, script, "exec"), names)
        del sys.modules["helper"]

    assert results["with a copy"] == (4, 2, 0.25, "4.0.pt", 4, 4, 4)
    assert not any(results["others"])


def test_a_load_does_not_write_into_data_that_an_attribute_has_named():
    def make(_):
        data = torch.arange(60.0).view(10, 2, 3)
        return SimpleNamespace(data=data, batch=data[0])

    _, stored = script(make, lambda own, _, step: setattr(own, "batch", own.data[step]))
    restarted, _ = script(make, lambda *_: None, steps=1, stored=stored)

    assert torch.equal(restarted.data, make(None).data)


def test_after_the_loop_the_script_can_free_a_copy():
    model = nn.Linear(3, 2)
    teachers = [copy.deepcopy(model)]
    watched = weakref.ref(teachers[0])
    with elastic_train.join(model, torch.optim.SGD(model.parameters()), steps=1) as run:
        for batch in run.batches(torch.ones(4, 3), 2):
            (loss := model(batch).mean()).backward()
            run.step(loss)

        teachers.clear()
        gc.collect()
        assert watched() is None


@pytest.mark.parametrize(
    ("kind", "every", "is_refused"),
    [
        ("module", 1, True),
        ("module", 3, True),
        ("tensor", 1, True),
        ("to draw samples", 1, False),
        ("statistic", 1, False),
    ],
)
def test_with_accumulation_only_an_average_that_follows_each_batch_is_refused(kind, every, is_refused):
    model, (make, update, _) = nn.Linear(3, 2), (COPIES | NO_AVERAGES)[kind]
    own = make(model)
    outcome = pytest.raises(ConfigError, match="changed variable own after a batch") if is_refused else nullcontext()

    with outcome, elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1), steps=20) as run:
        for batch in run.batches(torch.ones(4, 3), 2, accumulate=2):
            (loss := model(batch).mean()).backward()
            run.step(loss)
            if run.step_number > 5 and run.step_number % every == 0:
                update(own, model)


def test_a_copy_that_passes_work_on_may_be_reset_after_each_batch():
    model = nn.Linear(3, 2)
    fast = copy.deepcopy(model)

    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.1), steps=20) as run:
        for batch in run.batches(torch.ones(4, 3), 2, accumulate=2):
            assert torch.equal(fast.weight, model.weight)
            fast.weight.data += 1
            (loss := model(batch).mean()).backward()
            run.step(loss)
            fast.load_state_dict(model.state_dict())

    assert run.step_number == 20


def test_a_copy_is_loaded_as_far_as_it_fits():
    def make(model):
        sampler = copy.deepcopy(model)
        sampler.register_buffer("cache", None)
        return sampler

    def sample(sampler, model, _):
        lerp(sampler.parameters(), model)
        sampler.cache = torch.ones(1)

    sampler, stored = script(make, sample)
    restarted, _ = script(make, lambda *_: None, steps=1, stored=stored)

    assert torch.equal(restarted.weight, sampler.weight)


def test_the_search_runs_no_code_of_the_script_s_objects_and_ends_in_any_graph():
    class Lazy(dict):
        def __getattribute__(self, name):
            raise AssertionError(name)

    class Node:
        def __getattribute__(self, name):
            raise AssertionError(name)

    class Proxy:
        __class__ = __dict__ = property(lambda _: 1 / 0)

    gone, node, target = weakref.proxy(nn.ReLU()), Node(), nn.ReLU()
    node.again, node.entries = node, Lazy(target=target)

    found = reached_from({"gone": gone, "proxy": Proxy(), "node": node, "data": [[]] * 1_000_000}, [])

    assert [each.path for each in found if each.value is target] == ["node.entries['target']"]
