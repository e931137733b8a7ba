"""Downsampling of curves (`Series`) and replica timelines (`Lanes`) to the resolution of a screen.

Time is cut into cells, whose width doubles when there are too many. A cell of a curve keeps its lowest and highest
value in their original order, so that no spike is lost. A cell of a lane shows its longest activity, but downtime and
healing always show. A page gets only the changes, usually the last row.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple, TypedDict

from elastic_train.observe.logged_steps import extremes
from elastic_train.run_state.timeline import AWAY, Stretch, in_cells

CELLS = 500
"""Maximum number of cells, of up to two rows each. A line on a screen cannot show more."""

VALUES = 8000
"""Maximum of cells times columns. It costs no visible detail, because that many lines overlap."""

_FEWEST = 100
_FINEST_S = 1 / 16

Row = list[float | None]
"""A time, then a value for each column."""

PIECES = 20_000
"""Maximum number of pieces in all lanes together."""


class LanePiece(NamedTuple):
    """A part of a lane. It begins where the one before ends."""

    activity: str
    end: float


class Rows(TypedDict):
    """The replacement for all rows from `since` on."""

    since: float
    rows: list[Row]


class Series:
    """Columns of figures over one time, which is counted from the start of the run."""

    def __init__(self, cells: int = CELLS) -> None:
        self._columns = 0
        self._most = cells
        self._width = _FINEST_S
        self._cells: dict[int, dict[int, list[float]]] = {}
        """The `extremes` by cell and column."""
        self._changed = 0.0
        """Rows from this time on have changed since they were last sent."""

    def add(self, t: float, values: Mapping[int, float | None]) -> None:
        """Add values by column, skipping those that are None or not finite."""
        known = {column: value for column, value in values.items() if value is not None and math.isfinite(value)}
        if not known:
            return
        number = math.floor(t / self._width)
        cell = self._cells.setdefault(number, {})
        for column, value in known.items():
            self._columns = max(self._columns, column + 1)
            if (before := cell.get(column)) is None:
                cell[column] = [value, value]
            elif not min(before) <= value <= max(before):
                cell[column] = extremes([*before, value])
        self._changed = min(self._changed, number * self._width)
        while len(self._cells) > min(self._most, max(_FEWEST, VALUES // self._columns)):
            self._coarsen()

    def forget(self, since: float) -> float:
        """Drop the values from about `since` on. Return the time from which they must be added again."""
        number = math.floor(since / self._width)
        self._cells = {other: cell for other, cell in self._cells.items() if other < number}
        self._changed = min(self._changed, number * self._width)
        return number * self._width

    def take_changes(self) -> Rows | None:
        """Return the rows that changed since the last call; None if there are none."""
        if self._changed == math.inf:
            return None
        since, self._changed = self._changed, math.inf
        return self.full_state(since)

    def full_state(self, since: float = 0.0) -> Rows:
        """Return all rows from `since` on."""
        rows: list[Row] = []
        for number in sorted(other for other in self._cells if other * self._width >= since):
            cell = self._cells[number]
            rows.append(self._row(number, {column: first for column, (first, _) in cell.items()}))
            second_values = {column: second for column, (first, second) in cell.items() if second != first}
            if second_values:
                rows.append(self._row(number + 0.5, second_values))
        return Rows(since=since, rows=rows)

    def _row(self, number: float, values: Mapping[int, float]) -> Row:
        return [round(number * self._width, 3), *(_short(values.get(column)) for column in range(self._columns))]

    def _coarsen(self) -> None:
        wide: dict[int, dict[int, list[float]]] = {}
        for number in sorted(self._cells):
            cell = wide.setdefault(number // 2, {})
            for column, later in self._cells[number].items():
                cell[column] = extremes([*cell.get(column, ()), *later])
        self._cells = wide
        self._width *= 2
        self._changed = 0.0


def _short(value: float | None) -> float | None:
    """Round to six digits, which is more than a curve shows."""
    return None if value is None else float(f"{value:.6g}")


@dataclass(frozen=True, slots=True)
class LaneUpdate:
    """The replacement for a lane from `since` on."""

    since: float
    pieces: list[LanePiece]
    comes_or_goes: bool = False
    """Whether the replica went down or came back in the new part."""


class Lanes:
    """The lanes of all replicas, sent to a page incrementally."""

    def __init__(self, most: int = PIECES) -> None:
        self._most = most
        self._start = 0.0
        self._width = 0.0
        """The width of a cell; 0 while nothing is downsampled."""
        self._seen: dict[int, list[Stretch]] = {}

    def take_changes(self, lanes: Mapping[int, list[Stretch]], start: float) -> dict[int, LaneUpdate]:
        """Return the changes by replica, given all stretches of each. Times count from the run's `start`."""
        self._start = start
        before, self._seen = self._seen, dict(lanes)
        is_wider = self._widen_cells(lanes)
        updates: dict[int, LaneUpdate] = {}
        for slot, stretches in lanes.items():
            seen = before.get(slot, [])
            index = _first_change(seen, stretches)
            if index == len(stretches) == len(seen) and not is_wider:
                continue
            tail = max(0, index - 1)
            updates[slot] = replace(
                self._since(stretches, 0 if is_wider else index),
                comes_or_goes=_borders(seen[tail:]) != _borders(stretches[tail:]),
            )
        return updates

    def full_state(self) -> dict[int, LaneUpdate]:
        """Return all lanes as of the last call of `take_changes`."""
        return {slot: self._since(stretches, 0) for slot, stretches in self._seen.items()}

    def _widen_cells(self, lanes: Mapping[int, list[Stretch]]) -> bool:
        """Widen the cells if there are too many. Return whether the width changed."""
        if sum(map(len, lanes.values())) <= self._most:
            return False
        known = [stretches for stretches in lanes.values() if stretches]
        lasted = max(stretches[-1].end for stretches in known) - min(stretches[0].start for stretches in known)
        width = self._width or _FINEST_S
        while lasted / width * len(lanes) > self._most:
            width *= 2
        is_wider, self._width = width > self._width, width
        return is_wider

    def _since(self, stretches: Sequence[Stretch], index: int) -> LaneUpdate:
        if index >= len(stretches):
            return LaneUpdate(stretches[-1].end - self._start if stretches else 0.0, [])
        since = stretches[index].start - self._start
        if not self._width:
            return LaneUpdate(round(since, 3), self._pieces(stretches[index:]))
        cell = math.floor(since / self._width)
        while index > 0 and stretches[index - 1].end - self._start > cell * self._width:
            index -= 1
        return LaneUpdate(cell * self._width, self._pieces(in_cells(stretches[index:], self._start, self._width, cell)))

    def _pieces(self, stretches: Sequence[Stretch]) -> list[LanePiece]:
        return [LanePiece(bucket, round(end - self._start, 3)) for bucket, _, end in stretches]


def _borders(stretches: Sequence[Stretch]) -> list[float]:
    """Return the times at which the replica went down or came back."""
    return [after.start for before, after in pairwise(stretches) if (before.bucket in AWAY) != (after.bucket in AWAY)]


def _first_change(before: Sequence[Stretch], after: Sequence[Stretch]) -> int:
    """Return the first index that differs. Only the end of a timeline changes, so search backwards."""
    index = min(len(before), len(after))
    while index > 0 and before[index - 1] != after[index - 1]:
        index -= 1
    return index
