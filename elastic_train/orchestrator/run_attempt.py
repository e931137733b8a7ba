"""A run attempt: all replicas start together, at the cold start or later from a checkpoint.

Ready replicas wait at the start barrier and are released together. A later replica is a joiner: it gets its state from
a donor, never from scratch. The attempt ends when the run cannot continue from the replicas' state. All replicas then
restart in the next attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import TypeVar

from elastic_train.replica.checkpoint.storage import Checkpoint, CheckpointInfo

_Result = TypeVar("_Result")

_POLL_S = 0.2


class StartBarrier:
    """Releases the replicas of a run attempt together, once."""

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
        """Mark ``slot`` as ready, and wait for the release."""
        self._ready.add(slot)
        self._change.set()
        await self.wait()

    async def wait(self) -> None:
        """Wait for the release."""
        await self._release.wait()

    def hold_up(self, slot: int) -> None:
        """Mark ``slot`` as waiting for hosts or data. That wait has no timeout."""
        self._held_up.add(slot)

    def let_start(self, slot: int) -> None:
        """Mark ``slot`` as able to start. The first call for a slot restarts the timeout."""
        self._held_up.discard(slot)
        if slot not in self._had_their_time:
            self._had_their_time.add(slot)
            self._is_prolonged = True
            self._change.set()

    def give_up(self, slot: int) -> None:
        """Stop waiting for the retired ``slot``."""
        self._ready.discard(slot)
        self._expected.discard(slot)
        self._change.set()

    async def release_when_ready(self, timeout_s: float, least: int) -> frozenset[int]:
        """Release the slots when all are ready, or the ready ones after the timeout.

        The timeout restarts if too few are ready because others wait for hosts or data.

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
    """The run attempt ended during a wait. All replicas restart."""


@dataclass(frozen=True, kw_only=True)
class RestoreRequest:
    """A replica cannot go on, and without it the others are too few."""

    cause: str
    """One of elastic_train.event_types.CAUSES."""
    reason: str
    """One line for the user."""


@dataclass(eq=False, kw_only=True)
class RunAttempt:
    """The state of one run attempt."""

    barrier: StartBarrier
    number: int = 0
    """Number of restores before this attempt."""
    checkpoint: Checkpoint | None = None
    """The checkpoint that it starts from; None: new parameters."""
    quorums_before: int = 0
    """The highest quorum id of earlier attempts. Ids continue from it, even across a restart of the Lighthouse."""
    quorums_shown: int = 0
    """The highest quorum id that this attempt's replicas have reported."""
    holders: set[int] = field(default_factory=set)
    """Slots that hold the run's state and can act as donors."""
    is_state_lost: bool = False
    """Whether no holder is left, and the joiners have had their time to become one."""
    leaving: set[int] = field(default_factory=set)
    """Slots whose present incarnation drains, or has stopped training."""
    outer_steps: dict[int, int] = field(default_factory=dict)
    """The outer step of each slot's state, according to the merged events."""
    saved_step: int = 0
    """The outer step of the newest resumable checkpoint that this attempt has written."""
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while a replica that has left writes its state. The others wait, and write only if that fails."""
    cut_off_until: float = 0.0
    """Monotonic time until which a holder on a lost host may begin to write its last commit."""
    found: CheckpointInfo | None = None
    """This attempt's newest checkpoint after the last wait for orphans. No event tells of theirs."""
    restore_request: RestoreRequest | None = None
    """The first request to restore."""
    _asked: asyncio.Event = field(default_factory=asyncio.Event)
    _over: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def began_at(self) -> int:
        """The outer step that it begins from."""
        return 0 if self.checkpoint is None else self.checkpoint.info.outer_step

    @property
    def stored_step(self) -> int:
        """The newest outer step that a run could resume from."""
        return max(self.began_at, self.saved_step)

    def is_outdated(self) -> bool:
        """Return whether replicas hold a state, but all an older one than the storage."""
        steps = [self.outer_steps.get(slot, self.began_at) for slot in self.holders]
        return bool(steps) and max(steps) < self.stored_step

    def is_safe(self, outer_step: int) -> bool:
        """Return whether that commit, or a later one, is on storage or with a replica that trains on."""
        staying = (self.outer_steps.get(slot, self.began_at) for slot in self.holders - self.leaving)
        return max([self.stored_step, *staying]) >= outer_step

    def orphans_wrote(self, outer_step: int, *, full: bool) -> bool:
        """Return whether that commit was found on storage: the ``full`` state, or at least the parameters."""
        return self.found is not None and self.found.outer_step == outer_step and (self.found.full or not full)

    def ask_to_restore(self, restore_request: RestoreRequest) -> None:
        """Request the next run attempt. ``over`` returns if it is granted."""
        self.restore_request = self.restore_request or restore_request
        self._asked.set()

    async def asked(self) -> RestoreRequest:
        """Wait for a request to restore."""
        await self._asked.wait()
        assert self.restore_request is not None
        return self.restore_request

    def end(self) -> None:
        """End this attempt. The next one must exist already."""
        self._over.set()

    async def over(self) -> None:
        """Wait until this attempt has ended."""
        await self._over.wait()

    async def unless_over(self, work: Awaitable[_Result]) -> _Result:
        """Return the result of ``work``.

        Raises:
            RunAttemptEnded: this attempt ended first; ``work`` is cancelled.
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
        """Wait until a replica can act as donor. Before the release, return at once."""
        while self.barrier.released and not self.holders:
            await asyncio.sleep(_POLL_S)
