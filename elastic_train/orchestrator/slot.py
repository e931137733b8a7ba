"""One replica slot, from its first allocation to its end: one incarnation after the other.

The slot carries out what the policy decides about its failures. It never looks at another slot.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from elastic_train.config.fault_spec import FaultSpec
from elastic_train.event_types import ASKED_TO_LEAVE, CHECKPOINT_WAIT, PREEMPTED
from elastic_train.events import Record
from elastic_train.futures import cancel_all, first_of
from elastic_train.lifecycle import IllegalTransition, ReplicaLifecycle, ReplicaState, Trigger
from elastic_train.orchestrator import control_events
from elastic_train.orchestrator.actor_group import ReplicaActorGroup
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.last_state import save_unless_safe, saved_fields, spare_orphans_if_needed, verify_write
from elastic_train.orchestrator.restart_policy import (
    NEEDS_ANOTHER_HOST,
    Failure,
    Reallocate,
    RequestRestore,
    RestartInPlace,
    Retire,
    Stop,
    decide,
)
from elastic_train.orchestrator.run_attempt import RunAttempt, RunAttemptEnded
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.scheduler import Allocation
from elastic_train.orchestrator.slot_hosts import SlotHosts
from elastic_train.orchestrator.standbys import StandbyKeeper
from elastic_train.orchestrator.successor import HostRequest, Successor
from elastic_train.replica.checkpoint.storage import NotWritten
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.incarnation import Incarnation, ScriptEnd, TrainEnd, TrainResult

logger = logging.getLogger(__name__)

_Result = TypeVar("_Result")


@dataclass(frozen=True, kw_only=True)
class SlotEnd:
    """How a slot's part of the run ended."""

    state: ReplicaState
    cause: str | None = None
    reason: str | None = None
    stops_run: bool = False
    """Whether the run cannot go on after this."""


