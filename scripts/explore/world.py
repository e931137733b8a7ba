"""Plays one schedule: the product's controller on simulated hosts, resumed as a user would until the run is done."""

from __future__ import annotations

import gc
import logging
import shutil
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import torch

from elastic_train.clock import SystemClock
from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.length import STEPS
from elastic_train.config.live import REPLICAS, ConfigHistory, with_settings
from elastic_train.diloco.engine import Sync
from elastic_train.events import EventLog, Record
from elastic_train.orchestrator import saves
from elastic_train.orchestrator.inherited_changes import inherit
from elastic_train.orchestrator.manager import OrchestrationManager
from elastic_train.orchestrator.orphan_wait import await_orphans
from elastic_train.orchestrator.resume import newest_checkpoint
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_end import RunResult, ShutdownSignals
from elastic_train.orchestrator.run_folder import RunFolder
from elastic_train.orchestrator.scheduler.local import LocalScheduler
from elastic_train.orchestrator.slot import ReplicaSlot
from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import Checkpoint, checkpoints_in, inspect, step_folders
from elastic_train.replica.loop import TrainingLoop
from elastic_train.replica.stage import Stage, find_stage
from elastic_train.storage.line_file import encode_line
from scripts.explore.commands import Commands, Start
from scripts.explore.faults import FaultInjector
from scripts.explore.kernel import DEFECTS, KERNEL, Process
from scripts.explore.pauses import cost_of_pauses
from scripts.explore.promises import Broken, Promises, Replica
from scripts.explore.ranks import Rank
from scripts.explore.schedule import (
    BAD_UPDATES,
    BY_THE_USER,
    CONTROLLER,
    CONTROLLER_HOST,
    ON_HOSTS,
    ON_LINKS,
    Fault,
    Kind,
    Schedule,
    Settings,
)
from scripts.explore.seams import stand_ins
from scripts.explore.stand_ins import disk
from scripts.explore.stand_ins.actors import ActorProcess
from scripts.explore.stand_ins.disk import DISK, DiskPath
from scripts.explore.stand_ins.hosts import RemoteScheduler
from scripts.explore.stand_ins.http import Request
from scripts.explore.stand_ins.model import FIRST_WEIGHT, Batches, live_rows_of
from scripts.explore.stand_ins.network import NETWORK
from scripts.explore.threads import Event, sleep

_LONGEST_REQUEST_S = 11.0
"""A registration, or a probe of a silent peer between two requests to the registry."""
_COMMAND_S = 1.0
"""From the end of a run until the next command looks at its folder."""
_COMMITS_FOR_A_CHANGE = 4
"""One is under way, one ends the standing quorum, and the last of a run takes no change."""
_MEMORY = Path("/dev/shm")
_UNTOLD = (
    *("t", "seq", "event", "rank", "pids", "created", "traceback", "sources"),
    *("path", "run_dir", "config_digest", "version"),
)


class _Steps(NamedTuple):
    step: int
    outer_step: int
    last_step: int
    """Of its run."""


class Violation(NamedTuple):
    promise: str
    text: str


@dataclass(frozen=True, kw_only=True)
class Outcome:
    schedule: Schedule
    violations: list[Violation]
    struck: list[Fault]
    """The faults that came to pass. One that waits for a point may wait in vain."""
    events: list[Record]
    seconds: float
    """On the virtual clock."""
    trace: list[tuple[float, str | Record]]

    @property
    def broken_promise(self) -> str | None:
        """The first one."""
        return self.violations[0].promise if self.violations else None

    def lines(self) -> list[str]:
        return [f"{at:9.4f} {entry if isinstance(entry, str) else _describe(entry)}" for at, entry in self.trace]


def _describe(event: Record) -> str:
    fields = " ".join(f"{name}={value}" for name, value in event.items() if name not in _UNTOLD and value is not None)
    return f"log: {event['event']} {fields}"


