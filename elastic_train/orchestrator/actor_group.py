"""Drives all ReplicaActors of one replica together. There is one on each of its hosts.

With one host, calls are only forwarded. With several, a rank's death on one host is a communication error on the
others. So the group collects the failures and logs the root cause once. It reports an incarnation's end only after all
hosts have confirmed it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from elastic_train.config.fault_spec import FaultSpec
from elastic_train.data.run_data import RunData
from elastic_train.futures import T, cancel_all, first_of
from elastic_train.orchestrator.actor_handle import ReplicaActorHandle, ReplicaActorLost
from elastic_train.replica.actor import ReplicaActor
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.incarnation import Incarnation, TrainEnd
from elastic_train.replica.segments import Offsets, SegmentPart

logger = logging.getLogger(__name__)

_SETTLE_S = 3.0
"""How long a secondary failure waits for its root cause. A host's loss may be detected after its effects."""
_END_S = 30.0
"""How long a host may take to end its part of an incarnation that has failed."""
_UNEXPLAINED = 4
"""The ``ReplicaFailure.doubt`` of an actor that failed while its process lives. That has many possible causes."""


class EmitEvent(Protocol):
    """Writes an event of the replica to the log."""

    def __call__(self, name: str, **fields: Any) -> Coroutine[Any, Any, None]: ...


