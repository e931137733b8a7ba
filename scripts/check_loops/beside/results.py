"""Describes all that a script holds: for each path a type, a shape and the values."""

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

_MOST_VALUES = 50_000
"""A larger tensor is described by a hash, and so must be exact."""


def whole(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's values. If FSDP has sharded it, all ranks must call this."""
    tensor = tensor.detach()
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def describe(value: Any) -> dict[str, Any]:
    return {path: {"type": kind, "shape": shape, "values": values} for path, kind, shape, values in _entries(value, "")}


def save(path: Path, description: dict[str, Any]) -> None:
    path.write_text(json.dumps(description))


def _entries(value: Any, path: str) -> Iterator[tuple[str, str, list[int], list[Any]]]:
    if isinstance(value, torch.Tensor):
        flat = whole(value).flatten()
        values = flat.tolist() if len(flat) <= _MOST_VALUES else [hashlib.sha256(flat.numpy()).hexdigest()]
        yield path, str(value.dtype), list(value.shape), values
    elif isinstance(value, np.ndarray):
        yield path, f"numpy.{value.dtype}", list(value.shape), value.flatten().tolist()
    elif value is None or isinstance(value, bool | int | float | str):
        yield path, type(value).__name__, [], [value]
    elif isinstance(value, set):
        yield path, "set", [len(value)], sorted(value)
    elif isinstance(value, list | tuple):
        yield path, type(value).__name__, [], []
        for number, entry in enumerate(value):
            yield from _entries(entry, f"{path}[{number}]")
    elif (members := _members(value)) is not None:
        for name, entry in members.items():
            yield from _entries(entry, f"{path}.{name}".lstrip(".") if isinstance(name, str) else f"{path}[{name}]")
    else:
        yield path, type(value).__name__, [], []


def _members(value: Any) -> dict[Any, Any] | None:
    """Read modules and optimizers as their own code does: a ``state_dict`` could hide what they really hold."""
    if isinstance(value, dict):
        return value
    if isinstance(value, nn.Module):
        return {
            "parameters": dict(value.named_parameters(remove_duplicate=False)),
            "buffers": dict(value.named_buffers(remove_duplicate=False)),
            "frozen": {name for name, parameter in value.named_parameters() if not parameter.requires_grad},
            "is_training": value.training,
        }
    if isinstance(value, torch.optim.Optimizer):
        parameters = [parameter for group in value.param_groups for parameter in group["params"]]
        return {
            "state": {number: value.state.get(parameter, {}) for number, parameter in enumerate(parameters)},
            "groups": [_settings(group) for group in value.param_groups],
        }
    return value.state_dict() if hasattr(value, "state_dict") else None


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """To an optimizer, a momentum of 0 is one of 0.0."""
    return {key: float(value) if type(value) is int else value for key, value in group.items() if key != "params"}
