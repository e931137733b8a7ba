"""A run attempt: all replicas start together, at the cold start or later from a checkpoint.

Ready replicas wait at the start barrier until it opens for all. A later replica is a joiner: it gets its state from
a donor, never from scratch. The attempt ends when the run cannot continue from the replicas' state. All replicas then
restart in the next attempt. Each further stage of a script begins with an attempt too (``stages``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from elastic_train.data.skips import DataSkip, skips_in
from elastic_train.events import OnceFilter
from elastic_train.futures import loop_time
from elastic_train.orchestrator.restart_policy import RequestRestore
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.stage import Stage

_Result = TypeVar("_Result")

_POLL_S = 0.2


class StartBarrier:
    """Opens once, so that the replicas of a run attempt begin to train together."""

    def __init__(self, slots: int) -> None:
        self._expected = set(range(slots))
        self._ready: set[int] = set()
        self._opened = asyncio.Event()
        self._change = asyncio.Event()
        self._blocked: set[int] = set()
        self._unblocked_once: set[int] = set()
        self._must_restart_timeout = False
        self._stays_closed = False

    @property
    def is_open(self) -> bool:
        return self._opened.is_set()

    async def arrive(self, slot: int) -> None:
        """Mark ``slot`` as ready, and wait until the barrier opens."""
        self._ready.add(slot)
        self._change.set()
        await self.wait()

    async def wait(self) -> None:
        """Wait until the barrier opens."""
        await self._opened.wait()

    def mark_blocked(self, slot: int) -> None:
        """Mark ``slot`` as waiting for hosts or data. That wait has no timeout."""
        self._blocked.add(slot)

    def mark_unblocked(self, slot: int) -> None:
        """Mark ``slot`` as able to start. The first call for a slot restarts the timeout."""
        self._blocked.discard(slot)
        if slot not in self._unblocked_once:
            self._unblocked_once.add(slot)
            self._must_restart_timeout = True
            self._change.set()

    def add(self, slot: int) -> None:
        """Wait for ``slot`` too, unless the barrier is open."""
        self._expected.add(slot)

    def remove(self, slot: int) -> None:
        """Stop waiting for ``slot``, which was retired or removed."""
        self._ready.discard(slot)
        self._expected.discard(slot)
        self._blocked.discard(slot)
        self._change.set()

    def keep_closed(self) -> None:
        """Let no slot through any more, as the run is about to fail."""
        self._stays_closed = True

    async def open_when_ready(self, timeout_s: float, min_slots: int) -> frozenset[int]:
        """Open when all slots are ready, or for the ready ones after the timeout.

        The timeout restarts if too few are ready because others wait for hosts or data.

        Returns:
            The slots that start together.

        Raises:
            TimeoutError: fewer than ``min_slots`` are ready when the time is up.
        """
        while True:
            try:
                async with asyncio.timeout(timeout_s) as limit:
                    while not self._is_complete(min_slots):
                        if self._must_restart_timeout:
                            self._must_restart_timeout = False
                            limit.reschedule(loop_time() + timeout_s)
                        self._change.clear()
                        await self._change.wait()
                break
            except TimeoutError:
                if len(self._ready) >= min_slots:
                    break
                if not self._blocked:
                    raise
        self._opened.set()
        return frozenset(self._ready)

    def _is_complete(self, min_slots: int) -> bool:
        """A slot that ``scale`` has added is not expected before it has hosts, unless too few would start."""
        needs_more = len(self._ready) < min_slots and bool(self._blocked)
        return bool(self._expected) and self._ready >= self._expected and not (needs_more or self._stays_closed)


class RunAttemptEnded(Exception):
    """The run attempt ended during a wait. All replicas restart."""


@dataclass(eq=False, kw_only=True)
class RunAttempt:
    """The state of one run attempt."""

    barrier: StartBarrier
    number: int = 0
    """Number of attempts before this one."""
    stage: Stage = field(default_factory=Stage)
    finished_before: Mapping[int, int] = field(default_factory=dict)
    """By slot, the last incarnation of the attempt before, if that has trained to its end. These must end first."""
    checkpoint: Checkpoint | None = None
    """The checkpoint that it starts from; None: new parameters."""
    new_skips: tuple[DataSkip, ...] = ()
    """The stretches of data that the run leaves out, beyond those in the checkpoint."""
    quorums_before: int = 0
    """The highest quorum id of earlier attempts. Ids continue from it, even across a restart of the Lighthouse."""
    highest_quorum_id: int = 0
    """The highest quorum id that this attempt's replicas have reported."""
    holders: set[int] = field(default_factory=set)
    """Slots that hold the run's state and can act as donors."""
    members: set[int] = field(default_factory=set)
    """Slots whose state is that of the start or of a commit of their own. A joiner's may be far behind."""
    is_state_lost: bool = False
    """Whether no holder is left, and the joiners have had their time to become one."""
    is_closing: bool = False
    """Whether the replicas were asked to leave, for the run's end or for a restore. No joiner begins then."""
    is_abandoned: bool = False
    """Whether the run goes back before a bad stretch of training, so that its last commit is not worth saving."""
    leaving: set[int] = field(default_factory=set)
    """Slots whose present incarnation drains, or has stopped training."""
    outer_steps: dict[int, int] = field(default_factory=dict)
    """The outer step of each slot's state, by the merged events. After a loss, the registry may raise it."""
    once_filter: OnceFilter = field(default_factory=OnceFilter)
    """Drops the duplicates among the reports that all its replicas write."""
    saved_step: int = 0
    """The outer step of the newest resumable checkpoint that this attempt has written."""
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while a replica that has left writes its state. The others wait, and write only if that fails."""
    expect_orphans_until: float = 0.0
    """Monotonic time until which a holder on a lost host may begin to write its last commit."""
    orphans_checkpoint: CheckpointInfo | None = None
    """This attempt's newest checkpoint after the last wait for orphans. Their events do not reach the log."""
    restore_request: RequestRestore | None = None
    """The first request to restore."""
    _restore_requested: asyncio.Event = field(default_factory=asyncio.Event)
    _ended: asyncio.Event = field(default_factory=asyncio.Event)
    _replaced: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def first_outer_step(self) -> int:
        """The outer step that it begins from."""
        return 0 if self.checkpoint is None else self.checkpoint.info.outer_step

    @property
    def skips(self) -> tuple[DataSkip, ...]:
        """All stretches of data that the run leaves out."""
        return (*self._skips_in(self.checkpoint), *self.new_skips)

    def skips_beyond(self, checkpoint: Checkpoint) -> tuple[DataSkip, ...]:
        """Return the ``skips`` that a checkpoint lacks. One that is older than the attempt's own may lack any."""
        return self.skips[len(self._skips_in(checkpoint)) :]

    def _skips_in(self, checkpoint: Checkpoint | None) -> tuple[DataSkip, ...]:
        # Those of an earlier stage are in other data.
        return skips_in(checkpoint.info.origin) if checkpoint and self.stage.has_written(checkpoint) else ()

    @property
    def is_first_of_stage(self) -> bool:
        """Whether it begins a further stage of a script, for which its replicas load no checkpoint."""
        return self.number == self.stage.first_attempt > 0

    @property
    def stored_step(self) -> int:
        """The newest outer step that a run could resume from."""
        return max(self.first_outer_step, self.saved_step)

    @property
    def staying_members(self) -> set[int]:
        """The ``members`` that hold a state and train on."""
        return self.holders & self.members - self.leaving

    def outer_step_of(self, slot: int) -> int:
        return self.outer_steps.get(slot, self.first_outer_step)

    def is_outdated(self) -> bool:
        """Return whether replicas hold a state, but all an older one than the storage."""
        steps = [self.outer_step_of(slot) for slot in self.holders]
        return bool(steps) and max(steps) < self.stored_step

    def is_safe(self, outer_step: int) -> bool:
        """Return whether that commit, or a later one, is on storage or with a replica that trains on."""
        if self.is_abandoned:
            return True
        return max([self.stored_step, *map(self.outer_step_of, self.holders - self.leaving)]) >= outer_step

    def orphans_wrote(self, outer_step: int, *, full: bool) -> bool:
        """Return whether that commit or a later one is on storage: the ``full`` state, or at least the parameters."""
        info = self.orphans_checkpoint
        return info is not None and info.outer_step >= outer_step and (info.full or not full)

    def request_restore(self, restore_request: RequestRestore) -> None:
        """Request the next run attempt. ``wait_until_ended`` returns if it is granted."""
        self.restore_request = self.restore_request or restore_request
        self._restore_requested.set()

    async def wait_for_restore_request(self) -> RequestRestore:
        """Wait for a request to restore."""
        await self._restore_requested.wait()
        assert self.restore_request is not None
        return self.restore_request

    @property
    def is_halted(self) -> bool:
        return self._ended.is_set() and not self._replaced.is_set()

    def halt(self) -> None:
        """End this attempt after its last step, while it is open whether another follows."""
        self.is_closing = True
        self._ended.set()

    def end(self) -> None:
        """End this attempt. The next one must exist already."""
        self._ended.set()
        self._replaced.set()

    async def wait_while_halted(self) -> None:
        """If this attempt has ended, wait until the next one exists. The end of the run cancels that wait."""
        if self.is_halted:
            await self._replaced.wait()

    async def wait_until_ended(self) -> None:
        """Wait until this attempt has ended."""
        await self._ended.wait()

    async def run_until_ended(self, work: Awaitable[_Result]) -> _Result:
        """Return the result of ``work``.

        Raises:
            RunAttemptEnded: this attempt ended first; ``work`` is cancelled.
        """
        working, ending = asyncio.ensure_future(work), asyncio.ensure_future(self.wait_until_ended())
        try:
            await asyncio.wait({working, ending}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            raise RunAttemptEnded
        finally:
            ending.cancel()
            if not working.done():
                working.cancel()
                await asyncio.wait({working})

    async def wait_for_donor(self) -> None:
        """Wait until a replica can act as donor. Before the barrier opens, return at once."""
        while self.barrier.is_open and not self.holders:
            await asyncio.sleep(_POLL_S)
