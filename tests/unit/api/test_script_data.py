"""The data of ``run.batches`` without ``launch``, against the loops of plain PyTorch and of accelerate."""

import copy
import random
from itertools import count, islice

import datasets
import pytest
import torch
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, WeightedRandomSampler

import elastic_train

ROWS = torch.arange(23.0)[:, None]


class Buckets:
    """A batch sampler without a length, which has a generator of its own and uses Python's too."""

    def __init__(self):
        self.chance = random.Random(3)

    def __iter__(self):
        rest = self.chance.sample(range(23), 23)
        while rest:
            size = random.randint(1, 6)
            yield rest[:size]
            del rest[:size]


def seeded():
    return torch.Generator().manual_seed(5)


def numbers():
    return datasets.Dataset.from_dict({"x": ROWS.tolist()}).to_iterable_dataset(num_shards=3)


def stacked(samples):
    return torch.tensor([sample["x"] for sample in samples])


LOADERS = {
    "in order": lambda: DataLoader(ROWS, 4),
    "shuffled": lambda: DataLoader(ROWS, 4, shuffle=True, drop_last=True),
    "with a generator": lambda: DataLoader(ROWS, 4, shuffle=True, generator=seeded(), num_workers=1),
    "persistent": lambda: DataLoader(ROWS, 4, shuffle=True, num_workers=1, persistent_workers=True),
    "weighted": lambda: DataLoader(ROWS, 3, sampler=WeightedRandomSampler(range(23), 10)),
    "distributed": lambda: DataLoader(ROWS, 3, sampler=DistributedSampler(ROWS, 2, 1)),
    "buckets": lambda: DataLoader(ROWS, batch_sampler=Buckets()),
    "whole batches": lambda: DataLoader(ROWS, None, sampler=BatchSampler(RandomSampler(ROWS), 5, drop_last=False)),
    "stream": lambda: DataLoader(numbers().shuffle(seed=1, buffer_size=7), 4, collate_fn=stacked),
}


def plain_batches(loader):
    for epoch in count():
        for owner in (loader.sampler, loader.dataset):
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(epoch)
        yield from ((epoch, batch.tolist()) for batch in loader)


def train(data, steps, on_batch, epochs=None, **options):
    model = nn.Linear(1, 1)
    torch.manual_seed(0)
    random.seed(0)
    with elastic_train.join(model, torch.optim.SGD(model.parameters(), 0.0), steps=steps, epochs=epochs) as run:
        batches = run.batches(data, **options)
        assert run.steps is not None
        for batch in batches:
            on_batch(run, batch)
            (loss := nn.functional.dropout(model(batch)).mean()).backward()
            run.step(loss)
    return run


@pytest.mark.parametrize("name", LOADERS)
def test_a_loader_keeps_its_batches_and_their_order_through_its_epochs(name):
    torch.manual_seed(0)
    random.seed(0)
    expected, seen = list(islice(plain_batches(LOADERS[name]()), 30)), []

    train(LOADERS[name](), 30, lambda run, batch: seen.append((run.epoch, batch.tolist())))

    assert seen == expected


@pytest.mark.parametrize(("epochs", "expected"), [(None, (3, 1, 24)), (2.5, (8, 2, 64))])
def test_a_stage_s_length_may_be_in_epochs(epochs, expected):
    run = train(DataLoader(ROWS, 4), None, lambda *_: None, epochs, accumulate=2)

    assert (run.steps, run.epoch, run.samples) == expected


@pytest.mark.parametrize("data", [ROWS, DataLoader(ROWS, 4, shuffle=True)], ids=["dataset", "loader"])
def test_repeated_steps_have_the_same_batches_and_rollouts_but_other_noise(data):
    once, seen = [], []
    train(data, 4, lambda run, batch: once.append(batch.tolist()), batch_size=4, accumulate=2)

    def note(run, batch):
        rollout = run.once(lambda: [run.repetition, float(torch.rand(()))])
        seen.append((run.repetition, batch.tolist(), rollout, float(torch.rand(()))))

    run = train(data, 12, note, batch_size=4, accumulate=2, repeat=3)

    expected = [(number, batch) for step in range(4) for number in range(3) for batch in once[2 * step : 2 * step + 2]]
    assert [(number, batch) for number, batch, *_ in seen] == expected
    assert {made_at for _, _, (made_at, _), _ in seen} == {0}
    assert (len({rollout for _, _, (_, rollout), _ in seen}), len({noise for *_, noise in seen})) == (8, 24)
    assert run.samples == 32


def test_a_stream_s_epoch_is_known_after_the_loop():
    assert train(numbers(), 9, lambda *_: None, batch_size=4, collate_fn=stacked, num_workers=1).epoch == 1


class Curriculum:
    def __init__(self):
        self.factor, self.offsets = 1, torch.zeros(23)

    def __len__(self):
        return 23

    def __getitem__(self, index):
        return self.factor + self.offsets[index, None]


@pytest.mark.parametrize("workers", [0, 2])
def test_the_next_batch_has_what_the_script_has_changed_in_its_dataset(workers):
    dataset, seen = Curriculum(), []

    def change(run, batch):
        seen.append(float(batch[0]))
        if run.step_number == 3:
            dataset.factor = 5
        if run.step_number in (5, 6):
            dataset.offsets += 10

    train(dataset, 8, change, num_workers=workers)

    assert seen == [1, 1, 1, 5, 5, 15, 25, 25]


@pytest.mark.parametrize("passes_loader", [True, False], ids=["prepared loader", "dataset"])
def test_what_accelerate_has_prepared_trains_as_in_its_own_loop(passes_loader):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState, GradientState

    first, rows = nn.Linear(1, 1), ROWS[:8] / 8

    def prepared():
        accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=2), copy.deepcopy(first)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        return accelerator, *accelerator.prepare(model, optimizer, schedule, DataLoader(rows, 4))

    try:
        accelerator, stock, optimizer, schedule, loader = prepared()
        for batch in (batch for _ in range(3) for batch in loader):
            with accelerator.accumulate(stock):
                accelerator.backward(stock(batch).square().mean())
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()

        accelerator, model, optimizer, schedule, loader = prepared()
        counts = torch.zeros(2)
        with elastic_train.join(model, optimizer, state={"schedule": schedule, "counts": counts}, steps=3) as run:
            for batch in run.batches(loader) if passes_loader else run.batches(rows, 4):
                with accelerator.accumulate(model):
                    accelerator.backward(loss := model(batch).square().mean())
                    run.step(loss)
                    schedule.step()
                    optimizer.zero_grad(set_to_none=True)
                counts += accelerator.sync_gradients

        assert counts.tolist() == [3, 3]
        torch.testing.assert_close(model.state_dict(), stock.state_dict())
        assert accelerator.gradient_accumulation_steps == 2
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()