class Run:
    """One ``elastic-train run``."""

    def __init__(
        self,
        settings: Settings,
        config: RunConfig,
        folder: DiskPath,
        checkpoint: Checkpoint | None,
        controller: ActorProcess,
        stage: Stage,
    ) -> None:
        self.config, self._history = config, ConfigHistory()
        if checkpoint is not None:
            self.config, self._history, _ = inherit(config, checkpoint.info, ())
        self.folder = RunFolder(folder)
        self.controller = controller
        self.events: list[Record] = []
        self._written = 0
        """How many of the events the disk has taken."""
        self.result: RunResult | None = None
        self.has_script_left = settings.has_script
        """Whether a script's lines after its loop have yet to run."""
        self.stored_at_stop: _Steps | None = None
        """What the folder had when the last slot stopped, if a replica was paused then. It may write on its release."""
        self.ended = Event()
        self.controller.on_exit.append(self.ended.set)
        self._settings = settings
        self.checkpoint = checkpoint
        self._stage = stage
        self._signals = ShutdownSignals()
        self._is_interrupted = False

    def start(self, on_event: Callable[[Record], None]) -> None:
        # The command has made and read the folder before there is anything to strike.
        file: Any = SimpleNamespace(append=self._append)
        log = EventLog(Path(self.folder.events), SystemClock(), file)
        log.subscribe(on_event)
        self.controller.loop.create_task(self._control(log))

    @property
    def slots(self) -> list[ReplicaSlot]:
        return self._manager._slots

    def write_log(self) -> None:
        """Leave the events in the folder. Those that waited for the disk are lost with a killed controller."""
        written = self.events if self.result is not None else self.events[: self._written]
        Path(self.folder.events).write_bytes(b"".join(map(encode_line, written)))

    def request(self, op: str, **fields: object) -> None:
        self.controller.loop.create_task(self._manager._answer({"op": op, **fields}))

    def interrupt(self) -> None:
        """Press Ctrl-C, but only once: a second time gives the last commit up."""
        if not self._is_interrupted:
            self._is_interrupted = True
            self.controller.loop.call_soon(self._signals.interrupt)

    def _append(self, event: Record) -> None:
        self.events.append(event)
        if DISK.takes_writes:
            self._written = len(self.events)

    async def _control(self, log: EventLog) -> None:
        settings, metrics = self._settings, list[Any]()
        replicas = self._history.latest(REPLICAS, self.config.orchestrator.replicas)
        self.context = RunContext(
            config=self.config,
            history=self._history,
            folder=_Folder(self.folder.path),
            log=log,
            metrics=metrics,
            clock=SystemClock(),
            scheduler=RemoteScheduler(settings.hosts) if settings.hosts else LocalScheduler(CONTROLLER_HOST),
            run_attempt=RunAttempt(barrier=StartBarrier(replicas), stage=self._stage, checkpoint=self.checkpoint),
            on_metrics=[],
        )
        self._manager = OrchestrationManager(self.context, "explore")
        try:
            self.result = await self._manager.run(self._signals)
        except EnvironmentProblem as problem:
            self.result = RunResult(status="failed", reason=str(problem))
        except Exception:
            logging.getLogger("elastic_train").exception("the controller has failed")
        self.controller.kill(0)


class _Folder(RunFolder):
    def announce_controller(self, socket: object) -> None:
        """Do nothing: no command looks for it."""


