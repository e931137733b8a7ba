"""The records that `RunState` is made of: syncs, quorums, faults, waits, replicas, and their recoveries."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple, Self

from elastic_train.event_types import ASKED_TO_LEAVE, PREEMPTED, SUPERVISOR
from elastic_train.events import Record
from elastic_train.lifecycle import ReplicaState
from elastic_train.run_state.timeline import ABSENT, ADDED, DRAIN, EVALUATE, Timeline

_BUCKET_OF_STATE: Mapping[ReplicaState, str] = {
    ReplicaState.PENDING: "down",
    ReplicaState.STARTING: "down",
    ReplicaState.JOINING: "wait",
    ReplicaState.HEALING: "heal",
    ReplicaState.RUNNING: "train",
    ReplicaState.DRAINING: "train",
    ReplicaState.BACKOFF: "down",
    ReplicaState.SUCCEEDED: "wait",
    ReplicaState.STOPPED: "down",
    ReplicaState.FAILED: "down",
}

_WAIT_ECHO_S = 25.0
"""Updates on a known wait count as echoes for this long after the last one that was shown."""
_RECENT_SYNCS = 16
"""Outer steps whose waits are kept. A survivor's commit is never read long before the joiner's."""


def number(record: Record, name: str) -> float | None:
    """Return a numeric field: None if it is missing, NaN if it was not finite (null in JSON)."""
    if name not in record:
        return None
    value = record[name]
    return math.nan if value is None else float(value)


def step_tokens_per_s(record: Record, ranks: int) -> float | None:
    """Return a replica's speed in a record of metrics.jsonl: without its waits, if the record tells them apart."""
    tps = number(record, "step_tps" if "step_tps" in record else "tps")
    return None if tps is None else tps * ranks


@dataclass(frozen=True, kw_only=True)
class SyncRecord:
    """One replica's part in an outer step."""

    outer_step: int
    inner_step: int
    t: float
    participants: tuple[int, ...]
    tokens: int
    wait_s: float
    reduce_s: float

    @classmethod
    def of(cls, t: float, event: Record) -> Self:
        """Read a sync_committed event."""
        return cls(
            outer_step=event["outer_step"],
            inner_step=event["inner_step"],
            t=t,
            participants=tuple(event["participants"]),
            tokens=event.get("tokens", 0),
            wait_s=event.get("wait_s", 0.0),
            reduce_s=event.get("reduce_s", 0.0),
        )


@dataclass(frozen=True, kw_only=True)
class QuorumRecord:
    """A quorum and its members."""

    quorum_id: int
    participants: tuple[int, ...]
    t: float


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault that was injected on purpose."""

    t: float
    replica: int | None
    incarnation: int | None
    rank: int | None
    kind: str
    point: str
    spec: str

    @classmethod
    def of(cls, t: float, event: Record) -> Self:
        """Read a fault_injected event."""
        return cls(
            t=t,
            replica=event.get("replica"),
            incarnation=event.get("incarnation"),
            rank=event.get("rank"),
            kind=event["kind"],
            point=event.get("point", "step"),
            spec=event.get("spec", ""),
        )

    @property
    def name(self) -> str:
        return self.spec or f"{self.replica}.{self.rank}/{self.point}:{self.kind}"


@dataclass(frozen=True, kw_only=True)
class Slowdown:
    """A replica was found to be slow."""

    t: float
    replica: int
    rank: int | None
    hosts: tuple[str, ...]
    step: int | None
    times_as_long: float
    """How much longer its steps took."""
    than: str

    @classmethod
    def of(cls, t: float, event: Record) -> Self:
        """Read a replica_slow event."""
        return cls(
            t=t,
            replica=event["replica"],
            rank=event.get("rank"),
            hosts=tuple(event.get("hosts", ())),
            step=event.get("step"),
            times_as_long=event["usual_tps"] / event["step_tps"],
            than=event["than"],
        )


@dataclass(frozen=True, kw_only=True)
class CheckpointRecord:
    """A saved checkpoint."""

    t: float
    outer_step: int
    path: str
    inner_step: int | None = None
    resumable: bool | None = None
    """None: the log does not say."""

    @classmethod
    def of(cls, t: float, event: Record) -> Self:
        """Read an event of a saved or found checkpoint, or of a run that begins from a checkpoint."""
        return cls(
            t=t,
            outer_step=event["outer_step"],
            path=event.get("path", ""),
            inner_step=event.get("inner_step"),
            resumable=event.get("resumable") if event["event"] in ("checkpoint_saved", "checkpoint_found") else True,
        )


def by_source(record: Record) -> dict[str, Record]:
    """Return the entries of the field `sources` by name, without the bytes of a file's name that are no text."""
    return {source["name"].encode(errors="replace").decode(): source for source in record.get("sources", ())}


