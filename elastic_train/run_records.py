"""The records that `RunState` is made of: syncs, quorums, faults, waits, and the state of each replica."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from elastic_train.events import Record
from elastic_train.lifecycle import ReplicaState
from elastic_train.timeline import Timeline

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
class CheckpointRecord:
    """A saved checkpoint."""

    t: float
    outer_step: int
    path: str


@dataclass(frozen=True, kw_only=True)
class Validation:
    """The loss of the global model on held-out data after an outer step."""

    t: float
    outer_step: int
    inner_step: int
    loss: float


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
class ReplicaView:
    """The current state of a replica. The training figures are those of its current incarnation."""

    slot: int
    state: ReplicaState = ReplicaState.PENDING
    incarnation: int = 0
    pids: tuple[int, ...] = ()
    step: int = 0
    outer_step: int = 0
    loss: float | None = None
    grad_norm: float | None = None
    tps: float | None = None
    tokens: int = 0
    """Trained by this incarnation, committed or not."""
    last_sync: SyncRecord | None = None
    waits: tuple[Wait, ...] = ()
    """Its ongoing waits for something external."""


class StepTokens(NamedTuple):
    """The tokens trained for one outer step."""

    trained: int
    of_all: bool
    """Whether an event gave the total; otherwise `trained` sums the replicas' own counts."""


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

    @property
    def bucket(self) -> str:
        """The bucket that its time currently goes into."""
        joining_in_training = self.trains and self.view.state is ReplicaState.JOINING
        bucket = "train" if joining_in_training else _BUCKET_OF_STATE[self.view.state]
        return "wait" if bucket == "train" and self.waiting else bucket
