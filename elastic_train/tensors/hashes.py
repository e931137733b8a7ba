"""The hash by which replicas compare states. Every device computes the same value, on the memory where a tensor lies.

A tensor's 32-bit words form rows. Each word is multiplied by the key of its column and by that of its row, and all
products are summed modulo 2^64. Integer sums do not depend on their order, so a tensor can be hashed in any pieces.
The keys are odd, so every change of one word shows. Other accidental changes are missed with a chance of about 2^-31.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache

import torch
import xxhash
from torch.nn.functional import pad

from elastic_train import host_kernels
from elastic_train.host_kernels import KEYS, ROW, ROW_KEY_FACTORS
from elastic_train.tensors.shards import local

_AT_ONCE = 1 << 22
"""Words that an accelerator multiplies in one operation. Each takes 16 bytes meanwhile."""


def hash_tensors(tensors: Mapping[str, torch.Tensor]) -> int:
    """Signed 64-bit hash of the names and the bytes of this rank's part of tensors, the same on every device."""
    shards = {name: local(tensors[name].detach()) for name in sorted(tensors)}
    # All are queued before an accelerator is waited for.
    sums = [hash_sum(shard) for shard in shards.values()]
    return combine(
        value
        for (name, shard), total in zip(shards.items(), sums, strict=True)
        for value in (xxhash.xxh3_64_intdigest(name.encode()), shard.nbytes, int(total))
    )


def combine(hashes: Iterable[int]) -> int:
    """One signed 64-bit hash of several, in their order (xxh3). Each counts modulo 2^64."""
    digest = xxhash.xxh3_64()
    for value in hashes:
        digest.update((value % 2**64).to_bytes(8, "big"))
    return int.from_bytes(digest.digest(), "big", signed=True)


def combine_hashes(rank_hashes: Iterable[int]) -> str:
    """One hash for a replica, from the hashes of its ranks in rank order, as the log shows it."""
    return hash_text(combine(rank_hashes))


def hash_text(value: int) -> str:
    """A signed 64-bit hash as the log shows it."""
    return f"{value & (2**64 - 1):016x}"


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
