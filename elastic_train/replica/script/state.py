"""What a script keeps beside its model and its optimizers' moments, as named tensors.

Peers and checkpoints carry tensors and nothing else. So the rest of the objects' ``state_dict`` becomes JSON, whose
bytes are one more tensor. Reading that calls nothing that it names, as unpickling would.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch.distributed.tensor import DTensor

from elastic_train.config import ConfigError
from elastic_train.tensors.shards import StateMismatch, local

_JSON = "json"
_LEAST_JSON_BYTES = 1 << 10
_MAPPINGS: Mapping[str, type] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_SEQUENCES: Mapping[str, type] = {"list": list, "tuple": tuple, "set": set, "bytes": bytes}


class ScriptState:
    """Implements ``model_tensors.OtherState``."""

    def __init__(self, objects: Mapping[str, Any], device: torch.device) -> None:
        """``objects`` are by their names in messages. Each is a dict, or has the two methods of a ``state_dict``.

        A tensor that was on an accelerator is loaded onto ``device``.

        Raises:
            ConfigError: one is or has something that cannot be carried.
        """
        for name, value in objects.items():
            if not (isinstance(value, dict) or (hasattr(value, "state_dict") and hasattr(value, "load_state_dict"))):
                raise ConfigError(
                    f"{name} is a {type(value).__name__}, which a restarted replica cannot get: pass an object with "
                    "state_dict and load_state_dict, or keep the value in a dict"
                )
        self._objects = objects
        self._device = device
        self.tensors()

    def tensors(self) -> dict[str, torch.Tensor]:
        tensors: dict[str, torch.Tensor] = {}
        content = {name: _encode(_state_of(value), name, tensors) for name, value in self._objects.items()}
        text = json.dumps(content).encode()
        # A snapshot reuses its memory as long as the sizes stay.
        padded = text.ljust(max(_LEAST_JSON_BYTES, 1 << len(text).bit_length()))
        return {_JSON: torch.frombuffer(bytearray(padded), dtype=torch.uint8), **tensors}

    def find_problem(self) -> str:
        """Return why a part of the state cannot be carried any more; empty if all can. Call it after each step."""
        return ""

    def plain_values(self) -> bytes:
        """Return all but the tensors, to compare it."""
        return self.tensors()[_JSON].numpy().tobytes()

    def export(self) -> dict[str, torch.Tensor]:
        # As bytes, because a snapshot with an infinite number counts as damaged.
        return {name: _flat_copy(local(tensor)).view(torch.uint8) for name, tensor in self.tensors().items()}

    def load(self, tensors: Mapping[str, torch.Tensor]) -> None:
        content, present = json.loads(tensors[_JSON].numpy().tobytes()), self.tensors()
        if differing := sorted(content.keys() ^ self._objects.keys()):
            raise StateMismatch(f"only one of this script and the run so far has {' and '.join(differing)}")

        def tensor_at(path: str, dtype: str, shape: list[int], is_cpu: bool) -> torch.Tensor:
            stored, own = tensors[path], present.get(path)
            if isinstance(stored, DTensor):
                return stored
            values = _flat_copy(stored).view(getattr(torch, dtype)).view(shape)
            if not isinstance(own, DTensor):
                return values.to("cpu" if is_cpu else self._device)
            sharded = torch.empty_like(own.detach())
            local(sharded).copy_(values)
            return sharded

        for name, value in self._objects.items():
            state = _decode(content[name], tensor_at)
            if isinstance(value, dict):
                value.clear()
                value.update(state)
            else:
                value.load_state_dict(state)


def _flat_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Unlike a clone, it has the stride 1 even with less than two elements, as a view of another type needs."""
    return torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu").copy_(tensor.reshape(-1))


def _state_of(value: Any) -> Any:
    return dict(value) if isinstance(value, dict) else value.state_dict()


def _encode(value: Any, path: str, tensors: dict[str, torch.Tensor]) -> Any:
    """Return a value as JSON, where a list is a kind and its arguments. Add its tensors to ``tensors``."""
    is_numpy = isinstance(value, np.ndarray | np.generic)
    if is_numpy and not value.shape and not value.dtype.hasobject:
        return _encode(value.item(), path, tensors)
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, torch.Tensor) or (is_numpy and value.dtype.kind in "biufc"):
        tensor = tensors[path] = torch.from_numpy(value.copy()) if is_numpy else value.detach()
        dtype = str(tensor.dtype).removeprefix("torch.")
        return ["array" if is_numpy else "tensor", path, dtype, list(local(tensor).shape), tensor.is_cpu]
    if type(value) in _MAPPINGS.values():
        pairs = [[_encode(key, path, {}), _encode(entry, f"{path}[{key!r}]", tensors)] for key, entry in value.items()]
        return [type(value).__name__, *pairs]
    if type(value) in _SEQUENCES.values():
        return [type(value).__name__, *(_encode(entry, f"{path}[{at}]", tensors) for at, entry in enumerate(value))]
    raise ConfigError(
        f"{path} is a {type(value).__name__}, which a restarted replica cannot get, as nothing is unpickled: keep only "
        "tensors, arrays, numbers and strings, in lists, tuples, sets or plain dicts"
    )


def _decode(value: Any, tensor_at: Callable[..., torch.Tensor]) -> Any:
    if not isinstance(value, list):
        return value
    kind, *arguments = value
    if kind in ("tensor", "array"):
        return tensor_at(*arguments) if kind == "tensor" else tensor_at(*arguments).numpy()
    if kind in _MAPPINGS:
        return _MAPPINGS[kind]({_decode(key, tensor_at): _decode(entry, tensor_at) for key, entry in arguments})
    return _SEQUENCES[kind](_decode(entry, tensor_at) for entry in arguments)
