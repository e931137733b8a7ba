"""Guards what a script does after each ``run.step``, and means for each step, such as a schedule's step.

That makes no difference while a step has one batch for it. It gets more only when a replica is missing, so the mistake
would first show weeks into a run.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from elastic_train.config import ConfigError
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep
from elastic_train.tensors.hashes import sampled_hashes

_FIRST_STEPS = 4
"""They show what a script does. In the very first an EMA may equal its model, and the next may have a rate of 0."""
_SMALL_BYTES = 1 << 26


class _Before(NamedTuple):
    """What the script had when ``run.step`` returned false."""

    settings: list[float]
    attributes: list[dict[str, Any]]
    """Of each schedule."""
    hashes: dict[str, int]
    """Of the averages."""
    state: dict[str, torch.Tensor] | None


class OnceAStep:
    """Undoes what a script does to its rates, schedules and averages after a batch that has ended no step.

    An *average*, such as an EMA, is a tensor of the state with the shape of a weight matrix. Others may be statistics
    of the batches. All ranks of a replica call each method together.
    """

    def __init__(self, parts: ScriptStep, state: ScriptState, group: ReplicaGroup) -> None:
        """``state`` has only the script's own objects."""
        self._parts, self._state, self._group = parts, state, group
        self._schedules = _with_inner(filter(_is_schedule, parts.schedules))
        self._shapes = {each.shape for each in parts.model.parameters() if each.dim() > 1}
        self._changes_averages: bool | None = None
        """None until it is known. Only if it may do so is a large state copied, as that takes seconds."""
        self._before: _Before | None = None

    def watch(self, step: int) -> None:
        """Call it when ``run.step`` returns false."""
        parts = self._parts
        averages = self._averages() if parts.passes == 1 or step <= _FIRST_STEPS else {}
        hashes, is_small = sampled_hashes(averages), sum(each.nbytes for each in averages.values()) <= _SMALL_BYTES
        needs_copy = averages and parts.passes == 1 and (is_small or self._changes_averages is not False)
        attributes = [dict(vars(each)) for each in self._schedules]
        self._before = _Before(
            parts.optimizers.settings(), attributes, hashes, self._state.export() if needs_copy else None
        )

    def settle(self, step: int) -> None:
        """Call it when the script asks for its next batch.

        Raises:
            ConfigError: with accumulation, the script may mean its change for each batch, or for each step.
        """
        before, self._before = self._before, None
        if before is None:
            return
        changed = "the learning rate" if self._undo_rates(before) else ""
        if self._parts.passes == 1 or step <= _FIRST_STEPS:
            changed = self._undo_averages(before, step) or changed
        if changed and step <= _FIRST_STEPS and self._parts.passes > 1:
            raise ConfigError(
                f"the script changes {changed} after each batch, and a step has {self._parts.passes}, or more while a "
                "replica is missing: do that under `if run.step(loss):`"
            )

    def _averages(self) -> dict[str, torch.Tensor]:
        tensors = self._state.own_tensors().items()
        return {path: each for path, each in tensors if each.is_floating_point() and each.shape in self._shapes}

    def _undo_rates(self, before: _Before) -> bool:
        """Return whether anything had changed."""
        has_changed = self._parts.optimizers.settings() != before.settings
        self._parts.optimizers.load_settings(before.settings)
        for schedule, attributes in zip(self._schedules, before.attributes, strict=True):
            has_changed |= any(vars(schedule).get(name) is not value for name, value in attributes.items())
            vars(schedule).update(attributes)
        return has_changed

    def _undo_averages(self, before: _Before, step: int) -> str:
        """Return the path of one that had changed, if any. Its counts are undone too, with all of the state."""
        hashes = sampled_hashes(self._averages()).items() if before.hashes else ()
        changed = max(self._group.gather_texts(next((at for at, now in hashes if now != before.hashes.get(at)), "")))
        if changed and before.state is not None:
            self._state.load(before.state)
        if changed or step > _FIRST_STEPS:
            self._changes_averages = self._changes_averages or bool(changed)
        return changed


def _is_schedule(value: Any) -> bool:
    """A wrapper of an optimizer may have the first two as well, and so may a script's own trainer."""
    if not (hasattr(value, "optimizer") and callable(getattr(value, "step", None))) or hasattr(value, "param_groups"):
        return False
    return hasattr(value, "__dict__") and not any(isinstance(each, torch.nn.Module) for each in vars(value).values())


def _with_inner(schedules: Iterable[Any]) -> list[Any]:
    """Add those that they step in turn, as a ``SequentialLR`` does."""
    found = list(schedules)
    for schedule in found:
        for value in vars(schedule).values():
            for inner in filter(_is_schedule, value if isinstance(value, list | tuple) else [value]):
                found += [] if any(inner is each for each in found) else [inner]
    return found
