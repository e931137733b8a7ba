"""Makes the numbers that a user's optimizer keeps outside of tensors part of its state.

Many count their steps in their groups, in an attribute, or as an ``int`` in a parameter's state. Checkpoints and peers
carry only the tensors of ``optimizer.state``. So between two steps these numbers are scalar tensors there, and during a
step they are back in their places. Each parameter has its own copy, because a joiner gets its parameters in pieces that
are of different steps, and steps each piece by itself.

Their keys are ``carried/<place>/<name>``. The place of a number that was a tensor ends in ``_tensor``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import wraps
from types import MethodType
from typing import Any

import torch

from elastic_train.diloco.model_tensors import CARRIED
from elastic_train.tensors.shards import local

IN_GROUP = f"{CARRIED}group/"

_RELEASE = "release_numbers"
_TYPES = {bool: torch.bool, int: torch.int64, float: torch.float64}


def carry_numbers(optimizer: torch.optim.Optimizer, scheduled: Collection[str] = ("lr",)) -> None:
    """Wrap the ``step`` of a new optimizer. Settings that no step changes are left out, so a resume may change them.

    Args:
        scheduled: the settings that a schedule changes between the steps.
    """
    step, left_out = optimizer.step, (*scheduled, "initial_lr")
    # A script may have left its last loop by an error.
    if hasattr(step, _RELEASE):
        return
    attributes = _Place("attribute", vars(optimizer), left_out)
    groups = [_Place("group", group, left_out) for group in optimizer.param_groups]

    def unpack(is_wanted: Callable[[torch.Tensor], bool]) -> list[_Place]:
        """Put the numbers of the groups with such a parameter in their places, and return those groups."""
        # A script may add a group, and `load_state_dict` replaces them.
        groups.extend(_Place("group", group, left_out) for group in optimizer.param_groups[len(groups) :])
        for place, values in zip(groups, optimizer.param_groups, strict=False):
            place.values = values
        stepped = [group for group in groups if any(map(is_wanted, group.values["params"]))]
        parameters = [parameter for group in stepped for parameter in group.values["params"]]
        newest = {id(p): _take_carried(optimizer, p) for p in parameters if is_wanted(p)}
        for place in (attributes, *stepped) if stepped else ():
            members = parameters if place is attributes else place.values["params"]
            place.load(next(newest[id(p)] for p in members if id(p) in newest))
        for parameter in parameters:
            carried = newest[id(parameter)] if id(parameter) in newest else _take_carried(optimizer, parameter)
            if own := _values_of("state", carried):
                optimizer.state[parameter].update(own)
        return stepped

    def pack(stepped: list[_Place]) -> None:
        for group in stepped:
            shared = attributes.changes() | group.changes()
            for parameter in group.values["params"]:
                state = optimizer.state.get(parameter, {})
                own = {name: state.pop(name) for name, value in [*state.items()] if type(value) in _TYPES}
                if carried := _as_tensors("state", own) | {key: value.clone() for key, value in shared.items()}:
                    optimizer.state[parameter].update(carried)

    # A schedule has marked the function, and warns if it is replaced.
    @wraps(step)
    def carrying_step(_: object, *inputs: Any, **options: Any) -> Any:
        # A parameter without a gradient may be one that a joiner has not got yet.
        stepped = unpack(lambda parameter: parameter.grad is not None)
        result = step(*inputs, **options)
        pack(stepped)
        return result

    def release() -> None:
        unpack(lambda parameter: any(str(key).startswith(CARRIED) for key in optimizer.state.get(parameter, ())))
        optimizer.step = step  # type: ignore[method-assign]

    # It may have stepped before.
    pack(groups)
    setattr(carrying_step, _RELEASE, release)
    # A method, since torch's schedules wrap its function.
    optimizer.step = MethodType(carrying_step, optimizer)  # type: ignore[method-assign]


def release_numbers(optimizer: torch.optim.Optimizer) -> None:
    """Undo ``carry_numbers``, so that the optimizer's ``state_dict`` is that of plain PyTorch."""
    getattr(optimizer.step, _RELEASE, lambda: None)()


class _Place:
    """A group, or the optimizer's attributes."""

    def __init__(self, name: str, values: dict[str, Any], left_out: Collection[str]) -> None:
        self._name = name
        self._left_out = left_out
        self.values = values
        self._first = _as_tensors(name, self._numbers())

    def changes(self) -> dict[str, torch.Tensor]:
        """Return the numbers that differ from those before the first step."""
        now = _as_tensors(self._name, self._numbers())
        return {key: value for key, value in now.items() if key not in self._first or value != self._first[key]}

    def load(self, changes: dict[str, torch.Tensor]) -> None:
        """Return to the numbers before the first step, and apply ``changes``."""
        values = _values_of(self._name, self._first | changes)
        for name in self._numbers().keys() - values.keys():
            del self.values[name]
        for name, value in values.items():
            if isinstance(value, torch.Tensor) and isinstance(present := self.values.get(name), torch.Tensor):
                local(present.detach()).copy_(value)
            else:
                self.values[name] = value

    def _numbers(self) -> dict[str, Any]:
        return {
            name: value
            for name, value in self.values.items()
            if name not in self._left_out
            and (value.dim() == 0 if isinstance(value, torch.Tensor) else type(value) in _TYPES)
            # Such a flag tends to say that other attributes have been made, which a new optimizer lacks.
            and not (self._name == "attribute" and isinstance(value, bool))
        }


def _take_carried(optimizer: torch.optim.Optimizer, parameter: torch.Tensor) -> dict[str, torch.Tensor]:
    state = optimizer.state.get(parameter, {})
    return {key: state.pop(key) for key in [*state] if str(key).startswith(CARRIED)}


def _as_tensors(place: str, numbers: dict[str, Any]) -> dict[str, torch.Tensor]:
    tensors = {}
    for name, value in numbers.items():
        if isinstance(value, torch.Tensor):
            tensors[f"{CARRIED}{place}_tensor/{name}"] = local(value.detach()).to("cpu", copy=True)
        else:
            tensors[f"{CARRIED}{place}/{name}"] = torch.tensor(value, dtype=_TYPES[type(value)], device="cpu")
    return tensors


def _values_of(place: str, tensors: dict[str, torch.Tensor]) -> dict[str, Any]:
    """Invert ``_as_tensors``."""
    values = {}
    for key, tensor in tensors.items():
        _, where, name = key.split("/", 2)
        if where.removesuffix("_tensor") == place:
            values[name] = tensor.item() if where == place else tensor.clone()
    return values
