"""A script with buffers of every use, and the plain loop that says how they end under DDP."""

import contextlib
import copy
import os
import sys

import torch
from torch import nn

import elastic_train

WIDTH, ROWS, PASSES = 4, 5, 2
DATA = torch.randn(97, WIDTH, generator=torch.Generator().manual_seed(1))


class Zoo(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)
        self.layer = nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH))
        self.other = nn.Module()
        for name, value in {
            "queue": torch.zeros(7, WIDTH),
            "pointer": torch.tensor(0),
            "largest": torch.tensor(-torch.inf),
            "codebook": torch.ones(WIDTH, dtype=torch.bfloat16),
            "positive": torch.zeros(WIDTH, dtype=torch.bool),
            "first": None,
            "history": torch.zeros(0),
            "last": torch.zeros(WIDTH),
            "temperature": torch.tensor(2.0),
            "bank": torch.zeros(300_000),
            "table": torch.arange(300_000),
        }.items():
            self.register_buffer(name, value)
        self.register_buffer("calls", torch.zeros(1), persistent=False)
        self.other.register_buffer("calls", self.calls)

    def forward(self, inputs):
        outputs = self.layer(self.norm(inputs)) / self.temperature
        loss = (outputs - self.queue.mean(0) - self.codebook - self.bank[:WIDTH]).square().mean()
        with torch.no_grad():
            self.queue[self.pointer] = inputs[0]
            self.pointer = (self.pointer + 1) % len(self.queue)
            self.largest = torch.maximum(self.largest, inputs.max())
            self.codebook.data.mul_(0.5).add_(inputs[1].bfloat16())
            self.positive ^= inputs[0] > 0
            self.first = inputs[0].clone() if self.first is None else self.first
            self.history = torch.cat([self.history, inputs[0, :1]])
            self.last = inputs[0]
            self.bank.data[:WIDTH] += 0.1 * inputs[1]
            self.calls += 1
        return loss


def build():
    torch.manual_seed(0)
    model = Zoo()
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)


def after_step(model):
    model.temperature.data.mul_(0.999)


def results_of(model):
    return {name: tensor.detach().clone() for name, tensor in [*model.named_parameters(), *model.named_buffers()]}


def plain_loop(steps):
    """``steps`` has the batches of each rank for each step. The norm's statistics take the mean over all batches."""
    model, optimizer = build()
    for by_rank in steps:
        ranks, statistics = [copy.deepcopy(model) for _ in by_rank], []
        for rank, batches in zip(ranks, by_rank, strict=True):
            for batch in batches:
                rank.norm.running_mean, rank.norm.running_var = (each.clone() for each in [*model.norm.buffers()][:2])
                rank(batch).backward()
                statistics.append(torch.stack([rank.norm.running_mean, rank.norm.running_var]))
        for parameter, *own in zip(model.parameters(), *(rank.parameters() for rank in ranks), strict=True):
            parameter.grad = sum(each.grad for each in own) / len(statistics)
        for module, first in zip(model.modules(), ranks[0].modules(), strict=True):
            module._buffers.update(first._buffers)
        model.norm.running_mean, model.norm.running_var = (each.clone() for each in sum(statistics) / len(statistics))
        optimizer.step()
        optimizer.zero_grad()
        after_step(model)
    return results_of(model)


def main(out):
    model, optimizer = build()
    wrapped, rank = model, int(os.environ["RANK"])
    if has_ranks := os.environ["WORLD_SIZE"] != "1":
        torch.distributed.init_process_group("gloo")
        wrapped = nn.parallel.DistributedDataParallel(model)
    steps_by_rank = torch.zeros(1)
    with elastic_train.join(wrapped, optimizer, state={"steps": steps_by_rank}) as run:
        for batch in run.batches(DATA, ROWS, accumulate=PASSES):
            with wrapped.no_sync() if has_ranks else contextlib.nullcontext():
                (loss := wrapped(batch)).backward()
            if run.step(loss):
                after_step(model)
                steps_by_rank += 1 + rank
            for parameter in model.parameters():
                parameter.grad = None
        torch.save(results_of(model) | {"steps": steps_by_rank}, f"{out}/{rank}.pt")


if __name__ == "__main__":
    main(sys.argv[1])
