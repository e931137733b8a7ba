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
import time
from collections.abc import Awaitable, Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import psutil
from monarch.actor import Actor, MeshFailure, Port

from elastic_train.config.fault_spec import FaultSpec
from elastic_train.data.run_data import RunData
from elastic_train.futures import T, cancel_all, from_storage, result
from elastic_train.process_setup import redirect_output
from elastic_train.replica.compilation.folder import HostArchives, compile_folder
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.health.process_watch import ProcessId, is_alive
from elastic_train.replica.incarnation import (
    Incarnation,
    TrainEnd,
    supervisor_log_path,
)
from elastic_train.replica.lease import Fence, kill_host_processes
from elastic_train.replica.rank_supervisor import RankSupervisor
from elastic_train.replica.segments import Offsets, Segment, SegmentPart
from elastic_train.replica.startup.procs import Procs
from elastic_train.replica.trainer_actor import concurrent_endpoint

__all__ = ["ReplicaActor", "SegmentPart"]

logger = logging.getLogger(__name__)

_POLL_S = 0.1

_REPLACED = ReplicaFailure(cause="start_timeout", rank=None, step=0, error="replaced before it was ready")


class ReplicaActor(Actor):
    """Serves the controller's requests for the ranks and standbys on this host."""

    def __init__(self, slot: int, run_dir: Path, place: str = "", isolation_s: float | None = None) -> None:
        """
        Args:
            place: as ``Incarnation.place``.
            isolation_s: how long it may run without the controller; None on the controller's host, where it ends
                with the controller.
        """
        redirect_output(supervisor_log_path(run_dir, slot))
        self._ranks = RankSupervisor(slot, Segment(run_dir, slot, place))
        self._compile_folder = compile_folder(run_dir, slot)
        self._fence = None if isolation_s is None else Fence(isolation_s, kill_host_processes)
        self._answers: Port[int] | None = None
        self._starting: asyncio.Task[Any] | None = None

    @cached_property
    def _archives(self) -> HostArchives:
        assert self._compile_folder is not None, "without a folder no rank names an archive"
        return HostArchives(self._compile_folder)

    async def __supervise__(self, failure: MeshFailure) -> bool:
        """Record how a process ended. The failure detector notices the end itself, and sooner."""
        report = str(failure)
        logger.info("supervision: %s", report)
        if self._ranks.detector is not None:
            self._ranks.detector.on_supervision_report(report)
        return True

    @concurrent_endpoint
    async def identity(self) -> ProcessId:
        """Return this process's id, so that the caller can watch it."""
        return os.getpid(), psutil.Process().create_time()

    @concurrent_endpoint
    async def die(self) -> None:
        """End this process at once, and leave the ranks as orphans. An orderly stop would end them too."""
        os.kill(os.getpid(), signal.SIGKILL)

    @concurrent_endpoint
    async def answer_at(self, answers: Port[int]) -> None:
        """Set the reply port of ``hold``. Each ordinary call with a result leaks memory in the caller."""
        self._answers = answers

    @concurrent_endpoint
    async def hold(self, heard: int) -> None:
        """Renew the lease and send the next reply number. ``heard`` is the last reply received (0: none yet)."""
        if self._answers is not None:
            self._answers.send(0 if self._fence is None else self._fence.renew(heard))

    @concurrent_endpoint
    async def make_room(self) -> None:
        """Kill the processes of earlier incarnations on this host, and wait until they are dead."""
        await self._end_start()
        await self._ranks.make_room()

    @concurrent_endpoint
    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        """Prepare the run's data on this host, before an incarnation starts here."""
        await self._end_start()
        return await self._unless_replaced(self._ranks.prepare_data(incarnation, data))

    @concurrent_endpoint
    async def prepare(self, incarnation: Incarnation, handle: Any) -> int | ReplicaFailure:
        """Replace the previous incarnation's processes. Return the rendezvous store's port, if rank 0 is here.

        Args:
            handle: this actor, as its ranks address it.
        """
        await self._end_start()
        return await self._unless_replaced(self._ranks.restart(self._ranks.register(incarnation), handle))

    @concurrent_endpoint
    async def build(self, number: int, port: int) -> ReplicaFailure | None:
        """Build the trainers of the prepared incarnation ``number``, up to the start barrier.

        Args:
            port: of the ranks' rendezvous store.
        """
        incarnation = self._ranks.incarnation
        if incarnation is None or incarnation.number != number:
            return _REPLACED
        return await self._unless_replaced(self._ranks.build(incarnation, port))

    @concurrent_endpoint
    async def compile_archives(self, discard: bool) -> dict[str, int]:
        """Return the archives that the prepared ranks will look for, each with its serial here; 0: it is missing.

        Args:
            discard: first remove those that are here.
        """
        if not (names := self._ranks.archive_names):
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

    async def _unless_replaced(self, start: Awaitable[T]) -> T | ReplicaFailure:
        """Run one phase of a start, which ``_end_start`` may cancel."""
        self._starting = asyncio.ensure_future(start)
        try:
            return await self._starting
        except asyncio.CancelledError:
            return _REPLACED

    async def _end_start(self) -> None:
        """Cancel a pending start. An abandoned start must not run beside the next one."""
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.wait({self._starting})

    @concurrent_endpoint
    async def train(self, late: bool) -> TrainEnd | ReplicaFailure:
        """Train until the run ends or the replica drains. Unless they failed, the ranks still hold the state.

        A replica that is ``late`` for the cold start first fetches a donor's state.
        """
        return await self._ranks.train(late)

    @concurrent_endpoint
    async def warned(self) -> int:
        """Wait for a preemption warning and return its rank. Only for multi-host replicas: others drain themselves."""
        return await self._ranks.warned()

    @concurrent_endpoint
    async def leave(self, within_s: float) -> bool:
        """Send a drain request to rank 0, which must be on this host. Return False if it does not run.

        Training ends at the next commit, within ``within_s`` at the latest. The ranks keep the committed state.
        """
        return bool(await self._ask_rank(0, lambda procs: procs.drain(within_s)))

    @concurrent_endpoint
    async def save(self, whole: bool) -> ReplicaFailure | str | None:
        """Write the ``whole`` state, or the parameters only. A text is the reason why living ranks could not."""
        answers = await self._ranks.on_all_ranks(lambda trainer: trainer.save.call_one(whole))
        return answers if isinstance(answers, ReplicaFailure) else answers[0]

    @concurrent_endpoint
    async def finish_write(self) -> ReplicaFailure | None:
        """After training, wait for a background write that makes progress."""
        answers = await self._ranks.on_all_ranks(lambda trainer: trainer.finish_write.call_one())
        return answers if isinstance(answers, ReplicaFailure) else None

    @concurrent_endpoint
    async def evaluate(self) -> ReplicaFailure | None:
        """Evaluate the shared model, before or after training."""
        answers = await self._ranks.on_all_ranks(lambda trainer: trainer.evaluate.call_one())
        return answers if isinstance(answers, ReplicaFailure) else None

    @concurrent_endpoint
    async def make_up(self, outer_step: int) -> None:
        """Ask rank 0, which must be on this host, for an evaluation that another replica has lost."""
        await self._ask_rank(0, lambda procs: procs.drain_actor(0).make_up.call_one(outer_step))

    @concurrent_endpoint
    async def report_training_error(
        self, slot: int, rank: int, incarnation: int, cause: str, error: str, traceback: str
    ) -> None:
        """Record the exception that is about to end a rank."""
        current = self._ranks.incarnation
        if current is None or incarnation != current.number or self._ranks.detector is None:
            logger.warning("ignored a report of replica %d's incarnation %d: %s", slot, incarnation, cause)
            return
        self._ranks.detector.report(rank, cause, error, traceback)

    @concurrent_endpoint
    async def inject(self, spec: FaultSpec) -> bool:
        """Inject a fault: into this actor now, or into a rank when it next passes the fault point."""
        if self._ranks.incarnation is None or self._ranks.procs is None:
            return False
        if spec.kind == "replica_actor":
            self._ranks.events(self._ranks.incarnation).emit(
                "fault_injected", kind=spec.kind, point=spec.point, spec=str(spec)
            )
            os.kill(os.getpid(), signal.SIGKILL)
        place = spec.rank - self._ranks.incarnation.ranks.start
        return await self._ask_rank(place, lambda procs: procs.process_actor(place).arm.call_one(spec)) == [True]

    async def _ask_rank(self, place: int, request: Callable[[Procs], Awaitable[T]]) -> list[T]:
        """Return the answer of this host's rank ``place``, or none if it is dead. Monarch would wait for ever."""
        if (procs := self._ranks.procs) is None:
            return []
        answer = asyncio.ensure_future(result(request(procs)))
        try:
            while not answer.done():
                if procs is not self._ranks.procs or (procs.identities and not is_alive(procs.identities[place])):
                    return []
                await asyncio.wait({answer}, timeout=_POLL_S)
        finally:
            await cancel_all([answer])
        # The failure of a rank shows in ``train``.
        return [] if answer.exception() else [answer.result()]

    @concurrent_endpoint
    async def reply_at(
        self, replies: Port[tuple[int, Any]], number: int, method: Callable[..., Awaitable[Any]], *arguments: Any
    ) -> None:
        """Send a method's result or exception to a port, with the request's number. Serves ``ask_often``."""
        try:
            replies.send((number, await method(self, *arguments)))
        except Exception as error:
            replies.send((number, error))

    async def answer(self) -> None:
        """Return at once, to show that this actor runs."""

    async def segment_grows(self, offsets: Offsets, within_s: float) -> None:
        """Wait until the segment has grown beyond ``offsets``, at most ``within_s``."""
        deadline = time.monotonic() + within_s
        while self._ranks.segment.end == offsets and time.monotonic() < deadline:
            await asyncio.sleep(_POLL_S)

    async def read_segment(self, offsets: Offsets) -> SegmentPart:
        """Return the events and metrics that were written on this host after ``offsets``."""
        return self._ranks.segment.read(offsets)

    @concurrent_endpoint
    async def end_incarnation(self, number: int, failure: ReplicaFailure) -> None:
        """Kill the local ranks of an incarnation that failed on any host, and wait until they are dead.

        Args:
            failure: the root cause. It overrides what this host has detected.
        """
        await self._end_start()
        await self._ranks.end_incarnation(number, failure)

    @concurrent_endpoint
    async def shut_down(self, stop_timeout_s: float) -> None:
        """Give the ranks ``stop_timeout_s`` to close, then kill all processes of this replica."""
        await self._end_start()
        await self._ranks.shut_down(stop_timeout_s)

    @concurrent_endpoint
    async def make_standby(self, number: int) -> None:
        """Start the warm standby ``number``. Return when it is ready or gone."""
        await self._ranks.make_standby(number)

    @concurrent_endpoint
    async def standby_gone(self, number: int) -> bool:
        """Wait until standby ``number`` is gone. Return True if it was used, False if it was lost."""
        return await self._ranks.standby_gone(number)
