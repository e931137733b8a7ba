"""A script for ``launch``, which uses most of what ``join`` offers. ``plain_loop`` is the same training without us."""

import argparse
import copy
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import elastic_train
from elastic_train.data.own_dataset import indices_at

SAMPLES, WIDTH, CLASSES, MASKED = 101, 6, 4, -100
BATCH, CLIP = 4, 0.3


def make_dataset():
    """Each sample has three positions, of which some do not count."""
    random = torch.Generator().manual_seed(1)
    inputs = torch.randn(SAMPLES, 3, WIDTH, generator=random)
    labels = (inputs @ torch.randn(WIDTH, CLASSES, generator=random)).argmax(-1)
    labels[:, 1:][torch.rand(SAMPLES, 2, generator=random) < 0.5] = MASKED
    return torch.utils.data.TensorDataset(inputs, labels)


class Model(nn.Module):
    """Each pass changes ``calls``. The script changes ``temperature``."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh())
        self.head = nn.Linear(16, CLASSES)
        self.head.bias.requires_grad_(False)
        self.register_buffer("temperature", torch.tensor(2.0))
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, inputs):
        if self.training:
            self.calls += 1
        return self.head(self.layers(inputs)) / self.temperature


class Average:
    """A running mean of the head's weights, which only the script moves."""

    def __init__(self, model):
        self.weight = torch.zeros_like(model.head.weight.detach())

    def update(self, model):
        self.weight = 0.8 * self.weight + 0.2 * model.head.weight.detach()

    def state_dict(self):
        return {"weight": self.weight}

    def load_state_dict(self, state):
        self.weight = state["weight"]


def make_optimizer(model, steps):
    optimizer = torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad])
    # It changes the momentum too.
    return optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=steps)


def summed_loss(model, inputs, labels):
    return nn.functional.cross_entropy(model(inputs).flatten(0, 1), labels.flatten(), reduction="sum")


def results_of(model, average):
    tensors = {**model.state_dict(), "average": average.weight}
    return {name: (t.full_tensor() if isinstance(t, DTensor) else t).cpu() for name, t in tensors.items()}


def plain_loop(steps, step_samples, planned_steps=None):
    """Return the results of one process that trains each step in one batch."""
    torch.manual_seed(0)
    model, dataset = Model(), make_dataset()
    (optimizer, schedule), average = make_optimizer(model, planned_steps or steps), Average(model)
    for step in range(steps):
        inputs, labels = dataset[indices_at(range(step * step_samples, (step + 1) * step_samples), SAMPLES, 0)]
        (summed_loss(model, inputs, labels) / (labels != MASKED).sum()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        average.update(model)
        model.temperature.data.mul_(0.995)
    return copy.deepcopy(results_of(model, average))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("out")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--wrap", choices=["ddp", "fsdp"])
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--workers", type=int, default=0)
    args = parser.parse_args()

    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0"))) if torch.cuda.is_available() else None
    if device:
        torch.cuda.set_device(device)
    torch.manual_seed(0)
    model = wrapped = Model().to(device)
    if args.wrap:
        dist.init_process_group("nccl" if device else "gloo")
    if args.wrap == "ddp":
        wrapped = nn.parallel.DistributedDataParallel(model)
    elif args.wrap == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cuda" if device else "cpu", (dist.get_world_size(),)))
    dataset, average, counts = make_dataset(), Average(model), {"steps": 0}
    steps = args.steps
    optimizer, schedule = make_optimizer(model, steps)

    def evaluate():
        inputs, labels = (tensor.to(device) for tensor in dataset.tensors)
        return summed_loss(model, inputs, labels) / (labels != MASKED).sum()

    state = {"schedule": schedule, "average": average, "counts": counts}
    with elastic_train.join(wrapped, optimizer, state=state, clip=CLIP, evaluate=evaluate, steps=steps) as run:
        for inputs, labels in run.batches(dataset, BATCH, accumulate=args.accumulate, num_workers=args.workers):
            # Left over from the time before join, where it would lose the other batches of the step.
            optimizer.zero_grad()
            model.head.zero_grad()
            loss = summed_loss(wrapped, inputs.to(device), labels.to(device))
            loss.backward()
            run.log(rows=len(inputs))
            if run.step(loss, weight=int((labels != MASKED).sum())):
                schedule.step()
                average.update(model)
                model.temperature.data.mul_(0.995)
                counts["steps"] += 1
        results = results_of(model, average)
        if run.is_first:
            facts = {"epoch": run.epoch, "schedule": schedule.last_epoch, "torchtitan": "torchtitan" in sys.modules}
            torch.save({"tensors": results, **facts, **counts}, args.out)
            print("saved")  # noqa: T201
    if args.wrap:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
