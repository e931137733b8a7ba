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
from elastic_train.replica.script.weight_copies import matrix_shapes
from elastic_train.tensors.samples import is_plain_float, some_numbers, spread

_FIRST_STEPS = 4
"""They show what a script does. In the very first an EMA may equal its model, and the next may have a rate of 0."""
_SEARCH_STEPS = 16
"""How often a state without averages is searched for new ones."""
_SMALL_BYTES = 1 << 26
_REMEDY = "do that under `if run.step(loss):`"


class _Mark(NamedTuple):
    """What shows a change in an object of the state that has averages."""

    averages: bytes
    counts: tuple[str, bytes]
    """Its plain values, and its tensors of one number. An EMA may count its calls, and move at every tenth."""
    size: int
    is_copy: bool


class _Before(NamedTuple):
    """What the script had when ``run.step`` returned false."""

    settings: list[float]
    attributes: list[dict[str, Any]]
    """Of each schedule."""
    marks: dict[str, _Mark] | None
    """None: the averages are not watched after this batch."""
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
        self._shapes = matrix_shapes(parts.model.parameters())
        self._changes_averages: bool | None = None
        """None until it is known. Only if it may do so is a large state copied, as that takes seconds."""
        self._has_averages = True
        self._watched_step = 0
        self._moved_at: dict[str, int] = {}
        self._before: _Before | None = None
        self.problem = ""
        """Why the run cannot go on: the script has made a change that cannot be undone."""

    def watch(self, step: int) -> None:
        """Call it when ``run.step`` returns false."""
        parts, marks, state = self._parts, None, None
        # With accumulation most batches end no step, and a look waits for the device.
        is_due = step != self._watched_step and (self._has_averages or step % _SEARCH_STEPS == 0)
        if parts.passes == 1 or step <= _FIRST_STEPS or is_due:
            marks, self._watched_step = self._marks(), step
            size = max(self._group.gather_int(sum(mark.size + 1 for mark in marks.values())))
            self._has_averages = size > 0
            if size and parts.passes == 1 and (size <= _SMALL_BYTES or self._changes_averages is not False):
                state = self._state.export()
        attributes = [dict(vars(each)) for each in self._schedules]
        self._before = _Before(parts.optimizers.settings(), attributes, marks, state)

    def settle(self, step: int) -> None:
        """Call it when the script asks for its next batch.

        Raises:
            ConfigError: with accumulation, the script may mean its change for each batch, or for each step.
        """
        before, self._before = self._before, None
        if before is None:
            return
        has_changed_rates = self._undo_rates(before)
        average = "" if before.marks is None else self._undo_averages(before.marks, before.state, step)
        if (average or has_changed_rates) and step <= _FIRST_STEPS and self._parts.passes > 1:
            raise ConfigError(
                f"the script changes {average or 'the learning rate'} after each batch, and a step has "
                f"{self._parts.passes}, or more while a replica is missing: {_REMEDY}"
            )
        if average:
            self.problem = f"the script has changed {average} after a batch that did not end step {step}: {_REMEDY}"

    def _marks(self) -> dict[str, _Mark]:
        marks = {}
        for name, entry in self._state.entries().items():
            tensors = list(entry.tensors.values())
            averages = [each for each in tensors if each.shape in self._shapes and is_plain_float(each)]
            # A single tensor that the script has not declared may well be a statistic too.
            if averages and len(tensors) > entry.is_copy:
                numbers = spread([each for each in tensors if each.numel() == 1 and not each.is_complex()])
                counts, size = (entry.plain, some_numbers(numbers)), sum(each.nbytes for each in tensors)
                marks[name] = _Mark(some_numbers(spread(averages)), counts, size, entry.is_copy)
        return marks

    def _undo_rates(self, before: _Before) -> bool:
        """Return whether anything had changed."""
        has_changed = self._parts.optimizers.settings() != before.settings
        self._parts.optimizers.load_settings(before.settings)
        for schedule, attributes in zip(self._schedules, before.attributes, strict=True):
            has_changed |= any(vars(schedule).get(name) is not value for name, value in attributes.items())
            vars(schedule).update(attributes)
        return has_changed

    def _undo_averages(self, marks: dict[str, _Mark], state: dict[str, torch.Tensor] | None, step: int) -> str:
        """Load the earlier ``state`` if they have changed. Without one, return the name of the object that has them."""
        now = self._marks() if marks else {}
        has_changed = self._group.any(now != marks)
        if has_changed or step > _FIRST_STEPS:
            self._changes_averages = self._changes_averages or has_changed
        if not has_changed:
            return ""
        if state is not None:
            self._state.load(state)
            return ""
        moved = [name for name, mark in marks.items() if name in now and mark.averages != now[name].averages]
        # A copy that is not in the state and changes only now and then may well be one to draw samples from.
        wrong = [name for name in moved if not marks[name].is_copy or self._moved_at.get(name) == step - 1]
        self._moved_at |= dict.fromkeys(moved, step)
        return max(self._group.gather_texts(next(iter(wrong), "")))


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
