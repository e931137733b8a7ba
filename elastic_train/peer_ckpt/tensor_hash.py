"""The hash by which replicas compare states. Every device computes the same value, on the memory where a tensor lies.

A tensor's 32-bit words form rows. Each word is multiplied by the key of its column and by that of its row, and all
products are summed modulo 2^64. Integer sums do not depend on their order, so a tensor can be hashed in any pieces.
The keys are odd, so every change of one word shows. Other accidental changes are missed with a chance of about 2^-31.
"""

from __future__ import annotations

from functools import cache

import torch
from torch.nn.functional import pad

from elastic_train import host_kernels
from elastic_train.host_kernels import KEYS, ROW, ROW_KEY_FACTORS

_AT_ONCE = 1 << 22
"""Words that an accelerator multiplies in one operation. Each takes 16 bytes meanwhile."""


def hash_sum(tensor: torch.Tensor, start: int = 0) -> torch.Tensor:
    """Return the sum for a tensor's bytes, as an int64 scalar on its device. It does not wait for an accelerator.

    Args:
        start: the offset of its first word, if it is a piece of a larger tensor.
    """
    words = _words(tensor)
    if not words.is_cpu:
        return sum_on_device(words, start)
    array = words.numpy()
    sums = host_kernels.in_parallel(
        lambda span: host_kernels.hash_sum(array[span], start + span.start), array.size, all_cores=True
    )
    return torch.tensor(sums, dtype=torch.int64).sum()


def sum_on_device(words: torch.Tensor, start: int) -> torch.Tensor:
    """Compute ``hash_sum`` of int32 ``[n]`` with torch's operations."""
    total = torch.zeros((), dtype=torch.int64, device=words.device)
    for offset in range(0, words.numel(), _AT_ONCE):
        piece, (first, before) = words[offset : offset + _AT_ONCE], divmod(start + offset, ROW)
        after = -(before + piece.numel()) % ROW
        rows = (pad(piece, (before, after)) if before or after else piece).view(-1, ROW)
        keys = torch.arange(first + 1, first + 1 + len(rows), device=words.device)
        for factor in ROW_KEY_FACTORS:
            keys *= factor
            keys ^= keys >> 32
        total += (rows.to(torch.int64).mul_(_column_keys(words.device)).sum(dim=1) * (keys | 1)).sum()
    return total


def _words(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes as int32 ``[n]``, filled up with zeros. Without a copy, if they are whole words."""
    if not tensor.numel():
        return torch.empty(0, dtype=torch.int32, device=tensor.device)
    # A single number is contiguous with any stride.
    content = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    if content.numel() % 4 or content.storage_offset() % 4:
        content = torch.cat([content, content.new_zeros(-content.numel() % 4)])
    return content.view(torch.int32)


@cache
def _column_keys(device: torch.device) -> torch.Tensor:
    """The copy is blocking, so every stream may read them afterwards."""
    return torch.from_numpy(KEYS.astype("int64")).to(device)
