"""What one rank of one incarnation knows about its place in the run. It travels to the rank's process.

How a replica that did not fail has ended its training: what becomes of its slot depends on it, so it is told and not
guessed from the log.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.data.run_data import RunData


@dataclass(frozen=True, kw_only=True)
class Incarnation:
    """One life of a replica."""

    config: RunConfig
    run_dir: Path
    slot: int
    number: int
    """0 for the first life."""
    joining: bool
    """Whether it starts after the release of the cold start: then its state comes from a peer, or not at all."""
    lighthouse: str
    """Address, ``http://host:port``."""
    hosts: tuple[str, ...]
    """Names under which peers reach the replica's hosts. Its ranks are on them in this order, as many on each."""
    host_names: tuple[str, ...] = ()
    """Names of these hosts in the log; empty: the same as ``hosts``."""
    data: RunData | None = None
    """What the run reads, settled when it began; None: each rank finds it by the names in the config."""
    skipped: frozenset[str] = frozenset()
    """Data records at which two earlier incarnations died, and which this one passes over."""
    part: int = 0
    """Which of the hosts this one is."""
    fired: frozenset[str]
    """Faults that have already acted in this run, as the config writes them."""
    registry: str = ""
    """Where replicas find each other, ``http://host:port``."""
    token: str = field(default="", repr=False)
    """The run's secret: what a request to the registry or to a peer must show. It belongs in no log and no file."""
    resume: Checkpoint | None = None
    """What the run starts from, if not from new parameters; a joiner gets its state from a peer all the same."""
    restores: int = 0
    """How often all replicas went back to a durable snapshot in this run."""
    quorums_before: int = 0
    """The highest number of a quorum that was shown before the last of these times."""
    environment: tuple[tuple[str, str], ...] = ()
    """Variables that its processes are started with."""
    supervisor_pid: int = 0
    """Process of the ReplicaActor."""
    memory: tuple[str, ...] = ()
    """Files in which the host copies of the ranks on this host outlive them, in their order; empty: they do not."""
    place: str = ""
    """Name of its part of another host, that nobody had before; empty: it runs on the controller's own."""

    @property
    def host(self) -> str:
        """Name under which peers reach the ranks on this host."""
        return self.hosts[self.part]

    @property
    def host_name(self) -> str:
        """Name of this host in the log."""
        return (self.host_names or self.hosts)[self.part]

    @property
    def ranks(self) -> range:
        """Those on this host, by their numbers in the replica."""
        count = self.config.orchestrator.procs_per_replica // len(self.hosts)
        return range(self.part * count, (self.part + 1) * count)

    @property
    def is_whole(self) -> bool:
        """Whether all of the replica is on this host."""
        return len(self.hosts) == 1


@dataclass(frozen=True, kw_only=True)
class SegmentPaths:
    """The files that the processes of one replica write on their own host, until the controller merges them.

    Hosts may share the file system, so those on other hosts than the controller's have a folder for each allocation.
    """

    events: Path
    metrics: Path

    @classmethod
    def of(cls, run_dir: Path, slot: int, place: str = "") -> SegmentPaths:
        folder = run_dir / "segments" / place
        return cls(events=folder / f"replica_{slot}.events.jsonl", metrics=folder / f"replica_{slot}.metrics.jsonl")

    @property
    def sizes(self) -> tuple[int, int]:
        """Bytes that are there of each."""
        return _size(self.events), _size(self.metrics)


def heartbeat_path(run_dir: Path, slot: int, number: int, rank: int) -> Path:
    """The beacon of one rank of one incarnation."""
    return run_dir / "segments" / f"replica_{slot}.{number}.rank_{rank}.beacon"


def stack_answer_path(run_dir: Path, slot: int, number: int, rank: int) -> Path:
    """Where one rank of one incarnation answers when it is asked where its threads stand."""
    return run_dir / "segments" / f"replica_{slot}.{number}.rank_{rank}.stacks"


def stacks_folder(run_dir: Path, slot: int, number: int) -> Path:
    """Where the threads of an incarnation stood when it failed: a file for each rank."""
    return run_dir / "stacks" / f"replica_{slot}.{number}"


def supervisor_log_path(run_dir: Path, slot: int) -> Path:
    """What the ReplicaActors of a slot print."""
    return run_dir / "logs" / f"replica_{slot}" / "supervisor.log"


def rank_log_path(run_dir: Path, slot: int, rank: int) -> Path:
    """Everything that a rank prints, over all incarnations."""
    return run_dir / "logs" / f"replica_{slot}" / f"rank_{rank}.log"


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


class TrainResult(Enum):
    """The answer to a request to train."""

    FINISHED = "finished"
    """It trained to the end of the run."""
    LEFT = "left"
    """It was asked to leave, and holds the state of its last commit."""