@dataclass(frozen=True, kw_only=True)
class SourceLoss:
    """One source's part of an evaluation."""

    name: str
    loss: float
    tokens: int | None


@dataclass(frozen=True, kw_only=True)
class Validation:
    """The loss of the global model on held-out data after an outer step."""

    t: float
    outer_step: int
    inner_step: int
    loss: float
    tokens: int | None = None
    """The held-out tokens that were evaluated."""
    sources: tuple[SourceLoss, ...] = ()
    """The loss of each source; empty unless the data is a mixture."""


@dataclass(frozen=True, kw_only=True)
class Wait:
    """An ongoing wait of a replica for something external, such as a data hub."""

    what: str
    reason: str
    """The cause or the progress; empty if neither is known."""
    since: float


@dataclass(frozen=True, kw_only=True)
class Waited:
    """Totals of the finished waits for one thing, over all replicas."""

    times: int = 0
    seconds: float = 0.0
    longest_s: float = 0.0

    def plus(self, seconds: float) -> Waited:
        """Return the totals with one more wait."""
        return Waited(times=self.times + 1, seconds=self.seconds + seconds, longest_s=max(self.longest_s, seconds))


@dataclass(frozen=True, kw_only=True)
class ResourceUse:
    """A measurement by a replica's logging rank, with the names of metrics.jsonl. None: it was not measured."""

    host: str
    accelerator_memory_used_bytes: float | None
    accelerator_memory_limit_bytes: float | None
    host_memory_used_bytes: float | None
    host_memory_limit_bytes: float | None
    host_load_ratio: float | None
    disk_free_bytes: float | None
    disk_size_bytes: float | None

    @classmethod
    def of(cls, record: Record) -> Self:
        """Read a record of metrics.jsonl that has a host."""
        figures = {declared.name: number(record, declared.name) for declared in fields(cls) if declared.name != "host"}
        return cls(host=record["host"], **figures)


@dataclass(frozen=True, kw_only=True)
class ReplicaView:
    """The current state of a replica. The training figures are those of its current incarnation."""

    slot: int
    state: ReplicaState = ReplicaState.PENDING
    incarnation: int = 0
    hosts: tuple[str, ...] = ()
    """The hosts of its latest allocation."""
    pids: tuple[int, ...] = ()
    step: int = 0
    outer_step: int = 0
    loss: float | None = None
    grad_norm: float | None = None
    lr: float | None = None
    memory_bytes: float | None = None
    resources: ResourceUse | None = None
    """The latest measurement."""
    tps: float | None = None
    """Tokens per second of one rank."""
    tflops: float | None = None
    mfu: float | None = None
    """In percent of the GPU's peak."""
    tokens_per_s: float | None = None
    """Tokens per second of all its ranks."""
    step_tokens_per_s: float | None = None
    """The same during its steps, and so without its waits for other replicas. An older log does not tell them apart."""
    tokens: int = 0
    """Trained by this incarnation, committed or not."""
    last_sync: SyncRecord | None = None
    waits: tuple[Wait, ...] = ()
    """Its ongoing waits for something external."""
    finished: bool = False
    """Whether it trained to the end. The state is also SUCCEEDED if the others finished without it."""
    added_t: float | None = None
    """When the run last gained it; None if it has been there from the start."""
    is_removed: bool = False
    """Whether the run has shrunk by it. Its state is then STOPPED."""
    stages_passed: int = 0
    """How often its script has gone on to a further stage. That is a new incarnation in the same processes."""

    @property
    def restarts(self) -> int:
        return max(0, self.incarnation - self.stages_passed)

    def after_step(self, record: Record, ranks: int) -> ReplicaView:
        """Return the view with the figures of a record of metrics.jsonl."""
        tps = number(record, "tps")
        return replace(
            self,
            # The records may be read after the events, and the last step need not be a logged one.
            step=self.step if self.finished else record["step"],
            outer_step=max(record.get("outer_step", 0), self.outer_step),
            loss=number(record, "loss"),
            grad_norm=number(record, "grad_norm"),
            lr=number(record, "lr"),
            memory_bytes=number(record, "memory_bytes"),
            resources=ResourceUse.of(record) if "host" in record else self.resources,
            tps=tps,
            tflops=number(record, "tflops"),
            mfu=number(record, "mfu"),
            tokens_per_s=None if tps is None else tps * ranks,
            step_tokens_per_s=step_tokens_per_s(record, ranks),
            tokens=record.get("tokens", self.tokens),
        )


