"""The tensors of a model that replicas keep equal: its parameters, and its persistent buffers.

A persistent buffer, such as the bias that balances experts, changes in training and decides the model's output. Other
buffers are left out: each rank computes its RoPE cache, and every optimizer step zeroes the experts' token counts.

Frozen parameters never change, so only the other tensors are averaged and have an outer state (``frozen``).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

import torch
import xxhash
from torch import nn

from elastic_train.tensors.shards import local

CARRIED = "carried/"
"""Begins the keys in ``optimizer.state`` of the numbers that a user's optimizer keeps elsewhere during a step."""

MODULE = "module."
"""Begins the names of the tensors of a model that is not torchtitan's."""

NamedTensors = list[tuple[str, torch.Tensor]]
TensorLayout = tuple[tuple[str, tuple[int, ...], str], ...]
"""Names, local shapes and types, in order: the same on the same rank of every replica."""


class OtherState(Protocol):
    """What a script keeps beside its model and moments. Replicas may differ in it, and a joiner gets its donor's."""

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return its live tensors by name. Names and shapes may change with each step."""

    def sharded_tensors(self) -> dict[str, torch.Tensor]:
        """Return all that a load may fill and that the ranks share out. A checkpoint does not say how."""

    def export(self) -> dict[str, torch.Tensor]:
        """Return host copies of this rank's parts of those."""

    def load(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Load the result of ``tensors`` or ``export``.

        Raises:
            StateMismatch: it is of another script.
        """


def canonical_fqn(name: str) -> str:
    """Return a tensor's name without the part that torch's activation checkpointing adds to it."""
    return ".".join(part for part in name.split(".") if part != "_checkpoint_wrapped_module")


def persistent_buffers(module: nn.Module, *, recurse: bool = True) -> NamedTensors:
    """Return the buffers that ``state_dict`` has. That method is avoided because its hooks may run collectives.

    Raises:
        ValueError: one holds no floating-point numbers, so it has no mean.
    """
    buffers: NamedTensors = []
    for name, buffer in module.named_buffers(recurse=recurse):
        owner, _, own_name = name.rpartition(".")
        if own_name in module.get_submodule(owner)._non_persistent_buffers_set:
            continue
        if not buffer.is_floating_point():
            raise ValueError(
                f"the model's buffer {name} is {buffer.dtype}, which replicas cannot average: "
                "give it a floating-point type, or register it with persistent=False"
            )
        buffers.append((name, buffer))
    return buffers


def synced_tensors(module: nn.Module) -> NamedTensors:
    """Return the parameters, then the persistent buffers. A tied tensor comes once, under its first name."""
    return [*module.named_parameters(), *persistent_buffers(module)]


def trained_tensors(module: nn.Module) -> NamedTensors:
    """Return those of ``synced_tensors`` that training changes: all but the frozen parameters."""
    return [*(each for each in module.named_parameters() if each[1].requires_grad), *persistent_buffers(module)]


def frozen_parameters(module: nn.Module) -> NamedTensors:
    return [(name, parameter) for name, parameter in module.named_parameters() if not parameter.requires_grad]


def layout_of(module: nn.Module) -> TensorLayout:
    return tuple(
        (name, tuple(local(tensor.detach()).shape), str(tensor.dtype)) for name, tensor in trained_tensors(module)
    )


def layout_digest(layouts: Iterable[TensorLayout]) -> int:
    """Return a signed 64-bit hash of the layouts of a rank's fragments."""
    return int.from_bytes(xxhash.xxh3_64(repr(list(layouts)).encode()).digest(), "big", signed=True)
