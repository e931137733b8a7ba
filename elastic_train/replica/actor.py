"""The supervisor of one replica on one host: it owns the processes there, sees them fail, and starts them in place.

If the replica has other hosts, each has a supervisor of its own, and the controller combines what they say. It carries
out what the OrchestrationManager decides and reports what it sees; a failure here touches no other replica. What an
older incarnation still says is logged and ignored.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
from collections.abc import Coroutine
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
from monarch.actor import Actor, MeshFailure, Port, concurrent_endpoint

from elastic_train.clock import SystemClock
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.events import EventWriter, Record, read_all, read_records
from elastic_train.futures import result
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.tls import tls_of
from elastic_train.process_setup import redirect_output
from elastic_train.replica.data.run_data import RunData
from elastic_train.replica.data_process import DataNotReady, prepare_apart
from elastic_train.replica.health.failure import PREEMPTED, ReplicaFailure
from elastic_train.replica.health.failure_detector import FailureDetector, one_line
from elastic_train.replica.health.process_watch import ProcessId, end_all
from elastic_train.replica.health.stacks import RankProcess, stacks_tell_of, write_stacks
from elastic_train.replica.health.wait_log import WaitLog
from elastic_train.replica.incarnation import (
    Incarnation,
    SegmentPaths,
    TrainResult,
    stack_answer_path,
    stacks_folder,
    supervisor_log_path,
)
from elastic_train.replica.lease import Fence, kill_host_processes
from elastic_train.replica.memory_files import MemoryFiles, keeps_memory
from elastic_train.replica.procs import Procs, Standby, StandbyState, take_furthest
from elastic_train.replica.rank_proxy import is_importing
from elastic_train.replica.trainer_actor import TrainerActor

logger = logging.getLogger(__name__)

_LOOK_S = 0.1

_STACKS_S = 10.0
"""Where ranks stand is worth a moment, and no more if the disk hangs too."""

_REMIND_S = 5.0
"""Rare enough for any number of replicas: peers wait for an end only in a doubt."""

_OUTSIDE_OF_THE_STATE = frozenset(
    {"signal", "proc_exit", "hang", "comm_error", "heartbeat_lost", "host_lost", "preempted", "start_timeout"}
)
"""Causes that say nothing against the state that an incarnation held."""

_REPLACED = ReplicaFailure(cause="start_timeout", rank=None, step=0, error="replaced before it was ready")


@dataclass(frozen=True, kw_only=True)
class SegmentPart:
    """What a replica's processes wrote since the last reading, and where to go on from."""

    events: list[Record]
    metrics: list[Record]
    offsets: tuple[int, int]


