"""``join`` without ``launch``, and the mistakes that it names there too."""

import copy
import math
import pickle
import subprocess
import sys
import warnings

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, WeightedRandomSampler

import elastic_train
from elastic_train import ConfigError
from tests.support import own_loop

DATA = torch.arange(30.0).view(10, 3)


@pytest.mark.parametrize(("accumulate", "workers"), [(1, 0), (3, 1)])
def test_alone_a_script_trains_as_a_plain_loop(tmp_path, monkeypatch, accumulate, workers):
    arguments = f"--steps 40 --accumulate {accumulate} --workers {workers}".split()
    monkeypatch.setattr(sys, "argv", ["train.py", str(tmp_path / "out.pt"), *arguments])

    own_loop.main()

    saved, expected = torch.load(tmp_path / "out.pt"), own_loop.plain_loop(40, accumulate * own_loop.BATCH)
    if accumulate > 1:
        # It counts the passes.
        expected["calls"] = saved["tensors"]["calls"]
    torch.testing.assert_close(saved["tensors"], expected, atol=2e-5, rtol=0)
    assert (saved["steps"], saved["epoch"]) == (40, 40 * accumulate * own_loop.BATCH // own_loop.SAMPLES)


@pytest.mark.slow
def test_under_torchrun_it_does_so_too_and_imports_no_torchtitan(tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    script = [own_loop.__file__, str(tmp_path / "out.pt"), "--steps=20", "--wrap=ddp"]

    subprocess.run([*torchrun, "--nproc-per-node=2", *script], check=True, timeout=120)

    saved, expected = torch.load(tmp_path / "out.pt"), own_loop.plain_loop(20, 2 * own_loop.BATCH)
    torch.testing.assert_close(saved["tensors"], expected, atol=2e-5, rtol=0)
    assert not saved["torchtitan"]


@pytest.fixture
def model():
    return nn.Linear(3, 1)


@pytest.fixture
def optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.001)


def train(run, model, *, dataset=DATA, backward=True, step=None):
    seen = []
    for batch in run.batches(dataset, 2):
        loss = model(batch).square().mean()
        if backward:
            loss.backward()
        (step or run.step)(loss)
        seen += batch[:, 0].tolist()
    return seen


def test_without_a_length_it_trains_one_shuffled_epoch_and_evaluates_at_the_end(model, optimizer):
    modes = []

    def evaluate():
        modes.append((model.training, torch.is_grad_enabled()))
        return 1.0

    with elastic_train.join(model, optimizer, evaluate=evaluate) as run:
        seen = train(run, model)

    assert seen != sorted(seen) == DATA[:, 0].tolist()
    assert (run.steps, run.step_number, run.epoch, run.is_first) == (5, 5, 1, True)
    assert (modes, model.training) == ([(False, False)], True)


def test_after_the_loop_the_optimizer_is_the_script_s_again(model, optimizer):
    with elastic_train.join(model, optimizer) as run:
        train(run, model)
    model(DATA).sum().backward()

    optimizer.step()
    optimizer.zero_grad()

    assert model.weight.grad is None


@pytest.mark.parametrize(("limit", "weight"), [(0.5, 1), (math.inf, 2)], ids=["a whole step", "only measured"])
def test_clipping_and_a_scaler_that_change_nothing_are_allowed(model, optimizer, limit, weight):
    plain, scaler = copy.deepcopy(model), torch.GradScaler("cpu", enabled=False)
    plain_optimizer = torch.optim.SGD(plain.parameters(), lr=0.001)

    with elastic_train.join(model, optimizer) as run:
        for batch in run.batches(DATA, 2):
            scaler.scale(loss := weight * model(batch).square().mean()).backward()
            plain(batch).square().mean().backward()
            for each in (model, plain):
                nn.utils.clip_grad_norm_(each.parameters(), limit)
            run.step(loss, weight)
            plain_optimizer.step()
            plain_optimizer.zero_grad()

    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert torch.GradScaler("cpu").scale(torch.ones(())) > 1


@pytest.mark.parametrize("owner", ["model", "optimizer"])
def test_zero_grad_between_two_backward_passes_drops_only_the_first_of_that_batch(model, optimizer, owner):
    def attacked(model, batch):
        model(batch := batch.clone().requires_grad_()).square().mean().backward()
        return batch.detach() + batch.grad.sign()

    plain, loader = copy.deepcopy(model), DataLoader(DATA[:8], 2)
    plain_optimizer = torch.optim.SGD(plain.parameters(), lr=0.001)
    for batches in DATA[:8].view(2, 2, 2, 3):
        inputs = torch.cat([attacked(plain, batch) for batch in batches])
        plain_optimizer.zero_grad()
        plain(inputs).square().mean().backward()
        plain_optimizer.step()

    with elastic_train.join(model, optimizer) as run:
        for batch in run.batches(loader, accumulate=2):
            inputs = attacked(model, batch)
            {"model": model, "optimizer": optimizer}[owner].zero_grad()
            (loss := model(inputs).square().mean()).backward()
            run.step(loss)

    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_a_model_that_is_copied_or_saved_whole_in_the_loop_keeps_nothing_of_the_run(model, optimizer):
    with elastic_train.join(model, optimizer, steps=1) as run:
        for batch in run.batches(DATA, 2):
            (loss := model(batch).mean()).backward()
            run.step(loss)
            copies, pickled = [copy.deepcopy(model)], pickle.dumps(model)

    assert b"elastic_train" not in pickled
    for each in (*copies, pickle.loads(pickled)):
        each(DATA).sum().backward()
        each.zero_grad()
        assert each.weight.grad is None


def test_a_script_s_own_trainer_and_its_statistics_may_change_with_each_batch(model, optimizer):
    class Learner:
        def __init__(self):
            self.model, self.optimizer, self.batches = model, optimizer, 0

        def step(self, batch):
            (loss := self.model(batch).mean()).backward()
            run.step(loss)
            self.batches += 1
            run.state["counts"] += 1

        def state_dict(self):
            return {"batches": self.batches}

        def load_state_dict(self, state):
            self.batches = state["batches"]

    state = {"learner": (learner := Learner()), "counts": torch.zeros_like(model.bias)}
    with elastic_train.join(model, optimizer, state=state, steps=3) as run:
        for batch in run.batches(DATA, 2, accumulate=2):
            learner.step(batch)

    assert (learner.batches, state["counts"].item()) == (6, 6)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)


