"""The tensors of a script's model that the replicas keep equal, in a module of their own.

Engines and checkpoints get that module, and never the script's. So they meet no wrapper, no hook, and no parameter that
FSDP has gathered. It has the script's own parameters, but copies of the buffers of floats: a forward pass changes
those, as a batch norm's, while a peer may be fetching the state of the last commit.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parallel import DistributedDataParallel

from elastic_train.config import ConfigError
from elastic_train.diloco.model_tensors import MODULE, canonical_fqn
from elastic_train.replica.script.buffers import NO_SLOT, OtherBuffers
from elastic_train.replica.script.norm_statistics import COUNT, NormStatistics, Place
from elastic_train.replica.wrapped.layers import layer_list
from elastic_train.tensors.samples import some_numbers
from elastic_train.tensors.shards import inner_tensors, local

_OUTSIDE = "outside"


class SharedModel(nn.Module):
    """Has the tensors under the names that they have in the unwrapped model, after ``MODULE``."""

    def __init__(
        self,
        model: nn.Module,
        outside: Sequence[torch.Tensor] = (),
        teachers: Iterable[torch.Tensor] = (),
        *,
        passes: int = 1,
        as_release_0_4: bool = False,
    ) -> None:
        """
        Args:
            outside: parameters that the script trains beside the model.
            teachers: frozen parameters that the script's state carries, and that are therefore left out.
            passes: of one slot in a step.
            as_release_0_4: whether all shared buffers take the mean, and those that are not persistent are left alone.
        """
        super().__init__()
        self._original = [_unwrapped(model)]
        """In a list, so that it is no child."""
        self._places: dict[str, Place] = {}
        self._copies: dict[str, torch.Tensor] = {}
        self._frozen_numbers: dict[str, bytes] = {}
        self._teachers = dict.fromkeys(teachers)
        self._twins: dict[nn.Module, nn.Module] = {}
        self.extra_states: dict[str, nn.Module] = {}
        """The modules with ``get_extra_state``."""
        self.add_module(MODULE.rstrip("."), self._twin_of(self._original[0], ""))
        if outside:
            self.add_module(_OUTSIDE, holder := nn.Module())
            for number, parameter in enumerate(outside):
                holder._parameters[str(number)] = _checked(parameter, f"{number} outside the model")
        self._frozen = [(name, parameter) for name, parameter in self.named_parameters() if not parameter.requires_grad]
        self._first_buffers = self._persistent_buffers()

        places, copies = self._places, self._copies
        means = [name for name in copies if as_release_0_4 or _has_mean(places[name])]
        norms = {places[name].module for name in means if isinstance(places[name].module, _NormBase)}
        counts = {name: at for name, at in places.items() if at.module in norms and at.key == COUNT and _is_plain(at)}
        counts = {name: at for name, at in counts.items() if at.live is not None and name not in copies}
        self.statistics = NormStatistics([places[name] for name in means], [copies[n] for n in means], counts, passes)
        taken = {*means, *counts}
        rest = {name: at for name, at in places.items() if name not in taken}
        rest = {name: at for name, at in rest.items() if _is_persistent(at) or not as_release_0_4}
        self.other_buffers = OtherBuffers({n: at for n, at in rest.items() if _is_plain(at)}, copies, self.device)
        self._constants = {name: (at.live, _version(at)) for name, at in rest.items() if not _is_plain(at)}
        """Buffers that are sparse, quantized or sharded."""

    @property
    def device(self) -> torch.device:
        return local(next(self.parameters()).detach()).device

    @property
    def layers(self) -> dict[int, nn.Module]:
        """What ``diloco.fragments`` divides."""
        return dict(enumerate(self._twins[layer] for layer in layer_list(self._original[0]).children()))

    @property
    def leading_buffers(self) -> OtherBuffers | None:
        """As ``hooks.HasLeadingBuffers``. A pass in a model without any costs nothing for them."""
        return self.other_buffers or None

    def write_buffers(self) -> None:
        """Give the script's model the buffers of the last step. What it then does to them will be undone."""
        self.statistics.write()
        self.other_buffers.begin_passes(NO_SLOT)

    def live_buffers(self) -> dict[str, torch.Tensor]:
        return {name: live for name, place in self._places.items() if (live := place.live) is not None}

    def forget_frozen(self) -> None:
        self._frozen_numbers = {}

    def check_constants(self) -> None:
        """Raise ConfigError if the script has changed what no replica gets, since the last call.

        Of a frozen parameter only some values are compared.
        """
        if added := sorted(self._persistent_buffers() - self._first_buffers):
            raise ConfigError(
                f"the script has registered the buffer {added[0]} in its loop, which a restarted replica would lack: "
                "register it before the loop, as None if it has no value yet"
            )
        for name, (tensor, version) in self._constants.items():
            if self._places[name].live is not tensor or _version(self._places[name]) != version:
                raise ConfigError(
                    f"the script changes the buffer {name}, which is sparse, quantized or sharded, so that the "
                    "replicas cannot keep it equal: make it a plain tensor"
                )
        before, self._frozen_numbers = self._frozen_numbers, {name: some_numbers([each]) for name, each in self._frozen}
        if changed := [name for name, value in before.items() if value != self._frozen_numbers[name]]:
            raise ConfigError(
                f"the script changes parameters that need no gradient, such as {changed[0].removeprefix(MODULE)}, "
                "which a restarted replica would not get: pass their module, like an EMA teacher, in join's state too, "
                "and change it under `if run.step(loss):`"
            )

    def look_at_teachers(self) -> bytes:
        return some_numbers(self._teachers)

    def _persistent_buffers(self) -> set[str]:
        modules = self._original[0].named_modules()
        return {
            f"{path}.{key}".lstrip(".") for path, m in modules for key in m._buffers if _is_persistent(Place(m, key))
        }

    def _twin_of(self, module: nn.Module, path: str) -> nn.Module:
        if module in self._twins:
            return self._twins[module]
        if (inner := _unwrapped(module)) is not module:
            return self._twins.setdefault(module, self._twin_of(inner, path))
        twin = self._twins[module] = nn.Module()
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            if parameter in self._teachers:
                continue
            # Only the parts of a quantized weight can be hashed, sent and stored.
            parts = {} if parameter.requires_grad else inner_tensors(parameter)
            for part, each in parts.items():
                twin._parameters[f"{name}_{part}"] = nn.Parameter(_checked(each, path + name), requires_grad=False)
            if not parts:
                twin._parameters[name] = _checked(parameter, path + name)
        for name, buffer in module._buffers.items():
            place = self._places[path + name] = Place(module, name)
            is_dense = buffer is not None and buffer.layout == torch.strided and not buffer.is_meta
            if buffer is not None and is_dense and _is_persistent(place) and _is_finite(buffer):
                copy = buffer.detach().clone(memory_format=torch.contiguous_format)
                twin._buffers[name] = self._copies[path + name] = copy
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            self.extra_states[path] = module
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


