"""Simulate replicas that train, fail and recover, on simpy's clock.

Training replicas move in step, so an interval is one event for all of them. Only a failed replica has its own events.

Simplifications:

- An exchange takes as long while replicas are missing, and a repeated one is hidden as well as the first.
- A heal takes as long with every method, although only DiLoCo's state has an outer momentum.
- Evaluations and the copy for a checkpoint take no time, unless a measured input includes them.
- No donor is too busy, only a death fails a sync, and the Lighthouse and the controller live.
- Failures are independent. The grace window leaves out only replicas that have failed, and none that is slow.
"""

from __future__ import annotations

import math
import random
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import simpy

from elastic_train.config import RunConfig
from elastic_train.config.derived import tokens_of_step
from elastic_train.lifecycle import Trigger
from elastic_train.orchestrator.restart_policy import (
    Reallocate,
    RequestRestore,
    RestartInPlace,
    Retire,
    RunFailure,
    Stop,
    decide,
    decide_restore,
)
from elastic_train.tools.planning.averaging import diloco_cost, passes_of
from elastic_train.tools.planning.memory import pieces_of, share_of
from elastic_train.tools.simulation.failure_rates import KINDS, FailureKind, SimulatedFailure
from elastic_train.tools.simulation.inputs import Inputs
from elastic_train.tools.simulation.outcome import Outcome
from elastic_train.tools.simulation.replicas import FetchEnd, Members, Replica, is_complete, is_complete_by_registry

_Steps = Generator[simpy.Event, Any, None]
"""A simpy process."""
_Attempt = Generator[simpy.Event, Any, bool]
"""A simpy process that returns whether it succeeded."""


@dataclass(frozen=True, kw_only=True)
class SyncSchedule:
    """How often and how the replicas sync."""

    steps: int
    """Inner steps from one sync to the next."""
    wait_s: float = 0.0
    """Wait for the slowest replica due to jitter, on top of Inputs.wait_s."""
    is_lockstep: bool = False
    """Whether gradients are averaged at each step as torchft does it. A failure then costs all replicas that step, and
    all wait while a joiner heals.
    """
    gradient_steps: float = 0
    """The first steps, which average gradients as this program does it; infinity: all."""
    gradient_wait_s: float = 0.0
    """``wait_s`` for each of those."""


@dataclass(frozen=True, kw_only=True)
class _Progress:
    """Committed training progress."""

    commits: int = 0
    step: int = 0
    trained_s: float = 0.0
    """Training seconds of all replicas together."""
    tokens: float = 0.0


