"""Hashes of tensors, block by block: blocks are hashed side by side, and any number of threads gives the same value."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import chain

import torch
import xxhash

from elastic_train.peer_ckpt.shards import combine, local, raw_bytes

BLOCK_BYTES = 1 << 19
_WORTH_A_THREAD = 4
_AT_ONCE = 64
"""Blocks that are copied from an accelerator, or multiplied on it, in one operation."""

BlockHash = Callable[[torch.Tensor], list[int]]
"""Returns a signed 64-bit hash for each block of a contiguous tensor. The last block may be short."""


def host_blocks(tensor: torch.Tensor) -> list[int]:
    """xxh3 of a host tensor, on this rank's cores; of a large one, on all that the process may use."""
    content = raw_bytes(tensor)
    blocks = [content[start : start + BLOCK_BYTES] for start in range(0, len(content), BLOCK_BYTES)]
    threads = min(torch.get_num_threads(), len(blocks))
    if len(blocks) > threads:
        threads = max(threads, min(len(os.sched_getaffinity(0)), len(blocks) // _WORTH_A_THREAD))
    if threads < 2:
        return _hash_each(blocks)
    share = -(-len(blocks) // threads)
    shares = [blocks[start : start + share] for start in range(0, len(blocks), share)]
    return list(chain.from_iterable(_pool(os.getpid()).map(_hash_each, shares)))


def device_blocks(tensor: torch.Tensor) -> list[int]:
    """A multilinear hash of 32-bit numbers, computed where they lie. Integer sums are the same on every device.

    It finds every change of one number, and misses any other change with a chance of 2^-32 at most.
    """
    keys, words = _keys(tensor.device), tensor.view(-1).view(torch.int32)
    whole = words.numel() - words.numel() % keys.numel()
    blocks, rest = words[:whole].view(-1, keys.numel()), words[whole:]
    sums = [(blocks[start : start + _AT_ONCE] * keys).sum(dim=1) for start in range(0, len(blocks), _AT_ONCE)]
    if rest.numel():
        sums.append((rest * keys[: rest.numel()]).sum().view(1))
    return torch.cat(sums).tolist() if sums else []


def hash_tensors(tensors: Mapping[str, torch.Tensor]) -> int:
    """Signed 64-bit hash of the names and the bytes of this rank's part of tensors, on any device."""
    return combine(chain.from_iterable(_hash_named(name, tensors[name]) for name in sorted(tensors)))


def _hash_named(name: str, tensor: torch.Tensor) -> Iterable[int]:
    yield from _hash_each([memoryview(name.encode())])
    flat, step = local(tensor.detach()).reshape(-1), _AT_ONCE * BLOCK_BYTES // tensor.itemsize
    for start in range(0, flat.numel(), step):
        yield from host_blocks(flat[start : start + step].cpu())


def _hash_each(blocks: Sequence[memoryview]) -> list[int]:
    return [int.from_bytes(xxhash.xxh3_64_digest(block), "big", signed=True) for block in blocks]


@cache
def _pool(pid: int) -> ThreadPoolExecutor:
    """One for each process: a fork has none of its parent's threads."""
    return ThreadPoolExecutor(os.cpu_count(), thread_name_prefix="hash")


@cache
def _keys(device: torch.device) -> torch.Tensor:
    drawn = bytearray(hashlib.shake_128(b"elastic_train").digest(2 * BLOCK_BYTES))
    return (torch.frombuffer(drawn, dtype=torch.int64) | 1).to(device)