@dataclass
class MeanAtStep:
    """The mean of a value over the replicas at one step: the lowest or the highest that was seen."""

    sign: int
    step: int | None = None
    total: float = 0.0
    count: int = 0

    def add(self, step: int, value: float) -> None:
        if self.step is None or self.sign * (step - self.step) > 0:
            self.step, self.total, self.count = step, 0.0, 0
        if step == self.step:
            self.total += value
            self.count += 1

    @property
    def mean(self) -> float | None:
        return self.total / self.count if self.count else None


SPEED = ("tps", "tflops", "mfu")
"""The speed of one device under torchtitan's names, as in metrics.jsonl."""


@dataclass
class MeanSpeed:
    """The mean speed of a device over time. Each logged step counts for as long as it took."""

    sums: dict[str, float] = field(default_factory=dict)
    seconds: dict[str, float] = field(default_factory=dict)
    latest: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The incarnation and the tokens in each replica's latest record."""

    def add(self, record: Record) -> None:
        """Count a record of metrics.jsonl. An incarnation's first has its start and its compilation, so does not."""
        incarnation, tokens, tps = record.get("incarnation", 0), record.get("tokens", 0), number(record, "tps") or 0.0
        incarnation_before, tokens_before = self.latest.get(record["replica"], (None, 0))
        self.latest[record["replica"]] = (incarnation, tokens)
        if not (incarnation == incarnation_before and tokens > tokens_before and tps > 0):
            return
        # Of all the replica's ranks. The records' times would also count evaluations, which torchtitan leaves out.
        seconds = (tokens - tokens_before) / tps
        for name in SPEED:
            if (value := number(record, name)) is not None and math.isfinite(value):
                self.sums[name] = self.sums.get(name, 0.0) + value * seconds
                self.seconds[name] = self.seconds.get(name, 0.0) + seconds

    @property
    def means(self) -> dict[str, float | None]:
        return {name: self.sums[name] / self.seconds[name] if name in self.sums else None for name in SPEED}


