"""The slots of a run. ``scale`` adds and removes them, and one that was given up for its hosts returns with others."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable
from itertools import count, islice

from elastic_train.futures import cancel_all
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator.restart_policy import NEEDS_ANOTHER_HOST
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.scheduler.failed_hosts import MOST_DOUBLINGS
from elastic_train.orchestrator.slot import ReplicaSlot, SlotEnd
from elastic_train.orchestrator.slot_hosts import SlotHosts
from elastic_train.orchestrator.successor import HostRequest


class SlotSet:
    """Starts and removes slots, so that the run has the replicas that the user wants."""

    def __init__(self, run: RunContext, on_new: Callable[[ReplicaSlot], None]) -> None:
        """``on_new`` is called with each slot that the run has not begun with."""
        self._run = run
        self._on_new = on_new
        self.all = [self._make_slot(number) for number in run.changes.start.replicas]
        """By number, also those that have ended. The list only grows."""
        self.wanted = len(self.all)
        self.tasks: dict[asyncio.Task[SlotEnd], ReplicaSlot] = {}
        """Those that run the slots, until the manager has taken their results."""
        self.has_started = asyncio.Event()
        self._has_ended_task = asyncio.Event()
        self._last_tasks: dict[int, asyncio.Task[SlotEnd]] = {}
        self._coming: set[int] = set()
        """Slots that start as soon as their last replica has ended."""
        self._returning: dict[int, asyncio.Task[None]] = {}
        self._returns = Counter[int]()

    @property
    def staying(self) -> list[ReplicaSlot]:
        """The slots that belong to the run, whether they train, restart or wait for hosts."""
        return [slot for slot in self.all if slot.stays]

    @property
    def is_changing(self) -> bool:
        """Whether a slot has yet to start or to end for ``scale``."""
        return bool(self._coming) or any(slot.is_removed and not self._has_ended(slot.slot) for slot in self.all)

    @property
    def is_ending(self) -> bool:
        """Whether the run stops or has reached its last step."""
        return self._run.draining or any(slot.finished for slot in self.all)

    def start(self) -> None:
        """Start the slots that the run begins with."""
        for slot in self.all:
            self.track(asyncio.ensure_future(slot.run()), slot)
        self.has_started.set()

    def track(self, task: asyncio.Task[SlotEnd], slot: ReplicaSlot) -> None:
        """Add a task that runs a slot."""
        self.tasks[task], self._last_tasks[slot.slot] = slot, task
        task.add_done_callback(lambda _: self._on_ended(slot))

    async def take_ended(self, timeout_s: float | None) -> list[asyncio.Task[SlotEnd]]:
        """Wait until one of the ``tasks`` has ended, or the time is up. Take out those that have, and return them."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._has_ended_task.wait(), timeout_s)
        self._has_ended_task.clear()
        ended = [task for task in self.tasks if task.done()]
        for task in ended:
            del self.tasks[task]
        return ended

    def scale(self, replicas: int) -> int:
        """Add or remove replicas. Return the number of the change that removes them.

        The lowest free slots are added, since a slot's number chooses its GPUs on this machine. Those without a state
        are removed first, then those that have to leave their hosts anyway, and then the highest.
        """
        self.wanted, run_attempt = replicas, self._run.run_attempt

        def dispensability(slot: ReplicaSlot) -> tuple[bool, bool, bool, int]:
            is_moving = slot.slot in run_attempt.leaving or slot.host_request is not None or slot.successor is not None
            return slot.slot not in run_attempt.holders, slot.allocation is None, is_moving, slot.slot

        for task in self._returning.values():
            task.cancel()
        staying = sorted(self.staying, key=dispensability)
        number = self._run.changes.shrink([slot.slot for slot in staying[replicas:]], replicas)
        for slot in staying[replicas:]:
            slot.remove()
        taken = {slot.slot for slot in staying}
        self._coming = set(islice((slot for slot in count() if slot not in taken), max(0, replicas - len(staying))))
        self._start_coming()
        return number

    def restart_finished(self, *, keeps_ranks: bool) -> None:
        """Run the slots that have finished again, as another run attempt follows, and those that waited for that."""
        behind = {slot: number for slot, number in self._run.ready_incarnations.items() if not self.all[slot].finished}
        for slot in self.all:
            if slot.finished:
                self.track(slot.restart_finished(behind, keeps_ranks=keeps_ranks), slot)
        for slot in self.all:
            if slot.slot in self._returning and self._returning[slot.slot].done():
                self._return_later(slot)
        self._start_coming()

    async def close(self) -> None:
        """Start no more slots, and end the tasks of all."""
        self._coming, self.wanted = set(), 0
        await cancel_all([*self._returning.values(), *self._last_tasks.values()])

    def _make_slot(self, number: int) -> ReplicaSlot:
        return ReplicaSlot(SlotHosts(number, self._run), self._run, self._count_others)

    def _count_others(self, number: int) -> int:
        return sum(slot.slot != number for slot in self.staying)

    def _has_ended(self, number: int) -> bool:
        return number not in self._last_tasks or self._last_tasks[number].done()

    def _start_coming(self) -> None:
        for number in sorted(self._coming):
            if self._has_ended(number) and not self.is_ending:
                self._coming.remove(number)
                self._add(number, "scale", None)

    def _add(self, number: int, reason: str, host_request: HostRequest | None) -> None:
        if number == len(self.all):
            self.all.append(self._make_slot(number))
            self._on_new(self.all[-1])
        slot = self.all[number]
        slot.add(reason, host_request)
        self.track(asyncio.ensure_future(slot.run()), slot)

    def _on_ended(self, slot: ReplicaSlot) -> None:
        self._has_ended_task.set()
        self._start_coming()
        self._return_later(slot)

    def _return_later(self, slot: ReplicaSlot) -> None:
        """If a slot was given up for its hosts, begin to look for others."""
        failure = slot.last_failure
        if slot.state is not ReplicaState.FAILED or self._run.scheduler.is_local or not self.wanted:
            return
        if failure is not None and failure.cause in NEEDS_ANOTHER_HOST:
            self._returning[slot.slot] = asyncio.ensure_future(self._bring_back(slot))

    async def _bring_back(self, slot: ReplicaSlot) -> None:
        """Add a slot again once it gets hosts that are not faulty. A lost one that answers again will do."""
        while len(self.staying) + len(self._coming) < self.wanted:
            # The pause grows, since it may fail on every host.
            await asyncio.sleep(
                self._run.config.scheduler.cool_down_s * 2 ** min(self._returns[slot.slot], MOST_DOUBLINGS)
            )
            self._returns[slot.slot] += 1
            request, is_used = HostRequest(slot.slot, self._run, self._run.faulty_hosts), False
            try:
                await asyncio.wait({request.allocating})
                if self.is_ending or len(self.staying) + len(self._coming) >= self.wanted:
                    return
                # Some schedulers avoid a host only while another is free.
                if request.allocation is not None and self._run.faulty_hosts.isdisjoint(request.allocation.host_names):
                    is_used = True
                    self._add(slot.slot, "hosts", request)
                    return
            finally:
                if not is_used:
                    await request.withdraw()