def _checked(parameter: Any, name: str) -> Any:
    if parameter.is_complex():
        raise ConfigError(f"the parameter {name} is complex: keep it as torch.view_as_real shows it")
    if not parameter.requires_grad and inner_tensors(local(parameter)):
        raise ConfigError(f"the parameter {name} is quantized and sharded: leave it out of FSDP, by ignored_params")
    # Peers read the memory of a frozen one as it is, which channels_last has in another order.
    if not (parameter.requires_grad or parameter.is_contiguous()):
        parameter.data = parameter.data.contiguous()
    return parameter


def _is_finite(buffer: torch.Tensor) -> bool:
    """Floats of 8 bits lack the arithmetic that the engines need."""
    return buffer.is_floating_point() and buffer.itemsize > 1 and bool(local(buffer).isfinite().all())


def _is_persistent(place: Place) -> bool:
    return place.key not in place.module._non_persistent_buffers_set


def _has_mean(place: Place) -> bool:
    return isinstance(place.module, _NormBase) and place.key in ("running_mean", "running_var") and _is_plain(place)


def _is_plain(place: Place) -> bool:
    live = place.live
    if live is None:
        return True
    return live.layout == torch.strided and not (live.is_quantized or live.is_meta or isinstance(live, DTensor))


def _version(place: Place) -> int:
    return 0 if place.live is None or place.live.is_inference() else place.live._version
