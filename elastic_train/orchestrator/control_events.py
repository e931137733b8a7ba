"""The events on which the controller acts, each with the fields that it reads.

``event_types.py`` says what they mean; the docstrings here say what the controller does. A field has a default only if
a writer may omit it. ``run_state/`` reads the records itself, for the run's result and for the hashes of a split.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

from elastic_train.events import Record
from elastic_train.replica.health.process_watch import ProcessId

CONTROL_EVENTS: dict[str, type[ControlEvent]] = {}
"""The classes below, by the name of their event."""


def control_event(record: Record) -> ControlEvent | None:
    """Return a record's typed event; None if the controller does not act on it. Raise TypeError if it lacks a field."""
    if (kind := CONTROL_EVENTS.get(record["event"])) is None:
        return None
    return kind(**{field.name: record[field.name] for field in fields(kind) if field.name in record})


@dataclass(frozen=True)
class ControlEvent:
    """An event that steers a run. A subclass gives the ``name`` that it has in the log."""

    def __init_subclass__(cls, name: str = "") -> None:
        if name:
            CONTROL_EVENTS[name] = cls


@dataclass(frozen=True)
class RunRestored(ControlEvent, name="run_restored"):
    """The controller forgets the evaluations and splits after that checkpoint."""

    outer_step: int
    inner_step: int
    replicas: list[int]


@dataclass(frozen=True)
class RunChanged(ControlEvent, name="run_changed"):
    """The controller takes the run's schedule from it (``Revision.from_fields``), and ends the requests up to it."""

    revision: int
    outer_step: int
    writer: list[int] | None = None


@dataclass(frozen=True)
class Validated(ControlEvent, name="validated"):
    """No other replica is asked to evaluate that outer step."""

    outer_step: int


@dataclass(frozen=True)
class ScriptJoined(ControlEvent, name="script_joined"):
    """The controller plans the stage with that batch and that end. Replicas that begin together must agree."""

    replica: int
    stage: int
    steps: int
    batch_size: int
    accumulate: int
    samples: int | None = None
    data_digest: str | None = None


@dataclass(frozen=True)
class StageBegan(ControlEvent, name="stage_began"):
    """These replicas have the model that the next evaluations are of."""

    outer_step: int
    replicas: list[int]


@dataclass(frozen=True)
class SlotEvent(ControlEvent):
    """An event of one slot."""

    replica: int


@dataclass(frozen=True)
class IncarnationEvent(SlotEvent):
    """An event of one incarnation. It may arrive after the next incarnation has begun."""

    incarnation: int


@dataclass(frozen=True)
class WaitStarted(IncarnationEvent, name="wait_started"):
    """The start's timeout does not end a run whose replicas still load their checkpoint from a store."""

    what: str


@dataclass(frozen=True)
class _ProcessesEvent(IncarnationEvent):
    pids: list[int]
    created: list[float]

    @property
    def processes(self) -> list[ProcessId]:
        return [ProcessId(pid, created) for pid, created in zip(self.pids, self.created, strict=True)]


class ProcsStarted(_ProcessesEvent, name="procs_started"):
    """The controller kills these ranks itself if they outlive their ReplicaActor on its host."""


class StandbyStarted(_ProcessesEvent, name="standby_started"):
    """The controller kills this standby itself if it outlives its ReplicaActor on its host."""


class FirstStep(IncarnationEvent, name="first_step"):
    """Standbys may start, and the replica's compile archives count as proven."""


@dataclass(frozen=True)
class Compiled(IncarnationEvent, name="compiled"):
    """The controller fetches the archive, unless it has one that is as good."""

    serial: int
    archive: str = ""


@dataclass(frozen=True)
class QuorumChanged(IncarnationEvent, name="quorum_changed"):
    """The next run attempt continues from the highest id."""

    quorum_id: int


@dataclass(frozen=True)
class SyncCommitted(IncarnationEvent, name="sync_committed"):
    """The replica holds that outer step. One participant may have to evaluate it, and a drain waits for them all."""

    outer_step: int
    participants: list[int]
    tokens: int


@dataclass(frozen=True)
class CaughtUp(IncarnationEvent, name="caught_up"):
    """The replica holds that outer step, without a commit of its own."""

    outer_step: int


@dataclass(frozen=True)
class CheckpointSaved(IncarnationEvent, name="checkpoint_saved"):
    """If it is resumable, no replica has to write that outer step before it ends."""

    outer_step: int
    inner_step: int
    path: str
    resumable: bool
    duration_s: float = 0.0


@dataclass(frozen=True)
class CheckpointFailed(IncarnationEvent, name="checkpoint_failed"):
    """A requested checkpoint is refused with the error. Without one it is asked for again."""

    outer_step: int
    error: str | None = None


class Fenced(IncarnationEvent, name="fenced"):
    """Another replica makes its pending evaluation."""


class StateDropped(IncarnationEvent, name="state_dropped"):
    """The replica no longer counts as a holder of the state."""


class HealStarted(IncarnationEvent, name="heal_started"):
    """The replica is healing, so the run waits for it if the last holder dies."""


@dataclass(frozen=True)
class HealFinished(IncarnationEvent, name="heal_finished"):
    """The replica counts as a holder, of that outer step."""

    outer_step: int


class Joined(IncarnationEvent, name="joined"):
    """The replica's lifecycle leaves the states of a joiner."""


class DrainStarted(IncarnationEvent, name="drain_started"):
    """The replica counts as leaving."""


@dataclass(frozen=True)
class ReplicaLeft(IncarnationEvent, name="replica_left"):
    """The replica can still write that outer step. Another one makes its pending evaluation."""

    outer_step: int


class ReplicaFinished(IncarnationEvent, name="replica_finished"):
    """The replica is no longer asked for lost evaluations."""


@dataclass(frozen=True)
class FailureDetected(IncarnationEvent, name="failure_detected"):
    """The replica holds no state any more. After some causes it restarts without compile archives."""

    cause: str
    signal: str | None = None


@dataclass(frozen=True)
class FaultInjected(IncarnationEvent, name="fault_injected"):
    """The fault does not fire again. The controller itself carries out the kinds ``host`` and ``lighthouse``."""

    kind: str
    spec: str
    rank: int | None = None
