"""What the page shows, made from the log: the whole of it for who comes, and then only what has changed.

The log is folded once, however many look on.
"""

from __future__ import annotations

import dataclasses
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from elastic_train.clock import Clock
from elastic_train.config import ConfigError, RunConfig, load_config
from elastic_train.observe.dashboard.next_quorum import next_quorum
from elastic_train.observe.dashboard.series import LaneNews, Lanes, Rows, Series
from elastic_train.observe.history import Commit, LoggedStep, RunHistory, active
from elastic_train.observe.status import Controller, as_dict, lasts_until, past, present, read_controller

Message = dict[str, Any]
Timed = TypeVar("Timed", LoggedStep, Commit)

COMMIT_COLUMNS = ("loss", "participants", "wait_s", "reduce_s", "bytes", "tokens")
"""What is shown of an outer step, in the order of the columns."""

_LAST_PIECE_S = 0.001

SHOWN = 300
"""Failures, faults and happenings that a page gets at once; the latest ones."""


class PageState:
    """A run folder as a page sees it. Times of messages are seconds from the start of the run."""

    def __init__(self, run_dir: Path, clock: Clock) -> None:
        self.history = RunHistory()
        self.version = 0
        """Grows whenever there is something new."""
        self._run_dir = run_dir
        self._clock = clock
        self._log = self.history.log_of(run_dir)
        self._config = _config_of(run_dir)
        self._controller: Controller | None = None
        self._losses, self._rates, self._syncs = Series(), Series(), Series()
        self._lanes = Lanes()
        self._logged: dict[int, int] = {}
        """How many of the logged steps of each replica are in the series."""
        self._committed: Sequence[Commit] = ()
        self._active: list[tuple[float, int]] = []
        self._told = 0
        """Happenings that were told."""
        self._past: tuple[object, ...] = ()

    def read(self) -> None:
        """Takes what is new in the folder."""
        controller = read_controller(self._run_dir)
        is_other, self._controller = controller != self._controller, controller
        if self._log.read() or is_other:
            self.version += 1

    @property
    def now(self) -> float | None:
        """Unix seconds up to which the run lasts; None if it has ended, or its controller is gone."""
        return lasts_until(self.history.run_state, self._controller, self._clock)

    def status(self) -> Message:
        """How the run stands, in the words of `status --json`, and what the next quorum waits for."""
        return as_dict(self.history.run_state, self._controller, self.now) | {"next_quorum": self._next_quorum()}

    def news(self) -> Message:
        """What has changed since the last call."""
        start = self._start
        for slot, steps in self.history.steps.items():
            for step in steps[self._logged.get(slot, 0) :]:
                self._losses.add(step.t - start, {slot: step.loss})
                self._rates.add(step.t - start, {slot: step.tps})
            self._logged[slot] = len(steps)
        self._take_commits(start)
        message = self._present()
        run_state = self.history.run_state
        events = (tuple(run_state.recoveries), len(run_state.faults), run_state.validation)
        if events != self._past:
            self._past = events
            message |= past(run_state, SHOWN)
        told, self._told = self._told, len(self.history.happenings)
        if told < self._told:
            message["happenings"] = self._happenings(max(told, self._told - SHOWN))
        # What began with the last event shows as well: the page draws the last piece up to the present.
        until = start + run_state.wall_s() + _LAST_PIECE_S
        lanes = self._lanes.news({slot: run_state.stretches(slot, until) for slot in run_state.replicas}, start)
        message["lanes"] = _lanes(lanes)
        if any(lane.comes_or_goes for lane in lanes.values()):
            self._active = [(t - start, count) for t, count in active(self.history)]
            message["active"] = self._replicas_active()
        for name, series in self._series:
            rows = series.news()
            if rows is not None:
                message[name] = _rows(rows)
        return message

    def whole(self) -> Message:
        """Everything up to the last `news`."""
        message = self._present() | past(self.history.run_state, SHOWN)
        message["happenings"] = self._happenings(max(0, self._told - SHOWN))
        message["lanes"] = _lanes(self._lanes.whole())
        message["active"] = self._replicas_active()
        return message | {name: _rows(series.whole()) for name, series in self._series}

    def window(self, since: float, until: float) -> Message:
        """The curves and lanes between two times, as closely as they can be drawn there."""
        start, history = self._start, self.history
        losses, rates, syncs = Series(), Series(), Series()
        for slot, steps in history.steps.items():
            for step in _between(steps, start + since, start + until):
                losses.add(step.t - start, {slot: step.loss})
                rates.add(step.t - start, {slot: step.tps})
        for commit in _between(history.commits, start + since, start + until):
            syncs.add(commit.t - start, _columns(commit))
        lanes = {
            slot: [
                each
                for each in history.run_state.stretches(slot)
                if start + since < each.end and each.start < start + until
            ]
            for slot in history.run_state.replicas
        }
        return {
            "lanes": _lanes(Lanes().news(lanes, start)),
            "loss": _rows(losses.whole()),
            "tps": _rows(rates.whole()),
            "syncs": _rows(syncs.whole()),
        }

    @property
    def _start(self) -> float:
        return self.history.run_state.started_t or 0.0

    @property
    def _series(self) -> Sequence[tuple[str, Series]]:
        return (("loss", self._losses), ("tps", self._rates), ("syncs", self._syncs))

    def _present(self) -> Message:
        run_state, now = self.history.run_state, self.now
        return {
            "start": self._start,
            "wall_s": run_state.wall_s(now),
            "lives": now is not None,
            "run": present(run_state, self._controller, now),
            "failures": len(run_state.recoveries),
            "next_quorum": self._next_quorum(),
        }

    def _next_quorum(self) -> Message:
        return dataclasses.asdict(next_quorum(self.history, self._config, self.now))

    def _happenings(self, first: int) -> list[Message]:
        start = self._start
        return [
            {"seq": told.seq, "t": round(told.t - start, 3), "event": told.event, "text": told.text}
            for told in self.history.happenings[first : self._told]
        ]

    def _replicas_active(self) -> Message:
        series = Series()
        for t, count in self._active:
            series.add(t, {0: count})
        return _rows(series.whole())

    def _take_commits(self, start: float) -> None:
        """The latest outer steps change until all their participants have told of them."""
        commits = self.history.commits
        same = min(len(commits), len(self._committed))
        while same > 0 and commits[same - 1] is not self._committed[same - 1]:
            same -= 1
        changed = [*commits[same:], *self._committed[same:]]
        self._committed = commits
        if not changed:
            return
        since = self._syncs.forget(min(commit.t for commit in changed) - start)
        while same > 0 and commits[same - 1].t - start >= since:
            same -= 1
        for commit in commits[same:]:
            self._syncs.add(commit.t - start, _columns(commit))


def _config_of(run_dir: Path) -> RunConfig | None:
    """What the run was told, if the folder has it."""
    try:
        return load_config(run_dir / "config.toml", {}, {}).config
    except ConfigError:
        return None


def _rows(rows: Rows) -> Message:
    return {"since": rows.since, "rows": rows.rows}


def _lanes(lanes: Mapping[int, LaneNews]) -> Message:
    return {str(slot): {"since": lane.since, "pieces": lane.pieces} for slot, lane in lanes.items()}


def _columns(commit: Commit) -> dict[int, float | None]:
    """In the order of COMMIT_COLUMNS."""
    participants = len(commit.participants)
    values = (commit.loss, participants, commit.wait_s, commit.reduce_s, commit.bytes, commit.tokens)
    return dict(enumerate(values))


def _between(records: Sequence[Timed], since: float, until: float) -> Sequence[Timed]:
    """Those between two times, and one more on each side, so that a curve has no loose ends."""
    first = bisect_left(records, since, key=lambda each: each.t)
    last = bisect_right(records, until, key=lambda each: each.t)
    return records[max(0, first - 1) : last + 1]
