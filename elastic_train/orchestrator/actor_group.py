"""The ReplicaActors of one replica as one: there is one on each of its hosts.

With one host nothing is added to what its actor does. With several, no actor knows what the others see: a rank that
dies on one host is an error in communication to those on the others. So what they report is gathered here, the cause
that explains the rest is written down, once, and nobody hears of the end of an incarnation before all hosts have seen
it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from elastic_train.config.fault_spec import FaultSpec
from elastic_train.orchestrator.actor_handle import ReplicaActorHandle, ReplicaActorLost
from elastic_train.replica.actor import SegmentPart
from elastic_train.replica.data.run_data import RunData
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.incarnation import Incarnation, TrainResult

logger = logging.getLogger(__name__)

_SETTLE_S = 3.0
"""How long a failure that another one may explain waits for that: a lost host may show later than what it causes."""
_END_S = 30.0
"""How long a host may take to end its part of an incarnation that has failed."""
_UNEXPLAINED = 4
"""As ``ReplicaFailure.doubt``: an actor that failed without its process, which many things can do to it."""


class Say(Protocol):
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
        say: Say,
        tell_end: Callable[[int], Awaitable[None]],
    ) -> None:
        """
        Args:
            ranks: of the whole replica.
            grace_s: how soon it must have left once a process of it was told that it is about to be killed.
            say: writes what concerns all parts; used only if there are several.
            tell_end: told that nothing is left of the incarnations up to that number; used only if there are several.
        """
        self._parts = list(parts)
        self._ranks = ranks
        self._grace_s = grace_s
        self._say = say
        self._tell_end = tell_end
        self._number = -1
        self._told_end = -1
        self._lost: ReplicaActorHandle | None = None
        self._closed: list[ReplicaActorHandle] = []
        """Those that have said that nothing is left of their part."""
        self._growing: dict[int, asyncio.Task[None]] = {}
        """By part, what waits for it to write more."""

    @property
    def heard_at(self) -> float | None:
        """When the last of those was heard that have not said that nothing is left of their part; None: they are on
        this host, or there is none."""
        heard = [part.heard_at for part in self._parts if part not in self._closed]
        return max((at for at in heard if at is not None), default=None)

    @property
    def lost_heard_at(self) -> float | None:
        """When the one that was lost was last heard; None: it was on this host."""
        lost = self._lost or self._parts[0]
        return lost.heard_at

    @property
    def lost_host(self) -> str:
        """Name of the host of the one that was lost."""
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
        """Bring an incarnation up to where it waits for its release; replaces the one before, in place.

        Raises:
            ReplicaActorLost: one of the actors is gone; also by everything else here that asks them.
        """
        self._number = incarnation.number
        if self._is_several:
            await self._unless_lost([part.ask("make_room") for part in self._parts])
            await self._tell_ended(incarnation.number - 1)
        ports = await self._together([part.prepare(incarnation) for part in self._parts])
        if isinstance(ports, ReplicaFailure):
            return ports
        built = await self._together([part.ask("build", incarnation.number, ports[0]) for part in self._parts])
        if isinstance(built, ReplicaFailure):
            return built
        if self._is_several:
            await self._say("replica_ready")
        return None

    async def train(self, late: bool = False) -> TrainResult | ReplicaFailure:
        """Train to the end of the run, or until the replica is to leave; ``late`` as for ``ReplicaActor``."""
        heeding = asyncio.ensure_future(self._heed_warnings())
        try:
            # All ranks of a replica end alike: they leave by a common word.
            endings = await self._together([part.ask("train", late) for part in self._parts])
        finally:
            heeding.cancel()
            await asyncio.gather(heeding, return_exceptions=True)
        if isinstance(endings, ReplicaFailure):
            return endings
        ending: TrainResult = endings[0]
        return ending

    async def leave(self, within_s: float) -> None:
        """Let the replica end its training at its next commit, at the latest in so many seconds."""
        await self._parts[0].ask_soon("leave", within_s)

    async def save(self, whole: bool) -> ReplicaFailure | None:
        """Write the state, the whole of it or the parameters alone."""
        saved = await self._together([part.ask("save", whole) for part in self._parts])
        return saved if isinstance(saved, ReplicaFailure) else None

    async def inject(self, spec: FaultSpec) -> bool:
        """Let a fault happen to a rank, or to the actor on its host; False if it cannot at the moment."""
        part = self._parts[spec.rank * len(self._parts) // self._ranks]
        return bool(await part.ask_soon("inject", spec))

    async def read_segment(self, part: int, offsets: tuple[int, int]) -> SegmentPart:
        """What the processes of a part have written after that."""
        written: SegmentPart = await self._parts[part].ask_often("read_segment", offsets)
        return written

    async def segment_grows(self, offsets: Sequence[tuple[int, int]], within_s: float) -> None:
        """Returns once any part has written more than that, at the latest after so many seconds or when the actors are
        ended."""
        for number, part in enumerate(self._parts):
            # What still waits for one part when another had news waits on: it must not be asked again each time.
            if number not in self._growing:
                growing = part.ask_often("segment_grows", offsets[number], within_s, takes_s=within_s)
                self._growing[number] = asyncio.ensure_future(growing)
        done, _ = await asyncio.wait(self._growing.values(), return_when=asyncio.FIRST_COMPLETED)
        self._growing = {number: task for number, task in self._growing.items() if task not in done}
        for task in done:
            # Cancelled when the actors were ended: no reason for whoever waits here to end as well.
            if not task.cancelled():
                task.result()

    async def make_standby(self, number: int) -> None:
        """Have the standby of that number warm, on all hosts."""
        await self._unless_lost([part.ask("make_standby", number) for part in self._parts])

    async def standby_gone(self, number: int) -> bool:
        """Returns once there is no such standby on some host; whether it was taken into use, and not lost."""
        waiting = [asyncio.ensure_future(part.ask("standby_gone", number)) for part in self._parts]
        try:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            return all(bool(gone.result()) for gone in done)
        finally:
            await _cancel(waiting)

    async def end_others(self) -> None:
        """One is lost: end what the others have."""
        if self._is_several:
            await self._close([part for part in self._parts if part is not self._lost], 0.0)

    async def close(self, grace_s: float) -> None:
        """End the replica's processes; the actors go on answering."""
        await self._close(self._parts, grace_s)
        if self._is_several and len(self._closed) == len(self._parts):
            await self._tell_ended(self._number)

    async def stop(self) -> None:
        """End the actors' processes."""
        await _cancel(self._growing.values())
        await asyncio.gather(*(part.stop() for part in self._parts))

    @property
    def _is_several(self) -> bool:
        return len(self._parts) > 1

    async def _heed_warnings(self) -> None:
        """Let the replica leave once a process of it, on any host, was told that it is about to be killed. On a single
        host the actor sees to it."""
        if not self._is_several:
            return
        waiting = [asyncio.ensure_future(part.ask("warned")) for part in self._parts]
        try:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            rank = min(warned.result() for warned in done)
            await self._say("drain_started", rank=rank, within_s=self._grace_s, cause="preempted")
            await self.leave(self._grace_s)
        except (ReplicaActorLost, TimeoutError) as error:
            logger.info("nobody can be asked to leave: %s", error)
        finally:
            await _cancel(waiting)

    async def _together(self, questions: Sequence[Awaitable[Any]]) -> list[Any] | ReplicaFailure:
        """What all parts answer, or why the incarnation is over on all of them."""
        answers = [asyncio.ensure_future(question) for question in questions]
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
            await _cancel(answers)
        if self._is_several:
            await self._end(cause)
        return cause

    async def _unless_lost(self, questions: Sequence[Awaitable[Any]]) -> None:
        """Wait for the answers of all parts."""
        answers = [asyncio.ensure_future(question) for question in questions]
        try:
            await asyncio.wait(answers, return_when=asyncio.FIRST_EXCEPTION)
            self._note_lost(answers)
        finally:
            await _cancel(answers)

    async def _find_cause(self, answers: Sequence[asyncio.Future[Any]]) -> ReplicaFailure:
        """The failure that explains the others, as far as it shows within a moment.

        Raises:
            ReplicaActorLost: that is it.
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
        """Say why an incarnation is over, and end it everywhere."""
        await self._say("failure_detected", **failure.fields())
        endings = [asyncio.wait_for(part.ask("end_incarnation", self._number, failure), _END_S) for part in self._parts]
        ended = await asyncio.gather(*endings, return_exceptions=True)
        if failures := [error for error in ended if isinstance(error, BaseException)]:
            # Whoever starts the next one finds out what has become of them.
            logger.warning("a part of incarnation %d may not have ended: %s", self._number, failures[0])
            return
        await self._tell_ended(self._number)

    async def _tell_ended(self, number: int) -> None:
        if number > self._told_end:
            await self._tell_end(number)
            self._told_end = number

    async def _close(self, parts: Sequence[ReplicaActorHandle], grace_s: float) -> None:
        closed = await asyncio.gather(*(part.close(grace_s) for part in parts))
        self._closed = [part for part, done in zip(parts, closed, strict=True) if done]


def _failure(answer: asyncio.Future[Any]) -> ReplicaFailure | ReplicaActorLost | None:
    """That of a part, if it has answered by one. Raises what else has gone wrong."""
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


async def _cancel(tasks: Any) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
