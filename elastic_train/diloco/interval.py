"""What a replica has trained between two outer steps. Both engines count with it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from elastic_train.device import read_scalars
from elastic_train.diloco.schedule import OuterSchedule


@dataclass(frozen=True, kw_only=True)
class Trained:
    """One inner step."""

    tokens: int
    """Tokens that the whole replica trained."""
    labels: int | None = None
    """This rank's share of the labels that count in the loss; 0 if it has another rank's batch. None, on all ranks:
    every token counts."""
    seconds: float
    loss: torch.Tensor | None = None
    """If available; its mean over the ranks is the replica's loss. An accelerator may still be computing it."""
    grad_norm: float | None = None
    lr: float = 1.0
    """The step's largest learning rate."""


@dataclass(kw_only=True, slots=True)
class _Step:
    """What an ``Interval`` keeps of an inner step."""

    end: int
    """``Interval.tokens`` after it."""
    labels: int
    """Of the whole replica, except while the step waits for ``Interval.sum_labels``."""


class Interval:
    """Counts a replica's inner steps, tokens and labels between two outer steps.

    A replica may run more or fewer steps than the nominal length, because of its speed or because it joined late.
    """

    def __init__(self, schedule: OuterSchedule) -> None:
        self.schedule = schedule
        self.outer_step = schedule.diloco_from
        self.done = 0
        """Inner steps since the last outer step."""
        self.quota = schedule.quota(self.outer_step)
        """Inner steps after which this interval ends at the latest."""
        self.is_shortened = False
        """Whether the quota is what fits before the peers' sync. Then no inner step overlaps with that sync."""
        self.pace_s = 0.0
        """``step_s`` of the last interval that had an inner step."""
        self.tokens = 0
        """Tokens that this replica has trained in this incarnation."""
        self._averaged = 0
        self._averaged_by_fragment = [0] * schedule.fragments
        self._steps: list[_Step] = []
        """The steps that some fragment's anchor does not include."""
        self._unsummed: list[_Step] = []
        """The steps of which only this rank's labels are known."""
        self.lr_sums = [0.0] * schedule.fragments
        """For each fragment, the sum of the learning rates of the steps that its anchor does not include."""
        self._seconds = 0.0
        self._timed = 0
        self._losses: list[tuple[torch.Tensor, _Step]] = []
        self._grad_norm: float | None = None

    @property
    def next_step(self) -> int:
        """Nominal number of the next inner step."""
        return self.schedule.number(self.outer_step, self.done + 1, self.quota)

    @property
    def full(self) -> bool:
        return self.done >= self.quota

    @property
    def fragment(self) -> int:
        """Index of the fragment that syncs at the end of this interval."""
        return self.outer_step % self.schedule.fragments

    @property
    def step_s(self) -> float:
        """Mean seconds of an inner step since the last outer step; 0 before the first."""
        return self._seconds / self._timed if self._timed else 0.0

    @property
    def loss(self) -> float | None:
        """Mean loss since the last outer step, by labels. Waits for an accelerator."""
        # A step without labels has no mean, which may show as NaN.
        losses = [(loss, step.labels) for loss, step in self._losses if step.labels]
        labels = sum(count for _, count in losses)
        values = read_scalars(loss for loss, _ in losses)
        return sum(value * count for value, (_, count) in zip(values, losses, strict=True)) / labels if labels else None

    @property
    def grad_norm(self) -> float | None:
        """The last gradient norm that is known since the last outer step."""
        return self._grad_norm

    @property
    def pending_tokens(self) -> int:
        """Tokens that no sync of any fragment has included yet."""
        return self.tokens - self._averaged

    def pending_tokens_of(self, fragment: int) -> int:
        """Return the tokens trained since that fragment's last sync."""
        return self.tokens - self._averaged_by_fragment[fragment]

    def labels_in(self, tokens: int) -> int:
        """Return the labels of the last ``tokens`` tokens, which some fragment's anchor must not include yet."""
        return sum(step.labels for step in self._steps if step.end > self.tokens - tokens)

    def sum_labels(self, gather: Callable[[list[int]], Sequence[Sequence[int]]]) -> None:
        """Sum each step's labels over the ranks, as ``loss`` and ``labels_in`` need. Every rank must call this."""
        if not self._unsummed:
            return
        ranks = gather([step.labels for step in self._unsummed])
        for step, shares in zip(self._unsummed, zip(*ranks, strict=True), strict=True):
            step.labels = sum(shares)
        self._unsummed.clear()

    def add(self, trained: Trained) -> None:
        """Record an inner step."""
        self.done += 1
        self.tokens += trained.tokens
        step = _Step(end=self.tokens, labels=trained.tokens if trained.labels is None else trained.labels)
        self._steps.append(step)
        if trained.labels is not None:
            self._unsummed.append(step)
        self.lr_sums = [lr_sum + trained.lr for lr_sum in self.lr_sums]
        # An incarnation's first step compiles, allocates and opens the data, so it predicts no other.
        if self.tokens > trained.tokens:
            self._seconds += trained.seconds
            self._timed += 1
            self.pace_s = self.step_s
        if trained.loss is not None:
            self._losses.append((trained.loss, step))
        if trained.grad_norm is not None:
            self._grad_norm = trained.grad_norm

    def end_after(self, steps: int) -> None:
        """End this interval ``steps`` inner steps from now."""
        self.quota = self.done + steps

    def shorten_to(self, steps: int) -> None:
        """Give the interval that has just begun at most ``steps`` inner steps, and no overlap."""
        self.quota, self.is_shortened = min(self.quota, steps), True

    def leave_out(self, steps: int, at_least: int = 1) -> None:
        """Shorten this interval by ``steps`` inner steps, to no fewer than ``at_least``."""
        self.quota = max(self.quota - steps, min(self.quota, at_least))

    def begin(self, outer_step: int) -> None:
        """Begin the interval after ``outer_step``, of its nominal length."""
        self.outer_step, self.quota = outer_step, self.schedule.quota(outer_step)
        self.done, self.is_shortened = 0, False
        self._seconds, self._timed = 0.0, 0
        self._losses.clear()
        self._grad_norm = None

    def mark_averaged(self, fragment: int, tokens: int, lr_sum: float = 0.0) -> None:
        """Record that the fragment's anchor includes the first ``tokens`` tokens, and so ``lr_sum`` more."""
        self.lr_sums[fragment] -= lr_sum
        self._averaged = self._averaged_by_fragment[fragment] = tokens
        in_all_fragments = min(self._averaged_by_fragment)
        self._steps = [step for step in self._steps if step.end > in_all_fragments]

    def clear_pending(self) -> None:
        """Leave no token pending: they are in the anchor, or lost."""
        self._averaged = self.tokens
        self._averaged_by_fragment = [self.tokens] * self.schedule.fragments
        self._steps.clear()
        self._unsummed.clear()
        self.lr_sums = [0.0] * self.schedule.fragments