class Prefetching(DataLoader):
    def __iter__(self):
        return map(torch.neg, super().__iter__())


def while_changing(run, model, dataset, change):
    train(run, model, dataset=dataset, step=lambda loss: (run.step(loss), change(dataset)))


def twice(run):
    return lambda loss: [run.step(loss), run.step(loss)]


def clipping(run, model, clip=nn.utils.clip_grad_norm_, limit=1.0, weight=2):
    return lambda loss: (clip(model.parameters(), limit), run.step(loss, weight))


def ema_after_each_batch(run, model, _):
    average = run.state["average"] = torch.optim.swa_utils.AveragedModel(model)
    for batch in run.batches(DATA, 2, accumulate=2):
        (loss := model(batch).mean()).backward()
        run.step(loss)
        average.update_parameters(model)


def schedule_after_each_batch(run, model, optimizer):
    schedule = run.state["schedule"] = torch.optim.lr_scheduler.StepLR(optimizer, 100)
    for batch in run.batches(DATA, 2, accumulate=2):
        (loss := model(batch).mean()).backward()
        run.step(loss)
        with warnings.catch_warnings(action="ignore"):
            schedule.step()


MISTAKES = {
    "changes state['average'] after each batch": ema_after_each_batch,
    "changes the learning rate after each batch, and a step has 2": schedule_after_each_batch,
    "join(..., clip=NORM)": lambda run, model, _: train(run, model, step=clipping(run, model)),
    "register_step_pre_hook": lambda run, model, _: train(
        run,
        model,
        step=clipping(run, model, lambda *arguments: nn.utils.clip_grad_value_(*arguments)),  # noqa: PLW0108
    ),
    "remove its clip_grad_norm_": lambda run, model, _: train(
        run, model, step=clipping(run, model, lambda *both: nn.utils.clip_grads_with_norm_(*both, torch.ones(())))
    ),
    "no zero_grad() between": lambda run, model, _: train(
        run, model, step=lambda loss: (model.zero_grad(), run.step(loss))
    ),
    "uses a GradScaler": lambda run, model, _: train(run, model, step=lambda loss: torch.GradScaler("cpu").scale(loss)),
    "run.step(loss) was not called": lambda run, model, _: train(run, model, step=id),
    "call it once for each batch of run.batches": lambda run, model, _: train(run, model, step=twice(run)),
    "call loss.backward() before": lambda run, model, _: train(run, model, backward=False),
    "calls optimizer.step()": lambda run, model, optimizer: train(run, model, step=lambda _: optimizer.step()),
    "a tensor of one number": lambda run, model, _: train(run, model, step=lambda loss: run.step(loss.item())),
    "weight is 0.5": lambda run, model, _: train(run, model, step=lambda loss: run.step(loss, 0.5)),
    "remove the loop over epochs": lambda run, model, _: [train(run, model) for _ in range(2)],
    "samples of a generator": lambda run, model, _: train(run, model, dataset=(row for row in DATA)),
    "give join its steps": lambda run, model, _: train(run, model, dataset=Stream()),
    "from its DataLoader": lambda run, model, _: train(run, model, dataset=DataLoader(DATA, 3)),
    "what Prefetching.__iter__ does": lambda run, model, _: train(run, model, dataset=Prefetching(DATA, 2)),
    "state['more'] is a DataLoader": lambda run, model, _: (run.state.update(more=DataLoader(DATA)), train(run, model)),
    "had 10 samples and now has 11": lambda run, model, _: while_changing(
        run, model, list(DATA), lambda rows: rows.append(DATA[0])
    ),
    "changes sampler.sampler.weights": lambda run, model, _: while_changing(
        run,
        model,
        DataLoader(DATA, 2, sampler=WeightedRandomSampler([1.0] * 10, 10)),
        lambda loader: loader.sampler.weights.pow_(2),
    ),
    "is empty": lambda run, model, _: train(run, model, dataset=[]),
    "has no dataset": lambda run, model, _: train(run, model, dataset=None),
    "batch_size is 0": lambda run, *_: next(run.batches(DATA, 0)),
    "state['best'] is a float": lambda run, model, _: (run.state.update(best=1.0), train(run, model)),
    "nothing to train": lambda run, model, _: train(run, model.requires_grad_(False)),
    "has a schedule that join has not got": lambda run, model, optimizer: (
        torch.optim.lr_scheduler.StepLR(optimizer, 2),
        train(run, model),
    ),
    "has changed requires_grad": lambda run, model, _: train(
        run, model, step=lambda loss: (run.step(loss), model.bias.requires_grad_(False))
    ),
    "changes parameters that need no gradient": lambda run, model, _: (
        model.bias.requires_grad_(False),
        train(run, model, step=lambda loss: (run.step(loss), model.bias.data.mul_(0.9))),
    ),
    "none of the model's parameters": lambda run, model, optimizer: train(
        elastic_train.join(copy.deepcopy(model), optimizer), model
    ),
    "the parameter phase is complex": lambda run, model, _: (
        model.register_parameter("phase", nn.Parameter(torch.zeros(1, dtype=torch.complex64))),
        train(run, model),
    ),
    "2 parameters that the model lacks": lambda run, model, optimizer: (
        norm := nn.BatchNorm1d(1),
        optimizer.add_param_group({"params": norm.parameters()}),
        train(run, model),
    ),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_named(model, optimizer, message):
    with pytest.raises(ConfigError) as raised, elastic_train.join(model, optimizer) as run:
        MISTAKES[message](run, model, optimizer)

    assert message in str(raised.value)


def test_sparse_gradients_are_refused():
    model = nn.Embedding(30, 2, sparse=True)

    with pytest.raises(ConfigError, match="sparse=False"):
        train(elastic_train.join(model, torch.optim.SGD(model.parameters())), model, dataset=DATA.long())


def test_wrong_arguments_of_join_are_named(model, optimizer):
    with pytest.raises(ConfigError, match="and then its optimizer"):
        elastic_train.join(optimizer, model)
    with pytest.raises(ConfigError, match="clip is 0"):
        elastic_train.join(model, optimizer, clip=0)
    with pytest.raises(ConfigError, match="has returned a dict"):
        train(elastic_train.join(model, optimizer, evaluate=dict), model)
