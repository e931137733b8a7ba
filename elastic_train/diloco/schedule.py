"""Turns ``diloco.sync_every`` into a schedule: which inner steps belong to which outer step, and where a run ends.

Learning rate, logs, faults and the end of the run all use this nominal step. So a replica that lost or skipped inner
steps stays aligned with its peers.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from elastic_train.config import RunConfig


class _Stretch(NamedTuple):
    """Intervals of one length, from an outer step and its inner step on."""

    outer_step: int
    step: int
    length: int


@dataclass(frozen=True, kw_only=True)
class OuterSchedule:
    """The plan of a run's outer steps.

    With ``fragments`` > 1 every outer step syncs one fragment, and each fragment syncs once in
    ``sync_every`` inner steps (Streaming DiLoCo, arXiv 2501.18512). The last inner step syncs however short
    its interval is, and syncs every fragment, so that all replicas end with the same parameters.

    Each of the first ``gradient_steps`` inner steps is an outer step of its own.
    """

    steps: int
    """Inner steps of the whole run (``training.steps``)."""
    sync_every: int
    """Inner steps between two syncs of the same fragment."""
    later_intervals: tuple[tuple[int, int], ...] = ()
    """Ascending steps, each with the ``sync_every`` of the intervals that begin from there on."""
    fragments: int = 1
    gradient_steps: int = 0
    """The inner steps from step 0 on that average gradients; at most ``steps``."""
    first: int = 0
    """The run's first outer step: above 0 if it resumes from a checkpoint."""
    first_step: int = 0
    """The inner step of outer step ``first``. Intervals count from here, as a finished run's last may be short."""
    earlier_length: int = 0
    """The inner steps between two syncs up to outer step ``first``; 0: as after it."""

    @classmethod
    def of(cls, config: RunConfig) -> OuterSchedule:
        """Return the schedule of a run that begins at step 0."""
        diloco, steps = config.diloco, config.training.steps
        return cls(
            steps=steps,
            sync_every=diloco.sync_every,
            later_intervals=diloco.sync_every_from_step or (),
            fragments=1 if diloco.traits.outer_state is None else diloco.fragments,
            gradient_steps=diloco.gradient_steps_of(steps),
        )

    def resumed_at(self, outer_step: int, step: int, earlier_length: int = 0) -> OuterSchedule:
        """Return the schedule that goes on from a checkpoint of these steps."""
        return replace(self, first=outer_step, first_step=step, earlier_length=earlier_length)

    @property
    def interval(self) -> int:
        """Inner steps between the first two outer steps of DiLoCo, except at the end of the run."""
        return self._stretches[0].length

    def sync_every_at(self, step: int) -> int:
        """Return the ``sync_every`` of an interval that begins after ``step``."""
        return next((every for first, every in reversed(self.later_intervals) if first <= step), self.sync_every)

    def sync_every_before(self, outer_step: int) -> int:
        """Return the ``sync_every`` of the interval that ends with ``outer_step``."""
        if outer_step <= self.first and self.earlier_length:
            return self.earlier_length * self.fragments
        return self.sync_every_at(self.start(outer_step - 1))

    def momentum_share(self, outer_step: int) -> float:
        """Return how much of its outer momentum the fragment keeps that syncs after ``outer_step``.

        Momentum that was summed over intervals of 50 steps would carry the model far beyond what 5 steps can correct.
        So it shrinks with the interval. After a change to a longer one it grows by itself.
        """
        return min(
            1.0, self.sync_every_before(outer_step + 1) / self.sync_every_before(outer_step + 1 - self.fragments)
        )

    @property
    def diloco_from(self) -> int:
        """The outer step from which the replicas average updates. Those up to it average gradients."""
        return self.first + max(0, self.gradient_steps - self.first_step)

    @property
    def outer_steps(self) -> int:
        """Outer steps of the whole run."""
        if self.gradient_steps == self.steps:
            return self.diloco_from
        last = next((stretch for stretch in reversed(self._stretches) if stretch.step < self.steps), self._stretches[0])
        return last.outer_step - (min(last.step, self.steps) - self.steps) // last.length + self.fragments - 1

    def start(self, outer_step: int) -> int:
        """Return the nominal step right after ``outer_step`` syncs have committed."""
        stretches = self._stretches
        first, step, length = next((one for one in reversed(stretches) if one.outer_step <= outer_step), stretches[0])
        if outer_step < self.diloco_from and self.first_step <= self.gradient_steps:
            length = 1
        return min(step + (outer_step - first) * length, self.steps)

    def passes(self, outer_step: int, every: int) -> bool:
        """Return whether ``outer_step`` is the first after another ``every`` inner steps of the run."""
        return self.start(outer_step) // every > self.start(outer_step - 1) // every

    def ends_interval(self, outer_step: int) -> bool:
        """Return whether a step with averaged gradients is the last of another ``sync_every``."""
        return self.passes(outer_step, self.sync_every_at(self.start(outer_step - 1)))

    def quota(self, outer_step: int) -> int:
        """Return the inner steps between ``outer_step`` and the next sync; 0 only at the end."""
        return self.start(outer_step + 1) - self.start(outer_step)

    def number(self, outer_step: int, done: int, quota: int) -> int:
        """Return the nominal step of inner step ``done`` of ``quota`` after ``outer_step``.

        A replica with its own quota skips or repeats nominal steps. It stays within the interval, and ends on the
        interval's last step.
        """
        length = self.quota(outer_step)
        return self.start(outer_step) + (min(-(-done * length // quota), length) if quota else length)

    @cached_property
    def _stretches(self) -> list[_Stretch]:
        begin = max(self.first_step, self.gradient_steps)
        stretches = [_Stretch(self.diloco_from, begin, self.sync_every_at(begin) // self.fragments)]
        for first, sync_every in self.later_intervals:
            if first > begin:
                outer_step, step, length = stretches[-1]
                syncs = max(0, -((step - first) // length))
                stretches.append(_Stretch(outer_step + syncs, step + syncs * length, sync_every // self.fragments))
        return stretches
