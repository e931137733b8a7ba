"""The state that the manager, the slots and the Lighthouse's supervisor share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from elastic_train import runtime
from elastic_train.clock import Clock
from elastic_train.config import RunConfig
from elastic_train.config.live import ConfigHistory
from elastic_train.data.run_data import RunData
from elastic_train.events import EventLog, Record
from elastic_train.lighthouse.members import Holdings, RunChange
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.machine_limits import usable_cores
from elastic_train.net.tls import tls_of
from elastic_train.orchestrator.compile_store import CompileStore
from elastic_train.orchestrator.evaluations import Evaluations
from elastic_train.orchestrator.restart_policy import NEEDS_ANOTHER_HOST, Failure, is_deadly
from elastic_train.orchestrator.run_attempt import RunAttempt
from elastic_train.orchestrator.run_changes import RunChanges
from elastic_train.orchestrator.run_folder import RunFolder
from elastic_train.orchestrator.scheduler import Scheduler
from elastic_train.orchestrator.standbys import StandbyGate
from elastic_train.orchestrator.stragglers import Stragglers
from elastic_train.replica.checkpoint.storage import StepFolder
from elastic_train.storage.line_file import Lines

_POLL_S = 0.02


@dataclass(kw_only=True)
class RunContext:
    """What all slots of a run share."""

    config: RunConfig
    """As the run began. ``changes`` has the values that have changed since."""
    folder: RunFolder
    log: EventLog
    metrics: Lines
    clock: Clock
    scheduler: Scheduler
    run_attempt: RunAttempt
    """The current run attempt."""
    on_metrics: list[Callable[[Record], None]]
    """Called with every record of metrics.jsonl."""
    data: RunData | None = None
    """The run's data, fixed when the run began."""
    code: bytes = b""
    """The user's modules, as they were when the run began."""
    earlier_checkpoints: tuple[StepFolder, ...] = ()
    """As in ``Incarnation``."""
    history: ConfigHistory = field(default_factory=ConfigHistory)
    """As in ``Incarnation``."""
    lighthouse: str = ""
    """The Lighthouse's address, once it is known."""
    registry: str = ""
    """The registry's address, once it is known."""
    token: str = field(default="", repr=False)
    """Authenticates requests to the registry and to replicas. Unique to this run, and never stored."""
    ready_incarnations: dict[int, int] = field(default_factory=dict)
    """By slot, the last incarnation that was ready to train. A restarted registry must hear from it, or of its end."""
    suspended: set[int] = field(default_factory=set)
    """The slots whose hosts are silent, and known to be suspended."""
    standby_gate: StandbyGate = field(default_factory=StandbyGate)
    """Decides when a standby may start."""
    local_starts: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(4 * usable_cores()))
    """Limits the replicas that start on this machine at once. With more, each would near its timeout."""
    draining: bool = False
    """Whether the run is interrupted or gives up. No replica is restarted then."""
    is_interrupted: bool = False
    """Whether a signal began the drain, so that one more ends the run at once."""
    retries_last_state: bool = False
    """Whether a write of the last state has failed, and is being retried."""
    fired_faults: set[str] = field(default_factory=set)
    """Injected faults that have fired."""
    failures: list[Failure] = field(default_factory=list)
    """Failures of all slots, oldest first."""
    skipped_records: set[str] = field(default_factory=set)
    """Data records that incarnations which start from now on skip."""
    jitter: runtime.Random = field(default_factory=lambda: runtime.chance)

    def record_failure(self, failure: Failure) -> None:
        """Add a failure. Future incarnations skip a data record at which two have died."""
        self.failures.append(failure)
        if (record := failure.suspect) not in self.skipped_records and is_deadly(record, self.failures):
            self.skipped_records.add(record)
            text = f"{record} is skipped from now on: a replica died twice while reading it ({failure.error})"
            self.log.emit("note", text=text)

    def forget_records(self) -> None:
        """Skip and suspect no data record for the failures so far. Another stage gives their names to other data."""
        self.skipped_records.clear()
        self.failures[:] = [replace(failure, record="") for failure in self.failures]

    async def wait_until_dead(self, incarnations: Mapping[int, int]) -> None:
        """Wait until the registry is told of the end of these incarnations, by slot, or the run drains."""
        for slot, number in incarnations.items():
            while not (self.draining or self.registry_client.membership.is_dead(slot, number)):
                await asyncio.sleep(_POLL_S)

    @property
    def reached_step(self) -> int:
        """The step of the newest commit that the log has of the present run attempt."""
        run_attempt = self.run_attempt
        return self.changes.committed.schedule.start(max([run_attempt.stored_step, *run_attempt.outer_steps.values()]))

    @property
    def faulty_hosts(self) -> set[str]:
        """The hosts on which a device or an update has failed."""
        causes = NEEDS_ANOTHER_HOST - {"host_lost"}
        return {failure.host for failure in self.failures if failure.host and failure.cause in causes}

    @cached_property
    def changes(self) -> RunChanges:
        """The changes of the live run. It follows the log from its first use, in the first run attempt."""
        run_attempt = self.run_attempt
        return RunChanges(self.config, self.history, run_attempt.checkpoint, self.log, self._publish, run_attempt.stage)

    def _publish(self, change: RunChange) -> None:
        if self.registry:
            self.registry_client.report_change(change)

    @cached_property
    def evaluations(self) -> Evaluations:
        """Asks for the evaluations that are no replica's turn. It follows the log from its first use."""
        return Evaluations(self.config, self.log, lambda: self.changes.committed)

    @cached_property
    def stragglers(self) -> Stragglers:
        """Knows which replicas are slow."""
        return Stragglers(self.log, self.clock, self.config.orchestrator.procs_per_replica)

    @cached_property
    def compile_store(self) -> CompileStore:
        """Carries compile caches between hosts. It follows the log from its first use, in the first run attempt."""
        checkpoint = self.run_attempt.checkpoint
        return CompileStore(self.folder, self.log, None if checkpoint is None else checkpoint.path)

    @cached_property
    def registry_client(self) -> RegistryClient:
        """The controller's registry client. Use it only after the registry has started."""
        return RegistryClient(self.registry, self.token, tls=tls_of(self.config.peer_ckpt))

    async def fetch_holdings(self) -> Holdings:
        """Return what the registry knows of the replicas' states; nothing if the run's engine does not use it."""
        if not self.config.diloco.traits.uses_registry:
            return Holdings()
        return await asyncio.to_thread(self.registry_client.fetch_holdings)
