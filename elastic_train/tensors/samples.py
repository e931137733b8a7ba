"""A few numbers of a few tensors. They show an update of all, at a cost that does not grow with the model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

import torch
from torch import nn

from elastic_train.tensors.shards import local

_TENSORS, _NUMBERS = 8, 64
_Value = TypeVar("_Value")


def is_plain_float(tensor: torch.Tensor) -> bool:
    shard = local(tensor)
    is_dense = type(shard) in (torch.Tensor, nn.Parameter) and shard.layout == torch.strided and not shard.is_nested
    return is_dense and shard.is_floating_point() and not shard.is_meta


def spread(values: Sequence[_Value]) -> Sequence[_Value]:
    """Return a few of them. The last is one, since a model's first layers may be frozen."""
    return values[:: -(1 + len(values) // _TENSORS)]


def some_numbers(tensors: Iterable[torch.Tensor]) -> bytes:
    """Neither a move to another device nor a wider type changes them."""
    flat = (local(tensor.detach()).reshape(-1) for tensor in tensors)
    return b"".join(each[:: 1 + len(each) // _NUMBERS].cpu().double().numpy().tobytes() for each in flat)
