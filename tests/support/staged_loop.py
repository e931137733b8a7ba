"""A script for ``launch`` with two stages: first a head, then the whole model. ``plain_stages`` does without us."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn

import elastic_train
from elastic_train.data.own_dataset import indices_at

SAMPLES, BATCHES, STEPS = (40, 57), (4, 3), (10, 200)
"""By stage."""


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1))


def begin_stage(model, stage):
    """Return its data and its optimizer."""
    inputs = torch.randn(SAMPLES[stage], 5, generator=torch.Generator().manual_seed(stage))
    model[0].requires_grad_(stage > 0)
    optimizer = (
        torch.optim.AdamW(model.parameters(), 0.003) if stage else torch.optim.SGD(model[2].parameters(), 0.1, 0.9)
    )
    return torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True)), optimizer


def end_stage(model, optimizer):
    """Use the objects as only a script without any of our hooks can. The step applies the last momentum."""
    model[2].weight.sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def plain_stages(readers):
    """Return the weights of one process that trains each step in one batch."""
    model = make_model()
    for stage, steps in enumerate(STEPS):
        (dataset, optimizer), size = begin_stage(model, stage), readers * BATCHES[stage]
        for step in range(steps):
            inputs, targets = dataset[indices_at(range(step * size, (step + 1) * size), len(dataset), 0)]
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
        end_stage(model, optimizer)
    return model.state_dict()


def main(out):
    model, counts = make_model(), {"steps": 0}
    if has_ranks := int(os.environ["WORLD_SIZE"]) > 1:
        dist.init_process_group("gloo")
    for stage, steps in enumerate(STEPS):
        dataset, optimizer = begin_stage(model, stage)
        wrapped = nn.parallel.DistributedDataParallel(model) if has_ranks else model
        with elastic_train.join(wrapped, optimizer, state={"counts": counts}, steps=steps) as run:
            for inputs, targets in run.batches(dataset, BATCHES[stage]):
                loss = nn.functional.mse_loss(wrapped(inputs), targets)
                loss.backward()
                counts["steps"] += run.step(loss)
        # A process that starts in a later stage must have the loop's variables too.
        del wrapped, loss
        end_stage(model, optimizer)
        if run.is_first:
            print(f"stage {stage + 1} has ended at its step {run.step_number}")  # noqa: T201
    if run.is_first:
        torch.save({"weights": model.state_dict(), **counts}, out)


if __name__ == "__main__":
    main(sys.argv[1])
