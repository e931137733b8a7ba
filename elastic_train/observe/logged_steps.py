"""The logged steps of one replica: the recent ones as they are, the older ones thinned to their extremes."""

from __future__ import annotations

import copy
import math
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Any, NamedTuple, Self, TypeVar, overload

from elastic_train.run_state.timeline import cell_width

Value = TypeVar("Value")


class LoggedStep(NamedTuple):
    """One inner step from metrics.jsonl; None for a value that is missing or not finite."""

    t: float
    step: int
    loss: float | None
    tps: float | None
    grad_norm: float | None = None
    lr: float | None = None
    memory_bytes: float | None = None
    mfu: float | None = None
    step_tps: float | None = None


FIGURES = LoggedStep._fields[2:]
"""What is logged of a step, by the names in metrics.jsonl."""

_WIDTH = len(LoggedStep._fields)


def extremes(values: Iterable[Value], key: Callable[[Any], Any] | None = None) -> list[Value]:
    """Return the lowest and the highest value in the order in which they came; none if there are no values."""
    listed: list[Any] = list(values)
    ends = (min(listed, key=key), max(listed, key=key)) if listed else ()
    return sorted(ends, key=listed.index)


class LoggedSteps(Sequence[LoggedStep]):
    """One replica's steps in log order, packed. Steps repeat after a failure."""

    def __init__(self) -> None:
        self.appended = 0
        self.recent = 0
        """How many of the last steps are as they were logged."""
        self._figures = array("d")
        """One step after the other; NaN for None."""

    def append(self, step: LoggedStep) -> None:
        """Add a step. Raise TypeError or ValueError, and add nothing, if a field is not a number."""
        if not (math.isfinite(step.t) and math.isfinite(step.step)):
            raise ValueError(f"step {step.step} at time {step.t}: both must be finite")
        self._figures.extend(array("d", [math.nan if figure is None else figure for figure in step]))
        self.appended += 1
        self.recent += 1

    def thin(self, cells: int, recent: int) -> None:
        """Cut the time before the `recent` last steps into cells, and keep two steps for each.

        These are the cell's first and last step, with the extremes of each figure. So no spike is lost.
        """
        self.recent = min(self.recent, recent)
        older = len(self) - self.recent
        figures, times = self._figures, self._figures[::_WIDTH]
        width, kept, first = cell_width(max(times) - min(times), cells), array("d"), 0
        # After a record that is late, a cell would begin again.
        for _, same_cell in groupby(time // width for time in sorted(times[:older])):
            last = first + len(list(same_cell))
            cell = figures[first * _WIDTH : last * _WIDTH]
            if last - first > 2:
                for column in range(2, _WIDTH):
                    known = extremes([figure for figure in cell[column::_WIDTH] if not math.isnan(figure)])
                    cell[column], cell[column - _WIDTH] = known or (math.nan, math.nan)
                del cell[_WIDTH:-_WIDTH]
            kept += cell
            first = last
        self._figures = kept + figures[older * _WIDTH :]

    def evenly(self, cells: int) -> Self:
        """Return the steps with the same density everywhere: if the older ones are thinned, then all are."""
        even = copy.copy(self)
        if self.recent < self.appended:
            even.thin(cells, 0)
        return even

    def __len__(self) -> int:
        return len(self._figures) // _WIDTH

    @overload
    def __getitem__(self, index: int) -> LoggedStep: ...
    @overload
    def __getitem__(self, index: slice) -> list[LoggedStep]: ...
    def __getitem__(self, index: int | slice) -> LoggedStep | list[LoggedStep]:
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        first = range(len(self))[index] * _WIDTH
        t, step, *figures = self._figures[first : first + _WIDTH]
        return LoggedStep(t, int(step), *(None if math.isnan(figure) else figure for figure in figures))
