"""Starts, watches and kills the ranks of one replica on this host, for its ReplicaActor.

It returns a failure to the controller, whose ``ReplicaActorGroup`` logs the root cause among those of all hosts.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.config.script import reads_own_dataset
from elastic_train.data.host_cache.preparation_process import DataNotReady, prepare_in_subprocess
from elastic_train.data.run_data import RunData
from elastic_train.event_types import IMPORT_WAIT, PREEMPTED
from elastic_train.events import EventWriter
from elastic_train.futures import T, cancel_all, first_of, from_storage, result
from elastic_train.lighthouse.gate import gate_tls
from elastic_train.lighthouse.members import guest_slot
from elastic_train.lighthouse.registry_client import RegistryMirror
from elastic_train.lighthouse.tunnel import Tunnel
from elastic_train.net.tls import tls_of
from elastic_train.replica.compilation.folder import compile_folder
from elastic_train.replica.health.error_text import first_line, one_line
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.health.failure_detector import FailureDetector
from elastic_train.replica.health.input_watch import InputWatch, input_folders
from elastic_train.replica.health.process_watch import ProcessId, end_all
from elastic_train.replica.health.stacks import RankProcess, needs_stack_dump, write_stacks
from elastic_train.replica.health.wait_log import WaitLog
from elastic_train.replica.incarnation import (
    HostResources,
    Incarnation,
    TrainEnd,
    stacks_folder,
)
from elastic_train.replica.log_segments import Segment, SegmentEvents, if_ranks_can_open
from elastic_train.replica.memory_files import MemoryFiles, keeps_memory
from elastic_train.replica.startup.fork_folder import is_importing
from elastic_train.replica.startup.fork_supervisor import trainer_module
from elastic_train.replica.startup.rank_launch import Procs, Standby, StandbyState, take_furthest
from elastic_train.replica.trainer_actor import TrainerActor
from elastic_train.site_command import CommandFailed, SiteCommand

logger = logging.getLogger(__name__)

_IMPORT_POLL_S = 0.02

_STACKS_S = 10.0
"""Timeout for collecting stack traces."""

_ENDED = ReplicaFailure(cause="proc_exit", rank=None, step=0, error="its ranks have ended already", doubt=1)

_CAUSES_THAT_KEEP_STATE = frozenset(
    {"signal", "proc_exit", "hang", "comm_error", "heartbeat_lost", "host_lost", "preempted", "start_timeout"}
)
"""Failure causes that do not suggest a corrupt state."""


class RankSupervisor:
    """Owns the processes of one incarnation at a time, and the standbys beside them."""

    def __init__(self, slot: int, segment: Segment) -> None:
        self._slot = slot
        self.segment = segment
        # Not on the run folder's disk, which may fill up or stall.
        self._heartbeats = MemoryFiles()
        self._stack_answers = MemoryFiles()
        self._writer = SegmentEvents(segment.paths.events, segment.relay_pipe, replica=slot)
        self._input_watch: InputWatch | None = None
        self.incarnation: Incarnation | None = None
        self.procs: Procs | None = None
        self._trainers: Any = None
        self._standbys: dict[int, Standby] = {}
        """By their numbers, from 0 to ``recovery.standbys`` - 1."""
        self._state_files = MemoryFiles(for_states=True)
        self._last_cause = ""
        """Root cause of the latest failure, on any host."""
        self._orphans: list[ProcessId] = []
        """Processes on this host that a ReplicaActor before this one left behind."""
        self._mirror: RegistryMirror | None = None
        self._tunnel: Tunnel | None = None
        """Here and not in a rank, whose GIL may stall. The gate's address never changes, so one serves all starts."""
        self._ending = asyncio.Lock()
        self._aborting: set[asyncio.Task[None]] = set()
        """Keeps the tasks of ``_abort`` from being garbage-collected."""
        self._mesh_count = 0
        self._lacks_slot = False
        """Whether the incarnation is a successor that has not been told to train. Its predecessor may live."""
        self._warned: Incarnation | None = None
        """The incarnation of which a rank on this host got a preemption warning."""
        self._draining: Incarnation | None = None
        """The incarnation whose drain this host has begun, after a warning on any host."""
        self._warnings = asyncio.Queue[int | None]()
        """Gets the warned rank that the controller must pass on, and None when the incarnation's training ends."""
        self.detector: FailureDetector | None = None
        """Watches the current incarnation."""
        self.archive_names: list[str] = []
        """Names of the compile archives of the ranks that were prepared last."""

    # -- starting ----------------------------------------------------------------------------------------------------

    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        """Prepare the run's data in a separate process."""
        # This may take hours, in which the lease must outlast a pause of the controller.
        self._open_mirror(incarnation)
        waits = WaitLog(self.events(incarnation), SystemClock())
        try:
            with waits.waiting(f"the data to be prepared on {incarnation.host_name}"):
                await prepare_in_subprocess(data, lambda text: waits.set_reason(text.removeprefix("data: ")))
        except DataNotReady as error:
            failure = ReplicaFailure(cause="data_error", rank=None, step=0, error=first_line(str(error)))
            return _record_failure(incarnation, failure)
        return None

    async def kill_earlier_incarnations(self) -> None:
        """Kill the processes of earlier incarnations on this host, and wait until they are dead."""
        if self.incarnation is None:
            # The controller may not have received the pids of a dead predecessor's processes.
            self._orphans += self.segment.read_handover().processes
        await self._end_processes()

    async def restart(self, incarnation: Incarnation, handle: Any) -> int | ReplicaFailure:
        """Replace the previous incarnation's processes. Return the rendezvous store's port, if rank 0 is here."""
        await self._end_processes()
        if not incarnation.joining or self._last_cause not in _CAUSES_THAT_KEEP_STATE:
            # The new incarnation starts from another state, or this state may have caused the failure.
            self._state_files.forget()
        self._heartbeats.forget()
        self.incarnation = incarnation = replace(incarnation, resources=self._open_resources(incarnation))
        self._lacks_slot = incarnation.is_successor
        self._input_watch = self._input_watch or InputWatch(input_folders(incarnation.data), SystemClock())
        self._warnings = asyncio.Queue()
        self.detector = FailureDetector(incarnation, partial(self._input_watch.poll, self.events(incarnation)))
        # Remove files that an earlier run in this folder left on this host.
        self.detector.remove_heartbeats()
        if failure := await self._check_health(incarnation) or await self._try_to_spawn(incarnation, handle):
            return failure
        replies = await self.call_all_ranks(lambda trainer: trainer.prepare.call_one())
        if isinstance(replies, ReplicaFailure):
            return replies
        self.archive_names = [reply.archive for reply in replies if reply.archive]
        return replies[0].port

    async def take_over(self, incarnation: Incarnation) -> ReplicaFailure | None:
        """Make the ranks that have finished a stage of their script those of an incarnation of the next stage."""
        if (earlier := self.incarnation) is None or (procs := self.procs) is None:
            return _ENDED
        # The ranks keep these files open.
        resources = replace(
            self._open_resources(incarnation),
            heartbeat_files=tuple(str(earlier.heartbeat_file(rank)) for rank in earlier.ranks),
            stack_answer_files=tuple(str(earlier.stack_answer_file(rank)) for rank in earlier.ranks),
        )
        incarnation = replace(incarnation, resources=resources)
        replies = await self.call_all_ranks(lambda trainer: trainer.take_over.call_one(incarnation))
        if isinstance(replies, ReplicaFailure):
            return replies
        self._state_files.forget()
        self.incarnation, self._warnings = incarnation, asyncio.Queue()
        self._log_procs(incarnation, procs, is_standby=False)
        return None

    def _open_resources(self, incarnation: Incarnation) -> HostResources:
        """Return this host's files and services. The first call creates them, and later incarnations reuse them."""
        config, ranks = incarnation.config, len(incarnation.ranks)
        self._open_mirror(incarnation)
        if self._tunnel is None and (tls := gate_tls(config.lighthouse)) is not None:
            self._tunnel = Tunnel(incarnation.lighthouse, tls, config.diloco.connect_timeout_s)
        return HostResources(
            supervisor_pid=os.getpid(),
            lighthouse_tunnel="" if self._tunnel is None else self._tunnel.address,
            registry_mirror="" if self._mirror is None else self._mirror.url,
            state_files=self._state_files.paths(ranks) if keeps_memory(config) else (),
            heartbeat_files=if_ranks_can_open(self._heartbeats.paths(ranks)),
            stack_answer_files=if_ranks_can_open(self._stack_answers.paths(ranks)),
            memory_need_files=self.segment.rank_files,
            segment=self.segment.paths,
            relay_pipe=self.segment.relay_pipe,
            compile_folder=compile_folder(incarnation.run_dir, self._slot),
            fired_faults=frozenset(self.segment.read_handover().fired_faults),
        )

    def _open_mirror(self, incarnation: Incarnation) -> None:
        if self._mirror is None and incarnation.registry:
            self._mirror = RegistryMirror(incarnation.registry, incarnation.token, tls_of(incarnation.config.peer_ckpt))

    def is_controller_suspended(self) -> bool:
        """Ask the registry, if this host knows it yet."""
        return (mirror := self._mirror) is not None and mirror.client.is_controller_suspended()

    async def _check_health(self, incarnation: Incarnation) -> ReplicaFailure | None:
        """Run ``recovery.health_check``, now that no rank holds the accelerators. Return its failure."""
        recovery = incarnation.config.recovery
        if not recovery.health_check:
            return None
        names = {"ELASTIC_TRAIN_HOST": incarnation.host_name, "ELASTIC_TRAIN_REPLICA": str(self._slot)}
        try:
            with (
                WaitLog(self.events(incarnation), SystemClock()).waiting(
                    f"the health check of {incarnation.host_name}"
                ),
                SiteCommand(recovery.health_check, dict(incarnation.environment) | names) as command,
            ):
                await from_storage(command.run, recovery.start_hang_timeout_s)
        except CommandFailed as error:
            failure = ReplicaFailure(cause="unhealthy", rank=None, step=0, error=f"{recovery.health_check[0]} {error}")
            return _record_failure(incarnation, failure)
        return None

    async def _try_to_spawn(self, incarnation: Incarnation, handle: Any) -> ReplicaFailure | None:
        """Start the processes. Return the failure, if there is one."""
        try:
            async with asyncio.timeout(incarnation.config.recovery.start_hang_timeout_s):
                await self._spawn(incarnation, handle)
            return None
        except TimeoutError:
            cause, text = "start_timeout", "its processes did not start within recovery.start_hang_timeout_s"
        except Exception as error:
            logger.exception("the processes could not be started")
            cause, text = "proc_exit", one_line(error)
        return _record_failure(incarnation, ReplicaFailure(cause=cause, rank=None, step=0, error=text))

    async def _spawn(self, incarnation: Incarnation, handle: Any) -> None:
        procs = await take_furthest(self._standbys.values())
        warm = procs is not None
        if procs is None:
            await self._wait_for_imports(incarnation)
            procs = self._start_procs(incarnation, "cold")
        self.procs = procs
        if not warm:
            await procs.wait_until_started()
        if self.detector is not None:
            self.detector.watch(procs.watches)
        self._log_procs(incarnation, procs, is_standby=warm)
        self._trainers = procs.mesh.spawn("trainer", TrainerActor, incarnation, handle)

    def _log_procs(self, incarnation: Incarnation, procs: Procs, *, is_standby: bool) -> None:
        first_rank = None if incarnation.is_single_host else incarnation.ranks.start
        self.events(incarnation).emit("procs_started", **_pid_fields(procs), standby=is_standby, first_rank=first_rank)

    async def _wait_for_imports(self, incarnation: Incarnation) -> None:
        """Wait for the fork server. Monarch gives a process 30 s to come up, and a cold file system takes minutes."""
        if not is_importing():
            return
        with WaitLog(self.events(incarnation), SystemClock()).waiting(IMPORT_WAIT):
            while is_importing():
                await asyncio.sleep(_IMPORT_POLL_S)

    def _start_procs(self, incarnation: Incarnation, purpose: str) -> Procs:
        self._mesh_count += 1
        return Procs(
            f"replica_{self._slot}_{incarnation.number}_{purpose}_{self._mesh_count}",
            len(incarnation.ranks),
            dict(incarnation.environment),
        )

    async def build(self, port: int) -> float | ReplicaFailure:
        """Build the trainers, up to the start barrier. Return the unix time at which they were ready."""
        replies = await self.call_all_ranks(lambda trainer: trainer.build.call_one(port))
        return replies if isinstance(replies, ReplicaFailure) else round(runtime.now(), 6)

    async def await_slot(self) -> ReplicaFailure | None:
        """Watch a successor's ranks in ``TrainerActor.await_slot``."""
        replies = await self.call_all_ranks(lambda trainer: trainer.await_slot.call_one())
        return replies if isinstance(replies, ReplicaFailure) else None

    async def make_standby(self, number: int) -> None:
        """Start the warm standby ``number``. Return when it is ready or gone."""
        incarnation = self.incarnation
        if incarnation is None:
            return
        recovery, module = incarnation.config.recovery, trainer_module(incarnation.config)
        standby = self._standbys.setdefault(
            number, Standby(silence_s=recovery.silence_timeout_s, start_s=recovery.start_hang_timeout_s, module=module)
        )
        if standby.state is StandbyState.READY:
            # It was lost on another host only.
            return
        began = runtime.monotonic()

        def on_started(procs: Procs) -> None:
            self.events(incarnation).emit("standby_started", **_pid_fields(procs))

        if await standby.make(lambda: self._start_procs(incarnation, "standby"), on_started):
            self.events(incarnation).emit("standby_ready", duration_s=round(runtime.monotonic() - began, 3))

    async def wait_until_standby_gone(self, number: int) -> bool:
        """Wait until standby ``number`` is gone. Return True if it was used, False if it was lost."""
        return number in self._standbys and await self._standbys[number].wait_until_gone()

    # -- training and failure detection ------------------------------------------------------------------------------

    async def train(self, late: bool) -> TrainEnd | ReplicaFailure:
        """Train on all ranks, and watch for preemption warnings meanwhile."""
        warnings, self._lacks_slot = self._warnings, False
        watching = asyncio.ensure_future(self._watch_for_warning(warnings))
        try:
            # All ranks return the same result, because the decision to leave is broadcast.
            replies = await self.call_all_ranks(lambda trainer: trainer.train.call_one(late))
            return replies if isinstance(replies, ReplicaFailure) else replies[0]
        finally:
            warnings.put_nowait(None)
            await cancel_all([watching])

    async def _watch_for_warning(self, warnings: asyncio.Queue[int | None]) -> None:
        """Wait for a rank's preemption warning. The host of rank 0 drains; any other has the controller tell it."""
        incarnation, procs = self.incarnation, self.procs
        if incarnation is None or procs is None:
            return
        calls: dict[asyncio.Future[None], int] = {
            asyncio.ensure_future(result(procs.drain_actor(local_rank).wait_for_warning.call_one())): rank
            for local_rank, rank in enumerate(incarnation.ranks)
        }
        done = await first_of(*calls)
        # A dead rank raises an error. When Monarch stops a mesh, that also looks like a warning.
        rank = min((calls[call] for call in done if not call.exception()), default=None)
        if rank is None or incarnation is not self.incarnation or procs is not self.procs:
            return
        self._warned = incarnation
        if incarnation.host_index == 0:
            await self.drain_for_preemption(procs, rank)
        else:
            warnings.put_nowait(rank)

    async def drain_for_preemption(self, procs: Procs, warned_rank: int) -> None:
        """Log the drain and send it to rank 0, which is on this host, once for all warnings of an incarnation."""
        incarnation = self.incarnation
        if incarnation is None or incarnation is self._draining:
            return
        self._draining, within_s = incarnation, incarnation.config.recovery.preemption_grace_s
        self.events(incarnation).emit("drain_started", rank=warned_rank, within_s=within_s, cause="preempted")
        await procs.drain(within_s)

    async def wait_for_warning(self) -> int | None:
        """Return a warned rank that the host of rank 0 must learn of; None if training ends without one."""
        return await self._warnings.get()

    async def call_all_ranks(self, request: Callable[[TrainerActor], Awaitable[T]]) -> list[T] | ReplicaFailure:
        """Call every local rank. Wait until all have returned, or one fails, dies or hangs."""
        if self._trainers is None:
            return _ENDED
        incarnation, detector, trainers = self.incarnation, self.detector, self._trainers
        assert incarnation is not None
        assert detector is not None
        calls = {
            asyncio.ensure_future(result(request(trainers.slice(gpus=local_rank)))): rank
            for local_rank, rank in enumerate(incarnation.ranks)
        }
        reported = asyncio.ensure_future(detector.reported.wait())
        watch = asyncio.ensure_future(detector.wait_for_failure())
        try:
            running = set(calls)
            while running:
                done, _ = await asyncio.wait({*running, reported, watch}, return_when=asyncio.FIRST_COMPLETED)
                running -= done
                if reported in done or watch in done or any(call.exception() for call in done & set(calls)):
                    cause = await detector.find_root_cause(calls, watch)
                    failure = await self._collect_evidence(incarnation, cause)
                    break
            else:
                return [call.result() for call in calls]
        finally:
            await cancel_all([*calls, reported, watch])
        if trainers is not self._trainers:
            # This host has killed them on request, as for a restore.
            return replace(failure, host=incarnation.host_name)
        if failure.is_suspect and self._mirror is not None and not self._lacks_slot:
            # The survivors may deal its data anew before its ranks are gone.
            self._mirror.client.report_suspect(self._slot, incarnation.number)
        # Killed ranks may take seconds to free their memory. The controller logs the failure meanwhile.
        aborting = asyncio.ensure_future(self._abort(incarnation))
        self._aborting.add(aborting)
        aborting.add_done_callback(self._aborting.discard)
        return _record_failure(incarnation, failure)

    async def _collect_evidence(self, incarnation: Incarnation, failure: ReplicaFailure) -> ReplicaFailure:
        """Add the silence time and the stack traces to a failure, before the ranks are killed."""
        if incarnation is self._warned and failure.cause != "preempted":
            # After a warning, any failure counts as a preemption.
            failure = replace(failure, cause="preempted", error=f"{PREEMPTED}; {failure.error}", doubt=0)
        if self.detector is not None:
            silence_s, record = self.detector.silence_s(failure.rank), self.detector.data_record(failure.rank)
            # A script's record is its whole batch, for most of each step. So it would get the blame for any `kill -9`.
            if reads_own_dataset(incarnation.config) and failure.signal == "SIGKILL" and not failure.out_of_memory:
                record = ""
            failure = replace(failure, detect_s=round(silence_s, 3), record=record)
        processes = self.procs.process_ids if self.procs is not None else []
        if not needs_stack_dump(failure, incarnation.config.orchestrator.procs_per_replica):
            return failure
        run_dir, slot, number = incarnation.run_dir, incarnation.slot, incarnation.number
        ranks = [
            RankProcess(rank=rank, process=process, dump_file=incarnation.stack_answer_file(rank))
            for rank, process in zip(incarnation.ranks, processes, strict=False)
        ]
        rank_text = "" if failure.rank is None else f", rank {failure.rank}"
        heading = f"replica {slot}, incarnation {number} failed{rank_text}: {failure.cause}: {failure.error}"
        folder = stacks_folder(run_dir, slot, number)
        try:
            async with asyncio.timeout(_STACKS_S):
                await asyncio.to_thread(write_stacks, folder, ranks, heading)
        except (OSError, TimeoutError):
            logger.exception("cannot write the ranks' stack traces")
            return failure
        return replace(failure, stacks=str(folder.relative_to(run_dir)))

    # -- ending ------------------------------------------------------------------------------------------------------

    async def end_incarnation(self, number: int, failure: ReplicaFailure) -> None:
        """Write the stack traces of a failed incarnation, then kill its local ranks."""
        incarnation = self.incarnation
        if incarnation is not None and incarnation.number == number and self.procs is not None:
            await self._collect_evidence(incarnation, failure)
        self._last_cause = failure.cause
        await self._end_processes()

    async def shut_down(self, stop_timeout_s: float) -> None:
        """Give the ranks ``stop_timeout_s`` to close, then kill all processes of this replica."""
        ending = asyncio.ensure_future(self._end_standbys())
        # A guest's ranks would not hear the request, and have nothing to close.
        if self._trainers is not None and not self._lacks_slot:
            close = asyncio.ensure_future(result(self._trainers.close.call()))
            await asyncio.wait({close}, timeout=stop_timeout_s)
            close.cancel()
        try:
            await ending
            await self._end_processes()
        finally:
            self._state_files.close()
            if self._input_watch is not None:
                self._input_watch.close()
            if self._tunnel is not None:
                self._tunnel.close()
                self._tunnel = None
            if self._mirror is not None:
                self._mirror.close()
                self._mirror = None

    async def _end_standbys(self) -> None:
        await asyncio.gather(*(standby.end() for standby in self._standbys.values()))

    async def _abort(self, incarnation: Incarnation) -> None:
        """Kill the remaining ranks of a failed incarnation, without waiting for the controller's request."""
        # The end of a successor in its own slot would hold for its predecessor too.
        if (lacks_slot := self._lacks_slot) and self._mirror is not None:
            # A guest holds no commit, so its peers need not wait until its ranks are gone.
            await asyncio.to_thread(self._mirror.client.report_ended, guest_slot(self._slot), incarnation.number)
        async with self._ending:
            if incarnation is not self.incarnation:
                return
            try:
                await self._end_now()
            except RuntimeError as error:
                # ``end_incarnation`` retries, and raises to the controller.
                logger.error("incarnation %d has not ended: %s", incarnation.number, error)
                return
        # Surviving replicas wait for this report. The controller sends it too, but only after all hosts have confirmed.
        if incarnation.is_single_host and self._mirror is not None and not lacks_slot:
            await asyncio.to_thread(self._mirror.client.report_ended, self._slot, incarnation.number)

    async def _end_processes(self) -> None:
        """Kill the last incarnation's processes and wait for their end. Two incarnations must never share a slot."""
        async with self._ending:
            await self._end_now()

    async def _end_now(self) -> None:
        procs, self.procs, self._trainers = self.procs, None, None
        if self.detector is not None:
            # The following kills are not failures.
            self.detector.watch(())
        if procs is not None:
            # If one survives, the next call retries the kill.
            self._orphans += procs.process_ids
            await procs.end()
        await end_all(self._orphans)
        self._orphans = []
        if (ended := self.incarnation) is not None:
            if self.detector is not None:
                self.detector.remove_heartbeats()
            for rank in () if ended.resources.stack_answer_files else ended.ranks:
                ended.stack_answer_file(rank).unlink(missing_ok=True)

    def events(self, incarnation: Incarnation) -> EventWriter:
        """Return the writer for an incarnation's events."""
        return self._writer.bind(incarnation=incarnation.number)


def _record_failure(incarnation: Incarnation, failure: ReplicaFailure) -> ReplicaFailure:
    """Log a failure, and return it with this host's name and time. Without a controller that is its only record."""
    logger.error("incarnation %d has failed: %s: %s", incarnation.number, failure.cause, failure.error)
    may_wait_for_another_host = failure.cause == "hang" and failure.rank is None and not incarnation.is_single_host
    host = None if may_wait_for_another_host else incarnation.host_name
    return replace(failure, host=host, detected_at=round(runtime.now(), 6))


def _pid_fields(procs: Procs) -> dict[str, Any]:
    """Return the event fields that identify the processes."""
    return {"pids": [pid for pid, _ in procs.process_ids], "created": [created for _, created in procs.process_ids]}
