"""Drives all ReplicaActors of one replica together. There is one on each of its hosts, and often only one host.

A rank's death on one host is a communication error on the others. So the group collects the failures, logs the root
cause once, and ends the incarnation on all hosts. It reports the end to the registry after all have confirmed it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Protocol

from elastic_train.config.fault_spec import FaultSpec
from elastic_train.data.run_data import RunData
from elastic_train.futures import T, cancel_all, first_of, loop_time
from elastic_train.orchestrator.actor_handle import ReplicaActorHandle, ReplicaActorLost
from elastic_train.replica.actor import ReplicaActor
from elastic_train.replica.checkpoint.proof import WriteError, disprove
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.incarnation import Incarnation, SaveResult, ScriptEnd, SegmentOffsets, TrainEnd
from elastic_train.replica.log_segments import SegmentRecords
from elastic_train.storage.store_path import location

logger = logging.getLogger(__name__)

_MERGE_TIMEOUT_S = 1.0
"""How long an event waits for the earlier events of a host that has not replied, and so may be lost."""
_END_S = 30.0
"""How long a host may take to end its part of an incarnation that has failed."""
_ROOT_CAUSE_WAIT_S = 3.0
"""How long a secondary failure waits for its root cause. A host's loss may be detected after its effects."""
_UNEXPLAINED = 4
"""The ``ReplicaFailure.doubt`` of an actor that failed while its process lives. That has many possible causes."""


class EmitEvent(Protocol):
    """Logs an event of unix time ``t`` after the hosts' pending events, waiting at most ``merge_timeout_s``."""

    def __call__(
        self, name: str, t: float | None = None, merge_timeout_s: float | None = None, /, **fields: Any
    ) -> Awaitable[None]: ...


