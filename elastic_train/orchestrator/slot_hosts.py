"""A slot's resources: its hosts, and the ReplicaActors and ranks on them."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable
from functools import partial

from elastic_train.config.script import with_steps
from elastic_train.event_types import SUPERVISOR
from elastic_train.futures import from_storage
from elastic_train.lighthouse.members import guest_slot
from elastic_train.orchestrator import visible_devices
from elastic_train.orchestrator.actor_group import EmitEvent, ReplicaActorGroup
from elastic_train.orchestrator.actor_handle import ReplicaActorHandle, ReplicaActorLost
from elastic_train.orchestrator.control_events import ControlEvent, ProcsStarted, StandbyStarted
from elastic_train.orchestrator.events_and_metrics import SegmentMerger
from elastic_train.orchestrator.monarch_env import local_environment
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.scheduler import Allocation, Host
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.health.process_watch import ProcessId, end_all, is_alive
from elastic_train.replica.incarnation import Incarnation, SegmentOffsets
from elastic_train.run_state.job_record import job_of

logger = logging.getLogger(__name__)

_ISOLATION_MARGIN_S = 2.0
"""Margin on the isolation timeout, for an isolated replica to end itself."""

_HOSTS_ARE_LOST = frozenset({"host_lost", "preempted"})
"""Causes of failures that take the hosts away."""


class SlotHosts:
    """Allocates a slot's hosts, starts ReplicaActors on them, and leaves no process behind when it releases them."""

    def __init__(self, slot: int, run: RunContext) -> None:
        self.slot = slot
        self._run = run
        self.allocation: Allocation | None = None
        self.actor_group: ReplicaActorGroup | None = None
        self.is_unprepared = False
        """Whether the hosts of the present allocation have yet to pass ``prepare``."""
        self.segments = SegmentMerger(slot, run, lambda: self.actor_group)
        self._stopping_survivors: asyncio.Future[None] | None = None
        """Shuts down the previous actor group after one of its actors was lost."""
        self._sparing: asyncio.Future[None] | None = None
        """That shutdown waits for this task, while the lost actor's ranks may write their last commit."""
        self._processes: list[ProcessId] = []
        self._processes_incarnation = -1
        """The incarnation that ``_processes`` belong to."""
        self._standby_processes: list[ProcessId] = []
        """Known standby processes that may still be alive."""
        self._silent_since: float | None = None
        """Time of the last heartbeat from the allocation's remote hosts."""
        self._background: set[asyncio.Future[None]] = set()
        self._giving_back: set[asyncio.Future[None]] = set()
        """The releases of the hosts that the slot has moved from."""

    def for_successor(self, allocation: Allocation) -> SlotHosts:
        """Return the hosts that the slot will move to. Their last ``release`` also waits for that of these."""
        hosts = SlotHosts(self.slot, self._run)
        hosts._giving_back = self._giving_back
        hosts._use(allocation)
        return hosts

    async def allocate(self, allocating: Awaitable[Allocation] | None = None) -> None:
        """Wait until the scheduler grants hosts: those that were asked for before, if ``allocating`` is given."""
        self._run.log.emit("allocation_requested", replica=self.slot)
        self._run.run_attempt.barrier.mark_blocked(self.slot)
        if self.allocation is None:
            self._use(await (allocating or self._run.scheduler.allocate(f"replica_{self.slot}")))
        assert self.allocation is not None
        self._run.log.emit("allocation_granted", replica=self.slot, hosts=self.allocation.host_names)

    def _is_start(self) -> bool:
        """Return whether the run has yet to begin its first step."""
        return self._run.run_attempt.number == 0 and not self._run.run_attempt.barrier.is_open

    def _use(self, allocation: Allocation) -> None:
        self.allocation = allocation
        self.is_unprepared = self._is_start() or not allocation.is_here
        self._silent_since = None
        if not self.allocation.is_here:
            # A new remote allocation has empty segments. A local one continues the same segment.
            self.segments.offsets = [SegmentOffsets() for _ in self.allocation.hosts]

    def environment(self) -> tuple[tuple[str, str], ...]:
        """Return the environment variables for ranks on the controller's host."""
        settings = self._run.config.orchestrator
        environment = local_environment(settings)
        accelerators = visible_devices.find(os.environ)
        environment |= accelerators.share(self.slot, settings.procs_per_replica) | accelerators.allocator(os.environ)
        return tuple(environment.items())

    def describe(self, number: int) -> Incarnation:
        """Return the slot's incarnation of that number, on these hosts and in the present run attempt."""
        run, run_attempt, allocation = self._run, self._run.run_attempt, self.allocation
        assert allocation is not None, "hosts are allocated first"
        return Incarnation(
            config=with_steps(run.config, run.changes.planned_end),
            stage=run_attempt.stage,
            stage_length=run.config.training.steps if run.config.job.script else None,
            run_dir=run.folder.path,
            slot=self.slot,
            number=number,
            joining=run_attempt.barrier.is_open,
            reached_step=run.reached_step if run_attempt.barrier.is_open else 0,
            lighthouse=run.lighthouse,
            hosts=tuple(host.address for host in allocation.hosts),
            host_names=tuple(allocation.host_names),
            data=None if run.data is None else run.data.without_files(),
            code=run.code,
            skipped_records=frozenset(run.skipped_records),
            suspect_records=frozenset(failure.suspect for failure in run.failures) - {""},
            skips=run_attempt.skips,
            fired_faults=frozenset(run.fired_faults),
            registry=run.registry,
            token=run.token,
            resume=run_attempt.checkpoint,
            earlier_checkpoints=run.earlier_checkpoints,
            restores=run_attempt.number,
            quorums_before=run_attempt.quorums_before,
            revision=run.changes.start,
            history=run.changes.history,
            environment=self.environment() if allocation.is_here else (),
        )

    def ensure_actor_group(self, number: int, emit: EmitEvent) -> ReplicaActorGroup:
        """Return the ReplicaActors. If there are none, start them for incarnation ``number``."""
        if self.actor_group is None:
            assert self.allocation is not None
            handles = [
                ReplicaActorHandle(
                    host,
                    f"replica_actor_{self.slot}_{number}_{host_index}",
                    self.slot,
                    self._run.folder.path,
                    config=self._run.config,
                    clock=self._run.clock,
                    policy=self,
                )
                for host_index, host in enumerate(self.allocation.hosts)
            ]
            self.actor_group = ReplicaActorGroup(
                handles,
                ranks=self._run.config.orchestrator.procs_per_replica,
                emit=emit,
                report_end=self._report_end,
                before_build=partial(self._run.compile_store.supply, self.slot, handles),
            )
        return self.actor_group

    def on_suspended(self) -> bool:
        """Return whether no other replica could train on without this one. Its state would then be lost with it."""
        run, run_attempt = self._run, self._run.run_attempt
        if self.slot not in run.suspended:
            run.suspended.add(self.slot)
            run.log.emit("note", text=f"replica {self.slot} is suspended: it is replaced only if others can train on")
        run_attempt.barrier.mark_blocked(self.slot)
        return not run_attempt.staying_members - run.suspended

    def on_resumed(self) -> None:
        """Note that the replica is no longer waited for: it has answered, or is given up."""
        self._run.suspended.discard(self.slot)
        if not self.is_unprepared:
            self._run.run_attempt.barrier.mark_unblocked(self.slot)

    async def prepare(self, incarnation: Incarnation) -> ReplicaFailure | None:
        """Have new hosts prove that their checkpoints would arrive, and prepare the run's data there."""
        actor_group, allocation, data = self.actor_group, self.allocation, self._run.data
        assert actor_group is not None
        assert allocation is not None
        # A job that goes on from its own checkpoint has a sound setup. One host's bad mount must not end it for good.
        job = await from_storage(job_of, self._run.folder.path) if self._is_start() else None
        failure = await actor_group.prove_writes(incarnation, lambda: self._is_start() and not (job and job.earlier))
        # The controller has prepared the data on its own host.
        if failure is None and data is not None and not allocation.is_here:
            failure = await actor_group.prepare_data(incarnation, data)
        self.is_unprepared = failure is not None
        return failure

    def host_of(self, rank: int) -> Host:
        """Return the host on which ``rank`` runs."""
        assert self.allocation is not None
        hosts = self.allocation.hosts
        return hosts[rank * len(hosts) // self._run.config.orchestrator.procs_per_replica]

    def track_processes(self, event: ControlEvent, number: int) -> None:
        """Record the pids in an event, in case their ReplicaActor dies. ``number`` is the current incarnation."""
        match event:
            case StandbyStarted():
                # A standby outlives the incarnation that started it.
                known = [process for process in self._standby_processes if is_alive(process)]
                self._standby_processes = [*known, *event.processes]
            case ProcsStarted() if event.incarnation == number:
                # Each host emits one.
                known = self._processes if self._processes_incarnation == number else []
                self._processes = [*known, *event.processes]
                self._processes_incarnation = number

    def abandon_actor_group(self, lost: ReplicaActorLost, after: asyncio.Future[None] | None = None) -> ReplicaFailure:
        """Begin to stop the group of a lost actor ``after`` a wait, and return the loss as the replica's failure."""
        self._sparing = after
        actor_group, self.actor_group = self.actor_group, None
        silence_s, host = 0.0, None
        if actor_group is not None:
            host = actor_group.lost_host
            if actor_group.lost_heartbeat_at is not None:
                silence_s = self._run.clock.monotonic() - actor_group.lost_heartbeat_at
            self._stopping_survivors = asyncio.ensure_future(self._stop_survivors(actor_group))
        return ReplicaFailure(
            cause=lost.end.cause if lost.end else "exception",
            rank=None,
            step=self.segments.step,
            error=f"{SUPERVISOR} {lost.end.error if lost.end else f'failed: {lost}'}",
            signal=lost.end.signal if lost.end else None,
            traceback=None if lost.end else str(lost.__cause__ or lost),
            detect_s=round(silence_s, 3),
            host=host,
        )

    async def wait_for_spared_orphans(self) -> None:
        """Wait until the ranks of a lost actor may be killed, as its successor does."""
        if self._sparing is not None:
            await asyncio.wait({self._sparing})

    async def _stop_survivors(self, actor_group: ReplicaActorGroup) -> None:
        """Stop the surviving actors of a group, and their ranks."""
        await self.wait_for_spared_orphans()
        await actor_group.close_survivors()
        self._silent_since = actor_group.last_heartbeat_at
        # A process may have outlived its actor, and stopping a dead one can take long.
        stopping = asyncio.ensure_future(actor_group.stop())
        self._background.add(stopping)
        stopping.add_done_callback(self._background.discard)

    def log_loss(self, number: int, cause: str) -> None:
        """Log the loss of the allocation, if incarnation ``number`` failed by a cause that takes its hosts."""
        if cause in _HOSTS_ARE_LOST and self.allocation is not None:
            self._run.log.emit(
                "allocation_lost",
                replica=self.slot,
                incarnation=number,
                hosts=self.allocation.host_names,
                cause=cause,
            )

    async def release(
        self, number: int, grace_s: float, *, failed: bool, wait_until_dead: bool, has_successor: bool = False
    ) -> None:
        """Carry out ``ReplicaSlot.shut_down``. ``number`` is the current incarnation.

        Args:
            has_successor: it returns once the ranks are known to be dead, as the rest may take seconds.
        """
        if self._sparing is not None and not wait_until_dead:
            self._sparing.cancel()
        if self._stopping_survivors is not None:
            await asyncio.wait({self._stopping_survivors})
        if self.actor_group is not None:
            have_ended = await self.actor_group.close(grace_s)
            await self.segments.merge()
            actor_group, self.actor_group = self.actor_group, None
            if has_successor and have_ended and (allocation := self.allocation) is not None:
                self.allocation = None
                self._giving_back.add(asyncio.ensure_future(self._give_back(actor_group, allocation, failed=failed)))
                return
            self._silent_since = actor_group.last_heartbeat_at
            await actor_group.stop()
        if self._run.scheduler.is_local:
            # The ranks of a dead ReplicaActor are orphans.
            await self._end_ranks(number)
        if (allocation := self.allocation) is not None:
            within_s = self._isolated_in_s() if wait_until_dead else 0.0
            await self._run.scheduler.release(allocation, failed=failed, within_s=within_s)
            self.allocation = None
            if wait_until_dead and not allocation.is_here:
                await self._report_end(number)
        if self._giving_back:
            self._giving_back -= (await asyncio.wait(self._giving_back))[0]

    async def _give_back(self, actor_group: ReplicaActorGroup, allocation: Allocation, *, failed: bool) -> None:
        try:
            await actor_group.stop()
            await self._run.scheduler.release(allocation, failed=failed)
        except Exception:
            logger.exception("replica %d: the hosts that it has left could not be given back", self.slot)

    @property
    def isolated_at(self) -> float:
        """Monotonic time by which the replica has stopped training, if its hosts are cut off now."""
        last_heartbeat_at = None if self.actor_group is None else self.actor_group.last_heartbeat_at
        return (
            0.0
            if last_heartbeat_at is None
            else last_heartbeat_at + self._run.config.recovery.isolation_timeout_s + _ISOLATION_MARGIN_S
        )

    def _isolated_in_s(self) -> float:
        """Return the seconds until an isolated remote replica must have ended itself."""
        if self._silent_since is None:
            return 0.0
        ends_at = self._silent_since + self._run.config.recovery.isolation_timeout_s + _ISOLATION_MARGIN_S
        return max(0.0, ends_at - self._run.clock.monotonic())

    async def _end_ranks(self, number: int) -> None:
        """Kill the known ranks, then report their end to the registry. Peers may be waiting for it."""
        processes = [*self._processes, *self._standby_processes]
        try:
            await end_all(processes)
        except RuntimeError as error:
            logger.error("replica %d: %s", self.slot, error)
            return
        # The current incarnation may have live processes that are not in the log yet.
        if self._processes_incarnation == number:
            await self._report_end(self._processes_incarnation)

    async def report_guest_end(self, number: int) -> None:
        """Tell the replicas not to wait for successor ``number`` as a guest. It holds no commit, so it may live."""
        await asyncio.to_thread(self._run.registry_client.report_ended, guest_slot(self.slot), number)

    async def _report_end(self, number: int) -> None:
        """Report to the registry that all incarnations up to ``number`` are dead."""
        if self._run.registry and number >= 0:
            await asyncio.to_thread(self._run.registry_client.report_ended, self.slot, number)

    @property
    def has_processes(self) -> bool:
        """Whether a rank has survived ``release``. A remote one has ended itself by then."""
        return self._run.scheduler.is_local and any(is_alive(process) for process in self._processes)
