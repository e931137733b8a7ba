"""A script's optimizers: their moments by name, and the settings that its schedule changes."""

from __future__ import annotations

import gc
import math
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from numbers import Real
from typing import Any, NoReturn, cast
from unittest.mock import patch

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from elastic_train.config import ConfigError
from elastic_train.replica.own_code.optimizer_numbers import carry_numbers, release_numbers
from elastic_train.tensors.shards import local

_SCHEDULED = ("lr", "momentum", "weight_decay", "betas")
"""What a schedule may change in an optimizer that is not of torch. Its other numbers may be its state."""
_HALF = 32
_MayZero = Callable[[Iterable[torch.Tensor]], bool]


class ScriptOptimizers:
    """What the engines and checkpoints need of torchtitan's container of optimizers."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], model: nn.Module) -> None:
        """
        Raises:
            ConfigError: one needs a closure.
        """
        self._optimizers = optimizers
        self._names = {parameter: name for name, parameter in model.named_parameters()}
        self._is_stepping = False
        self.clipping_mistake = ""
        """If the script clips gradients by itself: what to do instead, unless a batch is a whole step."""
        for optimizer in optimizers:
            if isinstance(optimizer, torch.optim.LBFGS):
                raise ConfigError(
                    "LBFGS computes the loss several times in a step, which run.step cannot do: use another optimizer"
                )
        self._scheduled = [
            (number, key)
            for number, (optimizer, group) in enumerate((each, g) for each in optimizers for g in each.param_groups)
            for key, value in group.items()
            if key != "params" and _is_numeric(value) and (_is_of_torch(optimizer) or key in _SCHEDULED)
        ]
        """The groups' numbers and keys of the ``settings``."""
        self._first_groups = [_plain_settings(group) for group in self._groups]
        self._own_numbers = self._unscheduled()

    @property
    def _groups(self) -> list[dict[str, Any]]:
        """An optimizer's ``load_state_dict`` replaces them."""
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def __iter__(self) -> Iterator[torch.optim.Optimizer]:
        return iter(self._optimizers)

    def step(self) -> None:
        if changed := [
            key for (key, now), (_, then) in zip(self._unscheduled(), self._own_numbers, strict=False) if now != then
        ]:
            raise ConfigError(
                f"the script changes the setting {changed[0]!r} of an optimizer that is not of torch, where the run "
                f"cannot tell it from that optimizer's state: change only {', '.join(_SCHEDULED)}"
            )
        self._is_stepping = True
        try:
            for optimizer in self._optimizers:
                optimizer.step()
        finally:
            self._is_stepping = False
        self._own_numbers = self._unscheduled()

    @contextmanager
    def reserved(self, model: nn.Module, may_zero: _MayZero) -> Iterator[None]:
        """Keep the script from stepping, and from dropping or scaling gradients that the step still needs."""

        def check_step(*_: object) -> None:
            if not self._is_stepping:
                raise ConfigError("the script calls optimizer.step(): remove that, as run.step(loss) does it")

        with ExitStack() as undo:
            for optimizer in self._optimizers:
                undo.enter_context(optimizer.register_step_pre_hook(check_step))
            for owner in (*self._optimizers, *model.modules()):
                stand_ins: dict[str, Any] = {"zero_grad": _ZeroGrad(owner, may_zero)}
                # Each pass must average over the ranks, as any may be the last that this replica has in the step.
                stand_ins |= {"set_requires_gradient_sync": _do_nothing} if isinstance(owner, FSDPModule) else {}
                for name, stand_in in stand_ins.items():
                    vars(owner)[name] = stand_in
                    undo.callback(vars(owner).pop, name)
                if isinstance(owner, DistributedDataParallel):
                    undo.enter_context(_without_no_sync(owner))
            undo.enter_context(patch.object(torch.GradScaler, "scale", _unscaled))
            # clip_grad_norm_ calls the first, under whatever name the script has imported it.
            for module, name, remedy in (
                (nn.utils.clip_grad, "_clip_grads_with_norm_", "pass its norm as join(..., clip=NORM)"),
                (nn.utils, "clip_grads_with_norm_", "pass its norm as join(..., clip=NORM)"),
                (nn.utils, "clip_grad_value_", "call it in a hook of optimizer.register_step_pre_hook"),
            ):
                undo.enter_context(patch.object(module, name, self._noticed(getattr(module, name), remedy)))
            yield

    def _noticed(self, clip: Callable[..., None], remedy: str) -> Callable[..., None]:
        def notice(parameters: torch.Tensor | Iterable[torch.Tensor], *limits: Any, **options: Any) -> None:
            parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
            # An infinite limit only measures the norm.
            is_limited = next(iter(limits), options.get("clip_value")) != math.inf
            if is_limited and not self._is_stepping and any(parameter in self._names for parameter in parameters):
                self.clipping_mistake = (
                    "the script clips the gradients of one batch, and a step is the mean of several: remove its "
                    f"clip_grad_norm_ or clip_grad_value_ from the loop, and {remedy}"
                )
            clip(parameters, *limits, **options)

        return notice

    # -- the moments

    def carry_numbers(self) -> None:
        """Make tensors of the numbers that an optimizer changes. Those of torch have none."""
        for optimizer in self._optimizers:
            if not _is_of_torch(optimizer):
                carry_numbers(optimizer, scheduled=_SCHEDULED)

    def release_numbers(self) -> None:
        for optimizer in self._optimizers:
            release_numbers(optimizer)

    def make_contiguous(self, parameter: torch.Tensor) -> None:
        """Lay a parameter out anew, with its moments: a fused optimizer needs them alike."""
        if not parameter.is_contiguous():
            moments = (value for each in self._optimizers for value in each.state.get(parameter, {}).values())
            for tensor in (parameter, *(value for value in moments if isinstance(value, torch.Tensor))):
                tensor.data = tensor.data.contiguous()

    def check_moments(self) -> None:
        """Raise ConfigError if a step has left a state that a peer cannot get."""
        for optimizer, parameter, key, value in self._entries():
            if not isinstance(parameter, torch.Tensor) or not (value is None or isinstance(value, torch.Tensor)):
                _refuse(optimizer, key, f"a {type(value).__name__}")
            is_sharded = isinstance(parameter, DTensor) and value is not None and value.dim() > 0
            if is_sharded and local(cast(torch.Tensor, value)).shape != local(parameter).shape:
                _refuse(optimizer, key, "not sharded as its parameter is")

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the live moments under their keys in a checkpoint."""
        return {
            f"state.{self._names[parameter]}.{key}": value
            for _, parameter, key, value in self._entries()
            if isinstance(value, torch.Tensor)
        }

    def allocate(self, stored: Mapping[str, torch.Tensor]) -> None:
        """Make room for the moments of a checkpoint, of which ``stored`` has the keys, shapes and types."""
        places = {
            f"state.{self._names[parameter]}": (optimizer, group, parameter)
            for optimizer in self._optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
        }
        for name, like in stored.items():
            owner, _, key = name.rpartition(".")
            if owner in places:
                optimizer, group, parameter = places[owner]
                own = optimizer.state[parameter].get(key)
                if isinstance(own, torch.Tensor) and (own.shape, own.dtype) == (like.shape, like.dtype):
                    continue
                is_on_host = like.dim() == 0 and not (group.get("fused") or group.get("capturable"))
                optimizer.state[parameter][key] = (
                    torch.zeros_like(parameter, dtype=like.dtype)
                    if like.shape == parameter.shape
                    else torch.zeros_like(like, device="cpu" if is_on_host else parameter.device)
                )

    def _entries(self) -> Iterator[tuple[torch.optim.Optimizer, Any, Any, Any]]:
        for optimizer in self._optimizers:
            for parameter, state in optimizer.state.items():
                entries = state.items() if isinstance(state, dict) else [(parameter, state)]
                yield from ((optimizer, parameter, key, value) for key, value in entries)

    # -- the settings

    @property
    def has_schedule(self) -> bool:
        """Whether one of torch's schedules was made for them."""
        return any("initial_lr" in group for group in self._groups)

    def settings(self) -> list[float]:
        """Return the learning rates, and what else a schedule may change."""
        groups = self._groups
        return [float(number) for at, key in self._scheduled for number in _numbers_of(groups[at][key])]

    def load_settings(self, settings: Sequence[float]) -> None:
        if list(settings) != self.settings():
            self._load(self._scheduled, settings)

    def load_settings_of_release_0_4(self, settings: Sequence[float]) -> None:
        groups = enumerate(self._groups)
        self._load([(at, key) for at, group in groups for key in _SCHEDULED if group.get(key) is not None], settings)

    def export_groups(self) -> list[dict[str, Any]]:
        """Return the rates, and each other setting that has changed. A resume may change the rest."""
        return [
            {
                key: value
                for key, value in _plain_settings(group).items()
                if key in _SCHEDULED or value != first.get(key)
            }
            for group, first in zip(self._groups, self._first_groups, strict=False)
        ]

    def load_groups(self, groups: Sequence[Mapping[str, Any]]) -> None:
        for group, stored in zip(self._groups, groups, strict=True):
            for key, value in stored.items():
                if _is_numeric(group.get(key)) and _is_numeric(value):
                    _set(group, key, _numbers_of(value))
                else:
                    group[key] = value
        self._own_numbers = self._unscheduled()

    def _load(self, places: Iterable[tuple[int, str]], settings: Sequence[float]) -> None:
        groups, values = self._groups, iter(settings)
        for at, key in places:
            _set(groups[at], key, [next(values) for _ in _numbers_of(groups[at][key])])

    def _unscheduled(self) -> list[tuple[str, Any]]:
        """Return the numbers that only a step may change."""
        groups = (group for each in self._optimizers if not _is_of_torch(each) for group in each.param_groups)
        entries = (entry for group in groups for entry in group.items())
        return [(key, value) for key, value in entries if type(value) in (int, float) and key not in _SCHEDULED]


