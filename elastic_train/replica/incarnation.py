"""An incarnation of a replica: the settings sent to its ranks, its result, and the paths of its files."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from elastic_train.config import RunConfig
from elastic_train.config.live import ConfigHistory
from elastic_train.data.run_data import RunData
from elastic_train.data.skips import DataSkip
from elastic_train.diloco.revision import LiveConfig, Revision
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.process_setup import rank_log_path
from elastic_train.replica.checkpoint.storage import GRADIENTS_AS_0_4, ROLES_BY_PLACE, Checkpoint, StepFolder
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.stage import Stage


@dataclass(frozen=True, kw_only=True)
class HostResources:
    """What a ReplicaActor provides to the ranks on its host. The defaults suit ranks that run without one."""

    supervisor_pid: int = 0
    """Process of the ReplicaActor."""
    lighthouse_tunnel: str = ""
    """Address of the tunnel to the Lighthouse's gate; empty: it has no gate."""
    registry_mirror: str = ""
    """Address of this host's mirror of the registry; empty: none."""
    state_files: tuple[str, ...] = ()
    """Shared memory files that keep snapshots beyond a rank's death, by local rank; empty: none."""
    heartbeat_files: tuple[str, ...] = ()
    """Heartbeat files in memory, by local rank; empty: they are in the run folder."""
    stack_answer_files: tuple[str, ...] = ()
    """Likewise, the files to which the ranks dump their stacks."""
    memory_need_files: tuple[str, ...] = ()
    """Likewise, the files in which they record the device memory that they take."""
    segment: SegmentPaths | None = None
    """Where the ranks write events and metrics (``log_segments``); None: in the run folder."""
    relay_pipe: str = ""
    """The pipe of the relay that copies the events to the run folder; empty: none."""
    compile_folder: Path | None = None
    """Where the ranks compile and leave their archives; None: torch chooses, and no archive travels."""
    fired_faults: frozenset[str] = frozenset()
    """The last faults that fired on this host. The controller misses one that killed the ReplicaActor."""


