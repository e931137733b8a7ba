"""Exports, loads and hashes one rank's shards of a model and its optimizers.

Everything is local (``DTensor.to_local``). ``Module.state_dict`` is avoided because its hooks may run collectives.
Exports are clones on the host, so training may keep mutating its tensors.

Tensors are hashed in parallel blocks. The value does not depend on the number of threads.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import chain
from typing import Any

import torch
import xxhash
from torch.distributed.tensor import DTensor

from elastic_train.machine_limits import usable_cores

Tensors = dict[str, torch.Tensor]


BLOCK_BYTES = 1 << 19
_WORTH_A_THREAD = 4
_AT_ONCE = 64
"""Blocks that are copied from an accelerator, or multiplied on it, in one operation."""

BlockHash = Callable[[torch.Tensor], list[int]]
"""Returns a signed 64-bit hash for each block of a contiguous tensor. The last block may be short."""


class StateMismatch(ValueError):
    """A peer's state does not fit this rank: other names, shapes or types. Its config or sharding must differ."""


def local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part of ``tensor``: a view that shares its memory."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def host_copy(tensor: torch.Tensor) -> torch.Tensor:
    """A clone of this rank's part on the host."""
    return local(tensor.detach()).to("cpu", copy=True)


@torch.no_grad()
def export_tensors(named: Iterable[tuple[str, torch.Tensor]]) -> Tensors:
    """Host clones of this rank's part of each tensor, by name."""
    return {name: host_copy(tensor) for name, tensor in named}


@torch.no_grad()
def load_tensors(named: Iterable[tuple[str, torch.Tensor]], source: Mapping[str, torch.Tensor]) -> None:
    """Copy ``source`` into this rank's part of each tensor.

    Raises:
        StateMismatch: names, shapes or types differ; nothing was copied.
    """
    targets = {name: local(tensor.detach()) for name, tensor in named}
    if targets.keys() != source.keys():
        raise StateMismatch(f"tensors differ: {sorted(targets.keys() ^ source.keys())[:4]}")
    for name, target in targets.items():
        if target.shape != source[name].shape:
            raise StateMismatch(f"{name} has shape {tuple(source[name].shape)}, not {tuple(target.shape)}")
        if target.dtype != source[name].dtype:
            raise StateMismatch(f"{name} is {source[name].dtype}, not {target.dtype}")
    for name, target in targets.items():
        target.copy_(source[name])


@torch.no_grad()
def export_optimizer(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Per parameter, in the order of the groups: its state with tensors as host clones of this rank's part."""
    return [
        {
            key: host_copy(value) if isinstance(value, torch.Tensor) else value
            for key, value in optimizer.state.get(parameter, {}).items()
        }
        for group in optimizer.param_groups
        for parameter in group["params"]
    ]


@torch.no_grad()
def load_optimizer(optimizer: torch.optim.Optimizer, source: list[dict[str, Any]]) -> None:
    """Load the result of a peer's :func:`export_optimizer`.

    State tensors of a parameter's shape become tensors of its kind (device, sharding); others, such as a step
    counter, are cloned as they are. Moments that the optimizer has already are overwritten in place.

    Raises:
        StateMismatch: the number of parameters or a shape differs; nothing was loaded.
    """
    owned = [(group, parameter) for group in optimizer.param_groups for parameter in group["params"]]
    if len(owned) != len(source):
        raise StateMismatch(f"the optimizer has {len(owned)} parameters, the peer's {len(source)}")
    states: list[dict[str, Any]] = []
    copies: list[tuple[torch.Tensor, torch.Tensor]] = []
    for (group, parameter), entries in zip(owned, source, strict=True):
        counters_on_device = group.get("fused") or group.get("capturable")
        state: dict[str, Any] = {}
        shape = local(parameter.detach()).shape
        for key, value in entries.items():
            if not isinstance(value, torch.Tensor):
                state[key] = value
            elif value.dim() == 0 and shape != value.shape:
                state[key] = value.to(parameter.device if counters_on_device else "cpu", copy=True)
            elif value.shape == shape:
                own = optimizer.state.get(parameter, {}).get(key)
                fits = isinstance(own, torch.Tensor) and (own.shape, own.dtype) == (parameter.shape, value.dtype)
                state[key] = own if fits else torch.empty_like(parameter, dtype=value.dtype)
                copies.append((local(state[key]), value))
            else:
                raise StateMismatch(f"optimizer state {key} has shape {tuple(value.shape)}, not {tuple(shape)}")
        states.append(state)
    for target, value in copies:
        target.copy_(value)
    for (_, parameter), state in zip(owned, states, strict=True):
        if state:
            optimizer.state[parameter] = state
        else:
            optimizer.state.pop(parameter, None)


def tensor_bytes(state: object) -> int:
    """Bytes of all tensors in a nested structure of dicts, lists and tuples."""
    if isinstance(state, torch.Tensor):
        return state.numel() * state.element_size()
    if isinstance(state, Mapping):
        return sum(tensor_bytes(value) for value in state.values())
    if isinstance(state, list | tuple):
        return sum(tensor_bytes(value) for value in state)
    return 0


def raw_bytes(tensor: torch.Tensor) -> memoryview:
    """The bytes of a host tensor, without a copy if it is contiguous."""
    return tensor.detach().reshape(-1).view(torch.uint8).numpy().data


def combine(hashes: Iterable[int]) -> int:
    """One signed 64-bit hash of several, in their order (xxh3)."""
    digest = xxhash.xxh3_64()
    for value in hashes:
        digest.update(value.to_bytes(8, "big", signed=True))
    return int.from_bytes(digest.digest(), "big", signed=True)


def combine_hashes(rank_hashes: Iterable[int]) -> str:
    """One hash for a replica, from the hashes of its ranks in rank order, as the log shows it."""
    return hash_text(combine(rank_hashes))


def hash_text(value: int) -> str:
    """A signed 64-bit hash as the log shows it."""
    return f"{value & (2**64 - 1):016x}"


def host_blocks(tensor: torch.Tensor) -> list[int]:
    """xxh3 of a host tensor, on this rank's cores; of a large one, on all that the process may use."""
    content = raw_bytes(tensor)
    blocks = [content[start : start + BLOCK_BYTES] for start in range(0, len(content), BLOCK_BYTES)]
    threads = min(torch.get_num_threads(), len(blocks))
    if len(blocks) > threads:
        threads = max(threads, min(_cores(os.getpid()), len(blocks) // _WORTH_A_THREAD))
    if threads < 2:
        return _hash_each(blocks)
    share = -(-len(blocks) // threads)
    shares = [blocks[start : start + share] for start in range(0, len(blocks), share)]
    return list(chain.from_iterable(_pool(os.getpid()).map(_hash_each, shares)))


def device_blocks(tensor: torch.Tensor) -> list[int]:
    """Compute a multilinear hash of 32-bit words on their device. Integer sums are the same on every device.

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
def _cores(pid: int) -> int:
    """Once for each process: reading the cgroups would take longer than hashing a tensor."""
    return usable_cores()


@cache
def _pool(pid: int) -> ThreadPoolExecutor:
    """One for each process: a fork has none of its parent's threads."""
    return ThreadPoolExecutor(_cores(pid), thread_name_prefix="hash")


@cache
def _keys(device: torch.device) -> torch.Tensor:
    drawn = bytearray(hashlib.shake_128(b"elastic_train").digest(2 * BLOCK_BYTES))
    return (torch.frombuffer(drawn, dtype=torch.int64) | 1).to(device)
