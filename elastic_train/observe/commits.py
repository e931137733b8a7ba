"""The outer steps of a run for its charts: the recent ones as they are, the older ones as extremes and exact totals."""

from __future__ import annotations

import copy
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any, NamedTuple, Self

from elastic_train.observe.logged_steps import extremes
from elastic_train.run_state.timeline import cell_width

SYNC_BOUNDS_S = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
"""The bucket bounds of the histograms of waits and reductions."""

_CELLS = 360
_CHECKPOINTS = 16
"""The totals stay exact if the run goes back to one of this many latest checkpoints."""


class Commit(NamedTuple):
    """An outer step, over all replicas that took it."""

    outer_step: int
    inner_step: int
    t: float
    """When the first participant committed."""
    participants: tuple[int, ...]
    tokens: int
    """Trained by all participants."""
    bytes: int
    """Sent by all participants."""
    wait_s: float
    """The longest that one of them waited for the quorum."""
    reduce_s: float
    """The longest that one of them took from the quorum to the candidate."""
    loss: float | None
    """The interval's mean loss over the participants, weighted by tokens."""
    commits: int = 1
    """With averaged gradients, those since the last that was logged. Tokens, bytes and times are their sums."""


class Durations(NamedTuple):
    """A histogram."""

    seconds: float
    within: tuple[int, ...]
    """How many were no longer than each bound."""

    @classmethod
    def of(
        cls, durations: Sequence[float], bounds: Sequence[float] = SYNC_BOUNDS_S, counts: Sequence[int] = ()
    ) -> Self:
        """With ``counts``, each duration is the sum of so many, which count as equal."""
        sums = list(zip(durations, counts or [1] * len(durations), strict=True))
        return cls(sum(durations), tuple(sum(n for seconds, n in sums if seconds / n <= bound) for bound in bounds))

    def plus(self, other: Durations) -> Durations:
        return Durations(self.seconds + other.seconds, tuple(map(sum, zip(self.within, other.within, strict=True))))


class CommitTotals(NamedTuple):
    """Sums over outer steps."""

    commits: int
    participants: int
    bytes: int
    waits: Durations
    reductions: Durations

    @classmethod
    def of(cls, commits: Sequence[Commit]) -> Self:
        counts = [commit.commits for commit in commits]
        return cls(
            sum(counts),
            sum(len(commit.participants) * commit.commits for commit in commits),
            sum(commit.bytes for commit in commits),
            Durations.of([commit.wait_s for commit in commits], counts=counts),
            Durations.of([commit.reduce_s for commit in commits], counts=counts),
        )

    def plus(self, others: Iterable[CommitTotals]) -> CommitTotals:
        total = self
        for other in others:
            total = CommitTotals(
                total.commits + other.commits,
                total.participants + other.participants,
                total.bytes + other.bytes,
                total.waits.plus(other.waits),
                total.reductions.plus(other.reductions),
            )
        return total


class _Cell(NamedTuple):
    ends: list[Commit]
    """Its first and last outer step, with the extremes of each figure."""
    totals: CommitTotals


class Commits:
    """The outer steps, without those that a restore superseded."""

    def __init__(self) -> None:
        self.recent: dict[int, Commit] = {}
        """By outer step."""
        self._older: list[_Cell] = []
        self._checkpoints: deque[int] = deque(maxlen=_CHECKPOINTS)

    @property
    def is_thinned(self) -> bool:
        return bool(self._older)

    def listed(self) -> list[Commit]:
        """Return them in order. Two stand for each cell of older ones."""
        return [*(end for cell in self._older for end in cell.ends), *map(self.recent.__getitem__, sorted(self.recent))]

    def evenly(self) -> list[Commit]:
        """Return `listed` with the same density everywhere: if the older ones are thinned, then all are."""
        even = copy.copy(self)
        if self.is_thinned:
            even.thin(0)
        return even.listed()

    def totals(self) -> CommitTotals:
        return CommitTotals.of(list(self.recent.values())).plus(cell.totals for cell in self._older)

    def add(self, commit: Commit) -> None:
        """Add one participant's part of an outer step."""
        if self._older and commit.outer_step <= self._older[-1].ends[-1].outer_step:
            return
        merged = self.recent.get(commit.outer_step)
        self.recent[commit.outer_step] = commit if merged is None else _merge_participants(merged, commit)

    def mark_checkpoint(self, outer_step: int) -> None:
        """Take note of a checkpoint, at which a cell must end."""
        self._checkpoints.append(outer_step)

    def rewind(self, outer_step: int) -> None:
        """Forget those after `outer_step`."""
        self.recent = {k: commit for k, commit in self.recent.items() if k <= outer_step}
        self._older = [cell for cell in self._older if cell.ends[0].outer_step <= outer_step]
        if self._older and self._older[-1].ends[-1].outer_step > outer_step:
            ends, totals = self._older.pop()
            self._older.append(_Cell(ends[:1], totals))

    def thin(self, recent: int) -> None:
        """Put all but the `recent` last ones into cells."""
        numbers, cuts = sorted(self.recent), sorted(self._checkpoints)
        older = [self.recent[k] for k in numbers[: len(numbers) - recent]]
        if not older:
            return
        self.recent = {k: self.recent[k] for k in numbers[len(older) :]}
        first = self._older[0].ends[0] if self._older else older[0]
        width = cell_width(older[-1].outer_step - first.outer_step, _CELLS)

        def cell_key(cell: _Cell) -> tuple[float, int]:
            return cell.ends[0].outer_step // width, bisect_left(cuts, cell.ends[0].outer_step)

        cells = [*self._older, *(_Cell([commit], CommitTotals.of([commit])) for commit in older)]
        self._older = [_joined(*same_cell) for _, same_cell in groupby(cells, cell_key)]


def _joined(first: _Cell, *others: _Cell) -> _Cell:
    if not others:
        return first
    commits = [end for cell in (first, *others) for end in cell.ends]
    figures: dict[str, list[Any]] = {"participants": extremes((commit.participants for commit in commits), len)}
    for name in ("tokens", "bytes", "wait_s", "reduce_s", "loss"):
        figures[name] = extremes(value for commit in commits if (value := getattr(commit, name)) is not None)
    ends = [commits[end]._replace(**{name: pair[end] for name, pair in figures.items() if pair}) for end in (0, -1)]
    return _Cell(ends, first.totals.plus(cell.totals for cell in others))


def _merge_participants(commit: Commit, other: Commit) -> Commit:
    return commit._replace(
        t=min(commit.t, other.t),
        tokens=other.tokens,
        bytes=commit.bytes + other.bytes,
        wait_s=max(commit.wait_s, other.wait_s),
        reduce_s=max(commit.reduce_s, other.reduce_s),
        loss=other.loss if commit.loss is None else commit.loss,
    )
