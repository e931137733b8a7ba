"""Ends a run before its last step, on an interrupt or when it gives up: the replicas leave, and one writes."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

from elastic_train.events import Record
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator.control_events import SyncCommitted, control_event
from elastic_train.orchestrator.last_state import (
    log_unreported_checkpoint,
    verify_saved_step,
    wait_for_orphan_writes,
    write_last_state,
)
from elastic_train.orchestrator.run_attempt import RunAttempt
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_end import RunResult
from elastic_train.orchestrator.slot import ReplicaSlot

_POLL_S = 0.1
_HEALING_S = 10.0
"""How long a joiner may take to report a complete state after its donor is gone.

It does not grow with the state. If no other replica has the newest commit and this time passes, the run may lose its
commits since the last checkpoint.
"""
_JOINERS_ANSWER_S = 1.0
"""How long a silent joiner may delay the holders' drain. That time is missing for the last write."""
_MAY_GET_THE_STATE = frozenset({ReplicaState.JOINING, ReplicaState.HEALING, ReplicaState.RUNNING})


class Drain:
    """Drains the replicas that hold the state, then writes a checkpoint. Their processes stay alive."""

    def __init__(self, run: RunContext, slots: Sequence[ReplicaSlot], merge_all: Callable[[], Awaitable[None]]) -> None:
        """
        Args:
            merge_all: merges what all replicas have written into the log.
        """
        self._run = run
        self._slots = slots
        self._merge_all = merge_all
        self._last_commit: SyncCommitted | None = None
        """The newest ``sync_committed`` since the drain began."""
        self._written_step = 0
        """The outer step that the drain has written, even if no run can go on from it."""
        self._commits_until = -math.inf
        """Monotonic time until which the drain waits for replicas that may commit again."""

    async def run(self, training: asyncio.Future[RunResult]) -> None:
        """Return when the last commit is written, or no replica is left that could write it.

        Args:
            training: done when all slots have ended, and the final checkpoint is written.
        """
        run, run_attempt = self._run, self._run.run_attempt
        run.draining = True
        has_drained = await self._drain(training)
        # A replica that is cut off may have made commits of which the controller has not heard.
        await wait_for_orphan_writes(run, run_attempt)
        last_outer_step = max(run_attempt.outer_steps.values(), default=0)
        if not has_drained or run_attempt.orphans_wrote(last_outer_step, full=False):
            return
        if last_outer_step <= run_attempt.first_outer_step:
            what = "stage" if run_attempt.stage.finished else "run"
            self._note(f"no sync has succeeded since the {what} began, so there is nothing to write")
        elif last_outer_step > self._stored_step:
            found_step = await log_unreported_checkpoint(run, self._stored_step)
            if last_outer_step > found_step:
                self._note("the state of the last sync could not be written; logs/ says why")

    async def _drain(self, training: asyncio.Future[RunResult]) -> bool:
        """Return False if no replica held a state, or the run came to its end by itself."""
        run = self._run
        had_holder = bool(self._holders())
        if not had_holder and not run.run_attempt.is_state_lost:
            await self._wait_for_joiner()
        if not run.run_attempt.barrier.is_open or not self._holders():
            return False
        if run.is_interrupted and self._is_finishing(training):
            self._note("interrupted: the last state is not written yet; interrupt once more to give it up")
        while not await self._wait_for_end(training):
            if not any(slot.finished for slot in self._slots):
                # Neither a run that gives up nor a lone joiner may get a further quorum.
                await self._leave(run.config.orchestrator.drain_timeout_s if run.is_interrupted and had_holder else 0.0)
            await self._write_newest(training)
            if not self._is_finishing(training):
                if run.is_interrupted:
                    await run.evaluations.evaluate_end(_stopped(self._holders()), run.run_attempt.first_outer_step)
                return True
        return False

    async def _wait_for_end(self, training: asyncio.Future[RunResult]) -> bool:
        """Return whether finished replicas have ended the run. If they are lost, others may hold an earlier commit."""
        if not self._is_finishing(training):
            return False
        while self._is_finishing(training):
            await asyncio.wait({training}, timeout=_POLL_S)
        if not training.done():
            return False
        return training.cancelled() or (training.exception() is None and training.result().status == "succeeded")

    async def _leave(self, within_s: float) -> None:
        """Ask the replicas to leave, and wait for those that may commit again, up to a timeout."""
        run = self._run
        when = f"at their next sync, at the latest in {within_s:g} s" if within_s else "now"
        self._note(
            f"interrupted: the replicas leave {when}; interrupt once more to end at once"
            if run.is_interrupted
            else "the run cannot go on: the replicas leave, and one writes a checkpoint"
        )
        run.log.subscribe(self._on_event)
        await ask_to_leave(run.run_attempt, self._slots, within_s)
        self._commits_until = run.clock.monotonic() + within_s + run.config.recovery.hang_timeout_s
        await self._wait_for_last_commit()

    async def _wait_for_last_commit(self) -> None:
        while any(map(self._may_commit, self._holders())) and self._run.clock.monotonic() < self._commits_until:
            await asyncio.sleep(_POLL_S)

    def _on_event(self, record: Record) -> None:
        match event := control_event(record):
            case SyncCommitted() if self._last_commit is None or event.outer_step > self._last_commit.outer_step:
                self._last_commit = event

    def _may_commit(self, slot: ReplicaSlot) -> bool:
        """A replica that the others have left out does not commit alone during a drain."""
        is_member = self._last_commit is None or slot.slot in self._last_commit.participants
        return is_member and slot.state is ReplicaState.DRAINING and not slot.has_left

    async def _wait_for_joiner(self) -> None:
        """Wait for a holder of a commit that the storage lacks, if one may still appear."""

        def needs_no_joiner() -> bool:
            last_outer_step = max(self._run.run_attempt.outer_steps.values(), default=0)
            return last_outer_step <= self._stored_step or any(
                slot.outer_step > self._stored_step for slot in self._holders()
            )

        await wait_for_joiners(self._run, self._slots, self._merge_all, needs_no_joiner)

    async def _write_newest(self, training: asyncio.Future[RunResult]) -> None:
        while newest := await self._wait_for_newest_holders(training):
            await self._write(newest)

    async def _wait_for_newest_holders(self, training: asyncio.Future[RunResult]) -> list[ReplicaSlot]:
        """Wait until a replica with the newest state is idle. Return all that have stopped with that state.

        Return none if the storage has that state, or the run's end is under way.
        """
        is_noted = False
        while True:
            await self._wait_for_joiner()
            # A joiner that has become a holder since may still sync the work that it has carried over.
            await self._wait_for_last_commit()
            holders = self._holders()
            outer_step = max((slot.outer_step for slot in holders), default=0)
            if self._is_finishing(training):
                return []
            if outer_step <= self._stored_step:
                # A periodic checkpoint may be the last one, and only its writer has seen it so far.
                if outer_step <= self._written_step or await verify_saved_step(self._run):
                    return []
                continue
            newest = [slot for slot in holders if slot.outer_step == outer_step]
            stopped = _stopped(newest)
            if any(map(_is_idle, stopped)):
                return stopped
            if not stopped and not is_noted:
                is_noted = True
                self._note(f"replica {newest[0].slot} has the newest state and has not left yet: the run waits for it")
            # A rank that hangs is killed by its watchdog, which ends this wait.
            await asyncio.sleep(_POLL_S)

    async def _write(self, holders: Sequence[ReplicaSlot]) -> None:
        run_attempt, outer_step = self._run.run_attempt, holders[0].outer_step

        def is_needed() -> bool:
            # Meanwhile a periodic checkpoint of the same step may be completed, or another holder may get ready to try.
            ready = (slot for slot in self._holders() if _is_idle(slot) and slot.outer_step >= outer_step)
            return run_attempt.stored_step < outer_step and all(slot in holders for slot in ready)

        is_resumable = self._run.config.diloco.traits.is_resumable
        async with run_attempt.writing:
            if await write_last_state(self._run, holders, full=is_resumable, is_needed=is_needed):
                self._written_step = outer_step
            elif is_needed():
                run_attempt.holders.difference_update(slot.slot for slot in holders)

    def _holders(self) -> list[ReplicaSlot]:
        holders = (slot for slot in self._slots if slot.slot in self._run.run_attempt.holders)
        return [slot for slot in holders if _is_idle(slot) or not slot.state.is_end]

    @property
    def _stored_step(self) -> int:
        return max(self._run.run_attempt.stored_step, self._written_step)

    def _is_finishing(self, training: asyncio.Future[RunResult]) -> bool:
        return any(slot.finished for slot in self._slots) and not training.done()

    def _note(self, text: str) -> None:
        self._run.log.emit("note", text=text)


