"""Exports and loads one rank's shards of a model and its optimizers.

Everything is local (``DTensor.to_local``). ``Module.state_dict`` is avoided because its hooks may run collectives.
Exports are clones on the host, so training may keep mutating its tensors.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

Tensors = dict[str, torch.Tensor]


class StateMismatch(ValueError):
    """A peer's state does not fit this rank: other names, shapes or types. Its config or sharding must differ."""


def local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part of ``tensor``: a view that shares its memory."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def inner_tensors(tensor: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the plain tensors that hold the values of a subclass, such as a quantized one of torchao; else none."""
    if not hasattr(tensor, "__tensor_flatten__") or isinstance(tensor, DTensor | AsyncCollectiveTensor):
        return {}
    parts = ((name, getattr(tensor, name)) for name in tensor.__tensor_flatten__()[0])
    return {f"{name}{at}": each for name, part in parts for at, each in (inner_tensors(part) or {"": part}).items()}


def reshard(part: torch.nn.Module) -> None:
    """Drop the parameters that a pass without gradients left gathered. The next pass would use these stale copies."""
    for module in part.modules():
        if isinstance(module, FSDPModule):
            module.reshard()


def host_copy(tensor: torch.Tensor) -> torch.Tensor:
    """A contiguous clone of this rank's part on the host."""
    return local(tensor.detach()).to("cpu", copy=True, memory_format=torch.contiguous_format)


@torch.no_grad()
def export_tensors(named_tensors: Iterable[tuple[str, torch.Tensor]]) -> Tensors:
    """Host clones of this rank's part of each tensor, by name."""
    return {name: host_copy(tensor) for name, tensor in named_tensors}


@torch.no_grad()
def load_tensors(named_tensors: Iterable[tuple[str, torch.Tensor]], source: Mapping[str, torch.Tensor]) -> None:
    """Copy ``source`` into this rank's part of each tensor.

    Raises:
        StateMismatch: names, shapes or types differ; nothing was copied.
    """
    targets = {name: local(tensor.detach()) for name, tensor in named_tensors}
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
def load_optimizer(optimizer: torch.optim.Optimizer, source: Sequence[dict[str, Any] | None]) -> None:
    """Load the result of a peer's :func:`export_optimizer`. A parameter whose entry is None keeps its state.

    State tensors of a parameter's shape become tensors of its kind (device, sharding); others, such as a step
    counter or Adafactor's sums of rows, are cloned as they are. Moments that the optimizer has already are overwritten
    in place.

    Raises:
        StateMismatch: the number of parameters or a shape differs; nothing was loaded.
    """
    parameters = [(group, parameter) for group in optimizer.param_groups for parameter in group["params"]]
    if len(parameters) != len(source):
        raise StateMismatch(f"the optimizer has {len(parameters)} parameters, the peer's {len(source)}")
    states: list[tuple[torch.Tensor, dict[str, Any]]] = []
    copies: list[tuple[torch.Tensor, torch.Tensor]] = []
    for (group, parameter), entries in zip(parameters, source, strict=True):
        if entries is None:
            continue
        counters_on_device = group.get("fused") or group.get("capturable")
        state: dict[str, Any] = {}
        shape = local(parameter.detach()).shape
        for key, value in entries.items():
            existing = optimizer.state.get(parameter, {}).get(key)
            if not isinstance(value, torch.Tensor):
                state[key] = value
            elif isinstance(existing, torch.Tensor) and _fits(local(existing), value):
                state[key] = existing
                copies.append((local(existing), value))
            elif value.dim() == 0 and shape != value.shape:
                state[key] = value.to(parameter.device if counters_on_device else "cpu", copy=True)
            elif value.shape == shape:
                state[key] = torch.empty_like(parameter, dtype=value.dtype)
                copies.append((local(state[key]), value))
            elif not (isinstance(parameter, DTensor) or isinstance(optimizer, torch.optim.Adam)):
                state[key] = value.to(parameter.device, copy=True)
            else:
                raise StateMismatch(f"optimizer state {key} has shape {tuple(value.shape)}, not {tuple(shape)}")
        states.append((parameter, state))
    for target, value in copies:
        target.copy_(value)
    for parameter, state in states:
        if state:
            own = optimizer.state.setdefault(parameter, {})
            own.clear()
            own.update(state)
        else:
            optimizer.state.pop(parameter, None)


def _fits(target: torch.Tensor, value: torch.Tensor) -> bool:
    return (target.shape, target.dtype) == (value.shape, value.dtype)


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
