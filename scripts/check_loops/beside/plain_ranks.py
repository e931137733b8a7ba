"""Lets one plain process read and train the batches of all ranks of a run.

With a number as the program's second argument, it disturbs each batch's gradients as another order of summation might.
How far the results move then is the measure for the rounding that a run may show.
"""

import itertools
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, default_collate

_NORMS = (nn.BatchNorm1d, nn.InstanceNorm1d)
_FINE_NOISE = 16 * torch.finfo(torch.float32).eps
_COARSE_NOISE = torch.finfo(torch.bfloat16).eps

_noise = torch.Generator().manual_seed(int(sys.argv[2])) if sys.argv[2:] else None


def read_dataset(dataset: Any, batch_size: int, count: int) -> Iterator[list[Any]]:
    """Yield ``count`` batches for each step. They take turns at the step's samples, as under a DistributedSampler."""
    order = json.loads(Path(__file__).with_name("order.json").read_text())
    for first in itertools.count(0, count * batch_size):
        indices = order[first : first + count * batch_size]
        yield [default_collate([dataset[index] for index in indices[number::count]]) for number in range(count)]


def read_loaders(loaders: Sequence[DataLoader], count: int) -> Iterator[list[Any]]:
    """Yield ``count`` batches for each step, from the loaders in turn."""
    turns = itertools.cycle([_epochs(loader) for loader in loaders])
    while True:
        yield [next(next(turns)) for _ in range(count)]


def _epochs(loader: DataLoader) -> Iterator[Any]:
    for epoch in itertools.count():
        for owner in (loader.sampler, loader.dataset):
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(epoch)
        yield from loader


def passes(model: nn.Module, optimizers: Sequence[Any], batches: Sequence[Any], ranks: int) -> Iterator[Any]:
    """Yield a step's batches, each with the buffers of its rank. Leave the sum of their gradients in the model.

    As under DDP, all ranks begin with the same buffers, and the model keeps those of rank 0. But the statistics of a
    norm become the mean of what each batch makes of them.
    """
    statistics = [
        f"{name}.running_{kind}"
        for name, module in model.named_modules()
        if isinstance(module, _NORMS)
        for kind in ("mean", "var")
    ]
    before, kept = _copy_buffers(model), {}
    moved: dict[str, list[torch.Tensor]] = {name: [] for name in statistics}
    sums: dict[nn.Parameter, torch.Tensor] = {}
    for rank in range(ranks):
        _load_buffers(model, before)
        for batch in batches[rank::ranks]:
            _load_buffers(model, {name: before[name] for name in statistics})
            yield batch
            for name, values in moved.items():
                values.append(model.get_buffer(name).double())
            for parameter in model.parameters():
                if parameter.grad is not None:
                    gradient, parameter.grad = _disturbed(parameter, optimizers), None
                    sums[parameter] = sums[parameter] + gradient if parameter in sums else gradient
        if rank == 0:
            kept = _copy_buffers(model)
    _load_buffers(model, kept | {name: torch.stack(values).mean(0) for name, values in moved.items()})
    for parameter, gradient in sums.items():
        parameter.grad = gradient


def _copy_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: buffer.clone() for name, buffer in model.named_buffers()}


def _load_buffers(model: nn.Module, values: dict[str, torch.Tensor]) -> None:
    for name, value in values.items():
        model.get_buffer(name).copy_(value)


def _disturbed(parameter: nn.Parameter, optimizers: Sequence[Any]) -> torch.Tensor:
    gradient = parameter.grad
    if _noise is None or gradient.is_sparse:
        return gradient
    # Muon rounds to bfloat16, where the smallest change can tip a value over.
    is_coarse = gradient.dtype == torch.bfloat16 or any(
        isinstance(optimizer, torch.optim.Muon) and parameter is optimizer.param_groups[0]["params"][0]
        for optimizer in optimizers
    )
    noise = torch.randn(gradient.shape, generator=_noise) * (_COARSE_NOISE if is_coarse else _FINE_NOISE)
    return gradient.copy_(gradient.float() * (1 + noise))
