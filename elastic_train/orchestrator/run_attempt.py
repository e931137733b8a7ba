"""Those replicas of a run that begin together: at the cold start, or later from a durable snapshot.

A generation is over when the run cannot go on from what its replicas hold. Whoever belonged to it then starts anew in
the next one, whatever it was doing.

The cold start: replicas that are ready wait here and are released together.

A replica that is ready after the release is a joiner: it gets its state from a peer, never from scratch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import TypeVar

from elastic_train.replica.checkpoint.storage import Checkpoint

_Result = TypeVar("_Result")

_LOOK_S = 0.2


class StartBarrier:
    """The one release of a run."""

    def __init__(self, slots: int) -> None:
        self._expected = set(range(slots))
        self._ready: set[int] = set()
        self._release = asyncio.Event()
        self._change = asyncio.Event()
        self._held_up: set[int] = set()
        self._had_their_time: set[int] = set()
        self._is_prolonged = False
        self.released_slots: frozenset[int] = frozenset()

    @property
    def released(self) -> bool:
        return self._release.is_set()

    async def arrive(self, slot: int) -> None:
        """Say that ``slot`` is ready; returns at the release."""
        self._ready.add(slot)
        self._change.set()
        await self.wait()

    async def wait(self) -> None:
        """Wait for the release."""
        await self._release.wait()

    def hold_up(self, slot: int) -> None:
        """``slot`` cannot start before it has hosts with the run's data, which may take any time."""
        self._held_up.add(slot)

    def let_start(self, slot: int) -> None:
        """``slot`` can start, or waits no more. The first time it then has the whole time limit."""
        self._held_up.discard(slot)
        if slot not in self._had_their_time:
            self._had_their_time.add(slot)
            self._is_prolonged = True
            self._change.set()

    def give_up(self, slot: int) -> None:
        """Nobody waits for ``slot`` any more: it was retired."""
        self._ready.discard(slot)
        self._expected.discard(slot)
        self._change.set()

    async def release_when_ready(self, timeout_s: float, least: int) -> frozenset[int]:
        """Wait until all slots are ready, then release them; after the timeout, release those that are. If they are too
        few because others are held up, the time begins anew.

        Returns:
            The slots that start together.

        Raises:
            TimeoutError: fewer than ``least`` are ready when the time is up.
        """
        while True:
            try:
                async with asyncio.timeout(timeout_s) as limit:
                    while not (self._expected and self._ready >= self._expected):
                        if self._is_prolonged:
                            self._is_prolonged = False
                            limit.reschedule(asyncio.get_running_loop().time() + timeout_s)
                        self._change.clear()
                        await self._change.wait()
                break
            except TimeoutError:
                if len(self._ready) >= least:
                    break
                if not self._held_up & self._expected:
                    raise
        self.released_slots = frozenset(self._ready)
        self._release.set()
        return self.released_slots


class RunAttemptEnded(Exception):
    """What was waited for has lost its meaning: all replicas start anew."""


@dataclass(frozen=True, kw_only=True)
class RestoreRequest:
    """A replica cannot go on, and without it the others are too few."""

    cause: str
    """One of elastic_train.event_types.CAUSES."""
    reason: str
    """One line for people."""


@dataclass(eq=False, kw_only=True)
class RunAttempt:
    """One common beginning, and what became of it."""

    barrier: StartBarrier
    number: int = 0
    """How often all replicas went back to a durable snapshot before."""
    snapshot: Checkpoint | None = None
    """What it begins from; None: new parameters."""
    quorums_before: int = 0
    """The highest number of a quorum that was shown before it: its own count on from there, although nobody is left who
    remembers a restart of the Lighthouse."""
    quorums_shown: int = 0
    """The highest number that its own replicas have shown."""
    holders: set[int] = field(default_factory=set)
    """Slots whose replicas hold the run's state, so that others can get it from them."""
    restore_request: RestoreRequest | None = None
    """The first one that was made."""
    _asked: asyncio.Event = field(default_factory=asyncio.Event)
    _over: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def began_at(self) -> int:
        """The outer step that it begins from."""
        return 0 if self.snapshot is None else self.snapshot.facts.outer_step

    def ask_to_restore(self, restore_request: RestoreRequest) -> None:
        """Ask for the next generation; what comes of it shows in ``over``."""
        self.restore_request = self.restore_request or restore_request
        self._asked.set()

    async def asked(self) -> RestoreRequest:
        """Wait for a plea."""
        await self._asked.wait()
        assert self.restore_request is not None
        return self.restore_request

    def end(self) -> None:
        """There is a next one."""
        self._over.set()

    async def over(self) -> None:
        """Wait until there is a next one."""
        await self._over.wait()

    async def unless_over(self, work: Awaitable[_Result]) -> _Result:
        """What comes of ``work``.

        Raises:
            RunAttemptEnded: there is a next generation; ``work`` is cancelled.
        """
        working, over = asyncio.ensure_future(work), asyncio.ensure_future(self.over())
        try:
            await asyncio.wait({working, over}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            raise RunAttemptEnded
        finally:
            over.cancel()
            if not working.done():
                working.cancel()
                await asyncio.wait({working})

    async def worth_joining(self) -> None:
        """Wait until there may be somebody who gives a joiner the state: after the release, until there is a holder."""
        while self.barrier.released and not self.holders:
            await asyncio.sleep(_LOOK_S)