async def wait_for_joiners(
    run: RunContext, slots: Sequence[ReplicaSlot], merge_all: Callable[[], Awaitable[None]], until: Callable[[], bool]
) -> bool:
    """Return whether ``until`` holds in time. A joiner may have got the state just before its donor died."""
    deadline = run.clock.monotonic() + _HEALING_S
    while True:
        await merge_all()
        if until():
            return True
        if run.clock.monotonic() > deadline or not any(slot.is_healing for slot in slots):
            return False
        await asyncio.sleep(_POLL_S)


async def ask_to_leave(run_attempt: RunAttempt, slots: Sequence[ReplicaSlot], within_s: float) -> None:
    """Ask all replicas that train or heal to leave: holders at their next sync, within ``within_s`` at the latest.

    Joiners come first, as one gets the state even from replicas that have left, and would train on alone. Each leaves
    as soon as it has the state, for which it has some time: its donor may die before that has written it.
    """
    run_attempt.is_closing = True
    joiners = [slot for slot in slots if slot.slot not in run_attempt.holders and slot.state in _MAY_GET_THE_STATE]
    asking_joiners = asyncio.gather(*(slot.drain(_HEALING_S) for slot in joiners))
    try:
        await asyncio.wait({asking_joiners}, timeout=_JOINERS_ANSWER_S)
        holders = (slot for slot in slots if slot.slot in run_attempt.holders)
        asking_holders = (slot.drain(within_s) for slot in holders if not (slot.has_left or slot.state.is_end))
        await asyncio.gather(asking_joiners, *asking_holders)
    finally:
        asking_joiners.cancel()


def _stopped(slots: Sequence[ReplicaSlot]) -> list[ReplicaSlot]:
    """Return those that train no more, idle ones first. The lowest may seem idle as its periodic checkpoint stalls."""
    stopped = (slot for slot in slots if slot.has_left or slot.finished)
    return sorted(stopped, key=lambda slot: (_is_idle(slot), slot.slot), reverse=True)


def _is_idle(slot: ReplicaSlot) -> bool:
    """Return whether it can write at once. A slot that has left ends only after its periodic checkpoint."""
    return slot.finished or (slot.has_left and slot.state.is_end)