class Cluster:
    """One run."""

    def __init__(
        self,
        config: RunConfig,
        inputs: Inputs,
        failures: Iterator[SimulatedFailure],
        *,
        schedule: SyncSchedule,
        seed: int,
        steps: int | None = None,
    ) -> None:
        """
        Args:
            steps: length of the run; None runs until the time limit.
        """
        self._config, self._inputs, self._scheduled_failures = config, inputs, failures
        self._schedule, self._steps = schedule, steps
        self._rng = random.Random(f"{seed} cluster")
        self._tokens, self._passes = tokens_of_step(config), passes_of(config)
        self._pieces, self._sync_cost = pieces_of(config, share_of(config)), diloco_cost(config)
        self._has_registry = config.relays_heartbeats and not schedule.is_lockstep
        """Whether the registry tells the Lighthouse which replicas to wait for."""
        self._env = simpy.Environment()
        self._replicas = [Replica(slot=slot) for slot in range(config.orchestrator.replicas)]
        self._membership = Members(len(self._replicas))
        self._progress = self._saved = _Progress()
        self._failure_count = self._retired = 0
        self._end, self._committed_at = "", 0.0

        self._joiner_trained_s: dict[int, float] = {}
        """Training seconds of members that joined during this interval."""
        self._quota, self._step_s, self._began = schedule.steps, 1.0, 0.0
        self._member_failed, self._changed, self._lost = self._env.event(), self._env.event(), self._env.event()

    def run(self, most_s: float) -> Outcome:
        """Simulate to the end of the run, or for at most ``most_s`` seconds."""
        env = self._env
        process = env.process(self._run_attempts())
        env.run(until=process | env.timeout(most_s))
        # With a fixed duration, the time after an early end still counts.
        seconds = most_s if self._steps is None else env.now
        if self._steps is not None and process.is_alive:
            self._end = f"time limit reached at step {self._progress.step} of {self._steps}"
        return Outcome(
            seconds=seconds,
            spent=self._membership.account.seconds(seconds),
            useful_s=self._progress.trained_s,
            participants=self._membership.participants,
            commits=self._progress.commits,
            steps=self._progress.step,
            tokens=round(self._progress.tokens),
            failures=self._failure_count,
            retired=self._retired,
            end=self._end,
            open_s=seconds - self._committed_at if process.is_alive else 0.0,
        )

    # -- run attempts ------------------------------------------------------------------------------------------------

    def _run_attempts(self) -> _Steps:
        """Run one run attempt after another, like the manager's Restorer."""
        env, recovery = self._env, self._config.recovery
        for replica in self._replicas:
            replica.lifecycle.apply(Trigger.ALLOCATED)
        yield env.timeout(self._inputs.start_s.draw(self._rng))
        self._release(self._replicas)
        env.process(self._inject_failures())
        run_failures: list[RunFailure] = []
        while True:
            began = env.now
            training = env.process(self._train())
            yield training | self._lost
            if not self._lost.triggered:
                return
            training.interrupt()
            request = self._lost.value
            assert isinstance(request, RequestRestore)
            run_failure = RunFailure(
                cause=request.cause,
                reason=request.reason,
                outer_step=self._saved.commits or None,
                no_checkpoint_reason="there is no checkpoint to go back to",
                healthy_s=env.now - began,
            )
            decision = decide_restore(run_failure, run_failures, recovery=recovery, jitter=self._rng.random())
            if isinstance(decision, Stop):
                self._stop(decision.reason)
                return
            run_failures.append(run_failure)
            self._progress = self._saved
            yield env.timeout(decision.delay_s)
            yield from self._restore()

    def _restore(self) -> _Steps:
        """Restart replicas that have hosts from the last checkpoint. The others join later."""
        env = self._env
        beginning = [replica for replica in self._replicas if replica.lifecycle.allows(Trigger.RESTORE)]
        takes_s = 0.0
        for replica in beginning:
            takes_s = max(takes_s, self._draw_start_s(replica, has_standby=True))
            replica.interrupt()
            self._membership.leave(env.now, replica)
            replica.lifecycle.apply(Trigger.RESTORE)
            replica.incarnation += 1
            replica.is_alive = True
        yield env.timeout(takes_s)
        self._lost = env.event()
        self._membership.clear_missing()
        self._release([replica for replica in beginning if replica.is_alive and replica.recovery_process is None])
        if not self._membership.members:
            self._request_restore("start_timeout", "no replica survived the start")

    def _release(self, replicas: list[Replica]) -> None:
        for replica in replicas:
            replica.lifecycle.apply(Trigger.READY)
            replica.lifecycle.apply(Trigger.RELEASED)
            replica.running_since = self._env.now
            self._membership.enter(self._env.now, replica)
        self._notify()

    def _stop(self, reason: str) -> None:
        self._end = f"{reason} (after {self._env.now / 3600:.2f} h)"
        for replica in self._replicas:
            replica.interrupt()
            self._membership.leave(self._env.now, replica)
            replica.is_alive = False

    def _request_restore(self, cause: str, reason: str) -> None:
        if not self._lost.triggered:
            self._lost.succeed(RequestRestore(cause, reason))

    # -- training ----------------------------------------------------------------------------------------------------

    def _train(self) -> _Steps:
        try:
            while self._steps is None or self._progress.step < self._steps:
                if self._averages_gradients():
                    yield from self._train_gradient_step()
                    continue
                yield from self._train_interval()
                while not (yield from self._sync()):
                    if self._schedule.is_lockstep:
                        break
        except simpy.Interrupt:
            return

    def _train_interval(self) -> _Steps:
        steps = self._schedule.steps
        self._quota = steps if self._steps is None else min(steps, self._steps - self._progress.step)
        self._step_s = self._inputs.step_s.draw(self._rng)
        self._began = self._env.now
        self._joiner_trained_s.clear()
        self._member_failed = self._env.event()
        self._membership.switch(self._env.now, "train")
        yield self._env.timeout(self._quota * self._step_s)
        self._membership.switch(self._env.now, "wait")
        wait_s = self._inputs.wait_s.draw(self._rng)
        if self._schedule.is_lockstep:
            wait_s *= self._quota / self._config.diloco.sync_every
        wait_s += self._schedule.wait_s
        if wait_s:
            yield self._env.timeout(wait_s)

    def _sync(self) -> _Attempt:
        """Run one attempt and return whether it committed."""
        inputs = self._inputs
        self._membership.switch(self._env.now, "wait")
        yield from self._wait_for_quorum()
        yield from self._wait_for_joiners()
        if self._schedule.is_lockstep:
            exchange_s = inputs.baseline_exchange_s.draw(self._rng)
        else:
            exchange_s = self._sync_cost.exposed_s(inputs.sync_s.draw(self._rng), self._step_s)
        if not (yield from self._exchange(exchange_s)):
            return False
        full_members = len(self._membership.members) - len(self._joiner_trained_s)
        self._commit(full_members * self._quota * self._step_s + sum(self._joiner_trained_s.values()))
        return True

    def _exchange(self, exchange_s: float) -> _Attempt:
        self._membership.switch(self._env.now, "sync")
        if exchange_s and not self._member_failed.triggered:
            yield self._env.timeout(exchange_s) | self._member_failed
        return not self._member_failed.triggered

    def _wait_for_quorum(self) -> _Steps:
        env, lighthouse, membership = self._env, self._config.lighthouse, self._membership
        if self._has_registry:
            asked, timeout_s = env.now, self._config.diloco.grace_s or math.inf
            is_over = partial(is_complete_by_registry, min_replicas=lighthouse.min_replicas, grace_s=timeout_s)
        else:
            asked, timeout_s = min([env.now, *membership.joiners.values()]), lighthouse.join_timeout_ms / 1000
            is_over = partial(is_complete, lighthouse=lighthouse)
        while not is_over(membership.quorum_view(env.now, asked)):
            changes_at = membership.changes_at(env.now, asked + timeout_s)
            if changes_at is None:
                yield self._changed
            else:
                yield self._changed | env.timeout(max(changes_at - env.now, lighthouse.quorum_tick_ms / 1000))
        membership.clear_missing()
        if self._has_registry:
            membership.clear_silent()
        if not self._schedule.is_lockstep:
            # A member's death fails only an exchange in progress. The others keep their training.
            self._member_failed = env.event()

    def _wait_for_joiners(self) -> _Steps:
        joining = list(self._membership.joiners)
        if not joining:
            return
        yield self._env.timeout(self._draw_joining_s(len(joining)))
        for slot in joining:
            if slot in self._membership.joiners:
                self._admit(self._replicas[slot])

    def _draw_joining_s(self, joiners: int) -> float:
        """Return how long members wait for the joiners."""
        if self._schedule.is_lockstep:
            slowest = max(self._inputs.transfer_s.draw(self._rng) for _ in range(joiners))
            return max(0.0, slowest - self._step_s)
        # Each joiner finishes its current inner step.
        return self._step_s * max(self._rng.random() for _ in range(joiners))

    def _admit(self, replica: Replica) -> None:
        now = self._env.now
        self._joiner_trained_s[replica.slot] = (
            0.0 if self._schedule.is_lockstep else now - self._membership.joiners[replica.slot]
        )
        replica.lifecycle.apply(Trigger.JOINED)
        replica.running_since = now
        self._membership.enter(now, replica)

    def _commit(self, trained_s: float) -> None:
        before, self._committed_at = self._progress, self._env.now
        self._progress = _Progress(
            commits=before.commits + 1,
            step=before.step + self._quota,
            trained_s=before.trained_s + trained_s,
            tokens=before.tokens + self._tokens * trained_s / self._step_s,
        )
        checkpoint = self._config.checkpoint
        if checkpoint.enable and self._progress.step // checkpoint.interval > before.step // checkpoint.interval:
            self._saved = self._progress

    def _notify(self) -> None:
        """Wake the processes that wait for a membership change."""
        changed, self._changed = self._changed, self._env.event()
        changed.succeed()

    # -- averaged gradients ------------------------------------------------------------------------------------------

    def _averages_gradients(self) -> bool:
        return self._progress.step < self._schedule.gradient_steps

    def _train_gradient_step(self) -> _Steps:
        """Train and commit one step. After a death the survivors keep their gradients, and add what is missing."""
        env, inputs, membership = self._env, self._inputs, self._membership
        self._quota, self._step_s, self._began = 1, inputs.step_s.draw(self._rng), env.now
        pass_s = self._step_s / self._passes
        wait_s = inputs.wait_s.draw(self._rng) / self._config.diloco.sync_every + self._schedule.gradient_wait_s
        batch, holders = 0, 1
        while True:
            membership.switch(env.now, "wait")
            yield from self._wait_for_quorum()
            if not batch:
                self._advance_joiners()
            # Without members the run is about to restore, which interrupts this process.
            members = max(1, len(membership.members))
            kept = batch * members // holders
            batch = self._passes * (len(self._replicas) if self._config.diloco.constant_batch else members)
            share, holders = (batch - kept) / members, members
            membership.switch(env.now, "train")
            yield env.timeout(share * pass_s)
            # Micro-batches are dealt whole, so those with fewer wait for those with more.
            membership.switch(env.now, "wait")
            if idle_s := (math.ceil(share) - share) * pass_s + (0.0 if kept else wait_s):
                yield env.timeout(idle_s)
            if (yield from self._exchange(inputs.exchange_s.draw(self._rng))):
                break
        self._commit(batch * pass_s)
        if not self._averages_gradients():
            for slot in list(membership.joiners):
                self._admit(self._replicas[slot])

    def _advance_joiners(self) -> None:
        """Begin the fetch of each new joiner, and admit those that have their state. The members train on."""
        now, commits = self._env.now, self._progress.commits
        for replica in [self._replicas[slot] for slot in self._membership.joiners]:
            if replica.fetch_end is None:
                replica.fetch_end = FetchEnd(now + self._inputs.transfer_s.draw(self._rng), commits + self._pieces)
                self._membership.spend(now, replica, "heal")
            elif now >= replica.fetch_end.t and commits >= replica.fetch_end.commits:
                self._admit(replica)

    # -- failures ----------------------------------------------------------------------------------------------------

    def _inject_failures(self) -> _Steps:
        released = self._env.now
        for failure in self._scheduled_failures:
            yield self._env.timeout(max(0.0, released + failure.t - self._env.now))
            replica = self._replicas[failure.replica]
            if replica.is_alive and (replica.slot in self._membership.members or not failure.is_injected):
                self._fail(replica, KINDS[failure.kind])

    def _fail(self, replica: Replica, kind: FailureKind) -> None:
        env, slot, membership = self._env, replica.slot, self._membership
        unnoticed_s = kind.unnoticed_s(self._config.recovery, self._inputs.detect_s.draw(self._rng))
        step = self._step() if slot in membership.members or slot in membership.joiners else 0
        if membership.is_in_quorum(replica) and not self._member_failed.triggered:
            self._member_failed.succeed()
        self._failure_count += 1
        self._joiner_trained_s.pop(slot, None)
        replica.interrupt()
        membership.leave(env.now, replica, beats_until=env.now + self._beats_s(kind, unnoticed_s))
        replica.is_alive = False
        replica.recovery_process = env.process(self._recover(replica, kind, step, unnoticed_s))
        self._notify()
        if not self._has_state():
            self._request_restore(
                kind.cause, f"no replica holds the state any more, since replica {slot} failed ({kind.error})"
            )

    def _beats_s(self, kind: FailureKind, unnoticed_s: float) -> float:
        """Return how long after its failure a replica still has a valid heartbeat."""
        config = self._config
        if not self._has_registry:
            return config.lighthouse.heartbeat_timeout_ms / 1000 + (unnoticed_s if kind.beats else 0.0)
        # A lost host's replica is known dead only once its lease has expired.
        lease_s = config.recovery.isolation_timeout_s if kind.cause == "host_lost" else 0.0
        return max(unnoticed_s, lease_s) + config.known_death_ms / 1000

    def _has_state(self) -> bool:
        """Return whether a replica can act as donor."""
        membership = self._membership
        return bool(membership.members) or (bool(membership.joiners) and self._fetches_first())

    def _fetches_first(self) -> bool:
        """Return whether a joiner has its state before it requests the quorum, as with DiLoCo."""
        return not (self._schedule.is_lockstep or self._averages_gradients())

    def _step(self) -> int:
        done = int((self._env.now - self._began) / self._step_s)
        return self._progress.step + min(done, self._quota)

    def _recover(self, replica: Replica, kind: FailureKind, step: int, unnoticed_s: float) -> _Steps:
        """Recover a failed replica, like ReplicaSlot."""
        try:
            yield self._env.timeout(unnoticed_s)
            if (yield from self._escalate(replica, kind, step)):
                yield from self._join(replica)
        except simpy.Interrupt:
            return

    def _escalate(self, replica: Replica, kind: FailureKind, step: int) -> _Attempt:
        """Apply the restart policy and return whether the replica has trainers again."""
        env, config, lifecycle = self._env, self._config, replica.lifecycle
        failure = replica.failure(kind, step, env.now)
        lifecycle.apply(Trigger.FAILED)
        decision = decide(
            failure,
            replica.failures,
            other_hosts=config.scheduler.kind != "local",
            live=len(self._replicas) - self._retired - 1,
            min_replicas=config.lighthouse.min_replicas,
            recovery=config.recovery,
            jitter=self._rng.random(),
        )
        replica.failures.append(failure)
        match decision:
            case RequestRestore() | Stop():
                self._request_restore(decision.cause, decision.reason)
                return False
            case Retire():
                lifecycle.apply(Trigger.RETIRE)
                self._retired += 1
                return False
            case RestartInPlace():
                yield env.timeout(decision.delay_s)
                lifecycle.apply(Trigger.RESTART)
            case Reallocate():
                if failure.cause == "host_lost":
                    # Only then are the lost host's processes certain to be gone.
                    yield env.timeout(config.recovery.isolation_timeout_s)
                yield env.timeout(decision.delay_s)
                lifecycle.apply(Trigger.REALLOCATE)
                yield env.timeout(self._inputs.allocate_s.draw(self._rng))
                lifecycle.apply(Trigger.ALLOCATED)
        has_standby = kind.keeps_standby and isinstance(decision, RestartInPlace)
        takes_s = self._draw_start_s(replica, has_standby=has_standby)
        replica.incarnation += 1
        replica.is_alive = True
        replica.running_since = None
        yield env.timeout(takes_s)
        lifecycle.apply(Trigger.READY)
        return True

    def _draw_start_s(self, replica: Replica, *, has_standby: bool) -> float:
        """Return the time from the decision to built trainers. Wait for the standby if that beats a cold start."""
        inputs, rng = self._inputs, self._rng
        cold_s = inputs.cold_restart_s.draw(rng)
        if not (self._config.recovery.standby and has_standby) or replica.running_since is None:
            return cold_s
        warms_s = max(0.0, inputs.standby_s.draw(rng) - (self._env.now - replica.running_since))
        return min(cold_s, warms_s + inputs.restart_s.draw(rng))

    def _join(self, replica: Replica) -> _Steps:
        """Fetch a donor's state, request the quorum, and train until the next sync."""
        env, membership, lifecycle = self._env, self._membership, replica.lifecycle
        membership.spend(env.now, replica, "wait")
        while not self._has_state():
            yield self._changed
        lifecycle.apply(Trigger.HEAL_STARTED)
        if fetches_first := self._fetches_first():
            membership.spend(env.now, replica, "heal")
            yield env.timeout(self._inputs.transfer_s.draw(self._rng))
            lifecycle.apply(Trigger.HEAL_FINISHED)
            membership.spend(env.now, replica, "wait")
        membership.request_quorum(env.now, replica)
        self._notify()
        if fetches_first:
            # The log of a run counts it as training from the end of its first step on.
            yield env.timeout(self._step_s)
            if replica.slot in membership.joiners:
                membership.spend(env.now, replica, "train")