@dataclass
class SlotRecord:
    """The mutable bookkeeping of `RunState` for one replica."""

    view: ReplicaView
    timeline: Timeline
    fault: Fault | None = None
    """An injected fault whose consequence was not seen yet."""
    retry_s: float = 0.0
    """Spent in failed attempts of the outer sync that is still to be committed."""
    trains: bool = False
    """Whether the current incarnation has made a step. A joiner trains while it waits for its quorum."""
    waiting: dict[str, list[int | None]] = field(default_factory=dict)
    """The waiting ranks by what they wait for, in the order of their events."""
    stopped_t: float | None = None
    """Since when its state has been STOPPED."""
    before_training: Mapping[str, float] = field(default_factory=dict)
    """Its seconds by activity when the run's training began."""
    is_new: bool = False
    """Whether it was added, and has not committed since."""

    @property
    def bucket(self) -> str:
        """The bucket that its time currently goes into."""
        state = self.view.state
        is_left_behind = state is ReplicaState.SUCCEEDED and not self.view.finished
        if self.view.is_removed:
            return ABSENT
        if is_left_behind or (_BUCKET_OF_STATE[state] == "down" and not state.is_end):
            for planned in filter(self.timeline.is_in, (DRAIN, ADDED)):
                return planned
        if is_left_behind and self.timeline.is_in("down"):
            return "down"
        joining_in_training = self.trains and state is ReplicaState.JOINING
        bucket = "train" if joining_in_training else _BUCKET_OF_STATE[state]
        return "wait" if bucket == "train" and self.waiting else bucket

    def activities(self, now: float) -> dict[str, float]:
        """Return its seconds by bucket, with its starts ("start") and a stop ("stop") apart from downtime."""
        buckets, starting_s = self.timeline.totals(now), self.timeline.starting_s(now)
        down_s = max(0.0, buckets["down"] - starting_s)
        stopped_s = 0.0 if self.stopped_t is None else min(down_s, max(0.0, now - self.stopped_t))
        return {"start": starting_s + buckets.pop(ADDED, 0.0), **buckets, "down": down_s - stopped_s, "stop": stopped_s}

    def renew(self, incarnation: int) -> None:
        """Forget the figures of the incarnation before."""
        view = self.view
        self.view = ReplicaView(
            slot=view.slot,
            incarnation=incarnation,
            state=view.state,
            hosts=view.hosts,
            last_sync=view.last_sync,
            added_t=view.added_t,
            is_removed=view.is_removed,
            stages_passed=view.stages_passed,
        )
        self.retry_s = 0.0
        self.trains = False

    def on_added(self, t: float) -> None:
        """Apply a replica_added event."""
        view = self.view
        self.view = ReplicaView(
            slot=view.slot, incarnation=view.incarnation, added_t=t, stages_passed=view.stages_passed
        )
        self.is_new, self.trains, self.stopped_t, self.fault = True, False, None, None
        self.timeline.switch(t, ADDED)

    def on_removed(self, t: float) -> None:
        """Apply a replica_removed event. Its figures go, as they would stay in means and alerts for ever."""
        self.renew(self.view.incarnation)
        self.view = replace(self.view, state=ReplicaState.STOPPED, hosts=(), is_removed=True)
        self.stopped_t = None
        self.timeline.switch(t, ABSENT)

    def on_committed(self, sync: SyncRecord) -> None:
        """Apply a commit of the current incarnation."""
        last_sync, self.is_new = self.view.last_sync, False
        if self.fault is not None and last_sync is not None and last_sync.t > self.fault.t:
            # Two commits later, the incarnation has survived the fault. A later failure has another cause.
            self.fault = None
        self.view = replace(self.view, outer_step=sync.outer_step, step=sync.inner_step, last_sync=sync)
        if self.timeline.is_in("train"):
            # Backwards from the commit: the reduction came last.
            self.timeline.move(sync.t, sync.reduce_s, "sync")
            self.timeline.move(sync.t, sync.wait_s, "wait")

    def on_retried(self, t: float, lost_s: float) -> None:
        """Apply a failed attempt at a sync."""
        if self.timeline.is_in("train"):
            self.timeline.move(t, lost_s, "wait")
            self.retry_s += lost_s

    def on_finished(self, event: Record) -> None:
        """Apply a replica_finished event. A replica that caught up with its peers has no commit of the last step."""
        step, outer_step = event.get("inner_step", self.view.step), event.get("outer_step", self.view.outer_step)
        self.view = replace(self.view, finished=True, step=step, outer_step=outer_step)

    def on_validated(self, t: float, seconds: float) -> None:
        """Apply an evaluation. That of the starting weights may come before the replica counts as training."""
        if self.timeline.is_in("train") or self.timeline.is_in("wait"):
            self.timeline.move(t, seconds, EVALUATE)

    def on_failed(self, t: float, t_fault: float | None, bucket: str) -> None:
        """Apply the end of the current incarnation, which was detected at `t`. Its absence goes into `bucket`."""
        self.timeline.move(t, 0.0 if t_fault is None else t - t_fault, bucket)
        self.timeline.switch(t, bucket)
        self.timeline.end_start(t)
        self.retry_s = 0.0


