"""The tensors of a script's model that the replicas keep equal, in a module of their own.

Engines and checkpoints get that module, and never the script's. So they meet no wrapper, no hook, and no parameter that
FSDP has gathered. It has the script's own parameters, but copies of the buffers: a forward pass changes those, as a
batch norm's, while a peer may be fetching the state of the last commit.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from elastic_train.config import ConfigError
from elastic_train.diloco.model_tensors import MODULE, canonical_fqn
from elastic_train.replica.wrapped.layers import layer_list
from elastic_train.tensors.hashes import hash_tensors
from elastic_train.tensors.shards import local

_TALLY_UNIT = 2.0**-32
"""Of a buffer's change in an integer. The sum over all passes of a step may then reach two billion."""
_SAMPLED = 256


class SharedModel(nn.Module):
    """Has the tensors under the names that they have in the unwrapped model, after ``MODULE``."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._original = [_unwrapped(model)]
        """In a list, so that it is no child."""
        self._places: list[tuple[nn.Module, str]] = []
        self._copies: list[torch.Tensor] = []
        self.own_buffers: dict[str, tuple[nn.Module, str]] = {}
        """The places of the persistent buffers that have no mean, such as a count of batches or a mask of -inf."""
        self.after_step: torch.Tensor | None = None
        """With averaged gradients: the buffers as the script has left them after the last step, from which the next
        step's passes begin. What it has done to them thus becomes part of the passes' changes."""
        self._frozen_hash: int | None = None
        self._twins: dict[nn.Module, nn.Module] = {}
        self.add_module(MODULE.rstrip("."), self._twin_of(self._original[0], ""))
        self._frozen = [(name, parameter) for name, parameter in self.named_parameters() if not parameter.requires_grad]

    @property
    def device(self) -> torch.device:
        return local(next(self.parameters()).detach()).device

    @property
    def layers(self) -> dict[int, nn.Module]:
        """What ``diloco.fragments`` divides."""
        return dict(enumerate(self._twins[layer] for layer in layer_list(self._original[0]).children()))

    @torch.no_grad()
    def write_buffers(self) -> None:
        """Give the script's model the shared buffers."""
        if self.after_step is not None:
            _fill(self._live_buffers(), self.after_step)
        elif self._copies:
            torch._foreach_copy_(self._live_buffers(), self._copies)

    @torch.no_grad()
    def read_buffers(self) -> None:
        """Take the buffers as the script has left them."""
        self.after_step = None
        if self._copies:
            torch._foreach_copy_(self._copies, self._live_buffers())

    @torch.no_grad()
    def keep_buffers(self) -> None:
        """Make them ``after_step``."""
        if self._copies:
            self.after_step = _flat(self._live_buffers())

    @torch.no_grad()
    def buffer_changes(self) -> torch.Tensor | None:
        """Return how far a pass has moved the buffers, as integers; None if there are none."""
        if not self._copies:
            return None
        change = _flat(self._live_buffers()) - _flat(self._copies)
        return change.nan_to_num_(0.0, 0.0, 0.0).div_(_TALLY_UNIT).round_().long()

    @torch.no_grad()
    def move_buffers(self, changes: torch.Tensor, passes: int) -> None:
        """Move the buffers by the mean of so many ``buffer_changes``."""
        if self._copies:
            moved = _flat(self._copies).add_(changes.to(self._copies[0].device).double() / passes, alpha=_TALLY_UNIT)
            _fill(self._copies, moved)
            self.after_step = None

    def forget_frozen(self) -> None:
        self._frozen_hash = None

    def check_frozen(self) -> None:
        """Raise ConfigError if the first values of a frozen parameter have changed since the last call."""
        before = self._frozen_hash
        self._frozen_hash = hash_tensors({name: local(p.detach()).reshape(-1)[:_SAMPLED] for name, p in self._frozen})
        if before not in (None, self._frozen_hash):
            raise ConfigError(
                "the script changes parameters that need no gradient, which a restarted replica would not get: keep "
                "such a module, like an EMA teacher, out of the model, and pass it in join's state"
            )

    def _live_buffers(self) -> list[torch.Tensor]:
        """A pass may have replaced one."""
        return [local(getattr(module, name)) for module, name in self._places]

    def _twin_of(self, module: nn.Module, path: str) -> nn.Module:
        if module in self._twins:
            return self._twins[module]
        if (inner := _unwrapped(module)) is not module:
            return self._twins.setdefault(module, self._twin_of(inner, path))
        twin = self._twins[module] = nn.Module()
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            if parameter.is_complex():
                raise ConfigError(f"the parameter {path}{name} is complex: keep it as torch.view_as_real shows it")
            # The engines exchange flat memory, which channels_last would put in another order.
            if not parameter.is_contiguous():
                parameter.data = parameter.data.contiguous()
            twin._parameters[name] = parameter
        for name, buffer in module.named_buffers(recurse=False):
            if name in module._non_persistent_buffers_set:
                continue
            if buffer.is_floating_point() and bool(local(buffer).isfinite().all()):
                twin._buffers[name] = copy = buffer.detach().clone(memory_format=torch.contiguous_format)
                self._places.append((module, name))
                self._copies.append(local(copy))
            else:
                self.own_buffers[path + name] = (module, name)
        for name, child in module._modules.items():
            if child is not None:
                twin._modules[name] = self._twin_of(child, f"{path}{name}.")
        return twin


def _unwrapped(module: Any) -> nn.Module:
    """Return what DDP, ``torch.compile`` or activation checkpointing wraps."""
    if isinstance(module, DistributedDataParallel):
        return _unwrapped(module.module)
    wrapped = (child for name, child in module.named_children() if name == "_orig_mod" or not canonical_fqn(name))
    return next(map(_unwrapped, wrapped), module)


def _fill(tensors: list[torch.Tensor], flat: torch.Tensor) -> None:
    parts = flat.split_with_sizes([tensor.numel() for tensor in tensors])
    torch._foreach_copy_(tensors, [part.view_as(tensor) for part, tensor in zip(parts, tensors, strict=True)])


def _flat(tensors: list[torch.Tensor]) -> torch.Tensor:
    return torch.cat([tensor.reshape(-1) for tensor in tensors]).double()