class _ZeroGrad:
    """Stands for ``zero_grad``, and passes on only the calls that do no harm."""

    def __init__(self, owner: Any, may_zero: _MayZero) -> None:
        # accelerate looks at its signature.
        self._owner, self.__wrapped__, self._may_zero = owner, owner.zero_grad, may_zero

    def __call__(self, *arguments: Any, **options: Any) -> None:
        owner = self._owner
        groups = [{"params": owner.parameters()}] if isinstance(owner, nn.Module) else owner.param_groups
        if self._may_zero(parameter for group in groups for parameter in group["params"]):
            self.__wrapped__(*arguments, **options)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the model, or one that is saved whole, gets torch's own."""
        return partial, (type(self._owner).zero_grad, self._owner)


def parameters_outside(model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], ranks: int) -> list[torch.Tensor]:
    """Return those that the optimizers train beside the model, such as a temperature.

    Raises:
        ConfigError: the replicas could not keep them equal.
    """
    inside = set(model.parameters())
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    trained = dict.fromkeys(parameter for group in groups for parameter in group["params"])
    if not (outside := dict.fromkeys(parameter for parameter in trained if parameter not in inside)):
        return []
    if len(outside) == len(trained) and any(parameter.requires_grad for parameter in inside):
        raise ConfigError("the optimizer has none of the model's parameters: make it from the model that join gets")
    # Nothing leads from a parameter to its module.
    modules = (each for each in gc.get_objects() if issubclass(type(each), nn.Module) and "_buffers" in vars(each))
    owners = (each for each in modules if not outside.keys().isdisjoint(each.parameters()))
    has_buffers = any(not inside.intersection(each.parameters()) and list(each.buffers()) for each in owners)
    if has_buffers or ranks > 1 or any(isinstance(parameter, DTensor) for parameter in inside):
        raise ConfigError(
            f"the optimizer has {len(outside)} parameters that the model lacks, so no replica would share them: "
            "pass join all modules in one nn.ModuleList, and make the optimizer after FSDP has sharded the model"
        )
    return list(outside)