def shares_of(slots: Iterable[SlotRecord], now: float) -> dict[str, float]:
    """Return each activity's share of the replicas' time since training began; empty if none has passed."""
    spent: dict[str, float] = {}
    for slot in slots:
        for name, seconds in slot.activities(now).items():
            spent[name] = spent.get(name, 0.0) + max(0.0, seconds - slot.before_training.get(name, 0.0))
    total = sum(spent.values())
    return {name: seconds / total for name, seconds in spent.items()} if total else {}


class WaitTracker:
    """The replicas' waits for something external. `RunState` feeds it."""

    def __init__(self) -> None:
        self.waited: dict[str, Waited] = {}
        """Finished waits, by what was waited for."""
        self._shown: dict[str, float] = {}

    def start(self, slot: SlotRecord, t: float, event: Record, *, has_failed: bool) -> bool:
        """Apply a wait_started event of the current incarnation. Return whether it is only an echo."""
        awaited, rank = event["what"], event.get("rank")
        ranks = slot.waiting.get(awaited, [])
        # The event may arrive after the failure. If several ranks wait for one thing, only the first counts.
        if has_failed or (ranks and ranks[0] != rank):
            if ranks and rank not in ranks:
                ranks.append(rank)
            return True
        # While a data hub is down, every replica repeats this event.
        is_echo = bool(ranks) and t - self._shown.get(awaited, t) < _WAIT_ECHO_S
        if not is_echo:
            self._shown[awaited] = t
        slot.waiting[awaited] = ranks or [rank]
        others = tuple(wait for wait in slot.view.waits if wait.what != awaited)
        since = next((wait.since for wait in slot.view.waits if wait.what == awaited), t)
        wait = Wait(what=awaited, reason=event.get("reason", ""), since=since)
        slot.view = replace(slot.view, waits=(*others, wait))
        if slot.timeline.is_in("train"):
            slot.timeline.move(t, event.get("waited_s", 0.0), "wait")
        slot.timeline.switch(t, slot.bucket)
        return is_echo

    def end(self, slot: SlotRecord, t: float, event: Record) -> bool:
        """Apply a wait_ended event of the current incarnation. Return whether it is only an echo."""
        awaited, rank = event["what"], event.get("rank")
        ranks = slot.waiting.get(awaited, [])
        if rank in ranks:
            ranks.remove(rank)
        if ranks or awaited not in slot.waiting:
            return True
        del slot.waiting[awaited]
        slot.view = replace(slot.view, waits=tuple(wait for wait in slot.view.waits if wait.what != awaited))
        self._count(awaited, event.get("duration_s", 0.0))
        slot.timeline.switch(t, slot.bucket)
        return False

    def end_all(self, slot: SlotRecord, t: float) -> None:
        """Count and close the waits of a replica that has ended or failed."""
        for wait in slot.view.waits:
            self._count(wait.what, max(0.0, t - wait.since))
        slot.waiting.clear()
        slot.view = replace(slot.view, waits=())

    def _count(self, awaited: str, seconds: float) -> None:
        self.waited[awaited] = self.waited.get(awaited, Waited()).plus(seconds)