class ReplicaSlot:
    """Supervises the incarnations of one slot."""

    def __init__(self, hosts: SlotHosts, run: RunContext, count_live_others: Callable[[int], int]) -> None:
        """
        Args:
            count_live_others: counts the slots other than the given one that stay in the run.
        """
        self.slot = hosts.slot
        self.lifecycle = ReplicaLifecycle()
        self._run = run
        self._count_live_others = count_live_others
        self._hosts = hosts
        hosts.segments.subscribe(self._on_event)
        self._standbys = StandbyKeeper(self.slot, run.standby_gate, lambda: self._hosts.actor_group)
        self.host_request: HostRequest | None = None
        """For the hosts of its next incarnation."""
        self.successor: Successor | None = None
        self.is_removed = False
        """Whether ``scale`` has taken it out of the run. It then ends, once the others have its data."""
        self.has_trained = False
        """Whether it has been in a quorum since it was added."""
        self._gives_up_start = asyncio.Event()
        """Set if it is removed before its incarnation trains."""
        self.finished = False
        """Whether this slot trained to the end and holds the final state."""
        self.has_left = False
        """Whether its replica has drained, and holds the state of its last commit."""
        self.is_healing = False
        """Whether a peer's state is on its way to its replica, which may drain meanwhile."""
        self._asked_to_leave = -1
        """The last incarnation that was drained by the user, not by a preemption."""
        self._incarnation_number = -1
        self._failures: list[Failure] = []
        self._released_in = -1
        """The last incarnation that was let train or join."""
        self._failed_in = -1
        """The last incarnation whose failure was logged."""
        self._failure_in_save: ReplicaFailure | ReplicaActorLost | None = None
        self._injected_in = -1
        """The last incarnation in which a fault was injected."""
        self._run_attempt = run.run_attempt
        """The run attempt of the current incarnation."""
        self._running_since: float | None = None

    @property
    def state(self) -> ReplicaState:
        return self.lifecycle.state

    @property
    def stays(self) -> bool:
        """Whether it belongs to the run, and is not on its way out."""
        return not (self.is_removed or self.state.is_end)

    @property
    def allocation(self) -> Allocation | None:
        return self._hosts.allocation

    @property
    def allocations(self) -> list[Allocation]:
        """Its own hosts, and those that it will move to."""
        granted = None if self.host_request is None else self.host_request.allocation
        started = None if self.successor is None else self.successor.hosts.allocation
        return list(dict.fromkeys(one for one in (self.allocation, granted, started) if one is not None))

    @property
    def waits_for_hosts(self) -> bool:
        return self.stays and not self.allocations

    @property
    def outer_step(self) -> int:
        """The outer step of the replica's state, as far as the controller knows."""
        return self._run_attempt.outer_step_of(self.slot)

    @property
    def last_failure(self) -> Failure | None:
        return self._failures[-1] if self._failures else None

    @property
    def is_failing(self) -> bool:
        """Whether its replica's failure is in the log, but is not ``last_failure`` yet, as its ranks still end."""
        handled_in = self._failures[-1].incarnation if self._failures else -1
        return handled_in < self._failed_in == self._incarnation_number and not self.state.is_end

    async def run(self) -> SlotEnd:
        """Restart the replica until it has trained to the end, or the policy gives up."""
        recovery = self._run.config.recovery
        standbys = range(recovery.standbys if recovery.standby else 0)
        keeping = [asyncio.ensure_future(self._standbys.keep_warm(number)) for number in standbys]
        try:
            return await self._run_to_end()
        except Exception:
            # The run's drain must not wait for this slot.
            self.apply(Trigger.STOP)
            raise
        finally:
            await cancel_all(keeping)

    async def _run_to_end(self) -> SlotEnd:
        while True:
            if not (self._is_draining() or self._is_removed()):
                await self._get_hosts()
                await self._run.run_attempt.wait_while_halted()
            if self._is_draining():
                return self._stop_for_drain()
            if self._is_removed():
                return await self._end_as_removed()
            try:
                outcome = await self._run_incarnation()
            except RunAttemptEnded:
                await self._restart_from_checkpoint()
                continue
            await self.merge_events()
            self._standbys.training.clear()
            self.is_healing = False
            if outcome is None:
                continue
            if outcome is TrainResult.FINISHED and self._run_attempt is not self._run.run_attempt:
                # The next stage has begun meanwhile.
                await self._restart_from_checkpoint()
                continue
            if outcome is TrainResult.FINISHED:
                self.finished = True
                # Its last events may be lost with its host.
                self._run_attempt.outer_steps[self.slot] = self._run.changes.committed.schedule.outer_steps
                # No watchdog looks after it any more, so its death would show only when it is to write.
                self._run_attempt.leaving.add(self.slot)
                self.apply(Trigger.FINISHED)
                return SlotEnd(state=self.state)
            if not isinstance(outcome, ReplicaFailure):
                # A replica that was drained before it had a state leaves without one.
                self.has_left = self.slot in self._run_attempt.holders
                self._run_attempt.leaving.add(self.slot)
                if self.has_left:
                    # A scheduler's notice leaves time for one write only. So a replica with a periodic checkpoint
                    # under way does not take its turn to write yet, and an idle peer writes the last commit meanwhile.
                    await self.finish_write()
                    await save_unless_safe(self._run, self._run_attempt, self)
                if self._is_draining():
                    self.apply(Trigger.DRAINED if self.state is ReplicaState.DRAINING else Trigger.STOP)
                    return SlotEnd(state=self.state)
                if self._is_removed():
                    continue
                run_attempt = self._run_attempt
                if run_attempt.is_closing or run_attempt.restore_request or run_attempt is not self._run.run_attempt:
                    await self._wait_for_restore()
                    continue
                outcome = self._log_preemption() if outcome is TrainResult.LEFT else self._log_failure(outcome.failure)
            slot_end = await self._handle_failure(outcome)
            if slot_end is not None:
                return slot_end

    async def _get_hosts(self) -> None:
        """Make sure that the slot has hosts: those of its successor, those that were asked for, or any."""
        if self.successor is not None and self.allocation is not None:
            await self._release_hosts("")
        if self.successor is not None:
            self._hosts = self.successor.hosts
            await self._hosts.allocate()
        elif self.allocation is None:
            if (request := self.host_request) is not None and request.avoid and request.allocation is None:
                # No other hosts have come, and the old ones may serve again.
                await request.withdraw()
                request = None
            self.host_request = request
            # If the slot ends first, the request stays, so that hosts which came too late are given back.
            await self._unless_removed(self._take_hosts(request))
        if self.state is ReplicaState.PENDING and self.allocation is not None:
            self.apply(Trigger.ALLOCATED)

    async def _take_hosts(self, request: HostRequest | None) -> None:
        await self._hosts.allocate(None if request is None else request.allocating)
        self.host_request = None

    async def _unless_removed(self, work: Awaitable[_Result]) -> _Result | None:
        """Return the result of a part of a start; None if the slot is removed first."""
        working = asyncio.ensure_future(work)
        await first_of(working, self._gives_up_start.wait())
        return None if working.cancelled() else working.result()

    def add(self, reason: str, host_request: HostRequest | None) -> None:
        """Prepare for ``run`` in a run that has begun. A slot that has ended gets a full restart budget."""
        self._run.log.emit("replica_added", replica=self.slot, reason=reason)
        if self.state.is_end:
            self.apply(Trigger.ADD)
        self.host_request, self._failures, self._failed_in = host_request, [], -1
        self.is_removed = self.has_trained = self.has_left = False
        self._gives_up_start.clear()

    def remove(self) -> None:
        """Let the slot end. A replica that trains learns of that from a commit, and leaves by itself."""
        self.is_removed = True
        if self._released_in != self._incarnation_number or self.state in (ReplicaState.PENDING, ReplicaState.BACKOFF):
            self._gives_up_start.set()

    def forgive(self, cause: str) -> None:
        """Take back the latest failures with that cause, which the run has removed."""
        while self._failures and self._failures[-1].cause == cause:
            self._failures.pop()
            self._failed_in = -1

    def request_successor(self, reason: str, avoid: Collection[str]) -> None:
        """Ask for the hosts of the next incarnation while this one trains on, unless that was done."""
        if self.host_request is None and self.successor is None:
            self._run.log.emit(
                "successor_requested", replica=self.slot, incarnation=self._incarnation_number, reason=reason
            )
            self.host_request = HostRequest(self.slot, self._run, avoid)

    async def withdraw_request(self) -> None:
        """Stop asking for the next hosts, and give them back if they have come."""
        if (request := self.host_request) is not None:
            self.host_request = None
            await request.withdraw()

    def start_successor(self) -> None:
        """Start the next incarnation on the hosts that were granted. This one must train."""
        assert self.host_request is not None
        allocation = self.host_request.allocation
        assert allocation is not None
        number, hosts, self.host_request = self._incarnation_number, self._hosts.for_successor(allocation), None
        self._run.log.emit("successor_started", replica=self.slot, incarnation=number, hosts=allocation.host_names)
        hosts.segments.subscribe(self._on_event)
        incarnation = replace(hosts.describe(number + 1), added_in=self._run.changes.add(self.slot), is_successor=True)
        self.successor = Successor(hosts, incarnation, self._run.run_attempt, self._emit)

    def _is_draining(self) -> bool:
        """Read the flag afresh. It may change at any ``await``."""
        return self._run.draining

    def _is_removed(self) -> bool:
        """Likewise."""
        return self.is_removed

    def _stop_for_drain(self, failure: Failure | None = None) -> SlotEnd:
        """End the slot without a restart, because the run is interrupted."""
        self.apply(Trigger.STOP)
        if failure is None:
            return SlotEnd(state=self.state)
        return SlotEnd(state=self.state, cause=failure.cause, reason=failure.error)

    async def merge_events(self) -> None:
        """Merge the slot's new events and metrics into the run's log."""
        await self._hosts.segments.merge()

    async def wait_for_events(self, within_s: float) -> None:
        """Wait until the slot may have new events to merge, at most ``within_s``."""
        await self._hosts.segments.wait_for_events(within_s)

    async def inject(self, spec: FaultSpec) -> bool:
        """Forward a fault to its target process. Return False if that does not exist now."""
        if self._hosts.actor_group is None:
            return False
        number, injected_before = self._incarnation_number, self._injected_in
        try:
            if await self._hosts.actor_group.inject(spec):
                return True
        except (ReplicaActorLost, TimeoutError):
            # A fault that ends the ReplicaActor itself leaves no answer.
            if spec.kind == "replica_actor":
                return True
        # On a busy host a rank may hang or die of the fault before it has answered.
        await self.merge_events()
        return injected_before != self._injected_in == number

    async def kill(self, number: int) -> None:
        """Kill rank 0 of that incarnation, even if it hangs. The replica then fails, as after any crash."""
        if self._hosts.actor_group is not None:
            with contextlib.suppress(ReplicaActorLost, TimeoutError):
                await self._hosts.actor_group.kill(number)

    async def drain(self, within_s: float) -> None:
        """Request that the replica leaves at its next commit, within ``within_s`` at the latest."""
        self._run.log.emit(
            "drain_started", replica=self.slot, incarnation=max(self._incarnation_number, 0), within_s=within_s
        )
        self._asked_to_leave = self._incarnation_number
        if self.state is not ReplicaState.DRAINING:
            self.apply(Trigger.DRAIN)
        if self._hosts.actor_group is None:
            return
        try:
            await self._hosts.actor_group.leave(within_s)
        except (ReplicaActorLost, TimeoutError) as error:
            logger.warning("replica %d: the drain request failed: %s", self.slot, error)

    async def save(self, *, full: bool) -> bool:
        """Write a checkpoint after training has ended: the ``full`` resumable state, or the parameters only.

        Return False if the replica was lost, and its orphans have not written it either.

        Raises:
            NotWritten: the write failed, or the controller does not find it whole. The replica still holds the state.
        """
        assert self._hosts.actor_group is not None, "the ReplicaActors outlive training"
        began = self._run.clock.monotonic()
        try:
            save_result = await self._hosts.actor_group.save(full)
        except ReplicaActorLost as error:
            logger.warning("replica %d could not write its state: %s", self.slot, error)
            self._failure_in_save = error
            if (sparing := self._spare_orphans(error)) is not None:
                await sparing
            return self._run_attempt.orphans_wrote(self.outer_step, full=full)
        await self.merge_events()
        if save_result.write_error is not None:
            raise NotWritten(save_result.write_error)
        self._failure_in_save = save_result.failure
        if save_result.failure is None:
            fields = saved_fields(self._run, await verify_write(self._run, self)) | {"rank": 0}
            await self._emit("checkpoint_saved", **fields, duration_s=round(self._run.clock.monotonic() - began, 3))
        return save_result.failure is None

    async def watch_while_idle(self) -> None:
        """While another replica writes: if this one loses an actor, let all its ranks write as orphans."""
        if self._hosts.actor_group is not None:
            await self._hosts.actor_group.orphan_ranks_after_a_loss()

    def restart_after_lost_end(self) -> asyncio.Task[SlotEnd]:
        """Start ``run`` anew for a finished replica whose ``save`` has returned False: a failure like any other."""
        failure, self.finished = self._failure_in_save, False
        assert failure is not None
        self._run.log.emit(
            "note", text=f"replica {self.slot} has finished, and was lost before it confirmed the last write"
        )
        if isinstance(failure, ReplicaActorLost):
            failure = self._log_failure(self._hosts.abandon_actor_group(failure))
        # At once, so that replicas that were lost together count each other as alive.
        self.apply(Trigger.FAILED)

        async def restart(failure: ReplicaFailure) -> SlotEnd:
            return await self._handle_failure(failure) or await self.run()

        return asyncio.create_task(restart(failure))

    def restart_finished(self, behind: Mapping[int, int], *, keeps_ranks: bool) -> asyncio.Task[SlotEnd]:
        """Start ``run`` anew for a finished replica in the next run attempt, once the incarnations ``behind`` are dead.

        Otherwise those would see this one end, and make the last syncs again.
        """
        self.finished = False
        if keeps_ranks and self._hosts.actor_group is not None:
            self._hosts.actor_group.keep_ranks()
        self.apply(Trigger.RESTORE)

        async def restart() -> SlotEnd:
            await self._run.wait_until_dead(behind)
            return await self.run()

        return asyncio.create_task(restart())

    async def finish_write(self) -> None:
        """After training, wait for a periodic checkpoint under way, unless the storage has a later one."""
        is_wanted = (self.has_left or self.finished) and self.outer_step > self._run_attempt.stored_step
        if is_wanted and self._hosts.actor_group is not None:
            with contextlib.suppress(ReplicaActorLost):
                await self._hosts.actor_group.finish_write()
            await self.merge_events()

    async def evaluate(self) -> ReplicaFailure | None:
        """Evaluate the shared model before or after training. Raise ``ReplicaActorLost`` if the actor is gone."""
        assert self._hosts.actor_group is not None, "the ReplicaActors outlive training"
        failure = await self._hosts.actor_group.evaluate()
        await self.merge_events()
        return failure

    async def conclude(self) -> ScriptEnd | ReplicaFailure:
        """Run what a script does after its loop, up to its end or its next loop."""
        assert self._hosts.actor_group is not None, "the ReplicaActors outlive training"
        try:
            return await self._hosts.actor_group.conclude()
        except ReplicaActorLost as lost:
            return self._log_failure(self._hosts.abandon_actor_group(lost))

    async def make_up_evaluation(self, outer_step: int) -> None:
        """Ask the training replica for an evaluation that another has lost. Raises as ``call_with_timeout`` does."""
        if self._hosts.actor_group is not None:
            await self._hosts.actor_group.make_up_evaluation(outer_step)

    async def shut_down(self, grace_s: float | None = None, *, wait_until_dead: bool = False) -> None:
        """End the slot's processes and release its hosts, also those of a successor.

        Args:
            grace_s: how long they may take to end by themselves; None: ``recovery.stop_timeout_s``.
            wait_until_dead: whether to wait until all processes on a lost host are dead. Peers rely on that.
        """
        if grace_s is None:
            grace_s = self._run.config.recovery.stop_timeout_s
        await self._hosts.release(self._incarnation_number, grace_s, failed=False, wait_until_dead=wait_until_dead)
        if (successor := self.successor) is not None:
            await successor.abandon()
            self._hosts, self._incarnation_number, self.successor = successor.hosts, successor.incarnation.number, None
            await self._hosts.release(self._incarnation_number, 0.0, failed=False, wait_until_dead=wait_until_dead)
        await self.withdraw_request()

    def apply(self, trigger: Trigger) -> None:
        """Apply a lifecycle transition and log it."""
        try:
            old_state, new_state = self.lifecycle.apply(trigger)
        except IllegalTransition as error:
            logger.warning("replica %d: %s", self.slot, error)
            return
        if new_state is not old_state:
            self._run.log.emit(
                "replica_state",
                replica=self.slot,
                incarnation=max(self._incarnation_number, 0),
                **{"from": old_state, "to": new_state},
            )
        if new_state is ReplicaState.DRAINING:
            self._run_attempt.leaving.add(self.slot)
        if new_state is ReplicaState.BACKOFF or new_state.is_end:
            self._run.standby_gate.on_start_ended(self.slot)
        if new_state is ReplicaState.RUNNING and old_state is not ReplicaState.RUNNING:
            self._running_since, self.has_trained = self._run.clock.monotonic(), True

    # -- one incarnation -------------------------------------------------------------------------------------------

    async def _run_incarnation(self) -> TrainEnd | ReplicaFailure | None:
        """Run one incarnation, from the start of its processes to its end. None: it was removed before it trained."""
        run, successor = self._run, self.successor
        if successor is not None and successor.run_attempt is not run.run_attempt:
            # It was to join a run attempt that is over.
            await successor.abandon()
            self._incarnation_number, successor = successor.incarnation.number, None
        self._incarnation_number, self.successor = self._incarnation_number + 1, None
        self._standbys.training.clear()
        self._running_since = None
        self._run_attempt = run_attempt = run.run_attempt
        self.has_left = self.is_healing = False
        run_attempt.outer_steps.pop(self.slot, None)
        run_attempt.leaving.discard(self.slot)
        incarnation = successor.incarnation if successor else self._hosts.describe(self._incarnation_number)
        self._hosts.segments.incarnation = incarnation
        try:
            training = self._train_to_end(incarnation, run_attempt, successor)
            return await run_attempt.run_until_ended(self._unless_removed(training))
        except ReplicaActorLost as lost:
            return self._log_failure(self._hosts.abandon_actor_group(lost, self._spare_orphans(lost)))
        finally:
            if successor is not None:
                await successor.abandon()

    def _spare_orphans(self, lost: ReplicaActorLost) -> asyncio.Future[None] | None:
        """Return a task to await before a lost actor's ranks are killed. They may be alive, and write the state."""
        run_attempt, actor_group = self._run_attempt, self._hosts.actor_group
        # Not only a holder: the event of a finished heal may be lost with the actor, and so may those of later commits.
        may_hold = self._released_in == self._incarnation_number != self._failed_in
        if lost.end is None or actor_group is None or not may_hold:
            return None
        cause, isolated_at = lost.end.cause, self._hosts.isolated_at
        return spare_orphans_if_needed(
            self._run, run_attempt, self, cause, isolated_at, actor_group.orphan_surviving_ranks
        )

    async def _start(self, incarnation: Incarnation, run_attempt: RunAttempt) -> ReplicaFailure | None:
        await self._hosts.wait_for_spared_orphans()
        async with self._run.local_starts if self._run.scheduler.is_local else contextlib.nullcontext():
            actor_group = self._hosts.ensure_actor_group(self._incarnation_number, self._emit)
            if self._hosts.is_unprepared:
                run_attempt.barrier.mark_blocked(self.slot)
                if (failure := await self._hosts.prepare(incarnation)) is not None:
                    return failure
            if self.is_removed:
                return None
            # Others may have been released meanwhile. A new slot gets data only now: its hosts may have taken hours.
            incarnation = replace(
                incarnation, joining=run_attempt.barrier.is_open, added_in=self._run.changes.add(self.slot)
            )
            self._hosts.segments.incarnation = incarnation
            run_attempt.barrier.add(self.slot)
            run_attempt.barrier.mark_unblocked(self.slot)
            if self._run.config.recovery.health_check or run_attempt.stage.finished:
                # Until its start ends. The check's own timeout may be the longer one, and earlier stages have none.
                run_attempt.barrier.mark_blocked(self.slot)
            self._run.standby_gate.on_start_began(self.slot)
            return await actor_group.start(incarnation)

    async def _train_to_end(
        self, incarnation: Incarnation, run_attempt: RunAttempt, successor: Successor | None
    ) -> TrainEnd | ReplicaFailure | None:
        failure = await (successor.take_over() if successor else self._start(incarnation, run_attempt))
        if failure is not None or self._is_removed():
            return failure
        actor_group, started = self._hosts.actor_group, self._hosts.segments.incarnation
        assert actor_group is not None
        assert started is not None
        # A successor that is not let train makes no report, for which a restarted registry would wait.
        if not (started.is_successor and run_attempt.is_closing):
            self._run.ready_incarnations[self.slot] = incarnation.number
        self.apply(Trigger.READY)
        if started.joining:
            return await self._join(actor_group, late=False)
        if (failure := await self._run.evaluations.evaluate_start(self, run_attempt)) is not None:
            return failure
        # The log must show this incarnation's start before the barrier opens.
        await self.merge_events()
        run_attempt.barrier.mark_unblocked(self.slot)
        if self._is_removed():
            return None
        if run_attempt.barrier.is_open:
            text = f"replica {self.slot} was not ready within orchestrator.start_timeout_s: it joins the others now"
            self._run.log.emit("note", text=text)
            return await self._join(actor_group, late=True)
        self._released_in = self._incarnation_number
        run_attempt.holders.add(self.slot)
        run_attempt.members.add(self.slot)
        await run_attempt.barrier.arrive(self.slot)
        self.apply(Trigger.RELEASED)
        return await actor_group.train()

    async def _join(self, actor_group: ReplicaActorGroup, *, late: bool) -> TrainEnd | ReplicaFailure:
        """Train as a joiner, unless the others leave. They still serve their state, so it would train on alone."""
        if self._run_attempt.is_closing:
            return TrainResult.LEFT
        self._released_in = self._incarnation_number
        return await actor_group.train(late)

    async def _wait_for_restore(self) -> None:
        self._run_attempt.holders.discard(self.slot)
        await self._run_attempt.wait_until_ended()
        await self._restart_from_checkpoint()

    async def _restart_from_checkpoint(self) -> None:
        """Restart this replica in the next run attempt, from a checkpoint."""
        await self._run_attempt.wait_while_halted()
        await self.merge_events()
        self._standbys.training.clear()
        self._run.log.emit(
            "restart_scheduled",
            replica=self.slot,
            incarnation=self._incarnation_number + 1,
            level=RequestRestore.level,
            delay_s=0.0,
        )
        self.apply(Trigger.RESTORE if self._hosts.allocation is not None else Trigger.REALLOCATE)

    async def _emit(
        self, name: str, t: float | None = None, merge_timeout_s: float | None = None, /, **fields: Any
    ) -> None:
        """Log an event of the whole replica, after the pending events of its hosts."""
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.merge_events(), merge_timeout_s)
        finally:
            # Also if a restore or the end of the run cancels the wait.
            self._on_event(
                self._run.log.emit(name, t, replica=self.slot, incarnation=self._incarnation_number, **fields)
            )

    def _log_preemption(self) -> ReplicaFailure:
        """Log and return the failure of a replica that drained, for a preemption or at the user's request."""
        error = ASKED_TO_LEAVE if self._asked_to_leave == self._incarnation_number else PREEMPTED
        # Metrics are not logged at every step.
        step = max(self._hosts.segments.step, self._run.changes.committed.schedule.start(self.outer_step))
        return self._log_failure(ReplicaFailure(cause="preempted", rank=None, step=step, error=error))

    def _log_failure(self, failure: ReplicaFailure) -> ReplicaFailure:
        """Log a failure that only the controller sees, and return it with its host."""
        if failure.host is None and self._hosts.allocation is not None and len(self._hosts.allocation.hosts) == 1:
            failure = replace(failure, host=self._hosts.allocation.hosts[0].name)
        self._run.log.emit(
            "failure_detected", replica=self.slot, incarnation=self._incarnation_number, **failure.fields()
        )
        return failure

    def _on_event(self, record: Record) -> None:
        """Update the slot's state from a merged event."""
        event = control_events.control_event(record)
        if not isinstance(event, control_events.IncarnationEvent):
            return
        match event:
            case control_events.FaultInjected():
                self._run.fired_faults.add(event.spec)
                self._injected_in = event.incarnation
                if event.kind == "host" and event.rank is not None and self._hosts.allocation is not None:
                    self._hosts.host_of(event.rank).strike()
            case control_events.QuorumChanged():
                run_attempt = self._run.run_attempt
                run_attempt.highest_quorum_id = max(run_attempt.highest_quorum_id, event.quorum_id)
        self._hosts.track_processes(event, self._incarnation_number)
        if event.incarnation == self._incarnation_number:
            self._on_current_event(event)

    def _on_current_event(self, event: control_events.IncarnationEvent) -> None:
        """Apply an event of the current incarnation."""
        run_attempt = self._run_attempt
        match event:
            case control_events.SyncCommitted():
                run_attempt.outer_steps[self.slot] = event.outer_step
                run_attempt.members.add(self.slot)
            case control_events.CaughtUp() | control_events.ReplicaLeft():
                run_attempt.outer_steps[self.slot] = event.outer_step
                run_attempt.members.discard(self.slot)
            case control_events.CheckpointSaved(resumable=True):
                run_attempt.saved_step = max(run_attempt.saved_step, event.outer_step)
            case control_events.WaitStarted() if event.what.startswith(CHECKPOINT_WAIT):
                # Until its start ends. The ranks' own timeouts bound the load.
                run_attempt.barrier.mark_blocked(self.slot)
            case control_events.FailureDetected():
                self._failed_in = self._incarnation_number
                run_attempt.holders.discard(self.slot)
            case control_events.StateDropped():
                run_attempt.holders.discard(self.slot)
            case control_events.FirstStep():
                self._run.standby_gate.on_start_ended(self.slot)
                self._standbys.training.set()
            case control_events.HealStarted():
                self.apply(Trigger.HEAL_STARTED)
                self.is_healing = True
            case control_events.HealFinished():
                run_attempt.outer_steps[self.slot] = event.outer_step
                run_attempt.members.discard(self.slot)
                self.apply(Trigger.HEAL_FINISHED)
                self.is_healing = False
                run_attempt.holders.add(self.slot)
            case control_events.Joined():
                self.apply(Trigger.JOINED)
            case control_events.DrainStarted():
                self.apply(Trigger.DRAIN)

    # -- after a failure ---------------------------------------------------------------------------------------------

    async def _handle_failure(self, replica_failure: ReplicaFailure) -> SlotEnd | None:
        run, now = self._run, self._run.clock.monotonic()
        failure = Failure(
            slot=self.slot,
            incarnation=self._incarnation_number,
            cause=replica_failure.cause,
            step=replica_failure.step,
            error=replica_failure.error,
            t=self._run.clock.now(),
            healthy_s=0.0 if self._running_since is None else now - self._running_since,
            host=replica_failure.host or "",
            record="" if self._injected_in == self._incarnation_number else replica_failure.record,
        )
        self.apply(Trigger.FAILED)
        history = tuple(self._failures)
        self._failures.append(failure)
        run.record_failure(failure)
        self._run_attempt.holders.discard(self.slot)
        if self._is_draining():
            return self._stop_for_drain(failure)
        if self.is_removed:
            return None
        decision = decide(
            failure,
            history,
            elsewhere=(other for other in run.failures if other.slot != self.slot),
            other_hosts=not run.scheduler.is_local,
            live=self._count_live_others(self.slot),
            min_replicas=run.config.lighthouse.min_replicas,
            recovery=run.config.recovery,
            jitter=run.jitter.random(),
        )
        if isinstance(decision, RestartInPlace) and self.successor is not None:
            decision = Reallocate(0.0, exclude_host=False)
        is_host_suspect = isinstance(decision, Reallocate) and decision.exclude_host
        if failure.host and (is_host_suspect or failure.cause in NEEDS_ANOTHER_HOST):
            run.scheduler.blame([failure.host])
        match decision:
            case RequestRestore():
                self._run_attempt.request_restore(decision)
                if failure.cause in ("host_lost", "unhealthy"):
                    await self._release_hosts(failure.cause, failed=True)
                await self._wait_for_restore()
                return None
            case Stop():
                return SlotEnd(state=self.state, cause=decision.cause, reason=decision.reason, stops_run=True)
            case Retire():
                return await self._retire(decision.cause)
            case RestartInPlace() | Reallocate():
                run.log.emit(
                    "restart_scheduled",
                    replica=self.slot,
                    incarnation=self._incarnation_number + 1,
                    level=decision.level,
                    delay_s=round(decision.delay_s, 3),
                )
                if isinstance(decision, Reallocate):
                    # Release before the backoff. Peers may be waiting for this replica's end.
                    is_leaving = failure.cause == "preempted" and not self._run.scheduler.is_local
                    await self._release_hosts(failure.cause, failed=decision.exclude_host or is_leaving)
                await self._back_off(decision.delay_s)
                if self._is_draining():
                    return self._stop_for_drain(failure)
                self.apply(Trigger.RESTART if isinstance(decision, RestartInPlace) else Trigger.REALLOCATE)
                return None

    async def _back_off(self, delay_s: float) -> None:
        """Wait for the backoff, then for a donor. Without a donor, the standby is kept for the restore."""

        async def pause() -> None:
            await asyncio.sleep(delay_s)
            await self._run_attempt.wait_for_donor()

        with contextlib.suppress(RunAttemptEnded):
            await self._run_attempt.run_until_ended(self._unless_removed(pause()))

    async def _release_hosts(self, cause: str, *, failed: bool = False) -> None:
        self._hosts.log_loss(self._incarnation_number, cause)
        number, grace_s = self._incarnation_number, self._run.config.recovery.stop_timeout_s
        has_successor = self.successor is not None
        await self._hosts.release(number, grace_s, failed=failed, wait_until_dead=True, has_successor=has_successor)

    async def _retire(self, cause: str) -> SlotEnd:
        self._run.log.emit("replica_retired", replica=self.slot, incarnation=self._incarnation_number, cause=cause)
        self.apply(Trigger.RETIRE)
        self._hosts.log_loss(self._incarnation_number, cause)
        await self._vacate()
        return SlotEnd(state=self.state, cause=cause, reason=self._failures[-1].error)

    async def _end_as_removed(self) -> SlotEnd:
        self._run.log.emit("replica_removed", replica=self.slot, incarnation=max(self._incarnation_number, 0))
        self.has_left = False
        self._run_attempt.holders.discard(self.slot)
        self.apply(Trigger.STOP)
        await self._vacate()
        return SlotEnd(state=self.state)

    async def _vacate(self) -> None:
        """End the slot's processes, and only then let the other replicas read its data."""
        self._run.run_attempt.barrier.remove(self.slot)
        await self.shut_down(wait_until_dead=True)
        if not self._hosts.has_processes:
            self._run.changes.vacate(self.slot)
