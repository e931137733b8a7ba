"""The history of a run, from which report and dashboard draw their charts.

`RunState` holds only the present. The history adds each replica's timeline, its logged steps, and the outer steps. Of a
long run it keeps the recent past in detail, and thins the rest.
"""

from __future__ import annotations

import math
from collections import deque
from pathlib import Path
from typing import NamedTuple, Self

from elastic_train.events import Record
from elastic_train.observe import messages
from elastic_train.observe.commits import Commit, Commits
from elastic_train.observe.logged_steps import FIGURES, LoggedStep, LoggedSteps
from elastic_train.run_state.outer_steps import MAX_POINTS, RECENT
from elastic_train.run_state.run_log import RunLog, load_state_before_tail
from elastic_train.run_state.state import RunState
from elastic_train.run_state.timeline import AWAY, ReplicaCount

KEPT = 1000
"""The latest event messages and shifts of the clock."""

MAX_STEPS = 64_000
"""The logged steps of all replicas together, and the stretches of their lanes."""
_MIN_STEPS_PER_REPLICA = 256


class EventMessage(NamedTuple):
    """The message for an event that users should see."""

    t: float
    seq: int
    event: str
    text: str
    replica: int | None


class ClockShift(NamedTuple):
    """The clock was set back: from time `since` on, it showed `offset_s` seconds less."""

    since: float
    offset_s: float


class RunHistory:
    """The history of a run after the events and metrics records applied so far."""

    def __init__(self, *, thins: bool = True) -> None:
        """Without `thins`, it keeps every step, and its memory grows with the run."""
        self.run_state = RunState(keep_stretches=True)
        self.steps: dict[int, LoggedSteps] = {}
        """By replica."""
        self.outer_steps = Commits()
        self.event_messages: deque[EventMessage] = deque(maxlen=KEPT)
        self.message_count = 0
        """All event messages so far, also those that are no longer kept."""
        self.clock_shifts: list[ClockShift] = []
        self._thins = thins
        self._max_steps_per_replica = MAX_STEPS
        self._retries: dict[int, dict[int, int]] = {}
        """By outer step and replica."""
        self._older_retries = 0

    @classmethod
    def of(cls, run_dir: Path) -> Self:
        """Read the history of a whole run folder."""
        history, log = cls.follow(run_dir)
        log.read()
        return history

    @classmethod
    def follow(cls, run_dir: Path) -> tuple[Self, RunLog]:
        """Return the history before the tail of a folder's log, and a reader that feeds it the rest incrementally."""
        history, bookmark = load_state_before_tail(run_dir, cls)
        history.run_state.read_from = str(run_dir)
        if logged := history.run_state.run_dir:
            # The cached messages name the folder as the log does, and it may have been moved.
            relocated = (
                message._replace(text=message.text.replace(logged, str(run_dir))) for message in history.event_messages
            )
            history.event_messages = deque(relocated, maxlen=KEPT)
        return history, RunLog(run_dir, on_event=history.apply, on_metrics=history.apply_metrics, after=bookmark)

    @property
    def commits(self) -> list[Commit]:
        """The outer steps in order, without those that a restore superseded. Of a long run, not all."""
        return self.outer_steps.listed()

    @property
    def failed_attempts(self) -> int:
        """The number of retried outer syncs. An attempt counts once, however many replicas logged it."""
        return self._older_retries + sum(max(counts.values()) for counts in self._retries.values())

    def clock_t(self, t: float) -> float:
        """Return what the clock showed at time `t` of this history."""
        return t - next((offset_s for since, offset_s in reversed(self.clock_shifts) if since <= t), 0.0)

    def apply(self, event: Record) -> None:
        """Apply one event of the merged log."""
        before_s = self.run_state.clock_offset_s
        self.run_state.apply(event)
        if not math.isclose(self.run_state.clock_offset_s, before_s, abs_tol=1.0):
            self.clock_shifts.append(ClockShift(event["t"], self.run_state.clock_offset_s))
            del self.clock_shifts[:-KEPT]
        name = event["event"]
        if name == "sync_committed":
            self._add_commit(event)
        elif name == "sync_retried":
            self._count_retry(event["outer_step"], event["replica"])
        elif name in ("checkpoint_saved", "checkpoint_found"):
            self.outer_steps.mark_checkpoint(event["outer_step"])
        elif name == "run_restored":
            self.outer_steps.rewind(event["outer_step"])
        elif name in ("run_started", "replica_added"):
            self._max_steps_per_replica = max(_MIN_STEPS_PER_REPLICA, MAX_STEPS // len(self.run_state.replicas))
        if self.run_state.is_echo:
            return
        text = messages.event_message(event, self.run_state)
        if text is not None:
            self.event_messages.append(EventMessage(event["t"], event.get("seq", 0), name, text, event.get("replica")))
            self.message_count += 1

    def apply_metrics(self, record: Record) -> None:
        """Apply one record of metrics.jsonl."""
        self.run_state.apply_metrics(record)
        if (steps := self.steps.get(record["replica"])) is None:
            steps = self.steps[record["replica"]] = LoggedSteps()
        steps.append(LoggedStep(record["t"], record["step"], *map(record.get, FIGURES)))
        if self._thins and len(steps) > self._max_steps_per_replica:
            steps.thin(cells=self._max_steps_per_replica // 4, recent=self._max_steps_per_replica // 4)

    def _add_commit(self, event: Record) -> None:
        outer_step, commits = event["outer_step"], self.outer_steps
        is_new = outer_step not in commits.recent
        commits.add(
            Commit(
                outer_step=outer_step,
                inner_step=event["inner_step"],
                t=event["t"],
                participants=tuple(event["participants"]),
                tokens=self.run_state.outer_steps.tokens_of(outer_step),
                bytes=event.get("bytes", 0),
                wait_s=event.get("wait_s", 0.0),
                reduce_s=event.get("reduce_s", 0.0),
                loss=event.get("loss"),
                commits=event.get("commits", 1),
            )
        )
        if self._thins and is_new:
            self.run_state.thin_lanes(self._max_steps_per_replica)
            if len(commits.recent) > MAX_POINTS:
                commits.thin(RECENT)

    def _count_retry(self, outer_step: int, replica: int) -> None:
        counts = self._retries.setdefault(outer_step, {})
        counts[replica] = counts.get(replica, 0) + 1
        if len(self._retries) > RECENT:
            self._older_retries += max(self._retries.pop(next(iter(self._retries))).values())


def active(history: RunHistory, now: float | None = None) -> list[ReplicaCount]:
    """Return each change in the number of active replicas.

    A replica is active from when it trains until it is down or fetches a state.
    """
    changes: dict[float, int] = {}
    for slot in history.run_state.replicas:
        is_active = False
        for stretch in history.run_state.lane(slot, now):
            if stretch.bucket in (AWAY if is_active else ("train",)):
                is_active = not is_active
                changes[stretch.start] = changes.get(stretch.start, 0) + (1 if is_active else -1)
    count, steps = 0, list[ReplicaCount]()
    for t in sorted(changes):
        count += changes[t]
        steps.append(ReplicaCount(t, count))
    return steps