@dataclass(frozen=True, kw_only=True)
class Recovery:
    """One failure or drain, and the recovery from it. Times are unix seconds; None for a milestone not reached."""

    replica: int
    incarnation: int
    """The new incarnation, which replaces the failed one."""
    cause: str
    detail: str
    """The signal's name or the error's last line."""
    is_drain: bool = False
    """Whether it left in order, because it was asked to. Views for people do not call that a failure."""
    is_supervisor: bool = False
    """Whether its ReplicaActor has failed, and not a rank."""
    rank: int | None = None
    step: int | None = None
    """The inner step at which it failed."""
    host: str = ""
    """Where it failed; empty: not known."""
    record: str = ""
    """The data record that it was reading, if it was."""
    fault: str = ""
    """The injected fault that caused it, if one did."""
    stacks: str = ""
    """The folder with its stack traces, relative to the run folder; empty if there are none."""
    level: str = ""
    """The escalation level that the restart policy chose."""
    standby: bool = False
    """Whether its processes were those of a warm standby."""
    donors: tuple[int, ...] = ()
    source: str = ""
    """Where the state came from: the donors ("peers"), or "memory" of its host, which one of them confirmed."""
    t_fault: float | None = None
    t_detected: float
    t_procs: float | None = None
    t_ready: float | None = None
    t_healed: float | None = None
    t_joined: float | None = None
    t_first_step: float | None = None
    t_failed_again: float | None = None
    """When it failed or was drained before its first step. The replica's next recovery tells which."""
    is_cancelled: bool = False
    """Whether the replica was removed before its first step, or given up and added anew."""
    bytes: int | None = None
    heal_s: float | None = None
    join_outer_step: int | None = None
    """The outer step that it first took part in."""
    survivor_wait_s: float | None = None
    """The longest that another replica waited for the quorum of that outer step."""
    outage_wait_s: float | None = None
    """The longest that another replica waited for the quorum of an outer step without it."""

    @property
    def t_origin(self) -> float:
        """The time of the failure: the injected fault, else the detector's estimate, else the detection."""
        return self.t_detected if self.t_fault is None else self.t_fault

    def is_over_before(self, t: float) -> bool:
        """Return whether the new incarnation had joined and trained before `t`. A later heal follows a fence."""
        return self.t_joined is not None and self.t_first_step is not None and max(self.t_joined, self.t_first_step) < t

    def has_failed_before(self, t: float) -> bool:
        """Return whether the new incarnation had failed too. Ranks that have lost their ReplicaActor still log."""
        return self.t_failed_again is not None and self.t_failed_again < t

    def phases(self) -> dict[str, float]:
        """Return the seconds from the failure to each milestone that was reached, earliest first."""
        reached = {
            "detected": self.t_detected,
            "processes up": self.t_procs,
            "trainers built": self.t_ready,
            "state received": self.t_healed,
            "member of a quorum": self.t_joined,
            "first step": self.t_first_step,
        }
        seconds = {name: max(0.0, t - self.t_origin) for name, t in reached.items() if t is not None}
        return dict(sorted(seconds.items(), key=lambda item: item[1]))

    @property
    def recovered_s(self) -> float | None:
        """Seconds from the failure to the end of the new incarnation's first inner step."""
        return None if self.t_first_step is None else max(0.0, self.t_first_step - self.t_origin)