class World(logging.Handler):
    """Also the ``Observer`` of the ranks, and the handler of the product's log."""

    def __init__(self, schedule: Schedule, folder: Path, *, stops: bool) -> None:
        super().__init__()
        self._schedule = schedule
        self.settings = schedule.settings
        self._config = schedule.settings.config()
        self._folder = folder
        self._stops = stops
        self.batches = Batches(schedule.settings.poison, schedule.settings.loss, schedule.settings.loss_noise)
        unnoticed_s = self._config.recovery.host_timeout_s + 1.0
        self.promises = Promises(schedule.settings, self.batches, lambda: self._stored().outer_step, unnoticed_s)
        self._injector = FaultInjector(schedule.faults, self)
        self._runs: list[Run] = []
        self._commands = Commands(self._config, DiskPath(folder / "run"), self.log, self._violate)
        self._trace: list[tuple[float, str | Record]] = []
        self._violations: list[Violation] = []
        self._progress_at = 0.0
        self._newest_step = 0
        self._abandoned: set[tuple[object, int]] = set()
        """The run attempts from which a run has gone back."""
        self._unsent_votes: set[Rank] = set()
        self._read_until = -1
        self._unreported: dict[int | None, int] = {}

    def play(self) -> Outcome:
        KERNEL.begin(self._schedule.seed)
        DISK.reset()
        KERNEL.on_crash, KERNEL.on_spawn = partial(self._violate, "no_crash"), self._injector.on_spawn
        Rank.observer, Request.chunk_s = self, self.settings.chunk_s
        KERNEL.spawn(self._run_to_the_end, Process("user", CONTROLLER_HOST))
        KERNEL.after(0.0, self._watch_progress)
        try:
            KERNEL.run()
        finally:
            seconds, KERNEL.is_over = KERNEL.now, True
            KERNEL.close()
            NETWORK.reset()
            del Rank.observer
        return Outcome(
            schedule=self._schedule,
            violations=self._violations,
            struck=self._injector.struck,
            events=[event for run in self._runs for event in run.events],
            seconds=seconds,
            trace=self._trace,
        )

    def log(self, text: str) -> None:
        if not KERNEL.is_over:
            self._trace.append((KERNEL.now, text))

    def emit(self, record: logging.LogRecord) -> None:
        if KERNEL.is_over:
            return
        error = record.exc_info[1] if record.exc_info else None
        self.log(f"{KERNEL.process.name}: {record.getMessage().replace(str(self._folder), '')} {error or ''}")
        if isinstance(error, DEFECTS) or record.msg == "the controller has failed":
            self._violate("no_crash", self.format(record))

    # -- the user

    @property
    def run(self) -> Run:
        return self._runs[-1]

    def give_second_command(self, host: str) -> None:
        kinds = (Kind.PAUSE_CONTROLLER, Kind.FILL_DISK)
        self._commands.give_second(host, lambda: sum(f.seconds for f in self._injector.struck if f.kind in kinds))

    def _next_by_hand(self) -> Start | None:
        """Return how a user goes on with ``--resume``; None if the last step is stored."""
        checkpoint = None
        if self._runs:
            await_orphans(self._config, self.run.folder.path, self.log, SystemClock(), sleep)
            if (stored := self._stored()).step == stored.last_step and not self.run.has_script_left:
                return None
            checkpoint = self.run.checkpoint
            with suppress(EnvironmentProblem):
                paths = step_folders(self.run.folder.path / self._config.checkpoint.folder)
                config = with_settings(self._config, {STEPS: stored.last_step})
                checkpoint = newest_checkpoint(config, self.run.folder.path, paths).checkpoint
        (folder := self._folder / f"run_{len(self._runs)}").mkdir()
        return Start(DiskPath(folder), checkpoint, ActorProcess("controller", CONTROLLER_HOST))

    def _next_by_command(self) -> Start | None:
        """Return what ``run --auto_resume`` starts; None if it finds the run finished."""
        start = self._commands.repeat(lambda: self.run.interrupt(), partial(setattr, self, "_progress_at"))  # noqa: PLW0108
        if start is not None and self._runs and self.run.result is not None and self.run.result.status == "succeeded":
            self._violate("auto_resume", "a run that has succeeded is trained again")
        return start

    def _find_stage(self, checkpoint: Checkpoint | None) -> Stage:
        try:
            return find_stage(checkpoint, [run.folder.path / self._config.checkpoint.folder for run in self._runs])
        except EnvironmentProblem as problem:
            self._violate("stages", str(problem))
            return Stage()

    def _run_to_the_end(self) -> None:
        find_next = self._next_by_command if self.settings.auto_resume else self._next_by_hand
        while (start := find_next()) is not None:
            faults_before, is_calm = len(self._injector.struck), KERNEL.now > self._injector.over_at
            for replica in self.promises.replicas.values():
                replica.is_written_off = True
            self._runs.append(run := Run(self.settings, self._config, *start, self._find_stage(start.checkpoint)))
            self._progress_at, self._read_until, self._unreported = KERNEL.now, -1, {}
            run.start(self._on_event)
            run.ended.wait()
            self.log(f"the run has ended: {run.result}")
            self._check_requests(run)
            if run.result is not None and run.result.status == "succeeded":
                self._check_poison(run)
                if not self.settings.auto_resume:
                    break
            elif self._has_stored_damage(run):
                KERNEL.is_over = True
            elif is_calm and len(self._injector.struck) == faults_before and not self._commands.was_taken_over:
                self._violate("progress", f"a run without faults has ended: {run.result}")
            elif self._has_only_partitions():
                self._violate("progress", f"a partition between replicas has ended the run: {run.result}")
            elif run.result is not None and run.result.status == "failed":
                self._check_failed_run(run)
            # The user mends the setup before the next command.
            DISK.hides_next = False
            run.write_log()
            sleep(_COMMAND_S)
        self._check_last_checkpoint(self.run)
        # The orphans of an earlier run must end too.
        while any(
            rank.process.is_alive for replica in self.promises.replicas.values() for rank in replica.ranks.values()
        ):
            sleep(_COMMAND_S)
        if self.settings.auto_resume:
            self._check_resumes()
        KERNEL.is_over = True

    def _check_resumes(self) -> None:
        """Check that each run has begun from the newest state, also from one that orphans were still writing."""
        # The limits of the promises: replicas that are held up or cut off may begin their write too late.
        may_be_late = (*ON_HOSTS, Kind.PAUSE, Kind.SLOW, Kind.PAUSE_CONTROLLER, Kind.STALL_DISK, Kind.FILL_DISK)
        if any(fault.kind in may_be_late for fault in self._injector.struck):
            return
        for earlier, run in pairwise(self._runs):
            began, stored = 0 if run.checkpoint is None else run.checkpoint.info.step, self._stored(earlier).step
            if began < stored:
                self._violate(
                    "auto_resume", f"a run has begun at step {began}, and the one before it has step {stored}"
                )

    def _check_poison(self, run: Run) -> None:
        """Check that a run which nothing else has disturbed ends with a model that has no poison."""
        if self.settings.poison and len(self._runs) == 1 and self._is_harmless():
            last = step_folders(Path(run.folder.path) / self._config.checkpoint.folder)[0]
            if any(map(self.batches.is_poisoned, disk.load(last, 0)["rows"])):
                self._violate("goes_back", "the run has ended with poison in its model")

    def _on_went_back(self, event: Record) -> None:
        if any(map(self.batches.is_poisoned, disk.load(Path(event["path"]), 0)["rows"])):
            self._violate("goes_back", f"the run goes back to step {event['inner_step']}, which has poison")
        self._abandoned.add((self.run.folder.path, self.run.context.run_attempt.number))
        later = checkpoints_in(Path(self.run.folder.path) / self._config.checkpoint.folder)
        if any(step > event["inner_step"] for step, _ in later):
            self._violate("goes_back", "a checkpoint of the abandoned steps is left, and a resume would take it")
        for rank in self._ranks_of_run():
            self.promises.replica_of(rank).is_written_off = True

    def _has_gone_back(self) -> bool:
        """Return whether the last restore was one on purpose."""
        names = [event["event"] for event in self.run.events if event["event"] in ("run_went_back", "run_restored")]
        return names[-2:] == ["run_went_back", "run_restored"]

    def _check_requests(self, run: Run) -> None:
        """Check that a controller that was not killed has ended each request once, and has said the truth."""
        asked = [event["number"] for event in run.events if event["event"] == "control" and "number" in event]
        ends = [event for event in run.events if event["event"] == "request_ended"]
        if run.result is not None and sorted(event["number"] for event in ends) != asked:
            self._violate("requests", f"the requests {asked} have the ends {[event['number'] for event in ends]}")
        saved = {event["path"] for event in run.events if event["event"] == "checkpoint_saved"}
        if any(event["ok"] and event["request"] == "checkpoint" and event["path"] not in saved for event in ends):
            self._violate("requests", "a checkpoint was confirmed, and not written")
        first = {
            event["number"]: event["t"] for event in run.events if event["event"] == "control" and "number" in event
        }
        for event in ends:
            commits = (e for e in run.events if e["event"] == "sync_committed" and e["t"] > first[event["number"]])
            is_unserved = not event["ok"] and event["request"] == "set" and self._is_harmless()
            if is_unserved and len({commit["inner_step"] for commit in commits}) > _COMMITS_FOR_A_CHANGE:
                self._violate("requests", f"request {event['number']} was never carried out")

    def _check_failed_run(self, run: Run) -> None:
        """Check its cause, and that neither a replica nor a restore could have taken it on."""
        if "the script failed after its loop" in (run.result.reason or ""):
            # The restores are used up, or the run was interrupted. A resume runs the rest of the script.
            failed = {event["replica"] for event in run.events if event["event"] == "failure_detected"}
            if unasked := {slot.slot for slot in run.slots if slot.finished} - failed:
                self._violate("progress", f"the replicas {unasked} could have run the rest of the script")
            return
        restores = self._restores()
        self._check_no_survivor(restores, "has failed")
        causes = {event["cause"] for event in run.events if event["event"] == "failure_detected"}
        has_dropped = any(event["event"] == "state_dropped" for event in run.events)
        if run.result.cause == "heal_failed" and "heal_failed" not in causes and not has_dropped:
            self._violate("reports", f"the run names a cause that no replica had: {run.result}")
        # An attempt that cannot start is not repeated. It may have ended before it had a rank.
        has_begun = any(rank.has_begun and rank.incarnation.restores == restores for rank in self._ranks_of_run())
        has_begun &= run.result.cause != "start_timeout" and not self._has_failed_before_a_rank(run)
        stored = run.stored_at_stop or self._stored()
        if has_begun and restores < self._config.recovery.restores and stored.outer_step:
            self._violate("progress", f"the run has failed though it could go back to a checkpoint: {run.result}")

    def _has_failed_before_a_rank(self, run: Run) -> bool:
        """Return whether the newest run attempt has no rank, and the last failure is of one of its replicas."""
        failed = [event for event in run.events if event["event"] == "failure_detected"][-1:]
        return run.context.run_attempt.number > self._restores() and any(
            (run.folder.path, event["replica"], event["incarnation"]) not in self.promises.replicas for event in failed
        )

    def _check_no_survivor(self, restores: int, what_happened: str) -> None:
        """Check that each replica of a run attempt has failed, was drained, or lacked the newest state."""
        drained = {fault.slot for fault in self._injector.struck if fault.kind in (Kind.DRAIN, Kind.PREEMPT)}
        drained |= {slot.slot for slot in self.run.slots if slot.is_removed}
        drained |= {event["replica"] for event in self.run.events if event["event"] == "replica_removed"}
        for rank in self._ranks_of_run():
            replica, incarnation, loop = self.promises.replica_of(rank), rank.incarnation, rank.loop
            if incarnation.restores != restores or loop is None or not (rank.has_begun and loop.has_state):
                continue
            if not (replica.has_failed or replica.is_struck or replica.was_behind or incarnation.slot in drained):
                self._violate("progress", f"the run {what_happened} though {replica} could have trained on")

    def _restores(self) -> int:
        """Return the number of the newest run attempt that has started a rank."""
        return max((rank.incarnation.restores for rank in self._ranks_of_run()), default=0)

    def _ranks_of_run(self) -> list[Rank]:
        replicas = (replica for key, replica in self.promises.replicas.items() if key[0] == self.run.folder.path)
        return [rank for replica in replicas for rank in replica.ranks.values()]

    def _has_stored_damage(self, run: Run) -> bool:
        """Return whether the run has failed on a checkpoint of weights that were damaged after their last check."""
        has_resumed = len(self._runs) > 1 or any(event["event"] == "run_restored" for event in run.events)
        is_damaged = any(fault.kind in BAD_UPDATES for fault in self._injector.struck)
        has_diverged = run.result is not None and run.result.cause == "non_finite"
        return self.settings.gradient_steps > 0 and is_damaged and has_resumed and has_diverged

    def _has_only_partitions(self) -> bool:
        """Return whether the faults so far have only parted replicas, of which some must then go on."""
        faults = self._injector.struck
        return all(fault.kind in ON_LINKS and CONTROLLER not in fault.peers for fault in faults)

    def _has_one_cut(self) -> bool:
        return [fault.kind for fault in self._injector.struck] == [Kind.CUT] and self._has_only_partitions()

    def _check_last_checkpoint(self, run: Run) -> None:
        """Check that it has the last commit. A run that was lost between the fragments' last syncs must say so."""
        settings = self.settings
        has_succeeded = run.result is not None and run.result.status == "succeeded"
        says_so = any("without the last updates" in event["text"] for event in run.events if event["event"] == "note")
        missed_syncs = 0 if has_succeeded and not says_so else settings.fragments - 1
        step, outer_step, last_step = self._stored()
        if (step, outer_step) < (last_step, self.promises.last_outer_steps[last_step] - missed_syncs):
            self._violate("no_commit_is_lost", "the run has ended, and its last state is in no checkpoint")

    def _stored(self, run: Run | None = None) -> _Steps:
        """Return the steps of the newest checkpoint that a resume of a run would find, by default of the present."""
        run = run or self.run
        infos = [run.checkpoint.info] if run.checkpoint else []
        for path in step_folders(Path(run.folder.path) / self._config.checkpoint.folder):
            with suppress(CorruptCheckpoint):
                infos.append(inspect(path).info)
        steps = self.settings.steps
        stored = (
            _Steps(info.step, info.outer_step, info.history.latest(STEPS, info.stage_first_step + steps))
            for info in infos
        )
        return max(stored, default=_Steps(0, 0, steps))

    # -- the ranks

    def build_s(self) -> float:
        return self.settings.build_s * (0.5 + KERNEL.chance.random())

    def step_s(self) -> float:
        return self.settings.step_s * KERNEL.chance.uniform(0.8, 1.2)

    def on_rank(self, rank: Rank) -> None:
        if rank.process.host in DISK.unshared_hosts:
            self._violate("no_commit_is_lost", f"replica {rank} is on a host whose checkpoints would end with it")
        self._injector.on_rank(rank)
        self.promises.replica_of(rank)
        rank.on_must_leave = partial(self._expect_to_leave, rank)
        rank.process.on_sent = partial(self._on_sent, rank)
        rank.process.on_exit.append(partial(self._lose_state, rank, "has ended"))

    def on_point(self, rank: Rank, point: str) -> None:
        if point == "vote":
            self._unsent_votes.add(rank)
            self.promises.on_vote(rank)
        self._injector.on_point(rank, point)

    def on_sync(self, rank: Rank, sync: Sync | None) -> None:
        count = self.promises.count
        with self._checking():
            state = self.promises.on_sync(rank, sync)
            self.log(f"{rank} {'begins with' if sync is None else sync.kind.value + ':'} {state} {state.counted}")
            self._newest_step = max(self._newest_step, state.outer_step)
            self._injector.on_outer_step(state.outer_step)
        if self.promises.count > count:
            self._progress_at = KERNEL.now

    def on_pass(self, rank: Rank) -> None:
        assert rank.loop is not None
        with self._checking():
            self.promises.check_script(rank, rank.loop.step - 1)

    def on_concluded(self, rank: Rank) -> None:
        assert rank.loop is not None
        self.log(f"{rank} has run the rest of its script")
        stored = self._stored()
        if not rank.loop.step == stored.step == stored.last_step:
            self._violate("script_state", f"replica {rank} has left its loop before the last checkpoint was written")
        self.run.has_script_left = rank.incarnation.stage.number < self.settings.stages
        with self._checking():
            self.promises.check_script(rank, rank.loop.step)

    def on_next_stage(self, rank: Rank, earlier: TrainingLoop | None) -> None:
        for checkpoint in rank.incarnation.stage.finished:
            if not Path(checkpoint.path).is_dir():
                self._violate("stages", f"replica {rank} lacks {checkpoint.path}, the result of a finished stage")
                return
        stored = disk.load(Path(checkpoint.path), rank.number)["rows"][:, FIRST_WEIGHT:]
        if earlier is not None and not (live_rows_of(earlier.state.model_parts)[:, FIRST_WEIGHT:] == stored).all():
            self._violate("stages", f"replica {rank} goes on with other weights than a restarted one would load")

    def on_state_dropped(self, rank: Rank) -> None:
        with self._checking():
            self.promises.on_state_dropped(self.promises.replica_of(rank))
        self._lose_state(rank, "has dropped its state")

    def on_doubt_aborted(self, rank: Rank, outer_step: int) -> None:
        with self._checking():
            self.promises.on_doubt_aborted(rank, outer_step)

    def on_handed_over(self, rank: Rank) -> None:
        with self._checking():
            self.promises.on_handed_over(rank)

    def _on_sent(self, rank: Rank) -> None:
        if rank in self._unsent_votes:
            self._unsent_votes.remove(rank)
            self._injector.on_point(rank, "voted")

    def _lose_state(self, rank: Rank, how: str) -> None:
        replica = self.promises.replica_of(rank)
        states, is_whole = dict(replica.states), len(replica.states) == self.settings.ranks
        replica.states.pop(rank.number, None)
        is_of_this_run = rank.incarnation.run_dir == self.run.folder.path
        is_paused = any(
            not other.process.runs and other.process.stopped_at < KERNEL.now for other in replica.ranks.values()
        )
        if is_paused and (replica.is_given_up or not replica.is_in_the_run):
            # It could not write, and had to be dead before its peers went on.
            replica.strike()
        run_attempt = self.run.context.run_attempt if is_of_this_run else None
        if run_attempt and run_attempt.is_abandoned:
            self._abandoned.add((self.run.folder.path, run_attempt.number))
        if replica.run_attempt in self._abandoned:
            # Its commits are given up on purpose.
            replica.strike()
        if is_whole and is_of_this_run and not KERNEL.is_over:
            with self._checking():
                self.promises.on_state_lost(replica, min(states.values(), key=lambda state: state.outer_step), how)

    # -- the checks of the log and of time

    def _on_event(self, event: Record) -> None:
        if KERNEL.is_over:
            return
        self._trace.append((KERNEL.now, event))
        self._check_reports(event)
        if cost := cost_of_pauses(self._injector.struck, self.settings, self.run.events):
            self._violate("pause", cost)
        if event["event"] in ("failure_detected", "drain_started"):
            replica = self.promises.replicas.get(
                (self.run.folder.path, event["replica"], event["incarnation"]), Replica()
            )
            if event["event"] == "failure_detected":
                self.promises.on_failure_detected(replica, event["cause"])
            else:
                self.promises.on_drain_started(replica)
        match event["event"]:
            case "failure_detected" if event["cause"] == "exception" and "InjectedError" not in event["error"]:
                self._violate("no_crash", event.get("traceback") or event["error"])
            case "failure_detected" if self._is_harmless() and event["cause"] != "preempted":
                self._violate("progress", f"replica {event['replica']} has failed without a cause: {event['error']}")
            case "failure_detected" if event["cause"] == "comm_error" and self._is_harmless(kills=1):
                self._violate("progress", f"replica {event['replica']} has failed for one death: {event['error']}")
            case "failure_detected" if self._has_one_cut():
                self._violate("progress", f"replica {event['replica']} has failed for a broken link: {event['error']}")
            case "loss_spiked" if not self.settings.poison:
                self._violate("reports", f"the run reports a spike from {event['usual_loss']} to {event['loss']}")
            case "run_went_back":
                self._on_went_back(event)
            case "run_restored" if self._has_gone_back():
                pass
            case "run_restored" if self._has_only_partitions():
                self._violate("progress", "a partition between replicas has taken the run back to a checkpoint")
            case "run_restored":
                self._check_no_survivor(self._restores() - 1, "has gone back to a checkpoint")
            case "run_finished" if event["status"] == "succeeded" and self._lacks_last_checkpoint():
                self._violate("reports", "the run has succeeded, and its log does not name the last checkpoint")
            case "run_finished" if event["status"] == "succeeded" and self.run.has_script_left:
                self._violate("script_state", "the run has succeeded, and no script has run its lines after the loop")
            case "replica_state" if event["to"] == "STOPPED":
                self.run.stored_at_stop = self._stored() if self._is_a_replica_paused() else None
            case "replica_retired" if self._has_restarts_left(event["replica"]):
                self._violate("progress", f"replica {event['replica']} was retired with restarts left")
            case "run_split" if not self._may_differ_by_damage(event["outer_step"]):
                self._violate("one_model", "the controller has seen two models")
            case "fenced" if event["cause"] == "split":
                self._violate("one_model", f"replica {event['replica']} has found itself on another branch")

    def _lacks_last_checkpoint(self) -> bool:
        """Return whether the log names no checkpoint of the last step, though the controller had time to look."""
        names = ("checkpoint_saved", "checkpoint_found", "run_restored")
        steps = [event["inner_step"] for event in self.run.events if event["event"] in names]
        kinds = (Kind.STALL_DISK, Kind.PAUSE_CONTROLLER)
        held_up_s = sum(fault.seconds for fault in self._injector.struck if fault.kind in kinds)
        return self._stored().last_step not in steps and held_up_s < self._config.recovery.stop_timeout_s

    def _is_a_replica_paused(self) -> bool:
        """Return whether one is, or was until so lately that the controller cannot have heard from it."""
        since = KERNEL.now - self._config.recovery.host_timeout_s
        return any(self.promises.replica_of(rank).held_up_until > since for rank in self._ranks_of_run())

    def _has_restarts_left(self, slot: int) -> bool:
        recovery = self._config.recovery
        failures = sum(event["event"] == "failure_detected" and event["replica"] == slot for event in self.run.events)
        return failures < recovery.same_error_limit and failures <= recovery.restarts_in_place + recovery.reallocations

    def _may_differ_by_damage(self, outer_step: int) -> bool:
        """Return whether a replica may have logged a hash of weights that its memory has just damaged."""
        is_damaged = any(fault.kind in BAD_UPDATES for fault in self._injector.struck)
        return is_damaged and self.settings.averages_gradients(outer_step)

    def _expect_to_leave(self, rank: Rank, within_s: float) -> None:
        """Check that a drain or a lost controller ends every wait, at the latest when its present round is over."""
        diloco = self._config.diloco
        round_s = max(diloco.timeout_s + diloco.connect_timeout_s, _LONGEST_REQUEST_S) + diloco.connect_timeout_s

        def check(asked_at: float) -> None:
            replica = self.promises.replica_of(rank)
            if rank.loop is None or rank.loop.has_stopped or not rank.has_begun:
                return
            if all(other.process.is_alive for other in replica.ranks.values()) and replica.held_up_until < asked_at:
                self._violate("waits_end", f"{replica} still trains or waits {round_s:g} s after it had to leave")

        if not KERNEL.is_over:
            KERNEL.after(within_s + round_s, check, KERNEL.now, KERNEL.system)

    def on_fault(self, fault: Fault) -> None:
        """Check that the others do not wait for the end of a lone hang with a grace window, or of a broken link."""
        settings, diloco = self.settings, self._config.diloco
        # With averaged gradients the peers wait without a window for a replica that may be saving.
        may_save = settings.gradient_steps and (
            settings.checkpoint_interval or settings.gradient_steps < settings.steps
        )
        if fault.kind in (Kind.SLOW, Kind.PAUSE) and settings.grace_s and settings.replicas > 1 and not may_save:
            wait_s = settings.grace_s + self._config.known_death_ms / 1000
        elif self._has_one_cut():
            wait_s = 2 * diloco.timeout_s + diloco.connect_timeout_s
        else:
            return
        # One commit may be under way.
        limit_s = wait_s + 3 * settings.sync_every * settings.step_s + _COMMAND_S
        due_step = min(self._newest_step + 2, settings.outer_steps)

        def check(_: None) -> None:
            if len(self._injector.struck) == 1 and self._newest_step < due_step:
                self._violate("progress", f"the others still wait for replica {fault.slot} after {limit_s:g} s")

        if fault.seconds > limit_s:
            KERNEL.after(limit_s, check, None, KERNEL.system)

    def _check_reports(self, event: Record) -> None:
        """Check that the data of a commit is reported by each replica that reports the commit, which may be last."""
        if event["event"] == "data_read":
            self._read_until = max(self._read_until, event["outer_step"])
        elif event["event"] == "run_restored":
            self._read_until, self._unreported = event["outer_step"], {}
        elif (outer_step := self._unreported.pop(event.get("replica"), -1)) > self._read_until:
            self._violate(
                "reports", f"replica {event['replica']} has left the data of outer step {outer_step} to another"
            )
        if event["event"] == "sync_committed":
            self._unreported[event["replica"]] = event["outer_step"]

    def _is_harmless(self, *, kills: int = 0) -> bool:
        """Return whether the faults so far, but for so many kills, were only waits, shorter than any timeout."""
        faults, config = self._injector.struck, self._config
        limit_s = min(config.diloco.timeout_s, config.recovery.silence_timeout_s) - 1.0
        waits = (Kind.PAUSE, Kind.SLOW, Kind.STALL_DISK, Kind.FILL_DISK, *BY_THE_USER)
        others = [fault.kind for fault in faults if fault.kind not in waits]
        is_short = sum(fault.seconds for fault in faults) < limit_s
        return others == [Kind.KILL] * kills and is_short and not DISK.unshared_hosts

    def _watch_progress(self, _: None) -> None:
        config = self._config
        # A wait may end by one timeout after the other.
        limit_s = (
            3 * (config.peer_ckpt.timeout_s + config.recovery.hang_timeout_s) + config.orchestrator.start_timeout_s
        )
        limit_s += config.recovery.backoff_max_s
        # An orphan learns only by its watchdog that the host of another rank is lost. They write in turn.
        limit_s += config.recovery.save_hang_timeout_s * self.settings.replicas if self.settings.hosts > 1 else 0.0
        due_at = max(self._progress_at, self._injector.over_at) + limit_s
        if KERNEL.now >= due_at:
            self._violate("progress", f"no commit for {limit_s:g} s after the last fault")
            KERNEL.is_over = True
        KERNEL.at(due_at, self._watch_progress, None, KERNEL.system)

    @contextmanager
    def _checking(self) -> Iterator[None]:
        try:
            yield
        except Broken as broken:
            self._violate(broken.promise, str(broken))

    def _violate(self, promise: str, text: str) -> None:
        if not KERNEL.is_over:
            text = text.replace(str(self._folder), "")
            self.log(f"VIOLATION of {promise}: {text}")
            self._violations.append(Violation(promise, text))
            KERNEL.is_over = self._stops


