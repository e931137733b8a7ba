"""A few numbers of a few tensors or arrays. They show an update of all, at a cost that does not grow with the model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any, TypeVar

import numpy as np
import torch
from torch import nn

from elastic_train.tensors.shards import local

Numbers = torch.Tensor | np.ndarray
_TENSORS, _NUMBERS = 8, 64
_Value = TypeVar("_Value")


def is_plain_float(value: Any) -> bool:
    """Return whether it is a dense tensor or an array of floats, and has its memory."""
    if type(value) is np.ndarray:
        return value.dtype in (np.float16, np.float32, np.float64)
    if not issubclass(type(value), torch.Tensor):
        return False
    shard = local(value)
    is_dense = type(shard) in (torch.Tensor, nn.Parameter) and shard.layout == torch.strided and not shard.is_nested
    # FSDP and libraries that offload free the memory of a tensor that stays.
    return is_dense and shard.is_floating_point() and bool(memory_of(shard) or not shard.numel())


def is_count(value: Any) -> bool:
    """Return whether it is a plain tensor of one real number, which no pass trains."""
    is_plain = type(value) is torch.Tensor and not (value.is_nested or value.is_meta or value.requires_grad)
    return is_plain and value.numel() == 1 and not value.is_complex()


def memory_of(value: Numbers) -> int:
    """Return an address that its views have too; 0 if it has no memory."""
    if isinstance(value, np.ndarray):
        return memory_of(value.base) if isinstance(value.base, Numbers) else int(value.ctypes.data)
    try:
        return local(value).untyped_storage().data_ptr()
    except NotImplementedError:
        # As for one that has outlived a call of torch.vmap.
        return 0


def spread(values: Sequence[_Value]) -> Sequence[_Value]:
    """Return a few of them. The last is one, since a model's first layers may be frozen."""
    return values[:: -(1 + len(values) // _TENSORS)]


def sample(*values: Numbers) -> torch.Tensor:
    """Return a host copy of some numbers of this rank's parts, as if they were joined. The size decides which."""
    flat = [each.flat if isinstance(each, np.ndarray) else local(each.detach()).reshape(-1) for each in values]
    *offsets, size = accumulate(map(len, flat), initial=0)
    # It is odd, or it would often meet only a matrix's first column.
    stride = size // _NUMBERS | 1
    parts = (
        torch.as_tensor(each[-at % stride :: stride], device="cpu") for each, at in zip(flat, offsets, strict=True)
    )
    copies = [each.clone(memory_format=torch.contiguous_format) for each in parts]
    return copies[0] if len(copies) == 1 else torch.cat(copies)


def some_numbers(values: Iterable[Numbers]) -> bytes:
    """To compare them. Neither a move to another device nor a wider type changes the result."""
    # A byte may hold two floats.
    samples = (each.view(torch.uint8) if each.itemsize == 1 else each.double() for each in map(sample, values))
    return b"".join(each.numpy().tobytes() for each in samples)