@dataclass(frozen=True, kw_only=True)
class Incarnation:
    """One start of a replica, as the controller describes it to one host. Each restart is a new incarnation."""

    config: RunConfig
    """Its ``training.steps`` is the end of the stage, or ``OPEN_LENGTH`` until the script has named that."""
    stage: Stage = field(default_factory=Stage)
    stage_length: int | None = None
    """Of a script: ``training.steps`` as the user has given it."""
    run_dir: Path
    slot: int
    number: int
    """0 for the first start."""
    joining: bool
    """Whether it starts after the start barrier opened. Then only a donor can provide its state."""
    reached_step: int = 0
    """For a joiner: the run's step, as far as the controller knew it when it described this incarnation."""
    lighthouse: str
    """Address, ``http://host:port``. Ranks connect to ``lighthouse_for_ranks``."""
    hosts: tuple[str, ...]
    """Names under which peers reach the replica's hosts. The ranks are spread evenly, in this order."""
    host_names: tuple[str, ...] = ()
    """Names of these hosts in the log; empty: the same as ``hosts``."""
    data: RunData | None = None
    """The run's data, resolved at its start; None: each rank resolves the names in the config."""
    code: bytes = field(default=b"", repr=False)
    """The user's modules (``own_code.archive``)."""
    skipped_records: frozenset[str] = frozenset()
    """Data records to skip, because two earlier incarnations died at them."""
    suspect_records: frozenset[str] = frozenset()
    """Data records that were being read at a failure."""
    skips: tuple[DataSkip, ...] = ()
    """The stretches of data that the run leaves out."""
    host_index: int = 0
    """Index of this host in ``hosts``."""
    fired_faults: frozenset[str]
    """Faults that have already fired in this run, in the config's notation."""
    registry: str = ""
    """Address of the registry, ``http://host:port``. Ranks connect to ``registry_for_ranks``."""
    token: str = field(default="", repr=False)
    """The run's secret, required in requests to the registry and to peers. Never write it to a log or file."""
    resume: Checkpoint | None = None
    """The checkpoint that the run starts from, if any. A joiner still gets its state from a donor."""
    earlier_checkpoints: tuple[StepFolder, ...] = ()
    """Steps and folders of the checkpoint that ``--resume`` found and of those that led to it, newest first."""
    restores: int = 0
    """The number of its run attempt: how often this run was restored from a checkpoint, or has begun a stage."""
    quorums_before: int = 0
    """The highest quorum number logged before the last restore."""
    revision: Revision | None = None
    """The one that the run attempt has begun with; None: that of the config. A joiner gets its donor's."""
    added_in: int = 0
    """The number of the change that gives this slot its data. In earlier revisions that may be a predecessor's."""
    history: ConfigHistory = field(default_factory=ConfigHistory)
    """Of the runs that this one has resumed."""
    is_successor: bool = False
    """Whether the slot's previous incarnation still trains on other hosts while this one starts."""
    environment: tuple[tuple[str, str], ...] = ()
    """Variables that its processes are started with."""
    resources: HostResources = field(default_factory=HostResources)
    """The only field that the controller leaves open. Each host's ReplicaActor sets it for its ranks."""

    def make_live_config(self) -> LiveConfig:
        """Return the config and schedule that a rank begins with."""
        return LiveConfig(self.config, schedule_of(self.config, self.resume), self.revision)

    @property
    def given_steps(self) -> int:
        """``training.steps`` as the run's config has it."""
        return self.stage_length or self.config.training.steps

    @property
    def is_first_start(self) -> bool:
        """Whether no replica of this run has trained its stage before."""
        return not self.joining and self.restores == self.stage.first_attempt

    @property
    def roles_by_place(self) -> bool:
        """Whether the run began when Muon and weight decay went by a parameter's place. Its moments fit only that."""
        return self.resume is not None and bool(self.resume.info.origin.get(ROLES_BY_PLACE, True))

    @property
    def gradients_as_release_0_4(self) -> bool:
        """Whether the run began when unused parameters were stepped with zeros, and a script could clip each batch."""
        return self.resume is not None and bool(self.resume.info.origin.get(GRADIENTS_AS_0_4, True))

    @property
    def lighthouse_for_ranks(self) -> str:
        """The address at which the ranks on this host reach the Lighthouse."""
        return self.resources.lighthouse_tunnel or self.lighthouse

    @property
    def registry_for_ranks(self) -> str:
        """The address at which the ranks on this host reach the registry."""
        return self.resources.registry_mirror or self.registry

    @property
    def segment_paths(self) -> SegmentPaths:
        """The files to which the ranks on this host write events and metrics."""
        return self.resources.segment or SegmentPaths.of(self.run_dir, self.slot)

    @property
    def all_fired_faults(self) -> frozenset[str]:
        """The faults that must not fire again."""
        return self.fired_faults | self.resources.fired_faults

    @property
    def host(self) -> str:
        """Name under which peers reach the ranks on this host."""
        return self.hosts[self.host_index]

    @property
    def host_name(self) -> str:
        """Name of this host in the log."""
        return (self.host_names or self.hosts)[self.host_index]

    @property
    def ranks(self) -> range:
        """The replica's ranks on this host."""
        count = self.config.orchestrator.procs_per_replica // len(self.hosts)
        return range(self.host_index * count, (self.host_index + 1) * count)

    def heartbeat_file(self, rank: int) -> Path:
        """Return the heartbeat file of a rank on this host."""
        if self.resources.heartbeat_files:
            return Path(self.resources.heartbeat_files[rank - self.ranks.start])
        return heartbeat_path(self.run_dir, self.slot, self.number, rank)

    def stack_answer_file(self, rank: int) -> Path:
        """Return the file to which a rank on this host dumps its stacks on request."""
        if self.resources.stack_answer_files:
            return Path(self.resources.stack_answer_files[rank - self.ranks.start])
        return self.run_dir / "segments" / f"replica_{self.slot}.{self.number}.rank_{rank}.stacks"

    def memory_need_file(self, rank: int) -> Path:
        """Return the file that tells the next incarnation of a rank on this host how much device memory it needs."""
        if self.resources.memory_need_files:
            return Path(self.resources.memory_need_files[rank - self.ranks.start])
        return rank_log_path(self.run_dir, self.slot, rank).with_suffix(".device_memory")

    @property
    def is_single_host(self) -> bool:
        """Whether all of the replica is on this host."""
        return len(self.hosts) == 1