class Simulator:
    """Plays schedules one after the other, within ``simulator()``."""

    def __init__(self, folder: Path, logger: logging.Logger) -> None:
        self._folder = folder
        self._logger = logger

    def play(self, schedule: Schedule, *, stops_at_violation: bool = True) -> Outcome:
        self._folder.mkdir()
        world = World(schedule, self._folder, stops=stops_at_violation)
        self._logger.addHandler(world)
        try:
            with patch.object(saves, "LONGEST_UNSAVED_S", schedule.settings.unsaved_s):
                return world.play()
        finally:
            self._logger.removeHandler(world)
            del world
            # Only here: a finalizer that ran within a schedule would make it depend on the ones before.
            gc.collect()
            KERNEL.close()
            shutil.rmtree(self._folder)


@contextmanager
def simulator(log_level: int = logging.ERROR) -> Iterator[Simulator]:
    """Put the stand-ins in place for the block. Traces get the product's log from ``log_level`` on."""
    logger, threads = logging.getLogger("elastic_train"), torch.get_num_threads()
    level, propagates = logger.level, logger.propagate
    with (
        stand_ins(),
        warnings.catch_warnings(),
        tempfile.TemporaryDirectory(dir=_MEMORY if _MEMORY.is_dir() else None) as folder,
    ):
        logger.setLevel(log_level)
        logger.propagate = False
        torch.set_num_threads(1)
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        gc.disable()
        gc.freeze()
        try:
            yield Simulator(Path(folder) / "schedule", logger)
        finally:
            gc.unfreeze()
            gc.enable()
            torch.set_num_threads(threads)
            logger.setLevel(level)
            logger.propagate = propagates