def averages_each_pass(module: DistributedDataParallel) -> bool:
    """On one rank DDP would only copy all gradients twice. With a static graph it cannot leave that out."""
    return bool(module.process_group.size() > 1 or module.static_graph)


def as_tallies(settings: Sequence[float]) -> list[int]:
    """Return the bits of each number in two halves, so that a sum of many is exact even in float64."""
    return list(struct.unpack(f">{2 * len(settings)}I", struct.pack(f">{len(settings)}d", *settings)))


def mean_settings(tallies: Sequence[int], count: int) -> list[float]:
    """Invert a sum of so many ``as_tallies``. That is exact if they were equal, and else lies between them."""
    all_bits = [((high << _HALF) + low) // count for high, low in zip(tallies[::2], tallies[1::2], strict=True)]
    return list(struct.unpack(f"{len(all_bits)}d", struct.pack(f"{len(all_bits)}Q", *all_bits)))


@contextmanager
def _without_no_sync(module: DistributedDataParallel) -> Iterator[None]:
    """Overrule ``no_sync``, and a script that sets its flag."""
    averages, before = averages_each_pass(module), module.require_backward_grad_sync

    def overrule(*_: object) -> None:
        module.require_backward_grad_sync = averages

    try:
        with module.register_forward_pre_hook(overrule):
            yield
    finally:
        module.require_backward_grad_sync = module.require_forward_param_sync = before


def _is_of_torch(optimizer: torch.optim.Optimizer) -> bool:
    return f"{type(optimizer).__module__}.".startswith("torch.optim.")


def _numbers_of(setting: Any) -> Sequence[Any]:
    return setting if isinstance(setting, tuple | list) else [setting]


def _is_numeric(setting: Any) -> bool:
    def is_number(value: Any) -> bool:
        is_tensor = isinstance(value, torch.Tensor) and not value.requires_grad
        return value.numel() == 1 if is_tensor else isinstance(value, Real)

    return bool(_numbers_of(setting)) and all(map(is_number, _numbers_of(setting)))


def _plain_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    def plain(value: Any) -> Any:
        if isinstance(value, tuple | list):
            return tuple(map(plain, value))
        return value if isinstance(value, int | str) else float(value)

    kept = {key: value for key, value in group.items() if isinstance(value, str) or _is_numeric(value)}
    return {key: plain(value) for key, value in kept.items() if key != "params"}


def _set(group: dict[str, Any], key: str, values: Sequence[float]) -> None:
    """Give a setting these values, and keep its types."""

    def replaced(number: Any, value: float) -> Any:
        if isinstance(number, torch.Tensor):
            return number.fill_(value)
        return type(number)(value) if isinstance(number, int) and float(value).is_integer() else value

    new = [replaced(number, value) for number, value in zip(_numbers_of(group[key]), values, strict=True)]
    if isinstance(group[key], list):
        group[key][:] = new
    else:
        group[key] = tuple(new) if isinstance(group[key], tuple) else new[0]


def _do_nothing(*_: object, **__: object) -> None:
    """Stands for a method that would leave gradients on one rank."""


def _unscaled(scaler: torch.GradScaler, loss: Any) -> Any:
    """Stands for ``GradScaler.scale``."""
    if scaler.is_enabled():
        raise ConfigError("the script uses a GradScaler, whose factor would enter the step: use bfloat16, without it")
    return loss


def _refuse(optimizer: torch.optim.Optimizer, key: object, problem: str) -> NoReturn:
    raise ConfigError(
        f"the state {key!r} of {type(optimizer).__name__} is {problem}, so a restarted replica cannot get it: use an "
        "optimizer that keeps tensors and numbers for each parameter"
    )
