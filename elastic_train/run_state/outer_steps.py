"""Tokens, time and loss of the outer steps in a log, and which points of a long curve of losses are kept.

Old outer steps keep only their tokens. So after a restore to one of them, the counts of syncs and bytes may include a
few that were undone.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from elastic_train.events import Record
from elastic_train.run_state.records import SyncRecord, number

RECENT = 512
"""The latest points of a curve, which are never thinned."""
MAX_POINTS = 2048
"""The points at which a curve is thinned."""
_CELLS = 400


def height(loss: float) -> float:
    """Order losses, with one that was not finite as the highest."""
    return math.inf if math.isnan(loss) else loss


def ends_and_extremes(curve: Mapping[int, tuple[int, float]]) -> set[int]:
    """Return the outer steps of a curve's ends, and of the lowest and the highest loss of each stretch of steps.

    Args:
        curve: inner step and loss by outer step.
    """
    if not curve:
        return set()
    # A power of two, so that wider stretches hold whole ones, and thinning twice equals thinning once.
    width = 1 << (max(step for step, _ in curve.values()) // _CELLS).bit_length()
    cells: dict[int, dict[int, float]] = {}
    for outer_step, (inner_step, loss) in sorted(curve.items()):
        cells.setdefault(inner_step // width, {})[outer_step] = height(loss)
    return {min(curve), max(curve), *(end(cell, key=cell.__getitem__) for cell in cells.values() for end in (min, max))}


class RunningTotal(NamedTuple):
    """The tokens of an outer step and of all before it."""

    outer_step: int
    tokens: int


class TrainingLoss(NamedTuple):
    """The training loss at both ends of a log."""

    first: float
    last: float


class OuterStepTotal(NamedTuple):
    """An outer step, over the replicas that have logged it."""

    inner_step: int = 0
    tokens: int = 0
    is_total: bool = False
    """Whether an event gave the total; otherwise `tokens` sums the replicas' own counts."""
    t: float | None = None
    loss: float | None = None


class OuterSteps:
    """Tokens, time and loss of the outer steps in a log, without those that a restore superseded."""

    def __init__(self) -> None:
        self.tokens = 0
        self.inner_step = 0
        """The inner step of the latest outer step, or of the checkpoint that the run went back to."""
        self.latest: SyncRecord | None = None
        """The newest commit since the run began or went back."""
        self.by_number: dict[int, OuterStepTotal] = {}
        """The recent ones, and the older ones' `ends_and_extremes`."""
        # Any older one may have a checkpoint, so each keeps its number and the tokens up to it: 16 bytes.
        self._older = array("q")
        self._older_tokens = array("d")

    def __bool__(self) -> bool:
        return bool(self.by_number)

    def add(self, outer_step: int, tokens: int, all_tokens: int | None = None) -> None:
        """Add one replica's tokens to an outer step, or set the total `all_tokens` if the event has it.

        The total includes a replica that died before it logged its commit, or that learned of the commit later.
        """
        if self._is_older(outer_step):
            return
        before = self.by_number.get(outer_step, OuterStepTotal())
        if all_tokens is not None:
            after = before._replace(tokens=all_tokens, is_total=True)
        else:
            after = before if before.is_total else before._replace(tokens=before.tokens + tokens)
        self.tokens += after.tokens - before.tokens
        self.by_number[outer_step] = after
        if len(self.by_number) > MAX_POINTS:
            self._thin()

    def commit(self, sync: SyncRecord, event: Record) -> None:
        """Add a sync_committed event."""
        self.add(sync.outer_step, sync.tokens, event.get("all_tokens"))
        if self._is_older(sync.outer_step):
            return
        step = self.by_number[sync.outer_step]
        loss = number(event, "loss") if step.loss is None else step.loss
        self.by_number[sync.outer_step] = OuterStepTotal(sync.inner_step, step.tokens, step.is_total, sync.t, loss)
        self.inner_step = max(self.inner_step, sync.inner_step)
        if self.latest is None or sync.outer_step > self.latest.outer_step:
            self.latest = sync

    def rewind(self, outer_step: int, inner_step: int) -> None:
        """Forget the outer steps after `outer_step`, which ended at `inner_step`."""
        self.inner_step, self.latest = inner_step, None
        self.tokens = self.tokens_until(outer_step)
        self.by_number = {k: step for k, step in self.by_number.items() if k <= outer_step}
        index = bisect_right(self._older, outer_step)
        del self._older[index:], self._older_tokens[index:]

    def step_of(self, outer_step: int | None) -> int | None:
        """Return the inner step at which a recent outer step was taken; None if the log does not say."""
        if outer_step in self.by_number and self.by_number[outer_step].inner_step:
            return self.by_number[outer_step].inner_step
        # With averaged gradients each step is an outer step, and only some are logged.
        return outer_step if self.latest is not None and self.latest.outer_step == self.latest.inner_step else None

    def tokens_of(self, outer_step: int) -> int:
        if self._is_older(outer_step):
            return self._older_until(outer_step) - self._older_until(outer_step - 1)
        return self.by_number.get(outer_step, OuterStepTotal()).tokens

    def tokens_until(self, outer_step: int) -> int:
        recent = (step.tokens for k, step in self.by_number.items() if k <= outer_step and not self._is_older(k))
        return self._older_until(outer_step) + (0 if self._is_older(outer_step) else sum(recent))

    def running_totals(self, also: Iterable[int] = ()) -> Iterator[RunningTotal]:
        """Yield outer steps with `tokens_until`, in order: those of `by_number`, and the older ones of `also`."""
        tokens = 0
        for k in sorted({*self.by_number, *filter(self._is_older, also)}):
            if self._is_older(k):
                yield RunningTotal(k, self._older_until(k))
            else:
                tokens += self.by_number[k].tokens
                yield RunningTotal(k, tokens + self._older_until(k))

    @property
    def last_t(self) -> float | None:
        """When the latest one was committed."""
        return next((step.t for step in reversed(self.by_number.values()) if step.t is not None), None)

    @property
    def losses(self) -> TrainingLoss | None:
        """The mean loss of the first and of the latest interval; None if the log has none."""
        first = next((step.loss for step in self.by_number.values() if step.loss is not None), None)
        last = next((step.loss for step in reversed(self.by_number.values()) if step.loss is not None), None)
        return None if first is None or last is None else TrainingLoss(first, last)

    def _is_older(self, outer_step: int) -> bool:
        return bool(self._older) and outer_step <= self._older[-1]

    def _older_until(self, outer_step: int) -> int:
        index = bisect_right(self._older, outer_step)
        return int(self._older_tokens[index - 1]) if index else 0

    def _thin(self) -> None:
        older = list(self.running_totals())[:-RECENT]
        for k, tokens in older:
            if not self._is_older(k):
                self._older.append(k)
                self._older_tokens.append(tokens)
        curve = {k: (step.inner_step, step.loss) for k, _ in older if (step := self.by_number[k]).loss is not None}
        kept = ends_and_extremes(curve) | {older[0].outer_step}
        self.by_number = {k: step for k, step in self.by_number.items() if k in kept or not self._is_older(k)}