class RecoveryTracker:
    """The recoveries of a run, and how long other replicas waited because of them. `RunState` feeds it."""

    def __init__(self) -> None:
        self.by_key: dict[IncarnationKey, Recovery] = {}
        """By replica and new incarnation, in the order of detection."""
        self._absent: set[IncarnationKey] = set()
        self._waits: dict[int, dict[int, float]] = {}
        self._joins: dict[int, list[IncarnationKey]] = {}

    def begin(
        self, event: Record, failed_key: IncarnationKey, *, t: float, t_fault: float | None, fault: Fault | None
    ) -> None:
        """Open a recovery for a failure_detected event, unless that failure already has one."""
        key = IncarnationKey(failed_key.replica, failed_key.incarnation + 1)
        if key in self.by_key:
            return
        before = self.by_key.get(failed_key)
        if before is not None and before.t_first_step is None:
            self.update(failed_key, t_failed_again=t)
        self._absent.discard(failed_key)

        self.by_key[key] = Recovery(
            replica=key.replica,
            incarnation=key.incarnation,
            cause=event["cause"],
            detail=_detail(event),
            is_drain=is_drain(event),
            is_supervisor=event.get("error", "").startswith(SUPERVISOR),
            rank=event.get("rank"),
            step=event.get("step"),
            host=event.get("host", ""),
            record=event.get("record", ""),
            fault="" if fault is None else fault.name,
            stacks=event.get("stacks", ""),
            t_fault=t_fault,
            t_detected=t,
        )
        self._absent.add(key)

    def reach(self, key: IncarnationKey, milestone: str, t: float) -> None:
        """Record the first time that a recovery reached a milestone."""
        recovery = self.by_key.get(key)
        if recovery is not None and getattr(recovery, milestone) is None and not recovery.has_failed_before(t):
            self.update(key, **{milestone: t})

    def update(self, key: IncarnationKey, **changes: Any) -> None:
        recovery = self.by_key.get(key)
        if recovery is not None and not recovery.is_cancelled:
            self.by_key[key] = replace(recovery, **changes)

    def hand_over(self, replica: int, incarnation: int) -> None:
        """Pass an unfinished recovery to `incarnation`, which replaces a recovering one that did not fail."""
        before, after = IncarnationKey(replica, incarnation - 1), IncarnationKey(replica, incarnation)
        recovery = self.by_key.get(before)
        if recovery is None or recovery.t_first_step is not None or recovery.is_cancelled or after in self.by_key:
            return
        del self.by_key[before]
        self.by_key[after] = replace(recovery, incarnation=incarnation)
        if before in self._absent:
            self._absent.discard(before)
            self._absent.add(after)

    def retire(self, replica: int) -> None:
        """Stop charging waits to a replica that was given up."""
        self._absent = {key for key in self._absent if key.replica != replica}

    def cancel(self, replica: int) -> None:
        """End a replica's unfinished recovery. If it is added again days later, that start is no part of it."""
        self.retire(replica)
        for key, recovery in self.by_key.items():
            if key.replica == replica and recovery.t_first_step is None and recovery.t_failed_again is None:
                self.update(key, is_cancelled=True)

    def rewind(self, outer_step: int) -> None:
        """Forget the waits after `outer_step`, which a restore has superseded."""
        self._waits = {k: waits for k, waits in self._waits.items() if k <= outer_step}
        self._joins = {k: joins for k, joins in self._joins.items() if k <= outer_step}

    def charge_wait(self, view: ReplicaView, sync: SyncRecord, wait_s: float, latest_outer_step: int) -> None:
        """Charge a replica's wait at an outer step to the recoveries in progress."""
        key = IncarnationKey(view.slot, view.incarnation)
        if key in self._absent:
            self._absent.discard(key)
            self.update(key, join_outer_step=sync.outer_step)
            self._joins.setdefault(sync.outer_step, []).append(key)
        else:
            for absent in self._absent:
                recovery = self.by_key[absent]
                longest_s = -1.0 if recovery.outage_wait_s is None else recovery.outage_wait_s
                if absent.replica not in sync.participants and sync.t >= recovery.t_origin and wait_s > longest_s:
                    self.update(absent, outage_wait_s=wait_s)
        self._waits.setdefault(sync.outer_step, {})[view.slot] = wait_s
        self._charge_joins(sync.outer_step)
        for old in [k for k in self._waits if k < latest_outer_step - _RECENT_SYNCS]:
            del self._waits[old]
            self._joins.pop(old, None)

    def _charge_joins(self, outer_step: int) -> None:
        joins = self._joins.get(outer_step)
        if not joins:
            return
        joiners = {replica for replica, _ in joins}
        waits = [wait_s for slot, wait_s in self._waits[outer_step].items() if slot not in joiners]
        for key in joins:
            self.update(key, survivor_wait_s=max(waits, default=None))


def is_drain(failure: Record) -> bool:
    """Return whether a failure_detected event is of a replica that was asked to leave, and did so in order."""
    return failure["cause"] == "preempted" and failure.get("error") in (ASKED_TO_LEAVE, PREEMPTED)


def is_own_state(heal: Record) -> bool:
    """Return whether a heal_finished event says that the replica went back to its own last commit."""
    return heal.get("source") == "memory" and set(heal.get("donors", ())) == {heal["replica"]}


def distinct(donors: Iterable[int]) -> tuple[int, ...]:
    """Drop duplicates: every rank of a joiner has a donor, usually the same one."""
    return tuple(dict.fromkeys(donors))


def _detail(failure: Record) -> str:
    detail: str = failure.get("signal") or _last_line(failure.get("error", ""))
    return f"{detail} (out of memory)" if failure.get("out_of_memory") else detail


def _last_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[-1].strip() if lines else ""


class IncarnationKey(NamedTuple):
    """Identifies one incarnation within a log."""

    replica: int
    incarnation: int
