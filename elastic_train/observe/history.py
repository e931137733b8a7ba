"""How a run went over time: what a picture of it is drawn from.

The fold (`elastic_train.run_state`) says how a run stands; this keeps the way there as well: what each replica did when,
its logged steps, and what each outer step was. It costs memory as long as the run goes on, so only those who draw keep
one.

The logged steps of a replica, kept small: a run of days has millions of them.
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
    """One inner step, as metrics.jsonl has it; None for what it does not say or JSON could not hold."""

    t: float
    step: int
    loss: float | None
    tps: float | None


_WIDTH = len(LoggedStep._fields)


class LoggedSteps(Sequence[LoggedStep]):
    """In the order in which they were logged; steps come again after a failure."""

    def __init__(self) -> None:
        self._figures = array("d")
        """One step after the other; NaN for None."""

    def append(self, step: LoggedStep) -> None:
        """Raises TypeError or ValueError, and keeps nothing, if it is not made of numbers."""
        if not all(math.isfinite(figure) for figure in (step.t, step.step)):
            raise ValueError(f"no step is at {step.step}, and none at the time {step.t}")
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
        t, step, loss, tps = self._figures[first : first + _WIDTH]
        return LoggedStep(t, int(step), None if math.isnan(loss) else loss, None if math.isnan(tps) else tps)


@dataclass(frozen=True, kw_only=True, slots=True)
class Commit:
    """An outer step, over all replicas that took it."""

    outer_step: int
    inner_step: int
    t: float
    """When the first of them had it."""
    participants: tuple[int, ...]
    tokens: int
    """Trained by all of them for it."""
    bytes: int
    """Sent by all of them for it."""
    wait_s: float
    """The longest that one of them waited for the quorum."""
    reduce_s: float
    """The longest that one of them took from the quorum to the candidate."""
    loss: float | None
    """Over the interval, the mean of the participants by tokens."""


@dataclass(frozen=True, slots=True)
class EventMessage:
    """An event that a person wants to hear of, as a sentence."""

    t: float
    seq: int
    event: str
    text: str


class RunHistory:
    """A run's way through time, after the events and metrics records that were applied to it."""

    def __init__(self) -> None:
        self.run_state = RunState(keep_stretches=True)
        self.steps: dict[int, LoggedSteps] = {}
        """By replica."""
        self.happenings: list[EventMessage] = []
        self._commits: dict[int, Commit] = {}
        self._retries: Counter[tuple[int, int]] = Counter()

    @classmethod
    def of(cls, run_dir: Path) -> Self:
        """The history of a whole run folder."""
        history = cls()
        history.log_of(run_dir).read()
        return history

    def log_of(self, run_dir: Path) -> RunLog:
        """What reads the folder's log into this history, and later what has come since."""
        return RunLog(run_dir, on_event=self.apply, on_metrics=self.apply_metrics)

    @property
    def commits(self) -> list[Commit]:
        """The outer steps that hold, in their order: without those that a durable snapshot has superseded."""
        return [self._commits[outer_step] for outer_step in sorted(self._commits)]

    @property
    def failed_attempts(self) -> int:
        """How often an outer sync failed and was made again: one, however many replicas tell of it."""
        most: dict[int, int] = {}
        for (outer_step, _), count in self._retries.items():
            most[outer_step] = max(count, most.get(outer_step, 0))
        return sum(most.values())

    @property
    def latest_commit(self) -> Commit | None:
        """The last of them."""
        return self._commits[max(self._commits)] if self._commits else None

    def apply(self, event: Record) -> None:
        """Takes one event of the merged log."""
        self.run_state.apply(event)
        name = event["event"]
        if name == "sync_committed":
            self._count(event)
        elif name == "sync_retried":
            self._retries[event["outer_step"], event["replica"]] += 1
        elif name == "run_restored":
            self._commits = {k: commit for k, commit in self._commits.items() if k <= event["outer_step"]}
        if self.run_state.is_echo:
            return
        told = messages.event_message(event, self.run_state)
        if told is not None:
            self.happenings.append(EventMessage(event["t"], event.get("seq", 0), name, told))

    def apply_metrics(self, record: Record) -> None:
        """Takes one record of metrics.jsonl."""
        self.run_state.apply_metrics(record)
        self.steps.setdefault(record["replica"], LoggedSteps()).append(
            LoggedStep(t=record["t"], step=record["step"], loss=record.get("loss"), tps=record.get("tps"))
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
    """How many replicas take part, from each time on at which that changes: a replica does from when it trains until it
    is down or fetches a state.
    """
    changes: dict[float, int] = {}
    for slot in history.run_state.replicas:
        here = False
        for stretch in history.run_state.stretches(slot, now):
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
