"""The hash by which replicas compare states. Every device computes the same value, on the memory where a tensor lies.

A tensor's 32-bit words form rows. Each word is multiplied by the key of its column and by that of its row, and all
products are summed modulo 2^64. Integer sums do not depend on their order, so a tensor can be hashed in any pieces.
The keys are odd, so every change of one word shows. Other accidental changes are missed with a chance of about 2^-31.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache

import torch
import xxhash

from elastic_train import host_kernels
from elastic_train.host_kernels import KEYS, ROW, ROW_KEY_FACTORS
from elastic_train.tensors.shards import local

_AT_ONCE = 1 << 24
"""Words that an accelerator multiplies in one operation, in whole rows. Each takes up to 12 bytes meanwhile."""


def hash_tensors(tensors: Mapping[str, torch.Tensor]) -> int:
    """Signed 64-bit hash of the names and the bytes of this rank's part of tensors, the same on every device."""
    shards = {name: local(tensors[name].detach()) for name in sorted(tensors)}
    words = [_words(shard) for shard in shards.values()]
    of_device = iter(sums_on_device([each for each in words if not each.is_cpu]))
    sums = [hash_sum(each) if each.is_cpu else next(of_device) for each in words]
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
    return _row_sums([words], start).sum()


def sums_on_device(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Return ``hash_sum`` of each of many int32 ``[n]`` on the host. It waits for their accelerator once."""
    if not tensors:
        return []
    counts = [_row_count(words, 0) for words in tensors]
    return [rows.sum() for rows in _row_sums(tensors, 0).cpu().split_with_sizes(counts)]


def _row_sums(tensors: Sequence[torch.Tensor], start: int) -> torch.Tensor:
    """Return what each row adds to its tensor's sum, for one tensor after the other. Each begins at ``start``.

    A model has hundreds of tensors, and launching a few kernels for each would take longer than the work. So their
    rows are joined, into batches that take no more memory than the largest tensor would alone.
    """
    device, before = tensors[0].device, start % ROW
    column_keys, zeros = _column_keys(device), _zero_row(device)
    counts = [_row_count(words, start) for words in tensors]
    row_keys = _joined([_row_keys(device, start // ROW, count) for count in counts])
    whole_rows = [
        part for words in tensors for part in (zeros[:before], words, zeros[: -(before + words.numel()) % ROW])
    ]
    sums, done = torch.empty_like(row_keys), 0
    for batch in _batches(whole_rows, min(_AT_ONCE, max(counts) * ROW)):
        rows = _joined(batch).view(-1, ROW)
        torch.sum(rows * column_keys, dim=1, out=sums[done : done + len(rows)])
        done += len(rows)
    return sums.mul_(row_keys)


def _row_count(words: torch.Tensor, start: int) -> int:
    return -(-(start % ROW + words.numel()) // ROW)


def _batches(tensors: Iterable[torch.Tensor], numel: int) -> Iterator[list[torch.Tensor]]:
    """Yield views of flat tensors, in order, with ``numel`` numbers in each list but the last."""
    batch, room = [], numel
    for tensor in tensors:
        rest = tensor
        while rest.numel():
            batch.append(rest[:room])
            rest, room = rest[room:], room - batch[-1].numel()
            if not room:
                yield batch
                batch, room = [], numel
    if batch:
        yield batch


def _joined(tensors: list[torch.Tensor]) -> torch.Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(tensors)


def _words(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes as int32 ``[n]``, filled up with zeros. Without a copy, if they are whole words."""
    if not tensor.numel():
        return torch.empty(0, dtype=torch.int32, device=tensor.device)
    # A single number is contiguous with any stride.
    content = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    if content.numel() % 4 or content.storage_offset() % 4:
        content = torch.cat([content, content.new_zeros(-content.numel() % 4)])
    return content.view(torch.int32)


# These three reach the device by a blocking copy, and are never freed. So every stream may read them.


@cache
def _column_keys(device: torch.device) -> torch.Tensor:
    return torch.from_numpy(KEYS.astype("int64")).to(device)


@cache
def _row_keys(device: torch.device, first: int, count: int) -> torch.Tensor:
    keys = torch.arange(first + 1, first + 1 + count, device="cpu")
    for factor in ROW_KEY_FACTORS:
        keys *= factor
        keys ^= keys >> 32
    return (keys | 1).to(device)


@cache
def _zero_row(device: torch.device) -> torch.Tensor:
    return torch.zeros(ROW, dtype=torch.int32, device="cpu").to(device)
