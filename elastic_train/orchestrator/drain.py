"""Ends a run before its last step, on an interrupt or when it gives up: the replicas leave, and one writes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from elastic_train.events import Record
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator.last_state import wait_for_cut_off, write_last_state
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.slot import ReplicaSlot

_POLL_S = 0.1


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
        self._last_commit: Record | None = None
        """The newest ``sync_committed`` since the drain began."""
        self._to_write = 0
        """The outer step that the drain has tried to write."""

    async def run(self, training: asyncio.Future[Any]) -> None:
        """Return when the last commit is written, or no replica is left that could write it.

        Args:
            training: done when all slots have ended, and the final checkpoint is written.
        """
        self._run.draining = True
        await self._drain(training)
        run_attempt = self._run.run_attempt
        if max(run_attempt.outer_steps.values(), default=0) > run_attempt.stored_step:
            await wait_for_cut_off(self._run, run_attempt)
        if run_attempt.stored_step < self._to_write:
            self._note("the last committed state could not be written; logs/ says why")

    async def _drain(self, training: asyncio.Future[Any]) -> None:
        run = self._run
        holders = [slot for slot in self._slots if slot.slot in run.run_attempt.holders]
        if not run.run_attempt.barrier.released or not holders:
            return
        if not any(slot.finished for slot in self._slots):
            await self._leave(holders)
        elif run.is_interrupted and not training.done():
            self._note("interrupted: the last state is not written yet; interrupt once more to give it up")
        if any(slot.finished for slot in self._slots) and not training.done():
            # The run's end is under way.
            await asyncio.wait({training})
            return
        await self._merge_all()
        left = [slot for slot in holders if slot.has_left or slot.finished]
        await self._save(left)
        if run.is_interrupted:
            await run.evaluations.at_end(left, run.run_attempt.began_at)

    async def _leave(self, holders: Sequence[ReplicaSlot]) -> None:
        """Wait until the replicas have left. Beyond a timeout, wait only for those that alone hold the last commit."""
        run = self._run
        # A run that gives up may get no further quorum.
        within_s = run.config.orchestrator.drain_timeout_s if run.is_interrupted else 0.0
        self._note(
            f"interrupted: the replicas leave at their next sync, at the latest in {within_s:g} s; "
            "interrupt once more to end at once"
            if run.is_interrupted
            else "the run cannot go on: the replicas leave, and one writes the last commit"
        )
        if run.config.diloco.grace_s is not None:
            run.log.subscribe(self._hear)
        await asyncio.gather(*(slot.drain(within_s) for slot in holders))
        deadline = run.clock.monotonic() + within_s + run.config.recovery.hang_timeout_s
        while self._awaited(holders) and run.clock.monotonic() < deadline:
            await asyncio.sleep(_POLL_S)
        if late := self._needed(holders):
            self._note(f"replica {late[0].slot} holds the last commit and has not left yet: the run waits for it")
        # A rank that hangs is killed by its watchdog, which ends this wait.
        while self._needed(holders):
            await asyncio.sleep(_POLL_S)

    def _hear(self, event: Record) -> None:
        last = self._last_commit
        if event["event"] == "sync_committed" and (last is None or event["outer_step"] > last["outer_step"]):
            self._last_commit = event

    def _awaited(self, holders: Sequence[ReplicaSlot]) -> list[ReplicaSlot]:
        """Return the draining replicas that may commit again. One that a majority has left out never does so alone."""
        last = self._last_commit
        return [slot for slot in _draining(holders) if last is None or slot.slot in last["participants"]]

    def _needed(self, holders: Sequence[ReplicaSlot]) -> list[ReplicaSlot]:
        """Return the draining replicas whose state is neither on storage nor with one that has left."""
        at_hand = max([self._run.run_attempt.stored_step, *(slot.outer_step for slot in holders if slot.has_left)])
        return [slot for slot in _draining(holders) if slot.outer_step > at_hand]

    async def _save(self, left: Sequence[ReplicaSlot]) -> None:
        """Write the newest state. An older one is written only if all replicas with a newer one are lost."""
        run_attempt = self._run.run_attempt
        # The lowest slot may be busy with a periodic checkpoint, and a scheduler leaves the time for one write only.
        order = -1 if self._run.config.checkpoint.enable else 1
        newest = sorted(left, key=lambda slot: (-slot.outer_step, order * slot.slot))
        if newest and newest[0].outer_step <= run_attempt.began_at:
            self._note("nothing was committed since the run began, so there is nothing to write")
            return
        if self._run.config.diloco.engine != "elastic":
            self._note(f'with diloco.engine = "{self._run.config.diloco.engine}" there is no state to go on from')
            return
        async with run_attempt.writing:
            for outer_step, holders in itertools.groupby(newest, key=lambda slot: slot.outer_step):
                if run_attempt.stored_step >= outer_step or await write_last_state(self._run, holders, whole=True):
                    break
        self._to_write = newest[0].outer_step if newest else max(run_attempt.outer_steps.values(), default=0)

    def _note(self, text: str) -> None:
        self._run.log.emit("note", text=text)


def _draining(slots: Sequence[ReplicaSlot]) -> list[ReplicaSlot]:
    return [slot for slot in slots if slot.state is ReplicaState.DRAINING]
