"""The history of a run, from which report and dashboard draw their charts.

`RunState` holds only the present. The history adds each replica's timeline, its logged steps, and every outer step. Its
memory grows with the run, so only code that draws keeps one.
"""

from __future__ import annotations

import math
from array import array
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Self, overload

from elastic_train.events import Record
from elastic_train.observe import messages
from elastic_train.observe.run_log import RunLog
from elastic_train.run_state import RunState


class LoggedStep(NamedTuple):
    """One inner step from metrics.jsonl; None for a value that is missing or not finite."""

    t: float
    step: int
    loss: float | None
    tps: float | None
    grad_norm: float | None = None
    lr: float | None = None
    memory_bytes: float | None = None


FIGURES = LoggedStep._fields[2:]
"""What is logged of a step, by the names in metrics.jsonl."""

_WIDTH = len(LoggedStep._fields)


class LoggedSteps(Sequence[LoggedStep]):
    """One replica's steps in log order, packed because a long run has millions. Steps repeat after a failure."""

    def __init__(self) -> None:
        self._figures = array("d")
        """One step after the other; NaN for None."""

    def append(self, step: LoggedStep) -> None:
        """Add a step. Raise TypeError or ValueError, and add nothing, if a field is not a number."""
        if not all(math.isfinite(figure) for figure in (step.t, step.step)):
            raise ValueError(f"step {step.step} at time {step.t}: both must be finite")
        self._figures.extend(array("d", [math.nan if figure is None else figure for figure in step]))

    def __len__(self) -> int:
        return len(self._figures) // _WIDTH

    @overload
    def __getitem__(self, place: int) -> LoggedStep: ...
    @overload
    def __getitem__(self, place: slice) -> list[LoggedStep]: ...
    def __getitem__(self, place: int | slice) -> LoggedStep | list[LoggedStep]:
        if isinstance(place, slice):
            return [self[each] for each in range(*place.indices(len(self)))]
        first = range(len(self))[place] * _WIDTH
        t, step, *figures = self._figures[first : first + _WIDTH]
        return LoggedStep(t, int(step), *(None if math.isnan(figure) else figure for figure in figures))


@dataclass(frozen=True, kw_only=True, slots=True)
class Commit:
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
    """Over the interval, the mean of the participants by tokens."""


@dataclass(frozen=True, slots=True)
class EventMessage:
    """The message for an event that users should see."""

    t: float
    seq: int
    event: str
    text: str
    replica: int | None


class RunHistory:
    """The history of a run after the events and metrics records applied so far."""

    def __init__(self) -> None:
        self.run_state = RunState(keep_stretches=True)
        self.steps: dict[int, LoggedSteps] = {}
        """By replica."""
        self.event_messages: list[EventMessage] = []
        self.clock_shifts: list[tuple[float, float]] = []
        """Where the clock was set back: from this time on, it showed that many seconds less."""
        self._commits: dict[int, Commit] = {}
        self._retries: Counter[tuple[int, int]] = Counter()

    @classmethod
    def of(cls, run_dir: Path) -> Self:
        """Read the history of a whole run folder."""
        history = cls()
        history.log_of(run_dir).read()
        return history

    def log_of(self, run_dir: Path) -> RunLog:
        """Return a reader that feeds the folder's log into this history incrementally."""
        self.run_state.found_in = str(run_dir)
        return RunLog(run_dir, on_event=self.apply, on_metrics=self.apply_metrics)

    @property
    def commits(self) -> list[Commit]:
        """The outer steps in order, without those that a restore superseded."""
        return [self._commits[outer_step] for outer_step in sorted(self._commits)]

    @property
    def failed_attempts(self) -> int:
        """The number of retried outer syncs. An attempt counts once, however many replicas logged it."""
        most: dict[int, int] = {}
        for (outer_step, _), count in self._retries.items():
            most[outer_step] = max(count, most.get(outer_step, 0))
        return sum(most.values())

    @property
    def latest_commit(self) -> Commit | None:
        """The last of `commits`."""
        return self._commits[max(self._commits)] if self._commits else None

    def clock_t(self, t: float) -> float:
        """Return what the clock showed at time `t` of this history."""
        return t - next((offset_s for since, offset_s in reversed(self.clock_shifts) if since <= t), 0.0)

    def apply(self, event: Record) -> None:
        """Apply one event of the merged log."""
        before_s = self.run_state.clock_offset_s
        self.run_state.apply(event)
        if not math.isclose(self.run_state.clock_offset_s, before_s, abs_tol=1.0):
            self.clock_shifts.append((event["t"], self.run_state.clock_offset_s))
        name = event["event"]
        if name == "sync_committed":
            self._count(event)
        elif name == "sync_retried":
            self._retries[event["outer_step"], event["replica"]] += 1
        elif name == "run_restored":
            self._commits = {k: commit for k, commit in self._commits.items() if k <= event["outer_step"]}
        if self.run_state.is_echo:
            return
        text = messages.event_message(event, self.run_state)
        if text is not None:
            self.event_messages.append(EventMessage(event["t"], event.get("seq", 0), name, text, event.get("replica")))

    def apply_metrics(self, record: Record) -> None:
        """Apply one record of metrics.jsonl."""
        self.run_state.apply_metrics(record)
        self.steps.setdefault(record["replica"], LoggedSteps()).append(
            LoggedStep(record["t"], record["step"], *map(record.get, FIGURES))
        )

    def _count(self, event: Record) -> None:
        outer_step = event["outer_step"]
        mine = Commit(
            outer_step=outer_step,
            inner_step=event["inner_step"],
            t=event["t"],
            participants=tuple(event["participants"]),
            tokens=self.run_state.tokens_of(outer_step),
            bytes=event.get("bytes", 0),
            wait_s=event.get("wait_s", 0.0),
            reduce_s=event.get("reduce_s", 0.0),
            loss=event.get("loss"),
        )
        others = self._commits.get(outer_step)
        self._commits[outer_step] = mine if others is None else _together(others, mine)


def active(history: RunHistory, now: float | None = None) -> list[tuple[float, int]]:
    """Return (time, count) for each change in the number of active replicas.

    A replica is active from when it trains until it is down or fetches a state.
    """
    changes: dict[float, int] = {}
    for slot in history.run_state.replicas:
        here = False
        for stretch in history.run_state.lane(slot, now):
            if stretch.bucket in (("down", "heal") if here else ("train",)):
                here = not here
                changes[stretch.start] = changes.get(stretch.start, 0) + (1 if here else -1)
    count, steps = 0, list[tuple[float, int]]()
    for t in sorted(changes):
        count += changes[t]
        steps.append((t, count))
    return steps


def _together(one: Commit, other: Commit) -> Commit:
    return replace(
        one,
        t=min(one.t, other.t),
        tokens=other.tokens,
        bytes=one.bytes + other.bytes,
        wait_s=max(one.wait_s, other.wait_s),
        reduce_s=max(one.reduce_s, other.reduce_s),
        loss=other.loss if one.loss is None else one.loss,
    )