class TrainResult(Enum):
    """How training ended without a failure. The slot acts on it, so it is returned and not inferred from the log."""

    FINISHED = "finished"
    """It trained to the end of the run."""
    LEFT = "left"
    """It was drained, and holds the state of its last commit."""


@dataclass(frozen=True)
class GaveUp:
    """The replica's syncs have failed for good. Unlike after any other failure, it still holds its last commit."""

    failure: ReplicaFailure


TrainEnd = TrainResult | GaveUp


class ScriptEnd(Enum):
    """How far a script has come after its loop, without a failure."""

    EXITED = "exited"
    NEXT_STAGE = "next_stage"
    """It waits at its next loop."""


@dataclass(frozen=True, kw_only=True)
class SaveResult:
    """The outcome of a request to write a checkpoint. If both fields are None, it was written."""

    failure: ReplicaFailure | None = None
    """The ranks have failed, and their state is lost."""
    write_error: str | None = None
    """Why the ranks could not write. They still hold the state, so the caller may retry."""


class SegmentOffsets(NamedTuple):
    """Byte positions in the two files of a segment."""

    events: int = 0
    metrics: int = 0


@dataclass(frozen=True, kw_only=True)
class SegmentPaths:
    """The files that the processes of one replica write on their own host, until the controller merges them.

    Hosts may share a file system, so each allocation on a remote host has its own folder.
    """

    events: Path
    metrics: Path

    @classmethod
    def of(cls, run_dir: Path, slot: int, allocation_name: str = "") -> SegmentPaths:
        folder = run_dir / "segments" / allocation_name
        return cls(events=folder / f"replica_{slot}.events.jsonl", metrics=folder / f"replica_{slot}.metrics.jsonl")

    @property
    def sizes(self) -> SegmentOffsets:
        """The sizes of both files in bytes."""
        return SegmentOffsets(_size(self.events), _size(self.metrics))


def schedule_of(config: RunConfig, resume: Checkpoint | None) -> OuterSchedule:
    """Return the schedule of a run, from the checkpoint on that it resumes."""
    schedule = OuterSchedule.of(config)
    if resume is None:
        return schedule
    info = resume.info
    every, fragments = (info.origin.get(f"diloco.{key}") for key in ("sync_every", "fragments"))
    # The first release has not stored them. Its runs had one interval, of which only the last could be shorter.
    length = every // fragments if every and fragments else info.step // max(info.outer_step, 1)
    return schedule.resumed_at(info.outer_step, info.step, length)


def heartbeat_path(run_dir: Path, slot: int, number: int, rank: int) -> Path:
    """Return the heartbeat file of one rank of one incarnation, on a host that cannot share files in memory."""
    return run_dir / "segments" / f"replica_{slot}.{number}.rank_{rank}.beacon"


def stacks_folder(run_dir: Path, slot: int, number: int) -> Path:
    """Return the folder with the stack dumps of a failed incarnation, one file per rank."""
    return run_dir / "stacks" / f"replica_{slot}.{number}"


def supervisor_log_path(run_dir: Path, slot: int) -> Path:
    """Return the log of a slot's ReplicaActors."""
    return run_dir / "logs" / f"replica_{slot}" / "supervisor.log"


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
