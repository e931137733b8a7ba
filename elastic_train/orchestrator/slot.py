"""One slot of the run, from its first allocation to its end: one incarnation after the other.

The slot carries out what the policy decides about its failures. It never looks at another slot.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from elastic_train.clock import Clock
from elastic_train.config import RunConfig
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.events import EventLog, LineFile, Record
from elastic_train.lifecycle import IllegalTransition, ReplicaLifecycle, ReplicaState, Trigger
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.orchestrator.actor_group import ReplicaActorGroup
from elastic_train.orchestrator.actor_handle import ReplicaActorHandle, ReplicaActorLost
from elastic_train.orchestrator.monarch_env import trainer_environment
from elastic_train.orchestrator.restart_policy import (
    Failure,
    Reallocate,
    RequestRestore,
    RestartInPlace,
    Retire,
    Stop,
    decide,
    is_deadly,
)
from elastic_train.orchestrator.run_attempt import RestoreRequest, RunAttempt, RunAttemptEnded
from elastic_train.orchestrator.run_folder import RunFolder
from elastic_train.orchestrator.scheduler import Allocation, Host, Scheduler
from elastic_train.orchestrator.standbys import StandbyGate
from elastic_train.orchestrator.visible_devices import find
from elastic_train.peer_ckpt.tls import tls_of
from elastic_train.replica.actor import SegmentPart
from elastic_train.replica.data.run_data import RunData
from elastic_train.replica.health.failure import ASKED_TO_LEAVE, PREEMPTED, ReplicaFailure
from elastic_train.replica.health.process_watch import ProcessId, end_all, is_alive
from elastic_train.replica.incarnation import Incarnation, TrainResult

logger = logging.getLogger(__name__)

_TELL_AGAIN_S = 1.0
_TO_END_S = 2.0
"""How much longer than agreed a replica that hears nothing may take to end itself."""
_LAST_WORDS_S = 1.0
"""How long what a replica has written may take to arrive before its failure is written down without."""
_STANDBY_PAUSE_S = 5.0
_STANDBY_PAUSE_MAX_S = 300.0
"""Before another standby is made for one that was lost or could not be made; it doubles with each in a row."""

_LIFECYCLE_OF_EVENT = {
    "heal_started": Trigger.HEAL_STARTED,
    "heal_finished": Trigger.HEAL_FINISHED,
    "joined": Trigger.JOINED,
    "drain_started": Trigger.DRAIN,
}

_TELLS_OUTER_STEP = frozenset({"sync_committed", "caught_up", "heal_finished", "replica_left"})

_HOSTS_ARE_LOST = frozenset({"host_lost", "preempted"})
"""Causes of failures that take the hosts away."""


@dataclass(kw_only=True)
class RunContext:
    """What all slots of a run share."""

    config: RunConfig
    folder: RunFolder
    log: EventLog
    metrics: LineFile
    clock: Clock
    scheduler: Scheduler
    run_attempt: RunAttempt
    """The present one."""
    on_metrics: list[Callable[[Record], None]]
    """Called with every record of metrics.jsonl."""
    data: RunData | None = None
    """What the run reads, settled when it began."""
    lighthouse: str = ""
    """The Lighthouse's address, once it is known."""
    registry: str = ""
    """The registry's address, once it is known."""
    token: str = field(default="", repr=False)
    """What a request to the registry or to a replica must show; for this run alone, and written nowhere."""
    turns: StandbyGate = field(default_factory=StandbyGate)
    """When a standby may be made."""
    draining: bool = False
    """Whether the run is interrupted: nobody is started again."""
    fired: set[str] = field(default_factory=set)
    """Faults that have acted."""
    failures: list[Failure] = field(default_factory=list)
    """Of all slots, oldest first."""
    skipped: set[str] = field(default_factory=set)
    """Data records that incarnations which start from now on skip."""
    jitter: random.Random = field(default_factory=random.Random)

    @cached_property
    def directory(self) -> RegistryClient:
        """By which the controller talks to the registry, once that listens."""
        return RegistryClient(self.registry, self.token, tls=tls_of(self.config.peer_ckpt))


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

    def __init__(self, slot: int, run: RunContext, others_live: Callable[[int], int]) -> None:
        """
        Args:
            others_live: counts the slots other than the given one that have not ended.
        """
        self.slot = slot
        self.lifecycle = ReplicaLifecycle()
        self._run = run
        self._others_live = others_live
        self._telling: asyncio.Task[None] | None = None
        self.finished = False
        """Whether this slot trained to the end itself and holds the last state."""
        self.has_left = False
        """Whether its replica was asked to leave and has, with the state of its last commit."""
        self._asked_to_leave = -1
        """The last incarnation that a person, and not the owner of its host, has asked to leave."""
        self.outer_step = 0
        """That of the state which its replica holds, as far as it was heard."""
        self._number = -1
        self._incarnation: Incarnation | None = None
        self._allocation: Allocation | None = None
        self._actor_group: ReplicaActorGroup | None = None
        self._leaving: asyncio.Future[None] | None = None
        """The end of the troupe before, one of which was lost."""
        self._processes: list[ProcessId] = []
        self._holder = -1
        """The incarnation whose processes those are."""
        self._failures: list[Failure] = []
        self._struck = -1
        """The last incarnation in which a fault was injected."""
        self._run_attempt = run.run_attempt
        """To which the current incarnation belongs."""
        self._running_since: float | None = None
        self._offsets = [(0, 0)]
        """How far the segments of the present allocation were read, by host."""
        self._has_data = False
        """Whether the run's data is prepared on the hosts of the present allocation."""
        self._silent_since: float | None = None
        """When a host of the present allocation, if it is another than this one, was last heard."""
        self._background: set[asyncio.Future[None]] = set()
        self._step = 0
        self._pumping = asyncio.Lock()
        self._trains = asyncio.Event()
        """Whether the current incarnation is past its first step, so that a standby can be made beside it."""
        self._standing_by: list[ProcessId] = []
        """The processes of the standbys that were heard of and may live."""

    @property
    def state(self) -> ReplicaState:
        return self.lifecycle.state

    async def run(self) -> SlotEnd:
        """Keep the slot training until it has trained to the end, or nothing more can be done about it."""
        recovery = self._run.config.recovery
        standbys = range(recovery.standbys if recovery.standby else 0)
        keeping = [asyncio.ensure_future(self._keep_standby(number)) for number in standbys]
        try:
            return await self._run_to_end()
        finally:
            for task in keeping:
                task.cancel()
            await asyncio.gather(*keeping, return_exceptions=True)

    async def _run_to_end(self) -> SlotEnd:
        while True:
            if self._allocation is None and not self._is_draining():
                await self._allocate()
            if self._is_draining():
                return self._interrupted()
            try:
                outcome = await self._live()
            except RunAttemptEnded:
                await self._begin_anew()
                continue
            await self.merge_events()
            self._trains.clear()
            if outcome is TrainResult.FINISHED:
                self.finished = True
                self.apply(Trigger.FINISHED)
                return SlotEnd(state=self.state)
            if outcome is TrainResult.LEFT:
                self.has_left = True
                if not self._is_draining():
                    await self._save_what_nobody_else_holds()
                if self._is_draining():
                    self.apply(Trigger.DRAINED)
                    return SlotEnd(state=self.state)
                outcome = self._preempted()
            end = await self._act_on(outcome)
            if end is not None:
                return end

    def _is_draining(self) -> bool:
        """Now: it may change wherever the slot waits."""
        return self._run.draining

    def _interrupted(self, failure: Failure | None = None) -> SlotEnd:
        """The run is interrupted, and nobody is started again."""
        self.apply(Trigger.STOP)
        if failure is None:
            return SlotEnd(state=self.state)
        return SlotEnd(state=self.state, cause=failure.cause, reason=failure.error)

    @property
    def last_failure(self) -> Failure | None:
        return self._failures[-1] if self._failures else None

    async def merge_events(self) -> None:
        """Merge what the slot's processes wrote since the last time into the run's log."""
        async with self._pumping:
            actor_group, incarnation = self._actor_group, self._incarnation
            if actor_group is None or incarnation is None:
                return
            await asyncio.gather(
                *(self._pump_part(actor_group, incarnation, part) for part in range(len(incarnation.hosts)))
            )

    async def _pump_part(self, actor_group: ReplicaActorGroup, incarnation: Incarnation, part: int) -> None:
        while True:
            try:
                written = await actor_group.read_segment(part, self._offsets[part])
            except (ReplicaActorLost, TimeoutError) as error:
                # A dead supervisor shows in the call that is pending on it; its successor reads on from here.
                logger.info("replica %d: its events could not be read: %s", self.slot, error)
                return
            if incarnation is not self._incarnation or written.offsets == self._offsets[part]:
                return
            self._take(written, part)

    async def wait_for_events(self, within_s: float) -> None:
        """Returns once the slot's processes have written something that was not merged yet, or that may be so."""
        actor_group, incarnation = self._actor_group, self._incarnation
        if actor_group is None or incarnation is None:
            return
        try:
            await actor_group.segment_grows(self._offsets, within_s)
        except (ReplicaActorLost, TimeoutError) as error:
            logger.info("replica %d: its ReplicaActor sends no news: %s", self.slot, error)

    def _take(self, written: SegmentPart, part: int = 0) -> None:
        self._offsets[part] = written.offsets
        for event in written.events:
            self._follow(self._run.log.append(event))
        for record in written.metrics:
            self._step = record["step"]
            self._run.metrics.append(record)
            for subscriber in self._run.on_metrics:
                try:
                    subscriber(record)
                except Exception:
                    logger.exception("a reader of the metrics failed")

    async def inject(self, spec: FaultSpec) -> bool:
        """Pass a fault on to the process it is meant for; False if there is none at the moment."""
        if self._actor_group is None:
            return False
        try:
            return await self._actor_group.inject(spec)
        except (ReplicaActorLost, TimeoutError):
            # A fault that ends the ReplicaActor itself leaves no answer.
            return spec.kind == "replica_actor"

    async def drain(self, within_s: float) -> None:
        """Let the replica leave at its next commit, at the latest in so many seconds."""
        self._run.log.emit("drain_started", replica=self.slot, incarnation=self._number, within_s=within_s)
        self._asked_to_leave = self._number
        if self.state is not ReplicaState.DRAINING:
            self.apply(Trigger.DRAIN)
        if self._actor_group is None:
            return
        try:
            await self._actor_group.leave(within_s)
        except (ReplicaActorLost, TimeoutError) as error:
            logger.warning("replica %d could not be asked to leave: %s", self.slot, error)

    async def save(self, *, whole: bool) -> bool:
        """Let the replica, which trains no more, write its state: all that a run can go on from, or the parameters."""
        assert self._actor_group is not None, "a slot whose replica trains no more has its supervisors"
        try:
            failure = await self._actor_group.save(whole)
        except ReplicaActorLost as error:
            logger.warning("replica %d could not write its state: %s", self.slot, error)
            return False
        await self.merge_events()
        return failure is None

    async def shut_down(self, grace_s: float | None = None, *, failed: bool = False, surely: bool = False) -> None:
        """End the slot's processes and give its hosts back.

        Args:
            grace_s: how long they may take to end by themselves; None: ``recovery.stop_timeout_s``.
            failed: whether the next allocation had better be on other hosts.
            surely: whether to wait until nothing is left on a host that is lost, so that others may count on it.
        """
        if grace_s is None:
            grace_s = self._run.config.recovery.stop_timeout_s
        if self._telling is not None:
            self._telling.cancel()
        if self._leaving is not None:
            await asyncio.wait({self._leaving})
        if self._actor_group is not None:
            await self._actor_group.close(grace_s)
            await self.merge_events()
            actor_group, self._actor_group = self._actor_group, None
            self._silent_since = actor_group.heard_at
            await actor_group.stop()
        if self._run.scheduler.is_local:
            # A ReplicaActor that died left nobody else to end its ranks.
            await self._end_ranks()
        if (allocation := self._allocation) is None:
            return
        within_s = self._isolated_in_s() if surely else 0.0
        await self._run.scheduler.release(allocation, failed=failed, within_s=within_s)
        self._allocation = None
        if surely and not allocation.is_here:
            await self._tell_end(self._number)

    def _isolated_in_s(self) -> float:
        """Seconds until a replica on another host that hears nothing must have ended itself."""
        if self._silent_since is None:
            return 0.0
        ends_at = self._silent_since + self._run.config.recovery.isolation_timeout_s + _TO_END_S
        return max(0.0, ends_at - self._run.clock.monotonic())

    async def _tell_end(self, number: int) -> None:
        """Let the registry know that nothing is left of the incarnations up to that one."""
        if self._run.registry and number >= 0:
            await asyncio.to_thread(self._run.directory.ended, self.slot, number)

    async def _tell_retired(self) -> None:
        """Let the others take over the data of this slot, which nobody reads any more."""
        while not await asyncio.to_thread(self._run.directory.retired, self.slot):
            await asyncio.sleep(_TELL_AGAIN_S)

    async def _end_ranks(self) -> None:
        """Kill the ranks that are known, and once they are gone say so to whoever may wait for their answer."""
        processes = [*self._processes, *self._standing_by]
        try:
            await end_all(processes)
        except RuntimeError as error:
            logger.error("replica %d: %s", self.slot, error)
            return
        # Processes of the current incarnation that nobody has heard of yet may still live.
        if self._holder == self._number:
            await self._tell_end(self._holder)

    def apply(self, trigger: Trigger) -> None:
        """Move the slot's state, and say so in the log."""
        try:
            before, after = self.lifecycle.apply(trigger)
        except IllegalTransition as error:
            logger.warning("replica %d: %s", self.slot, error)
            return
        if after is not before:
            self._run.log.emit(
                "replica_state",
                replica=self.slot,
                incarnation=max(self._number, 0),
                **{"from": before, "to": after},
            )
        if after is ReplicaState.BACKOFF or after.is_end:
            self._run.turns.started(self.slot)
        if after is ReplicaState.RUNNING and before is not ReplicaState.RUNNING:
            self._running_since = self._run.clock.monotonic()

    # -- one incarnation -------------------------------------------------------------------------------------------

    async def _allocate(self) -> None:
        name = f"replica_{self.slot}"
        self._run.log.emit("allocation_requested", replica=self.slot)
        self._run.run_attempt.barrier.hold_up(self.slot)
        self._allocation = await self._run.scheduler.allocate(name)
        # The controller has prepared it on its own host.
        self._has_data = self._allocation.is_here
        self._run.log.emit("allocation_granted", replica=self.slot, hosts=self._allocation.host_names)
        self._silent_since = None
        if not self._allocation.is_here:
            # New parts of hosts, where nobody has written yet; on this machine it is the same segment as before.
            self._offsets = [(0, 0) for _ in self._allocation.hosts]
        self.apply(Trigger.ALLOCATED)

    async def _live(self) -> TrainResult | ReplicaFailure:
        """One incarnation, from its processes' start to its end."""
        run, allocation = self._run, self._allocation
        assert allocation is not None, "whoever lives has hosts"
        self._number += 1
        self._trains.clear()
        self._running_since = None
        self._run_attempt = run_attempt = run.run_attempt
        self.has_left = False
        self.outer_step = run_attempt.began_at
        self._incarnation = incarnation = Incarnation(
            config=run.config,
            run_dir=run.folder.path,
            slot=self.slot,
            number=self._number,
            joining=run_attempt.barrier.released,
            lighthouse=run.lighthouse,
            hosts=tuple(host.address for host in allocation.hosts),
            host_names=tuple(allocation.host_names),
            data=None if run.data is None else run.data.brief(),
            skipped=frozenset(run.skipped),
            fired=frozenset(run.fired),
            registry=run.registry,
            token=run.token,
            resume=run_attempt.snapshot,
            restores=run_attempt.number,
            quorums_before=run_attempt.quorums_before,
            environment=self._environment() if allocation.is_here else (),
        )
        try:
            return await run_attempt.unless_over(self._train_to_end(incarnation, run_attempt))
        except ReplicaActorLost as lost:
            return self._supervisor_lost(lost)

    async def _train_to_end(self, incarnation: Incarnation, run_attempt: RunAttempt) -> TrainResult | ReplicaFailure:
        actor_group = self._ensure_actor_group()
        if not self._has_data and (data := self._run.data) is not None:
            run_attempt.barrier.hold_up(self.slot)
            if (unprepared := await actor_group.prepare_data(incarnation, data)) is not None:
                return unprepared
            self._has_data = True
            # Others may have been released meanwhile.
            self._incarnation = incarnation = replace(incarnation, joining=run_attempt.barrier.released)
        run_attempt.barrier.let_start(self.slot)
        self._run.turns.starts(self.slot)
        if (failure := await actor_group.start(incarnation)) is not None:
            return failure
        self.apply(Trigger.READY)
        if incarnation.joining:
            return await actor_group.train()
        if run_attempt.barrier.released:
            text = f"replica {self.slot} was not ready within orchestrator.start_timeout_s: it joins the others now"
            self._run.log.emit("note", text=text)
            return await actor_group.train(late=True)
        run_attempt.holders.add(self.slot)
        await run_attempt.barrier.arrive(self.slot)
        self.apply(Trigger.RELEASED)
        return await actor_group.train()

    async def _save_what_nobody_else_holds(self) -> None:
        """The replica has left and is about to be ended. If it is the last one with the run's state, that must be on
        the disk before, so that all can begin again from it."""
        run, run_attempt = self._run, self._run_attempt
        if run_attempt.holders - {self.slot} or run.config.diloco.engine != "elastic":
            return
        if self.outer_step <= run_attempt.began_at:
            # There is nothing new in it.
            return
        bound_s = run.config.recovery.save_hang_timeout_s
        try:
            async with asyncio.timeout(bound_s):
                await run_attempt.unless_over(self.save(whole=True))
        except TimeoutError:
            logger.warning("replica %d did not write its state within %.0f s", self.slot, bound_s)
        except RunAttemptEnded:
            logger.info("replica %d's state is not wanted any more: all begin anew", self.slot)

    async def _begin_anew(self) -> None:
        """All replicas go back to a durable snapshot, this one with them, whatever it was doing."""
        await self.merge_events()
        self._trains.clear()
        self._run.log.emit(
            "restart_scheduled",
            replica=self.slot,
            incarnation=self._number + 1,
            level=RequestRestore.level,
            delay_s=0.0,
        )
        self.apply(Trigger.RESTORE if self._allocation is not None else Trigger.REALLOCATE)

    def _environment(self) -> tuple[tuple[str, str], ...]:
        settings = self._run.config.orchestrator
        environment = trainer_environment(
            replicas=settings.replicas,
            procs=settings.procs_per_replica,
            cores=os.cpu_count() or 1,
            interface="lo",
        )
        environment |= find(os.environ).share(self.slot, settings.procs_per_replica)
        return tuple(environment.items())

    def _ensure_actor_group(self) -> ReplicaActorGroup:
        if self._actor_group is None:
            assert self._allocation is not None
            parts = [
                ReplicaActorHandle(
                    host,
                    f"replica_actor_{self.slot}_{self._number}_{part}",
                    self.slot,
                    self._run.folder.path,
                    part=part,
                    config=self._run.config,
                    clock=self._run.clock,
                )
                for part, host in enumerate(self._allocation.hosts)
            ]
            self._actor_group = ReplicaActorGroup(
                parts,
                ranks=self._run.config.orchestrator.procs_per_replica,
                grace_s=self._run.config.recovery.preemption_grace_s,
                say=self._say,
                tell_end=self._tell_end,
            )
        return self._actor_group

    async def _say(self, name: str, **fields: Any) -> None:
        """Write down what concerns all parts of the replica, after what they have written."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.merge_events(), _LAST_WORDS_S)
        self._follow(self._run.log.emit(name, replica=self.slot, incarnation=self._number, **fields))

    async def _leave(self, actor_group: ReplicaActorGroup) -> None:
        """Go on without it: what its living actors have is ended, and they with it."""
        await actor_group.end_others()
        self._silent_since = actor_group.heard_at
        # A process may have outlived its actor, and stopping a dead one can take long.
        stopping = asyncio.ensure_future(actor_group.stop())
        self._background.add(stopping)
        stopping.add_done_callback(self._background.discard)

    def _supervisor_lost(self, lost: ReplicaActorLost) -> ReplicaFailure:
        actor_group, self._actor_group = self._actor_group, None
        silence_s, host = 0.0, None
        if actor_group is not None:
            host = actor_group.lost_host
            if actor_group.lost_heard_at is not None:
                silence_s = self._run.clock.monotonic() - actor_group.lost_heard_at
            self._leaving = asyncio.ensure_future(self._leave(actor_group))
        return self._logged(
            ReplicaFailure(
                cause=lost.end.cause if lost.end else "exception",
                rank=None,
                step=self._step,
                error=f"its ReplicaActor {lost.end.error if lost.end else f'failed: {lost}'}",
                signal=lost.end.signal if lost.end else None,
                traceback=None if lost.end else str(lost.__cause__ or lost),
                detect_s=round(silence_s, 3),
                host=host,
            )
        )

    def _preempted(self) -> ReplicaFailure:
        """The replica has left because its host is about to be taken away, or because somebody wants it free."""
        error = ASKED_TO_LEAVE if self._asked_to_leave == self._number else PREEMPTED
        return self._logged(ReplicaFailure(cause="preempted", rank=None, step=self._step, error=error))

    def _logged(self, failure: ReplicaFailure) -> ReplicaFailure:
        """Write down a failure that only the controller sees, and return it with its host."""
        if failure.host is None and self._allocation is not None and len(self._allocation.hosts) == 1:
            failure = replace(failure, host=self._allocation.hosts[0].name)
        self._run.log.emit("failure_detected", replica=self.slot, incarnation=self._number, **failure.fields())
        return failure

    def _follow(self, event: Record) -> None:
        """Let the slot's state follow what its current incarnation reports."""
        name = event["event"]
        if name == "fault_injected":
            self._run.fired.add(event["spec"])
            self._struck = event["incarnation"]
            if event["kind"] == "host" and self._allocation is not None:
                self._host_of(event["rank"]).strike()
        if name == "quorum_changed":
            run_attempt = self._run.run_attempt
            run_attempt.quorums_shown = max(run_attempt.quorums_shown, event["quorum_id"])
        if name == "standby_started":
            # Whichever incarnation it was begun beside.
            known = [process for process in self._standing_by if is_alive(process)]
            self._standing_by = [*known, *zip(event["pids"], event["created"], strict=True)]
        if event.get("incarnation") != self._number:
            return
        if name in _TELLS_OUTER_STEP:
            self.outer_step = event["outer_step"]
        if name == "procs_started":
            # From each of its hosts comes one.
            known = self._processes if self._holder == self._number else []
            self._processes = [*known, *zip(event["pids"], event["created"], strict=True)]
            self._holder = self._number
        elif name == "first_step":
            self._run.turns.started(self.slot)
            self._trains.set()
        elif name in _LIFECYCLE_OF_EVENT:
            self.apply(_LIFECYCLE_OF_EVENT[name])
            if name == "heal_started":
                self._run_attempt.holders.discard(self.slot)
            elif name == "heal_finished":
                self._run_attempt.holders.add(self.slot)

    def _host_of(self, rank: int) -> Host:
        assert self._allocation is not None
        hosts = self._allocation.hosts
        return hosts[rank * len(hosts) // self._run.config.orchestrator.procs_per_replica]

    async def _keep_standby(self, number: int) -> None:
        """Have the warm standby of that number whenever the replica trains, made when no replica starts."""
        pause_s = _STANDBY_PAUSE_S
        while True:
            await self._trains.wait()
            if await self._standby_served(number):
                pause_s = _STANDBY_PAUSE_S
                continue
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _STANDBY_PAUSE_MAX_S)

    async def _standby_served(self, number: int) -> bool:
        """Have a standby until it is gone; False if it was lost, or could not be made."""
        try:
            async with self._run.turns.turn():
                if not self._trains.is_set():
                    return True
                actor_group = self._actor_group
                if actor_group is None:
                    return False
                await actor_group.make_standby(number)
            return await actor_group.standby_gone(number)
        except ReplicaActorLost as lost:
            logger.info("replica %d: its standby went with its supervisor: %s", self.slot, lost)
            return False

    # -- after a failure ---------------------------------------------------------------------------------------------

    async def _act_on(self, lost: ReplicaFailure) -> SlotEnd | None:
        run, now = self._run, self._run.clock.monotonic()
        failure = Failure(
            slot=self.slot,
            incarnation=self._number,
            cause=lost.cause,
            step=lost.step,
            error=lost.error,
            t=self._run.clock.now(),
            healthy_s=0.0 if self._running_since is None else now - self._running_since,
            host=lost.host or "",
            record="" if self._struck == self._number else lost.record,
        )
        self.apply(Trigger.FAILED)
        history = tuple(self._failures)
        self._failures.append(failure)
        run.failures.append(failure)
        self._skip_if_deadly(failure)
        self._run_attempt.holders.discard(self.slot)
        if self._is_draining():
            return self._interrupted(failure)
        decision = decide(
            failure,
            history,
            elsewhere=(other for other in run.failures if other.slot != self.slot),
            other_hosts=not run.scheduler.is_local,
            live=self._others_live(self.slot),
            min_replicas=run.config.lighthouse.min_replicas,
            recovery=run.config.recovery,
            jitter=run.jitter.random(),
        )
        match decision:
            case RequestRestore():
                self._run_attempt.ask_to_restore(RestoreRequest(cause=decision.cause, reason=decision.reason))
                if failure.cause == "host_lost":
                    await self._give_hosts_back(failure.cause, failed=True)
                await self._run_attempt.over()
                await self._begin_anew()
                return None
            case Stop():
                return SlotEnd(state=self.state, cause=decision.cause, reason=decision.reason, stops_run=True)
            case Retire():
                return await self._retire(decision.cause)
            case RestartInPlace() | Reallocate():
                run.log.emit(
                    "restart_scheduled",
                    replica=self.slot,
                    incarnation=self._number + 1,
                    level=decision.level,
                    delay_s=round(decision.delay_s, 3),
                )
                if isinstance(decision, Reallocate):
                    # Before the pause: peers may have to wait until nothing is left of it.
                    is_leaving = failure.cause == "preempted" and not self._run.scheduler.is_local
                    await self._give_hosts_back(failure.cause, failed=decision.exclude_host or is_leaving)
                await self._pause(decision.delay_s)
                if self._is_draining():
                    return self._interrupted(failure)
                self.apply(Trigger.RESTART if isinstance(decision, RestartInPlace) else Trigger.REALLOCATE)
                return None

    def _skip_if_deadly(self, failure: Failure) -> None:
        """Let all incarnations from now on skip a data record at which two have died."""
        record, run = failure.suspect, self._run
        if record not in run.skipped and is_deadly(record, run.failures):
            run.skipped.add(record)
            text = f"{record} is skipped from now on: two incarnations died while they read it ({failure.error})"
            run.log.emit("note", text=text)

    async def _pause(self, delay_s: float) -> None:
        """Before a restart. While nobody holds the state there is nobody to join, and if all begin anew, the standby is
        wanted for that."""

        async def pausing() -> None:
            await asyncio.sleep(delay_s)
            await self._run_attempt.worth_joining()

        with contextlib.suppress(RunAttemptEnded):
            await self._run_attempt.unless_over(pausing())

    async def _give_hosts_back(self, cause: str, *, failed: bool = False) -> None:
        if cause in _HOSTS_ARE_LOST and self._allocation is not None:
            self._run.log.emit(
                "allocation_lost",
                replica=self.slot,
                incarnation=self._number,
                hosts=self._allocation.host_names,
                cause=cause,
            )
        await self.shut_down(failed=failed, surely=True)

    async def _retire(self, cause: str) -> SlotEnd:
        self._run.log.emit("replica_retired", replica=self.slot, incarnation=self._number, cause=cause)
        self.apply(Trigger.RETIRE)
        self._run.run_attempt.barrier.give_up(self.slot)
        await self._give_hosts_back(cause)
        # Not before its processes are gone: from then on others read its data.
        if self._run.registry and not (
            self._run.scheduler.is_local and any(is_alive(process) for process in self._processes)
        ):
            self._telling = asyncio.ensure_future(self._tell_retired())
        return SlotEnd(state=self.state, cause=cause, reason=self._failures[-1].error)