class ReplicaActorGroup:
    """The ReplicaActors of a replica, in the order of its hosts."""

    def __init__(
        self,
        handles: Sequence[ReplicaActorHandle],
        *,
        ranks: int,
        emit: EmitEvent,
        report_end: Callable[[int], Awaitable[None]],
        before_build: Callable[[], Awaitable[None]],
    ) -> None:
        """
        Args:
            ranks: of the whole replica.
            emit: logs an event of the whole replica.
            report_end: reports that all incarnations up to a number are dead.
            before_build: awaited when the ranks of all hosts are prepared.
        """
        self._handles = list(handles)
        self._ranks = ranks
        self._emit = emit
        self._report_end = report_end
        self._before_build = before_build
        self._incarnation_number = -1
        self._logged_failure = -1
        """The newest incarnation whose failure is in the log."""
        self._reported_end = -1
        """The newest incarnation whose end was reported to the registry."""
        self._lost: ReplicaActorHandle | None = None
        self._keeps_ranks = False
        """Whether the next ``start`` takes the present ranks over."""
        self._closed: list[ReplicaActorHandle] = []
        """The actors that have confirmed the end of their ranks."""
        self._growing: dict[int, asyncio.Task[None]] = {}
        """The pending ``wait_for_segment_growth`` request of each host."""

    @property
    def last_heartbeat_at(self) -> float | None:
        """Time of the latest heartbeat from a remote host that may still have ranks; None if there is no such host."""
        times = [handle.last_heartbeat_at for handle in self._handles if handle not in self._closed]
        return max((at for at in times if at is not None), default=None)

    @property
    def lost_heartbeat_at(self) -> float | None:
        """Time of the lost actor's last heartbeat; None if it was local."""
        lost = self._lost or self._handles[0]
        return lost.last_heartbeat_at

    @property
    def lost_host(self) -> str:
        """Name of the lost actor's host."""
        return (self._lost or self._handles[0]).host_name

    async def prove_writes(self, incarnation: Incarnation, blames_setup: Callable[[], bool]) -> ReplicaFailure | None:
        """Have all hosts prove that the controller sees their checkpoints.

        Args:
            blames_setup: whether a failure ends the run. Otherwise only that host is exchanged.

        Raises:
            ReplicaActorLost: one of the actors is gone.
        """
        self._incarnation_number = incarnation.number
        run_dir, folder_name = incarnation.run_dir, incarnation.config.checkpoint.folder

        async def prove(handle: ReplicaActorHandle) -> ReplicaFailure | None:
            async def write(name: str) -> WriteError | None:
                return await handle.call(handle.actor.write_proof, run_dir, folder_name, name)

            await handle.wait_until_started()
            if error := await disprove(handle.host_name, location(folder_name, run_dir), write):
                cause = "config_error" if blames_setup() else "unhealthy"
                return ReplicaFailure(cause=cause, rank=None, step=0, error=error, host=handle.host_name)
            return None

        replies = await self._gather([prove(handle) for handle in self._handles])
        return replies if isinstance(replies, ReplicaFailure) else None

    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        """Prepare the run's data on all hosts, before an incarnation starts there. It may take any time.

        Raises:
            ReplicaActorLost: one of the actors is gone.
        """
        self._incarnation_number = incarnation.number
        replies = await self._gather(
            [handle.call(handle.actor.prepare_data, own, data) for handle, own in self._per_host(incarnation)]
        )
        return replies if isinstance(replies, ReplicaFailure) else None

    async def start(self, incarnation: Incarnation) -> ReplicaFailure | None:
        """Start an incarnation in place of the previous one, up to the start barrier.

        Raises:
            ReplicaActorLost: one of the actors is gone. Every method that calls them may raise this.
        """
        self._incarnation_number, keeps_ranks, self._keeps_ranks = incarnation.number, self._keeps_ranks, False
        port = await (self._take_over(incarnation) if keeps_ranks else self._prepare(incarnation))
        if isinstance(port, ReplicaFailure):
            return port
        ready_times: list[float] | ReplicaFailure = await self._gather(
            [handle.call(handle.actor.build, incarnation.number, port) for handle in self._handles]
        )
        if isinstance(ready_times, ReplicaFailure):
            return ready_times
        await self._emit("replica_ready", max(ready_times))
        return None

    def keep_ranks(self) -> None:
        """After a stage of a script: let the next ``start`` take the ranks over, unless they have failed."""
        self._keeps_ranks = self._lost is None and self._logged_failure < self._incarnation_number

    async def _prepare(self, incarnation: Incarnation) -> int | ReplicaFailure:
        """Replace the ranks. Return the port of their rendezvous store."""
        await self._wait_for_all([_kill_earlier(handle) for handle in self._handles])
        if not incarnation.is_successor:
            await self._report_end_once(incarnation.number - 1)
        ports: list[int] | ReplicaFailure = await self._gather(
            [handle.call(handle.actor.prepare, own, handle.actor) for handle, own in self._per_host(incarnation)]
        )
        if isinstance(ports, ReplicaFailure):
            return ports
        await self._before_build()
        return ports[0]

    async def _take_over(self, incarnation: Incarnation) -> int | ReplicaFailure:
        """As ``_prepare``, with ranks that have met already. For the registry, closing their loop ends them."""
        replies = await self._gather(
            [handle.call(handle.actor.take_over, own) for handle, own in self._per_host(incarnation)]
        )
        if isinstance(replies, ReplicaFailure):
            return replies
        await self._report_end_once(incarnation.number - 1)
        return 0

    async def train(self, late: bool = False) -> TrainEnd | ReplicaFailure:
        """Train until the run ends or the replica drains; ``late`` as in ``ReplicaActor.train``."""
        watching = asyncio.ensure_future(self._forward_warning())
        try:
            # All ranks return the same result, because the decision to leave is broadcast.
            endings: list[TrainEnd] | ReplicaFailure = await self._gather(
                [handle.call(handle.actor.train, late) for handle in self._handles]
            )
        finally:
            await cancel_all([watching])
        return endings if isinstance(endings, ReplicaFailure) else endings[0]

    async def leave(self, within_s: float) -> None:
        """Request a drain at the next commit, within ``within_s`` at the latest."""
        await self._handles[0].call_with_timeout(self._handles[0].actor.leave, within_s)

    async def save(self, full: bool) -> SaveResult:
        """Write a checkpoint, as ``ReplicaActor.save`` does. A write fails on all ranks, and rank 0 has the reason."""

        async def save_on(handle: ReplicaActorHandle) -> SaveResult | ReplicaFailure:
            save_result = await handle.call(handle.actor.save, full)
            return save_result.failure or save_result

        await self._require_all()
        replies = await self._gather([save_on(handle) for handle in self._handles])
        return SaveResult(failure=replies) if isinstance(replies, ReplicaFailure) else replies[0]

    async def finish_write(self) -> None:
        """Wait for a background write, as ``ReplicaActor.finish_write`` does."""
        await self._require_all()
        await self._gather([handle.call(handle.actor.finish_write) for handle in self._handles])

    async def evaluate(self) -> ReplicaFailure | None:
        """Evaluate the shared model, as ``ReplicaActor.evaluate`` does."""
        await self._require_all()
        replies = await self._gather([handle.call(handle.actor.evaluate) for handle in self._handles])
        return replies if isinstance(replies, ReplicaFailure) else None

    async def conclude(self) -> ScriptEnd | ReplicaFailure:
        """Run what a script does after its loop. It has ended only if it has on all ranks."""
        await self._require_all()
        by_host: list[list[ScriptEnd]] | ReplicaFailure = await self._gather(
            [handle.call(handle.actor.conclude) for handle in self._handles]
        )
        if isinstance(by_host, ReplicaFailure):
            return by_host
        return ScriptEnd.NEXT_STAGE if any(ScriptEnd.NEXT_STAGE in ends for ends in by_host) else ScriptEnd.EXITED

    async def make_up_evaluation(self, outer_step: int) -> None:
        """Request an evaluation that another replica has lost."""
        await self._handles[0].call_with_timeout(self._handles[0].actor.make_up_evaluation, outer_step)

    async def inject(self, spec: FaultSpec) -> bool:
        """Inject a fault into a rank, or into its ReplicaActor. Return False if that is not possible now."""
        handle = self._handles[spec.rank * len(self._handles) // self._ranks]
        return await handle.call_with_timeout(handle.actor.inject, spec)

    async def kill(self, number: int) -> None:
        """Kill rank 0, if it is of that incarnation."""
        await self._handles[0].call_with_timeout(self._handles[0].actor.kill, number)

    async def read_segment(self, host_index: int, offsets: SegmentOffsets) -> SegmentRecords:
        """Return the events and metrics of one host after ``offsets``."""
        return await self._handles[host_index].call_via_port(ReplicaActor.read_segment, offsets)

    async def wait_for_segment_growth(self, offsets: Sequence[SegmentOffsets], within_s: float) -> None:
        """Wait until any segment grows beyond its offsets or the actors stop, at most ``within_s``."""
        for host_index, handle in enumerate(self._handles):
            # Keep a pending request when another host returns first, so that requests do not pile up.
            if host_index not in self._growing:
                growing = handle.call_via_port(
                    ReplicaActor.wait_for_segment_growth, offsets[host_index], within_s, takes_s=within_s
                )
                self._growing[host_index] = asyncio.ensure_future(growing)
        done, _ = await asyncio.wait(self._growing.values(), return_when=asyncio.FIRST_COMPLETED)
        self._growing = {host_index: task for host_index, task in self._growing.items() if task not in done}
        for task in done:
            # ``stop`` cancels these tasks. That must not cancel the caller.
            if not task.cancelled():
                task.result()

    async def make_standby(self, number: int) -> None:
        """Warm up standby ``number`` on all hosts."""
        await self._wait_for_all([handle.call(handle.actor.make_standby, number) for handle in self._handles])

    async def wait_until_standby_gone(self, number: int) -> bool:
        """Wait until standby ``number`` is gone on any host. Return True if it was used, False if it was lost."""
        done = await first_of(*(handle.call(handle.actor.wait_until_standby_gone, number) for handle in self._handles))
        return all(gone.result() for gone in done)

    def orphan_surviving_ranks(self) -> bool:
        """Kill the surviving actors after one was lost, as only all ranks together can write. False: there are none."""
        for handle in self._survivors:
            handle.kill()
        return bool(self._survivors)

    async def orphan_ranks_after_a_loss(self) -> None:
        """Watch an idle replica. Otherwise the orphans of one host would wait in vain for the other ranks to write."""
        await self.wait_for_loss()
        self.orphan_surviving_ranks()

    async def wait_for_loss(self) -> None:
        """Wait until one of the actors is lost."""
        with contextlib.suppress(ReplicaActorLost):
            await self._wait_for_all([handle.raise_when_lost() for handle in self._handles])

    async def close_survivors(self) -> None:
        """End the ranks of the surviving actors after one actor was lost."""
        await self._close(self._survivors, 0.0)

    async def close(self, grace_s: float) -> bool:
        """End the replica's ranks, but not its actors. Return whether all hosts have confirmed that."""
        await self._close(self._handles, grace_s)
        if have_ended := len(self._closed) == len(self._handles):
            await self._report_end_once(self._incarnation_number)
        return have_ended

    async def stop(self) -> None:
        """End the actors' processes."""
        await cancel_all(self._growing.values())
        await asyncio.gather(*(handle.stop() for handle in self._handles))

    @property
    def _survivors(self) -> list[ReplicaActorHandle]:
        return [handle for handle in self._handles if handle is not self._lost]

    def _per_host(self, incarnation: Incarnation) -> Iterator[tuple[ReplicaActorHandle, Incarnation]]:
        for host_index, handle in enumerate(self._handles):
            yield handle, replace(incarnation, host_index=host_index)

    async def _require_all(self) -> None:
        """Raise if an actor is lost, before idle ranks begin collectives that would not match those of its orphans."""
        if self._lost is not None:
            # It stays the cause, also after the survivors were killed.
            await self._lost.call(self._lost.actor.process_id)
        await self._wait_for_all([handle.call(handle.actor.process_id) for handle in self._handles])

    async def _forward_warning(self) -> None:
        """Pass another host's preemption warning on to the host of rank 0, which drains the replica."""
        try:
            replies = await first_of(*(handle.call(handle.actor.wait_for_warning) for handle in self._handles))
            if ranks := [rank for reply in replies if (rank := reply.result()) is not None]:
                first = self._handles[0]
                await first.call_with_timeout(first.actor.drain_for_preemption, min(ranks))
        except (ReplicaActorLost, TimeoutError) as error:
            logger.info("cannot send the drain request: %s", error)

    async def _gather(self, calls: Sequence[Awaitable[T | ReplicaFailure]]) -> list[T] | ReplicaFailure:
        """Return the results of all hosts, or the failure that has ended the incarnation on all of them."""
        replies: list[asyncio.Future[Any]] = [asyncio.ensure_future(call) for call in calls]
        try:
            running = set(replies)
            while running:
                done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                if any(_failure_in(reply) is not None for reply in done):
                    failure = await self._find_root_cause(replies)
                    merge_timeout_s = None if all(reply.done() for reply in replies) else _MERGE_TIMEOUT_S
                    break
            else:
                return [reply.result() for reply in replies]
        finally:
            await cancel_all(replies)
        # Every later request to the dead ranks fails too.
        if self._incarnation_number > max(self._logged_failure, self._reported_end):
            self._logged_failure = self._incarnation_number
            await self._emit("failure_detected", failure.detected_at, merge_timeout_s, **failure.fields())
            await self._end_incarnation(failure)
        return failure

    async def _wait_for_all(self, calls: Sequence[Awaitable[Any]]) -> None:
        """Wait for the replies of all hosts. Raise as soon as an actor is lost."""
        replies = [asyncio.ensure_future(call) for call in calls]
        try:
            await asyncio.wait(replies, return_when=asyncio.FIRST_EXCEPTION)
            for handle, reply in zip(self._handles, replies, strict=True):
                if reply.done() and isinstance(lost := reply.exception(), ReplicaActorLost):
                    self._lost = self._lost or handle
                    raise lost
        finally:
            await cancel_all(replies)

    async def _find_root_cause(self, replies: Sequence[asyncio.Future[Any]]) -> ReplicaFailure:
        """Return the root cause among the failures that arrive within ``_ROOT_CAUSE_WAIT_S``. One is there already.

        Raises:
            ReplicaActorLost: the root cause is a lost actor.
        """
        deadline = loop_time() + _ROOT_CAUSE_WAIT_S
        while True:
            failures = [_failure_in(reply) for reply in replies]
            root_cause = min((failure for failure in failures if failure is not None), key=_doubt)
            left_s = deadline - loop_time()
            waiting = [reply for reply in replies if not reply.done()]
            if _doubt(root_cause) == 0 or not waiting or left_s <= 0:
                break
            await asyncio.wait(waiting, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        if isinstance(root_cause, ReplicaFailure):
            return root_cause
        self._lost = self._handles[failures.index(root_cause)]
        raise root_cause

    async def _end_incarnation(self, failure: ReplicaFailure) -> None:
        """Kill the ranks on all hosts, then report the end."""
        endings = [
            asyncio.wait_for(handle.call(handle.actor.end_incarnation, self._incarnation_number, failure), _END_S)
            for handle in self._handles
        ]
        ended = await asyncio.gather(*endings, return_exceptions=True)
        if failures := [error for error in ended if isinstance(error, BaseException)]:
            # The next ``start`` checks these hosts again.
            logger.warning("a part of incarnation %d may not have ended: %s", self._incarnation_number, failures[0])
            return
        await self._report_end_once(self._incarnation_number)

    async def _report_end_once(self, number: int) -> None:
        if number > self._reported_end:
            await self._report_end(number)
            self._reported_end = number

    async def _close(self, handles: Sequence[ReplicaActorHandle], grace_s: float) -> None:
        closed = await asyncio.gather(*(handle.close(grace_s) for handle in handles))
        self._closed = [handle for handle, done in zip(handles, closed, strict=True) if done]


async def _kill_earlier(handle: ReplicaActorHandle) -> None:
    await handle.wait_until_started()
    await handle.call(handle.actor.kill_earlier_incarnations)


def _failure_in(reply: asyncio.Future[Any]) -> ReplicaFailure | ReplicaActorLost | None:
    """Return the failure in a host's reply, if any. Raise any other error."""
    if not reply.done():
        return None
    error = reply.exception()
    if isinstance(error, ReplicaActorLost):
        return error
    result = reply.result()
    return result if isinstance(result, ReplicaFailure) else None


def _doubt(failure: ReplicaFailure | ReplicaActorLost) -> int:
    if isinstance(failure, ReplicaFailure):
        return failure.doubt
    return 0 if failure.end is not None else _UNEXPLAINED