class ReplicaActor(Actor):
    """Owns the processes of one incarnation at a time, and those of standbys beside them."""

    def __init__(self, slot: int, run_dir: Path, place: str = "", isolation_s: float | None = None) -> None:
        """
        Args:
            place: as ``Incarnation.place``.
            isolation_s: how long it may go on without the controller; None: on the controller's own host, where it
                ends with it.
        """
        redirect_output(supervisor_log_path(run_dir, slot))
        self._slot = slot
        self._segment = SegmentPaths.of(run_dir, slot, place)
        self._writer = EventWriter(self._segment.events, SystemClock(), replica=slot)
        self._fence = None if isolation_s is None else Fence(isolation_s, kill_host_processes)
        self._answers: Port[int] | None = None
        self._incarnation: Incarnation | None = None
        self._replaced: Incarnation | None = None
        """One that is being ended in favour of the next, though it had not failed."""
        self._handle: Any = None
        self._starting: asyncio.Task[Any] | None = None
        self._procs: Procs | None = None
        self._trainers: Any = None
        self._standbys: dict[int, Standby] = {}
        """By their numbers, from 0 to ``recovery.standbys`` - 1."""
        self._memory = MemoryFiles()
        self._fired = frozenset[str]()
        self._fired_until = 0
        """How far the segment was searched for faults: a restart must not take longer as the log grows."""
        self._last_cause = ""
        """Of the failure that was seen last."""
        self._orphans: list[ProcessId] = []
        """Processes on this host that a ReplicaActor before this one left behind."""
        self._holder = -1
        """The newest incarnation that has had processes on this host."""
        self._told_end = -1
        """The newest incarnation of which the registry knows that it has ended."""
        self._directory: RegistryClient | None = None
        self._reminding: asyncio.Task[None] | None = None
        self._ending = asyncio.Lock()
        self._meshes = 0
        self._warned: Incarnation | None = None
        """One that leaves because a process of it was told that it is about to be killed."""
        self._warning = asyncio.Event()
        """That it is the present one."""
        self._warned_rank = 0
        """The rank that was told so first."""
        self._detector: FailureDetector | None = None
        """Of the present incarnation."""

    async def __supervise__(self, failure: MeshFailure) -> bool:
        """Take note of how a process ended; that it has ended is found out elsewhere, and sooner."""
        report = str(failure)
        logger.info("supervision: %s", report)
        if self._detector is not None:
            self._detector.on_supervision_report(report)
        return True

    @concurrent_endpoint
    async def identity(self) -> ProcessId:
        """This process, which others may want to watch."""
        return os.getpid(), psutil.Process().create_time()

    @concurrent_endpoint
    async def answer_at(self, answers: Port[int]) -> None:
        """Where ``hold`` answers: each call that returns something costs the caller memory for ever."""
        self._answers = answers

    @concurrent_endpoint
    async def hold(self, heard: int) -> None:
        """The controller is there, and has got the answer of that number (0: none yet). Answers by another number."""
        if self._answers is not None:
            self._answers.send(0 if self._fence is None else self._fence.renew(heard))

    @concurrent_endpoint
    async def make_room(self) -> None:
        """End what is left of earlier incarnations on this host, and see it gone."""
        await self._end_start()
        self._replaced = self._incarnation
        self._adopt_orphans()
        await self._end_processes()

    @concurrent_endpoint
    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        """Prepare on this host what the run reads, before an incarnation starts here."""
        await self._end_start()
        answer: ReplicaFailure | None = await self._unless_replaced(self._prepare_data(incarnation, data))
        return answer

    @concurrent_endpoint
    async def prepare(self, incarnation: Incarnation, handle: Any) -> int | ReplicaFailure:
        """Start the processes of an incarnation in place of the one before; the port of the store by which all its
        ranks meet, if rank 0 is here.

        Args:
            handle: this actor, as its ranks address it.
        """
        self._handle = handle
        await self._end_start()
        if incarnation.registry and incarnation.is_whole and self._directory is None:
            tls = tls_of(incarnation.config.peer_ckpt)
            self._directory = RegistryClient(incarnation.registry, incarnation.token, tls=tls)
            self._reminding = asyncio.ensure_future(self._remind(self._directory))
        self._adopt_orphans()
        told = replace(incarnation, supervisor_pid=os.getpid(), fired=incarnation.fired | self._fired_here())
        answer: int | ReplicaFailure = await self._unless_replaced(self._stop_and_restart(told))
        return answer

    @concurrent_endpoint
    async def build(self, number: int, port: int) -> ReplicaFailure | None:
        """Bring the incarnation of that number, which was prepared, up to where it waits for its release.

        Args:
            port: of the store by which its ranks meet.
        """
        incarnation = self._incarnation
        if incarnation is None or incarnation.number != number:
            return _REPLACED
        failure: ReplicaFailure | None = await self._unless_replaced(self._build(incarnation, port))
        return failure

    async def _unless_replaced(self, start: Coroutine[Any, Any, Any]) -> Any:
        """What comes of a part of a start."""
        self._starting = asyncio.ensure_future(start)
        try:
            return await self._starting
        except asyncio.CancelledError:
            return _REPLACED

    async def _end_start(self) -> None:
        """Whoever gave up waiting for an incarnation must not have its start go on beside the next one."""
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.wait({self._starting})

    @concurrent_endpoint
    async def train(self, late: bool) -> TrainResult | ReplicaFailure:
        """Train to the end of the run, or until the replica is to leave. Unless it failed, its processes still hold the
        state. A replica that is ``late`` for the cold start takes a peer's state first."""
        heeding = asyncio.ensure_future(self._heed_warnings())
        try:
            # All ranks of a replica end alike: they leave by a common word.
            answers = await self._on_all_ranks("train", late)
            return answers if isinstance(answers, ReplicaFailure) else answers[0]
        finally:
            heeding.cancel()
            await asyncio.gather(heeding, return_exceptions=True)

    async def _heed_warnings(self) -> None:
        """Let the replica leave once a process of it was told from outside that it is about to be killed."""
        incarnation, procs = self._incarnation, self._procs
        if incarnation is None or procs is None:
            return
        warnings = {
            asyncio.ensure_future(result(procs.drain_actors.slice(gpus=place).warned.call_one())): rank
            for place, rank in enumerate(incarnation.ranks)
        }
        try:
            done, _ = await asyncio.wait(warnings, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for warning in warnings:
                warning.cancel()
            await asyncio.gather(*warnings, return_exceptions=True)
        # One that has died gives an error, and Monarch's own end of a mesh looks like a warning.
        rank = min((warnings[warning] for warning in done if not warning.exception()), default=None)
        if rank is None or incarnation is not self._incarnation or procs is not self._procs:
            return
        self._warned = incarnation
        if not incarnation.is_whole:
            # Rank 0, which leads the way, may be on another host.
            self._warned_rank = rank
            self._warning.set()
            return
        within_s = incarnation.config.recovery.preemption_grace_s
        self._events(incarnation).emit("drain_started", rank=rank, within_s=within_s, cause="preempted")
        await self._tell_to_leave(procs, within_s)

    @concurrent_endpoint
    async def warned(self) -> int:
        """Returns once a process here was told from outside that it is about to be killed; its rank. Of use only if the
        replica has other hosts: else this actor acts by itself."""
        await self._warning.wait()
        return self._warned_rank

    @concurrent_endpoint
    async def leave(self, within_s: float) -> bool:
        """Let the replica, whose rank 0 is here, end its training at its next commit, at the latest in so many seconds;
        False if it has not begun. Its processes stay, with the state of the last commit."""
        if self._procs is None:
            return False
        await self._tell_to_leave(self._procs, within_s)
        return True

    async def _tell_to_leave(self, procs: Procs, within_s: float) -> None:
        await result(procs.drain_actors.slice(gpus=0).leave.call_one(within_s))

    @concurrent_endpoint
    async def save(self, whole: bool) -> ReplicaFailure | None:
        """Write the state, the whole of it or the parameters alone."""
        answers = await self._on_all_ranks("save", whole)
        return answers if isinstance(answers, ReplicaFailure) else None

    @concurrent_endpoint
    async def report_training_error(self, slot: int, rank: int, incarnation: int, cause: str, traceback: str) -> None:
        """A rank is about to end because of an exception."""
        current = self._incarnation
        if current is None or incarnation != current.number or self._detector is None:
            logger.warning("ignored a report of replica %d's incarnation %d: %s", slot, incarnation, cause)
            return
        self._detector.report(rank, cause, traceback)

    @concurrent_endpoint
    async def inject(self, spec: FaultSpec) -> bool:
        """Let a fault happen to this actor now, or to one of its ranks at its next passage."""
        if self._incarnation is None or self._procs is None:
            return False
        if spec.kind == "replica_actor":
            self._events(self._incarnation).emit("fault_injected", kind=spec.kind, point=spec.point, spec=str(spec))
            os.kill(os.getpid(), signal.SIGKILL)
        place = spec.rank - self._incarnation.ranks.start
        return bool(await result(self._procs.actor.slice(gpus=place).arm.call_one(spec)))

    @concurrent_endpoint
    async def reply_at(self, replies: Port[tuple[int, Any]], number: int, method: str, *arguments: Any) -> None:
        """Send what a method returns or raises to a port, with the number of the request (``ReplicaActorHandle.ask_often``)."""
        try:
            replies.send((number, await getattr(self, method)(*arguments)))
        except Exception as error:
            replies.send((number, error))

    async def segment_grows(self, offsets: tuple[int, int], within_s: float) -> None:
        """Returns once this replica's processes have written more than that, at the latest after so many seconds."""
        deadline = time.monotonic() + within_s
        while self._segment.sizes == offsets and time.monotonic() < deadline:
            await asyncio.sleep(_LOOK_S)

    async def read_segment(self, offsets: tuple[int, int]) -> SegmentPart:
        """Hand over what this replica's processes wrote to their host's disk."""
        events, events_offset = read_records(self._segment.events, offsets[0])
        metrics, metrics_offset = read_records(self._segment.metrics, offsets[1])
        return SegmentPart(events=events, metrics=metrics, offsets=(events_offset, metrics_offset))

    @concurrent_endpoint
    async def end_incarnation(self, number: int, failure: ReplicaFailure) -> None:
        """End what is here of an incarnation that has failed, here or on another host, and see it gone.

        Args:
            failure: what the others have failed of as well, though they may believe something else.
        """
        await self._end_start()
        incarnation = self._incarnation
        if incarnation is not None and incarnation.number == number and self._procs is not None:
            await self._with_stacks(incarnation, failure)
            self._replaced = incarnation
        self._last_cause = failure.cause
        await self._end_processes()

    @concurrent_endpoint
    async def shut_down(self, stop_timeout_s: float) -> None:
        """End this replica's processes: let them close for so long, then make sure that they are gone."""
        await self._end_start()
        ending = asyncio.ensure_future(self._end_standbys())
        if self._trainers is not None:
            close = asyncio.ensure_future(result(self._trainers.close.call()))
            await asyncio.wait({close}, timeout=stop_timeout_s)
            close.cancel()
        try:
            await ending
            await self._end_processes()
        finally:
            self._memory.close()

    @concurrent_endpoint
    async def make_standby(self, number: int) -> None:
        """Have processes warm for an incarnation to come; returns once they are, or are gone.

        Args:
            number: which of the standbys it is.
        """
        incarnation = self._incarnation
        if incarnation is None:
            return
        recovery = incarnation.config.recovery
        standby = self._standbys.setdefault(
            number, Standby(silence_s=recovery.silence_timeout_s, start_s=recovery.start_hang_timeout_s)
        )
        if standby.state is StandbyState.READY:
            # It was lost on another host only.
            return
        began = time.monotonic()

        def started(procs: Procs) -> None:
            self._events(incarnation).emit("standby_started", **_named(procs))

        if await standby.make(lambda: self._start_procs(incarnation, "standby"), started):
            self._events(incarnation).emit("standby_ready", duration_s=round(time.monotonic() - began, 3))

    @concurrent_endpoint
    async def standby_gone(self, number: int) -> bool:
        """Returns once there is no such standby; whether the last one was taken into use, and not lost."""
        return number in self._standbys and await self._standbys[number].gone()

    async def _end_standbys(self) -> None:
        await asyncio.gather(*(standby.end() for standby in self._standbys.values()))

    def _adopt_orphans(self) -> None:
        """Take over processes on this host whose ReplicaActor died, perhaps before it could tell anybody of them."""
        if self._incarnation is not None:
            return
        events = read_all(self._segment.events)
        started = [event for event in events if event["event"] == "procs_started"]
        for event in (*started[-1:], *(event for event in events if event["event"] == "standby_started")):
            self._orphans += zip(event["pids"], event["created"], strict=True)
        if started:
            self._holder = max(self._holder, started[-1]["incarnation"])

    def _fired_here(self) -> frozenset[str]:
        """Faults that acted on this host, also one that the controller cannot know of: it ended its messenger."""
        while True:
            events, offset = read_records(self._segment.events, self._fired_until)
            if offset == self._fired_until:
                return self._fired
            self._fired_until = offset
            self._fired |= {event["spec"] for event in events if event["event"] == "fault_injected"}

    # -- one incarnation -------------------------------------------------------------------------------------------

    async def _prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        events = self._events(incarnation)
        waits = WaitLog(events, SystemClock())
        try:
            with waits.waiting(f"the data to be prepared on {incarnation.host_name}"):
                await prepare_apart(data, lambda text: waits.news(text.removeprefix("data: ")))
        except DataNotReady as error:
            failure = ReplicaFailure(
                cause="data_error", rank=None, step=0, error=str(error), host=incarnation.host_name
            )
            if incarnation.is_whole:
                events.emit("failure_detected", **failure.fields())
            return failure
        return None

    async def _stop_and_restart(self, incarnation: Incarnation) -> int | ReplicaFailure:
        self._replaced = self._incarnation
        await self._end_processes()
        if not incarnation.joining or self._last_cause not in _OUTSIDE_OF_THE_STATE:
            # What it starts from lies elsewhere, or may be what the last incarnation failed of.
            self._memory.forget()
        if keeps_memory(incarnation.config):
            incarnation = replace(incarnation, memory=self._memory.paths(len(incarnation.ranks)))
        self._incarnation = incarnation
        self._warning = asyncio.Event()
        self._detector = FailureDetector(incarnation)
        # What a run that had this folder before has left, on a host where nobody has removed it.
        self._detector.forget()
        if failure := await self._started(incarnation, self._spawn(incarnation)):
            return failure
        answers = await self._on_all_ranks("prepare")
        return answers if isinstance(answers, ReplicaFailure) else int(answers[0])

    async def _build(self, incarnation: Incarnation, port: int) -> ReplicaFailure | None:
        answers = await self._on_all_ranks("build", port)
        if isinstance(answers, ReplicaFailure):
            return answers
        if incarnation.is_whole:
            self._events(incarnation).emit("replica_ready")
        return None

    async def _started(self, incarnation: Incarnation, start: Coroutine[Any, Any, None]) -> ReplicaFailure | None:
        """Start the processes; what goes wrong in it is written to the log."""
        try:
            async with asyncio.timeout(incarnation.config.recovery.start_hang_timeout_s):
                await start
        except TimeoutError:
            late = "its processes did not start within recovery.start_hang_timeout_s"
            return self._detected(incarnation, ReplicaFailure(cause="start_timeout", rank=None, step=0, error=late))
        except Exception as error:
            logger.exception("the processes could not be started")
            lost = ReplicaFailure(cause="proc_exit", rank=None, step=0, error=one_line(error))
            return self._detected(incarnation, lost)
        return None

    async def _spawn(self, incarnation: Incarnation) -> None:
        procs = await take_furthest(self._standbys.values())
        warm = procs is not None
        if procs is None:
            await self._await_imports(incarnation)
            procs = self._start_procs(incarnation, "cold")
        self._procs = procs
        if not warm:
            await procs.started()
        if self._detector is not None:
            self._detector.watch(procs.watches)
        self._holder = incarnation.number
        first_rank = None if incarnation.is_whole else incarnation.ranks.start
        self._events(incarnation).emit("procs_started", **_named(procs), standby=warm, first_rank=first_rank)
        self._trainers = procs.mesh.spawn("trainer", TrainerActor, incarnation, self._handle)

    async def _await_imports(self, incarnation: Incarnation) -> None:
        """Wait for the fork server. Monarch gives a process 30 s to come up, and a cold file system takes minutes."""
        if not is_importing():
            return
        with WaitLog(self._events(incarnation), SystemClock()).waiting("PyTorch to be imported"):
            while is_importing():
                await asyncio.sleep(_LOOK_S / 5)

    def _start_procs(self, incarnation: Incarnation, purpose: str) -> Procs:
        self._meshes += 1
        return Procs(
            f"replica_{self._slot}_{incarnation.number}_{purpose}_{self._meshes}",
            len(incarnation.ranks),
            dict(incarnation.environment),
        )

    async def _on_all_ranks(self, endpoint: str, *arguments: Any) -> list[Any] | ReplicaFailure:
        """Call an endpoint of every rank here and wait until all have answered, or one failed, is gone, or hangs."""
        incarnation, detector = self._incarnation, self._detector
        assert incarnation is not None
        assert detector is not None
        calls = {
            asyncio.ensure_future(
                result(getattr(self._trainers.slice(gpus=place), endpoint).call_one(*arguments))
            ): rank
            for place, rank in enumerate(incarnation.ranks)
        }
        reported = asyncio.ensure_future(detector.reported.wait())
        watch = asyncio.ensure_future(detector.first_failure())
        try:
            running = set(calls)
            while running:
                done, _ = await asyncio.wait({*running, reported, watch}, return_when=asyncio.FIRST_COMPLETED)
                running -= done
                if reported in done or watch in done or any(call.exception() for call in done & set(calls)):
                    cause = await detector.cause(calls, watch)
                    failure = self._detected(incarnation, await self._with_stacks(incarnation, cause))
                    break
            else:
                return [call.result() for call in calls]
        finally:
            for task in (*calls, reported, watch):
                task.cancel()
            await asyncio.gather(*calls, reported, watch, return_exceptions=True)
        await self._give_up(incarnation)
        return failure

    async def _with_stacks(self, incarnation: Incarnation, failure: ReplicaFailure) -> ReplicaFailure:
        """With what only the processes can tell, before they are ended: how long they were silent, where they stand."""
        if incarnation is self._warned and failure.cause != "preempted":
            # Whatever ended it, it was told beforehand.
            failure = replace(failure, cause="preempted", error=f"{PREEMPTED}; {failure.error}", doubt=0)
        if self._detector is not None:
            silence_s, record = self._detector.silence_s(failure.rank), self._detector.record(failure.rank)
            failure = replace(failure, detect_s=round(silence_s, 3), record=record)
        processes = self._procs.identities if self._procs is not None else []
        if not stacks_tell_of(failure, incarnation.config.orchestrator.procs_per_replica):
            return failure
        run_dir, slot, number = incarnation.run_dir, incarnation.slot, incarnation.number
        ranks = [
            RankProcess(rank=rank, process=process, answer=stack_answer_path(run_dir, slot, number, rank))
            for rank, process in zip(incarnation.ranks, processes, strict=False)
        ]
        where = "" if failure.rank is None else f", rank {failure.rank}"
        why = f"replica {slot}, incarnation {number} failed{where}: {failure.cause}: {failure.error}"
        folder = stacks_folder(run_dir, slot, number)
        try:
            async with asyncio.timeout(_STACKS_S):
                await asyncio.to_thread(write_stacks, folder, ranks, why)
        except (OSError, TimeoutError):
            logger.exception("where the ranks stood could not be written down")
            return failure
        return replace(failure, stacks=str(folder.relative_to(run_dir)))

    def _detected(self, incarnation: Incarnation, failure: ReplicaFailure) -> ReplicaFailure:
        """Write a failure to the log before anything is done about it. If the replica has other hosts, they may know
        better, and the controller writes it."""
        failure = replace(failure, host=incarnation.host_name)
        if incarnation is not self._incarnation or incarnation is self._replaced:
            logger.info("incarnation %d was replaced before it failed: %s", incarnation.number, failure.error)
            return failure
        self._last_cause = failure.cause
        if incarnation.is_whole:
            self._events(incarnation).emit("failure_detected", **failure.fields())
        return failure

    # -- ending ------------------------------------------------------------------------------------------------------

    async def _give_up(self, incarnation: Incarnation) -> None:
        """End what is left of an incarnation that failed: its peers may have to wait until all of it is gone."""
        async with self._ending:
            if incarnation is self._incarnation:
                await self._end_now()

    async def _end_processes(self) -> None:
        """End every process of the last incarnation and see it gone: two must never hold one slot."""
        async with self._ending:
            await self._end_now()

    async def _end_now(self) -> None:
        procs, self._procs, self._trainers = self._procs, None, None
        if self._detector is not None:
            # What it would see now is done here.
            self._detector.watch(())
        if procs is not None:
            # Should one of them survive, the next attempt is at it again.
            self._orphans += procs.identities
            await procs.end()
        await end_all(self._orphans)
        self._orphans = []
        if (ended := self._incarnation) is not None:
            if self._detector is not None:
                self._detector.forget()
            for rank in ended.ranks:
                stack_answer_path(ended.run_dir, ended.slot, ended.number, rank).unlink(missing_ok=True)
        await self._tell_end()

    async def _tell_end(self) -> None:
        """Let the registry know that nothing is left of the incarnations up to now."""
        number = self._holder
        if self._directory is None or number <= self._told_end:
            return
        if await asyncio.to_thread(self._directory.ended, self._slot, number):
            self._told_end = number

    async def _remind(self, directory: RegistryClient) -> None:
        """Tell a registry that was away, or was started again, of the ends that were seen here."""
        while True:
            await asyncio.sleep(_REMIND_S)
            await asyncio.to_thread(directory.refresh)

    def _events(self, incarnation: Incarnation) -> EventWriter:
        return self._writer.bind(incarnation=incarnation.number)


def _named(procs: Procs) -> dict[str, Any]:
    """Their processes, as the log has them."""
    return {"pids": [pid for pid, _ in procs.identities], "created": [created for _, created in procs.identities]}