class ReplicaActorGroup:
    """All parts of a replica, in the order of its hosts."""

    def __init__(
        self,
        parts: Sequence[ReplicaActorHandle],
        *,
        ranks: int,
        grace_s: float,
        emit: EmitEvent,
        report_end: Callable[[int], Awaitable[None]],
        before_build: Callable[[], Awaitable[None]],
    ) -> None:
        """
        Args:
            ranks: of the whole replica.
            grace_s: time to drain after a preemption warning.
            emit: logs an event of the whole replica; used only with several hosts.
            report_end: reports that all incarnations up to a number are dead; used only with several hosts.
            before_build: awaited when the ranks of all hosts are prepared.
        """
        self._parts = list(parts)
        self._ranks = ranks
        self._grace_s = grace_s
        self._emit = emit
        self._report_end = report_end
        self._before_build = before_build
        self._number = -1
        self._reported_end = -1
        self._lost: ReplicaActorHandle | None = None
        self._closed: list[ReplicaActorHandle] = []
        """The actors that have confirmed the end of their ranks."""
        self._growing: dict[int, asyncio.Task[None]] = {}
        """The pending ``segment_grows`` request of each part."""

    @property
    def heard_at(self) -> float | None:
        """Time of the latest heartbeat from a remote host that may still have ranks; None if there is no such host."""
        heard = [part.heard_at for part in self._parts if part not in self._closed]
        return max((at for at in heard if at is not None), default=None)

    @property
    def lost_heard_at(self) -> float | None:
        """Time of the lost actor's last heartbeat; None if it was local."""
        lost = self._lost or self._parts[0]
        return lost.heard_at

    @property
    def lost_host(self) -> str:
        """Name of the lost actor's host."""
        return (self._lost or self._parts[0]).host_name

    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        """Prepare the run's data on all hosts, before an incarnation starts there. It may take any time.

        Raises:
            ReplicaActorLost: one of the actors is gone.
        """
        self._number = incarnation.number
        prepared = await self._together([part.prepare_data(incarnation, data) for part in self._parts])
        return prepared if isinstance(prepared, ReplicaFailure) else None

    async def start(self, incarnation: Incarnation) -> ReplicaFailure | None:
        """Start an incarnation in place of the previous one, up to the start barrier.

        Raises:
            ReplicaActorLost: one of the actors is gone. Every method that calls them may raise this.
        """
        self._number = incarnation.number
        if self._is_several:
            await self._unless_lost([part.ask(part.actor.make_room) for part in self._parts])
            await self._report_end_once(incarnation.number - 1)
        ports = await self._together([part.prepare(incarnation) for part in self._parts])
        if isinstance(ports, ReplicaFailure):
            return ports
        await self._before_build()
        built = await self._together([part.ask(part.actor.build, incarnation.number, ports[0]) for part in self._parts])
        if isinstance(built, ReplicaFailure):
            return built
        if self._is_several:
            await self._emit("replica_ready")
        return None

    async def train(self, late: bool = False) -> TrainEnd | ReplicaFailure:
        """Train until the run ends or the replica drains; ``late`` as in ``ReplicaActor.train``."""
        watching = asyncio.ensure_future(self._drain_on_warning())
        try:
            # All ranks return the same result, because the decision to leave is broadcast.
            endings: list[TrainEnd] | ReplicaFailure = await self._together(
                [part.ask(part.actor.train, late) for part in self._parts]
            )
        finally:
            await cancel_all([watching])
        return endings if isinstance(endings, ReplicaFailure) else endings[0]

    async def leave(self, within_s: float) -> None:
        """Request a drain at the next commit, within ``within_s`` at the latest."""
        await self._parts[0].ask_soon(self._parts[0].actor.leave, within_s)

    async def save(self, whole: bool) -> ReplicaFailure | str | None:
        """Write a checkpoint, as ``ReplicaActor.save`` does. Ranks fail together, and rank 0 has the reason."""
        await self._require_all()
        saved = await self._together([part.ask(part.actor.save, whole) for part in self._parts])
        return saved if isinstance(saved, ReplicaFailure) else saved[0]

    async def finish_write(self) -> None:
        """Wait for a background write, as ``ReplicaActor.finish_write`` does."""
        await self._require_all()
        await self._together([part.ask(part.actor.finish_write) for part in self._parts])

    async def evaluate(self) -> ReplicaFailure | None:
        """Evaluate the shared model, as ``ReplicaActor.evaluate`` does."""
        await self._require_all()
        evaluated = await self._together([part.ask(part.actor.evaluate) for part in self._parts])
        return evaluated if isinstance(evaluated, ReplicaFailure) else None

    async def make_up(self, outer_step: int) -> None:
        """Request an evaluation that another replica has lost."""
        await self._parts[0].ask_soon(self._parts[0].actor.make_up, outer_step)

    async def inject(self, spec: FaultSpec) -> bool:
        """Inject a fault into a rank, or into its ReplicaActor. Return False if that is not possible now."""
        part = self._parts[spec.rank * len(self._parts) // self._ranks]
        return await part.ask_soon(part.actor.inject, spec)

    async def read_segment(self, part: int, offsets: Offsets) -> SegmentPart:
        """Return the events and metrics of one part after ``offsets``."""
        return await self._parts[part].ask_often(ReplicaActor.read_segment, offsets)

    async def segment_grows(self, offsets: Sequence[Offsets], within_s: float) -> None:
        """Wait until any segment grows beyond its offsets or the actors stop, at most ``within_s``."""
        for number, part in enumerate(self._parts):
            # Keep a pending request when another part returns first, so that requests do not pile up.
            if number not in self._growing:
                growing = part.ask_often(ReplicaActor.segment_grows, offsets[number], within_s, takes_s=within_s)
                self._growing[number] = asyncio.ensure_future(growing)
        done, _ = await asyncio.wait(self._growing.values(), return_when=asyncio.FIRST_COMPLETED)
        self._growing = {number: task for number, task in self._growing.items() if task not in done}
        for task in done:
            # ``stop`` cancels these tasks. That must not cancel the caller.
            if not task.cancelled():
                task.result()

    async def make_standby(self, number: int) -> None:
        """Warm up standby ``number`` on all hosts."""
        await self._unless_lost([part.ask(part.actor.make_standby, number) for part in self._parts])

    async def standby_gone(self, number: int) -> bool:
        """Wait until standby ``number`` is gone on any host. Return True if it was used, False if it was lost."""
        done = await first_of(*(part.ask(part.actor.standby_gone, number) for part in self._parts))
        return all(gone.result() for gone in done)

    def orphan_others(self) -> bool:
        """Kill the surviving actors after one was lost, as only all ranks together can write. False: there are none."""
        if self._is_several:
            for part in self._parts:
                part.kill()
        return self._is_several

    async def end_others(self) -> None:
        """End the ranks of the surviving actors after one actor was lost."""
        if self._is_several:
            await self._close([part for part in self._parts if part is not self._lost], 0.0)

    async def close(self, grace_s: float) -> None:
        """End the replica's ranks, but not its actors."""
        await self._close(self._parts, grace_s)
        if self._is_several and len(self._closed) == len(self._parts):
            await self._report_end_once(self._number)

    async def stop(self) -> None:
        """End the actors' processes."""
        await cancel_all(self._growing.values())
        await asyncio.gather(*(part.stop() for part in self._parts))

    @property
    def _is_several(self) -> bool:
        return len(self._parts) > 1

    async def _require_all(self) -> None:
        """Raise if an actor is lost, before idle ranks begin collectives that would not match those of its orphans."""
        if self._is_several:
            await self._unless_lost([part.ask(part.actor.identity) for part in self._parts])

    async def _drain_on_warning(self) -> None:
        """Drain the replica after a preemption warning on any host. With one host, the actor does that itself."""
        if not self._is_several:
            return
        waiting = [asyncio.ensure_future(part.ask(part.actor.warned)) for part in self._parts]
        try:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            rank = min(warned.result() for warned in done)
            await self._emit("drain_started", rank=rank, within_s=self._grace_s, cause="preempted")
            await self.leave(self._grace_s)
        except (ReplicaActorLost, TimeoutError) as error:
            logger.info("cannot send the drain request: %s", error)
        finally:
            await cancel_all(waiting)

    async def _together(self, calls: Sequence[Awaitable[T | ReplicaFailure]]) -> list[T] | ReplicaFailure:
        """Return the results of all parts, or the failure that has ended the incarnation on all of them."""
        answers: list[asyncio.Future[Any]] = [asyncio.ensure_future(call) for call in calls]
        try:
            running = set(answers)
            while running:
                done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                if any(_failure(answer) is not None for answer in done):
                    cause = await self._find_cause(answers)
                    break
            else:
                return [answer.result() for answer in answers]
        finally:
            await cancel_all(answers)
        if self._is_several and self._reported_end < self._number:
            await self._end(cause)
        return cause

    async def _unless_lost(self, calls: Sequence[Awaitable[Any]]) -> None:
        """Wait for the answers of all parts."""
        answers = [asyncio.ensure_future(call) for call in calls]
        try:
            await asyncio.wait(answers, return_when=asyncio.FIRST_EXCEPTION)
            self._note_lost(answers)
        finally:
            await cancel_all(answers)

    async def _find_cause(self, answers: Sequence[asyncio.Future[Any]]) -> ReplicaFailure:
        """Return the root cause among the failures that arrive within ``_SETTLE_S``.

        Raises:
            ReplicaActorLost: the root cause is a lost actor.
        """
        deadline = asyncio.get_running_loop().time() + _SETTLE_S
        while True:
            failures = [failure for answer in answers if (failure := _failure(answer)) is not None]
            best = min(failures, key=_doubt)
            left_s = deadline - asyncio.get_running_loop().time()
            waiting = [answer for answer in answers if not answer.done()]
            if _doubt(best) == 0 or not waiting or left_s <= 0:
                break
            await asyncio.wait(waiting, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        if isinstance(best, ReplicaFailure):
            return best
        self._note_lost([answer for answer in answers if _failure(answer) is best], answers)
        raise best

    def _note_lost(
        self, answers: Sequence[asyncio.Future[Any]], among: Sequence[asyncio.Future[Any]] | None = None
    ) -> None:
        for answer in answers:
            if answer.done() and isinstance(lost := answer.exception(), ReplicaActorLost):
                self._lost = self._parts[(among or answers).index(answer)]
                raise lost

    async def _end(self, failure: ReplicaFailure) -> None:
        """Log an incarnation's failure, and end it on all hosts."""
        await self._emit("failure_detected", **failure.fields())
        endings = [
            asyncio.wait_for(part.ask(part.actor.end_incarnation, self._number, failure), _END_S)
            for part in self._parts
        ]
        ended = await asyncio.gather(*endings, return_exceptions=True)
        if failures := [error for error in ended if isinstance(error, BaseException)]:
            # The next ``start`` checks these hosts again.
            logger.warning("a part of incarnation %d may not have ended: %s", self._number, failures[0])
            return
        await self._report_end_once(self._number)

    async def _report_end_once(self, number: int) -> None:
        if number > self._reported_end:
            await self._report_end(number)
            self._reported_end = number

    async def _close(self, parts: Sequence[ReplicaActorHandle], grace_s: float) -> None:
        closed = await asyncio.gather(*(part.close(grace_s) for part in parts))
        self._closed = [part for part, done in zip(parts, closed, strict=True) if done]


def _failure(answer: asyncio.Future[Any]) -> ReplicaFailure | ReplicaActorLost | None:
    """Return the failure in a part's result, if any. Raise any other error."""
    if not answer.done():
        return None
    error = answer.exception()
    if isinstance(error, ReplicaActorLost):
        return error
    result = answer.result()
    return result if isinstance(result, ReplicaFailure) else None


def _doubt(failure: ReplicaFailure | ReplicaActorLost) -> int:
    if isinstance(failure, ReplicaFailure):
        return failure.doubt
    return 0 if failure.end is not None else _UNEXPLAINED
