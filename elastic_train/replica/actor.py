"""The ReplicaActor: the endpoints by which the controller drives one replica on one host.

A replica has one ReplicaActor per host, and the controller combines their results. The actor carries out the
OrchestrationManager's decisions through its ``RankSupervisor``. A failure here affects no other replica. Reports from
older incarnations are logged and ignored.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Awaitable, Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import psutil
from monarch.actor import Actor, MeshFailure, Port

from elastic_train import runtime
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.data.run_data import RunData
from elastic_train.futures import T, cancel_all, from_storage, result
from elastic_train.process_setup import redirect_output
from elastic_train.replica.checkpoint.proof import WriteError, write_proof
from elastic_train.replica.compilation.folder import HostArchives, compile_folder
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.health.process_watch import ProcessId, is_alive, kill_process
from elastic_train.replica.incarnation import (
    Incarnation,
    SaveResult,
    ScriptEnd,
    SegmentOffsets,
    TrainEnd,
    supervisor_log_path,
)
from elastic_train.replica.lease import LeaseWatchdog, kill_host_processes
from elastic_train.replica.log_segments import Segment, SegmentRecords
from elastic_train.replica.rank_supervisor import RankSupervisor
from elastic_train.replica.startup.rank_launch import Procs
from elastic_train.replica.trainer_actor import concurrent_endpoint

logger = logging.getLogger(__name__)

_POLL_S = 0.1

_REPLACED = ReplicaFailure(cause="start_timeout", rank=None, step=0, error="replaced before it was ready")


class ReplicaActor(Actor):
    """Serves the controller's requests for the ranks and standbys on this host."""

    def __init__(self, slot: int, run_dir: Path, allocation_name: str = "") -> None:
        """
        Args:
            allocation_name: unique name of the allocation on a remote host; empty on the controller's host.
        """
        redirect_output(supervisor_log_path(run_dir, slot))
        self._supervisor = RankSupervisor(slot, Segment(run_dir, slot, allocation_name))
        self._compile_folder = compile_folder(run_dir, slot)
        self._lease: tuple[LeaseWatchdog, Port[int]] | None = None
        """None on the controller's host, where it ends with the controller."""
        self._starting: asyncio.Task[Any] | None = None
        self._awaiting_slot: asyncio.Task[ReplicaFailure | None] | None = None
        """The last phase of a successor's start, which ends in ``train``."""

    @cached_property
    def _archives(self) -> HostArchives:
        assert self._compile_folder is not None, "without a folder no rank names an archive"
        return HostArchives(self._compile_folder)

    async def __supervise__(self, failure: MeshFailure) -> bool:
        """Record how a process ended. The failure detector notices the end itself, and sooner."""
        report = str(failure)
        logger.info("supervision: %s", report)
        if self._supervisor.detector is not None:
            self._supervisor.detector.on_supervision_report(report)
        return True

    @concurrent_endpoint
    async def process_id(self) -> ProcessId:
        """Return this process's id, so that the caller can watch it."""
        return ProcessId.of(psutil.Process())

    @concurrent_endpoint
    async def die(self) -> None:
        """End this process at once, and leave the ranks as orphans. An orderly stop would end them too."""
        os.kill(os.getpid(), signal.SIGKILL)

    @concurrent_endpoint
    async def begin_lease(self, isolation_s: float, port: Port[int]) -> None:
        """From now on, run at most ``isolation_s`` without the controller.

        It does not begin with the actor, since one whose start was lost would end the host of its replacement.

        Args:
            port: for the replies of ``renew_lease``. Each ordinary call with a result leaks memory in the caller.
        """
        self._lease = LeaseWatchdog(isolation_s, kill_host_processes, self._supervisor.is_controller_suspended), port

    @concurrent_endpoint
    async def renew_lease(self, acknowledged: int) -> None:
        """Answer a heartbeat with the next reply's number. ``acknowledged`` is the last one received; 0: none yet."""
        if self._lease is not None:
            watchdog, port = self._lease
            port.send(watchdog.renew(acknowledged))

    @concurrent_endpoint
    async def kill_earlier_incarnations(self) -> None:
        """Kill the processes of earlier incarnations on this host, and wait until they are dead."""
        await self._cancel_start()
        await self._supervisor.kill_earlier_incarnations()

    @concurrent_endpoint
    async def write_proof(self, run_dir: Path, folder_name: str, name: str) -> WriteError | None:
        """As ``proof.write_proof``."""
        return await from_storage(write_proof, run_dir, folder_name, name)

    @concurrent_endpoint
    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        """Prepare the run's data on this host, before an incarnation starts here."""
        await self._cancel_start()
        return await self._run_start_phase(self._supervisor.prepare_data(incarnation, data))

    @concurrent_endpoint
    async def prepare(self, incarnation: Incarnation, handle: Any) -> int | ReplicaFailure:
        """Replace the previous incarnation's processes. Return the rendezvous store's port, if rank 0 is here.

        Args:
            handle: this actor, as its ranks address it.
        """
        await self._cancel_start()
        return await self._run_start_phase(self._supervisor.restart(incarnation, handle))

    @concurrent_endpoint
    async def take_over(self, incarnation: Incarnation) -> ReplicaFailure | None:
        """In place of ``prepare``: keep the processes that have finished a stage of their script for the next."""
        await self._cancel_start()
        return await self._run_start_phase(self._supervisor.take_over(incarnation))

    @concurrent_endpoint
    async def build(self, number: int, port: int) -> float | ReplicaFailure:
        """Build the trainers of the prepared incarnation ``number``, up to the start barrier. Return this host's time.

        Args:
            port: of the ranks' rendezvous store.
        """
        incarnation = self._supervisor.incarnation
        if incarnation is None or incarnation.number != number:
            return _REPLACED
        ready_at = await self._run_start_phase(self._supervisor.build(port))
        if incarnation.is_successor and not isinstance(ready_at, ReplicaFailure):
            # Peers wait for a guest between these calls, so the controller has no part in them.
            self._starting = self._awaiting_slot = asyncio.ensure_future(self._supervisor.await_slot())
        return ready_at

    @concurrent_endpoint
    async def list_compile_archives(self, discard: bool) -> dict[str, int]:
        """Return the archives that the prepared ranks will look for, each with its serial here; 0: it is missing.

        Args:
            discard: first remove those that are here.
        """
        if not (names := self._supervisor.archive_names):
            return {}
        return await from_storage(self._archives.serials, names, discard=discard)

    @concurrent_endpoint
    async def read_compile_archive(self, name: str, offset: int) -> bytes:
        """As ``HostArchives.read``."""
        return await from_storage(self._archives.read, name, offset)

    @concurrent_endpoint
    async def write_compile_archive(self, name: str, offset: int, piece: bytes, size: int) -> None:
        """As ``HostArchives.write``."""
        await from_storage(self._archives.write, name, offset, piece, size)

    async def _run_start_phase(self, start: Awaitable[T]) -> T | ReplicaFailure:
        """Run one phase of a start, which ``_cancel_start`` may cancel."""
        self._starting = asyncio.ensure_future(start)
        try:
            return await self._starting
        except asyncio.CancelledError:
            return _REPLACED

    async def _cancel_start(self) -> None:
        """Cancel a pending start. An abandoned start must not run beside the next one."""
        self._awaiting_slot = None
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.wait({self._starting})

    @concurrent_endpoint
    async def train(self, late: bool) -> TrainEnd | ReplicaFailure:
        """Train until the run ends or the replica drains. Unless they failed, the ranks still hold the state.

        A replica that is ``late`` for the cold start first fetches a donor's state. For a successor this call says
        that its predecessor has ended.
        """
        if (awaiting := self._awaiting_slot) is not None:
            assert self._supervisor.incarnation is not None
            if self._supervisor.incarnation.host_index == 0:
                await self._call_rank(0, lambda procs: procs.drain_actor(0).free_slot.call_one())
            await asyncio.wait({awaiting})
            if (failure := _REPLACED if awaiting.cancelled() else awaiting.result()) is not None:
                return failure
        return await self._supervisor.train(late)

    @concurrent_endpoint
    async def wait_for_warning(self) -> int | None:
        """Return a warned rank that the host of rank 0 must learn of; None if training ends without one."""
        return await self._supervisor.wait_for_warning()

    @concurrent_endpoint
    async def drain_for_preemption(self, warned_rank: int) -> None:
        """Drain the replica after a warning on another host. Rank 0 must be on this one."""
        await self._call_rank(0, lambda procs: self._supervisor.drain_for_preemption(procs, warned_rank))

    @concurrent_endpoint
    async def leave(self, within_s: float) -> bool:
        """Send a drain request to rank 0, which must be on this host. Return False if it does not run.

        Training ends at the next commit, within ``within_s`` at the latest. The ranks keep the committed state.
        """
        return bool(await self._call_rank(0, lambda procs: procs.drain(within_s)))

    @concurrent_endpoint
    async def save(self, full: bool) -> SaveResult:
        """Write a checkpoint: the ``full`` state, or the parameters only."""
        replies = await self._supervisor.call_all_ranks(lambda trainer: trainer.save.call_one(full))
        if isinstance(replies, ReplicaFailure):
            return SaveResult(failure=replies)
        return SaveResult(write_error=replies[0])

    @concurrent_endpoint
    async def finish_write(self) -> ReplicaFailure | None:
        """After training, wait for a background write that makes progress."""
        replies = await self._supervisor.call_all_ranks(lambda trainer: trainer.finish_write.call_one())
        return replies if isinstance(replies, ReplicaFailure) else None

    @concurrent_endpoint
    async def evaluate(self) -> ReplicaFailure | None:
        """Evaluate the shared model, before or after training."""
        replies = await self._supervisor.call_all_ranks(lambda trainer: trainer.evaluate.call_one())
        return replies if isinstance(replies, ReplicaFailure) else None

    @concurrent_endpoint
    async def conclude(self) -> list[ScriptEnd] | ReplicaFailure:
        """Run what a script does after its loop, up to its end or its next loop."""
        return await self._supervisor.call_all_ranks(lambda trainer: trainer.conclude.call_one())

    @concurrent_endpoint
    async def make_up_evaluation(self, outer_step: int) -> None:
        """Ask rank 0, which must be on this host, for an evaluation that another replica has lost."""
        await self._call_rank(0, lambda procs: procs.drain_actor(0).make_up.call_one(outer_step))

    @concurrent_endpoint
    async def report_training_error(
        self, slot: int, rank: int, incarnation: int, cause: str, error: str, traceback: str
    ) -> None:
        """Record the exception that is about to end a rank."""
        current = self._supervisor.incarnation
        if current is None or incarnation != current.number or self._supervisor.detector is None:
            logger.warning("ignored a report of replica %d's incarnation %d: %s", slot, incarnation, cause)
            return
        self._supervisor.detector.report(rank, cause, error, traceback)

    @concurrent_endpoint
    async def inject(self, spec: FaultSpec) -> bool:
        """Inject a fault: into this actor now, or into a rank when it next passes the fault point."""
        if self._supervisor.incarnation is None or self._supervisor.procs is None:
            return False
        if spec.kind == "replica_actor":
            self._supervisor.events(self._supervisor.incarnation).emit(
                "fault_injected", kind=spec.kind, point=spec.point, spec=str(spec)
            )
            os.kill(os.getpid(), signal.SIGKILL)
        local_rank = spec.rank - self._supervisor.incarnation.ranks.start
        return await self._call_rank(local_rank, lambda procs: procs.process_actor(local_rank).arm.call_one(spec)) == [
            True
        ]

    @concurrent_endpoint
    async def kill(self, number: int) -> None:
        """Kill this host's first rank, if it is of that incarnation."""
        incarnation, procs = self._supervisor.incarnation, self._supervisor.procs
        if incarnation is not None and incarnation.number == number and procs is not None and procs.process_ids:
            kill_process(procs.process_ids[0])

    async def _call_rank(self, local_rank: int, request: Callable[[Procs], Awaitable[T]]) -> list[T]:
        """Return one rank's reply in a list, which is empty if the rank is dead. Monarch would wait for ever."""
        if (procs := self._supervisor.procs) is None:
            return []
        reply = asyncio.ensure_future(result(request(procs)))
        try:
            while not reply.done():
                if procs is not self._supervisor.procs or (
                    procs.process_ids and not is_alive(procs.process_ids[local_rank])
                ):
                    return []
                await asyncio.wait({reply}, timeout=_POLL_S)
        finally:
            await cancel_all([reply])
        # The failure of a rank shows in ``train``.
        return [] if reply.exception() else [reply.result()]

    @concurrent_endpoint
    async def reply_to_port(
        self, replies: Port[tuple[int, Any]], number: int, method: Callable[..., Awaitable[Any]], *arguments: Any
    ) -> None:
        """Send a method's result or exception to a port, with the request's number. Serves ``call_via_port``."""
        try:
            replies.send((number, await method(self, *arguments)))
        except Exception as error:
            replies.send((number, error))

    async def ping(self) -> None:
        """Return at once, to show that this actor runs."""

    async def wait_for_segment_growth(self, offsets: SegmentOffsets, within_s: float) -> None:
        """Wait until the segment has grown beyond ``offsets``, at most ``within_s``."""
        deadline = runtime.monotonic() + within_s
        while self._supervisor.segment.end == offsets and runtime.monotonic() < deadline:
            await asyncio.sleep(_POLL_S)

    async def read_segment(self, offsets: SegmentOffsets) -> SegmentRecords:
        """Return the events and metrics that were written on this host after ``offsets``."""
        return self._supervisor.segment.read(offsets)

    @concurrent_endpoint
    async def end_incarnation(self, number: int, failure: ReplicaFailure) -> None:
        """Kill the local ranks of an incarnation that failed on any host, and wait until they are dead.

        Args:
            failure: the root cause. It overrides what this host has detected.
        """
        await self._cancel_start()
        await self._supervisor.end_incarnation(number, failure)

    @concurrent_endpoint
    async def shut_down(self, stop_timeout_s: float) -> None:
        """Give the ranks ``stop_timeout_s`` to close, then kill all processes of this replica."""
        await self._cancel_start()
        await self._supervisor.shut_down(stop_timeout_s)

    @concurrent_endpoint
    async def make_standby(self, number: int) -> None:
        """Start the warm standby ``number``. Return when it is ready or gone."""
        await self._supervisor.make_standby(number)

    @concurrent_endpoint
    async def wait_until_standby_gone(self, number: int) -> bool:
        """Wait until standby ``number`` is gone. Return True if it was used, False if it was lost."""
        return await self._supervisor.wait_until_standby_gone(number)
