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
from elastic_train.replica.script.matrices import Matrices, is_averaged
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep
from elastic_train.replica.script.weight_copies import WeightCopies
from elastic_train.tensors.samples import is_count, sample, some_numbers, spread

_FIRST_STEPS = 4
"""They show what a script does. In the very first an EMA may equal its model, and the next may have a rate of 0."""
_EARLY_STEPS, _LATER_EVERY = 128, 17
"""With accumulation averages are watched in each of so many steps, and then in some. A prime meets any other period."""
_SMALL_BYTES = 1 << 26
_REMEDY = "do that under `if run.step(loss):`"


class _Mark(NamedTuple):
    """What shows a change in an object of the state that has averages."""

    numbers: tuple[str, bytes]
    """Its plain values, and some of the others. An EMA may count its calls, and move at every tenth."""
    averages: list[tuple[tuple[int, ...], torch.Tensor]]
    """The shapes and samples of a few."""
    size: int
    is_copy: bool


class _Averages(NamedTuple):
    """As they were when ``run.step`` returned false."""

    copies: list[str]
    marks: dict[str, _Mark]
    state: dict[str, torch.Tensor] | None


class _Before(NamedTuple):
    """What the script had when ``run.step`` returned false."""

    settings: list[float]
    attributes: list[dict[str, Any]]
    """Of each schedule."""
    averages: _Averages | None
    """None: they are not watched after this batch."""


class OnceAStep:
    """Undoes what a script does to its rates, schedules and averages after a batch that has ended no step.

    An *average*, such as an EMA, is a tensor of the state with the shape of a weight matrix. Others may be statistics
    of the batches. All ranks of a replica call each method together.
    """

    def __init__(
        self, parts: ScriptStep, state: ScriptState, copies: WeightCopies, matrices: Matrices, group: ReplicaGroup
    ) -> None:
        """``state`` has only the script's own objects, and the ``copies``."""
        self._parts, self._state, self._copies, self._matrices, self._group = parts, state, copies, matrices, group
        self._schedules = _with_inner(filter(_is_schedule, parts.schedules))
        self._changes_averages: bool | None = None
        """None until it is known. Only if it may do so is a large state copied, as that takes seconds."""
        self._has_averages = True
        self._watched_step = 0
        self._before: _Before | None = None
        self.problem = ""
        """Why the run cannot go on: the script has made a change that cannot be undone."""

    def watch(self, step: int) -> None:
        """Call it when ``run.step`` returns false."""
        # With accumulation most batches end no step, and a look waits for the device.
        is_due = step != self._watched_step and (
            step % _LATER_EVERY == 0 or (self._has_averages and step <= _EARLY_STEPS)
        )
        averages = None
        if self._parts.passes == 1 or step <= _FIRST_STEPS or is_due:
            averages, self._watched_step = self._watch_averages(), step
        attributes = [dict(vars(each)) for each in self._schedules]
        self._before = _Before(self._parts.optimizers.settings(), attributes, averages)

    def settle(self, step: int) -> None:
        """Call it when the script asks for its next batch.

        Raises:
            ConfigError: with accumulation, the script may mean its change for each batch, or for each step.
        """
        before, self._before = self._before, None
        if before is None:
            return
        has_changed_rates = self._undo_rates(before)
        average = "" if before.averages is None else self._undo_averages(before.averages, step)
        if (average or has_changed_rates) and step <= _FIRST_STEPS and self._parts.passes > 1:
            raise ConfigError(
                f"the script changes {average or 'the learning rate'} after each batch, and a step has "
                f"{self._parts.passes}, or more while a replica is missing: {_REMEDY}"
            )
        if average:
            self.problem = f"the script has changed {average} after a batch that did not end step {step}: {_REMEDY}"

    def _watch_averages(self) -> _Averages:
        can_undo = self._parts.passes == 1
        copies = [each for each in self._copies.left_alone_by_pass() if can_undo or each.has_changed]
        watched = [name for each in copies for name in each.objects]
        # A copy may first change while a replica is missing. But a large one that has not may be a reference model.
        kept = [name for each in copies if each.has_changed or each.size <= _SMALL_BYTES for name in each.objects]
        marks = self._marks(watched)
        self._has_averages = self._group.any(bool(marks))
        size = max(self._group.gather_int(sum(mark.size for mark in marks.values())))
        needs_copy = can_undo and self._has_averages and (size <= _SMALL_BYTES or self._changes_averages is not False)
        return _Averages(watched, marks, self._state.export(kept) if needs_copy else None)

    def _marks(self, copies: Iterable[str]) -> dict[str, _Mark]:
        marks = {}
        for name, (plain, numbers, is_copy) in self._state.entries(copies).items():
            if averages := spread([each for each in numbers if self._matrices.fit(each)]):
                counts = spread(list(filter(is_count, numbers)))
                samples = [(each.shape, sample(each)) for each in averages]
                shown = some_numbers([*counts, *(each for _, each in samples)])
                marks[name] = _Mark((plain, shown), samples, sum(each.nbytes for each in numbers), is_copy)
        return marks

    def _undo_rates(self, before: _Before) -> bool:
        """Return whether anything had changed."""
        has_changed = self._parts.optimizers.settings() != before.settings
        self._parts.optimizers.load_settings(before.settings)
        for schedule, attributes in zip(self._schedules, before.attributes, strict=True):
            has_changed |= any(vars(schedule).get(name) is not value for name, value in attributes.items())
            vars(schedule).update(attributes)
        return has_changed

    def _undo_averages(self, before: _Averages, step: int) -> str:
        """Load the earlier state if they have changed. Return the name of an object for which that is not possible."""
        now = self._marks(before.copies) if before.marks else {}
        own = [name for name, mark in before.marks.items() if name in now and mark.numbers != now[name].numbers]
        changed = self._group.gather_names(own)
        if changed or step > _FIRST_STEPS:
            self._changes_averages = self._changes_averages or bool(changed)
        if not changed:
            return ""
        if before.state is not None:
            self._state.load(before.state, without=before.marks.keys() - changed)
            now = self._marks(before.copies)
        moved = (name for name in own if name in now and self._has_moved(before.marks[name], now[name]))
        return max(self._group.gather_names(moved), default="")

    def _has_moved(self, before: _Mark, now: _Mark) -> bool:
        pairs = zip(before.averages, now.averages, strict=False)
        if before.is_copy:
            # The script has not declared it, so it may as well be a statistic, or a copy to draw samples from.
            return any(is_averaged(old, new, self._matrices.samples(shape)) for (shape, old), (_, new) in pairs)
        return any(some_numbers([old]) != some_numbers([new]) for (_, old), (_, new) in pairs)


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
