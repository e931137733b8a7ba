"""Replicas that train together, fail and come back, on a clock that simpy moves from event to event.

Those that train are in step with each other, so an interval is one event for all of them, however many they are. Only a
replica that has failed has events of its own.
"""

from __future__ import annotations

import random
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any

import simpy

from elastic_train.config import RunConfig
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
from elastic_train.tools.planning.plan import plan_of
from elastic_train.tools.simulation.failure_rates import KINDS, FailureKind, SimulatedFailure
from elastic_train.tools.simulation.inputs import Inputs
from elastic_train.tools.simulation.outcome import Outcome
from elastic_train.tools.simulation.replicas import Members, Replica, is_complete

_Steps = Generator[simpy.Event, Any, None]
"""What a process of simpy's waits for, one after the other."""
_Attempt = Generator[simpy.Event, Any, bool]
"""The same, and in the end whether it succeeded."""


@dataclass(frozen=True, kw_only=True)
class Rhythm:
    """How often replicas come together, and what holds them together."""

    steps: int
    """Inner steps from one sync to the next."""
    wait_s: float = 0.0
    """For whoever happens to be the slowest this time, on top of Inputs.wait_s."""
    is_lockstep: bool = False
    """Whether they average gradients in each step: then one that dies takes the step of all with it, and all wait while
    one that is back gets its state."""


@dataclass(frozen=True, kw_only=True)
class _Progress:
    """What is in the model."""

    commits: int = 0
    step: int = 0
    trained_s: float = 0.0
    """Of all replicas together."""
    tokens: float = 0.0


class Cluster:
    """One run."""

    def __init__(
        self,
        config: RunConfig,
        inputs: Inputs,
        strikes: Iterator[SimulatedFailure],
        *,
        rhythm: Rhythm,
        seed: int,
        steps: int | None = None,
    ) -> None:
        """
        Args:
            steps: after which the run is over; None: it goes on for as long as it is let.
        """
        self._config, self._inputs, self._strikes, self._rhythm, self._steps = config, inputs, strikes, rhythm, steps
        self._chance = random.Random(f"{seed} cluster")
        self._tokens = plan_of(config).tokens.replica_step
        self._env = simpy.Environment()
        self._replicas = [Replica(slot=slot) for slot in range(config.orchestrator.replicas)]
        self._roster = Members(len(self._replicas))
        self._progress = self._saved = _Progress()
        self._failures = self._retired = 0
        self._end = ""

        self._own_s: dict[int, float] = {}
        """What members trained in this interval, if they were not there for all of it."""
        self._quota, self._step_s, self._began = rhythm.steps, 1.0, 0.0
        self._restore_request: tuple[str, str] | None = None
        """Cause and reason for which the run cannot go on as it is."""
        self._struck, self._news, self._lost = self._env.event(), self._env.event(), self._env.event()

    def run(self, most_s: float) -> Outcome:
        """All of it, or so many seconds."""
        env = self._env
        whole = env.process(self._run_attempts())
        env.run(until=whole | env.timeout(most_s))
        # Where a time was asked for, a cluster whose run has ended is there all the same.
        seconds = most_s if self._steps is None else env.now
        if self._steps is not None and whole.is_alive:
            self._end = f"it was not waited for any longer, at step {self._progress.step} of {self._steps}"
        return Outcome(
            seconds=seconds,
            spent=self._roster.account.seconds(seconds),
            useful_s=self._progress.trained_s,
            participants=self._roster.participants,
            commits=self._progress.commits,
            steps=self._progress.step,
            tokens=round(self._progress.tokens),
            failures=self._failures,
            retired=self._retired,
            end=self._end,
        )

    # -- all of them -------------------------------------------------------------------------------------------------

    def _run_attempts(self) -> _Steps:
        """From one common beginning to the next, like the manager's Restorer."""
        env, recovery = self._env, self._config.recovery
        for replica in self._replicas:
            replica.lifecycle.apply(Trigger.ALLOCATED)
        yield env.timeout(self._inputs.start_s.draw(self._chance))
        self._release(self._replicas)
        env.process(self._suffer())
        losses: list[RunFailure] = []
        while True:
            began = env.now
            training = env.process(self._train())
            yield training | self._lost
            if not self._lost.triggered:
                return
            training.interrupt()
            assert self._restore_request is not None
            cause, reason = self._restore_request
            loss = RunFailure(
                cause=cause,
                reason=reason,
                outer_step=self._saved.commits or None,
                without="there is no durable snapshot to go back to",
                healthy_s=env.now - began,
            )
            decision = decide_restore(loss, losses, recovery=recovery, jitter=self._chance.random())
            if isinstance(decision, Stop):
                self._stop(decision.reason)
                return
            losses.append(loss)
            self._progress = self._saved
            yield env.timeout(decision.delay_s)
            yield from self._begin_again()

    def _begin_again(self) -> _Steps:
        """All that have hosts start from the last durable snapshot; whoever waits for one comes later, as a joiner."""
        env = self._env
        beginning = [replica for replica in self._replicas if replica.lifecycle.allows(Trigger.RESTORE)]
        takes_s = 0.0
        for replica in beginning:
            takes_s = max(takes_s, self._start_s(replica, has_standby=True))
            replica.interrupt()
            self._roster.leave(env.now, replica)
            replica.lifecycle.apply(Trigger.RESTORE)
            replica.incarnation += 1
            replica.lives = True
        yield env.timeout(takes_s)
        self._restore_request, self._lost = None, env.event()
        self._roster.forget_the_dead()
        self._release([replica for replica in beginning if replica.lives and replica.way_back is None])
        if not self._roster.members:
            self._lose("start_timeout", "no replica survived the start")

    def _release(self, replicas: list[Replica]) -> None:
        for replica in replicas:
            replica.lifecycle.apply(Trigger.READY)
            replica.lifecycle.apply(Trigger.RELEASED)
            replica.running_since = self._env.now
            self._roster.enter(self._env.now, replica)
        self._tell()

    def _stop(self, reason: str) -> None:
        self._end = f"{reason} (after {self._env.now / 3600:.2f} h)"
        for replica in self._replicas:
            replica.interrupt()
            self._roster.leave(self._env.now, replica)
            replica.lives = False

    def _lose(self, cause: str, reason: str) -> None:
        if not self._lost.triggered:
            self._restore_request = (cause, reason)
            self._lost.succeed()

    # -- those that train --------------------------------------------------------------------------------------------

    def _train(self) -> _Steps:
        try:
            while self._steps is None or self._progress.step < self._steps:
                yield from self._interval()
                while not (yield from self._sync()):
                    if self._rhythm.is_lockstep:
                        break
        except simpy.Interrupt:
            return

    def _interval(self) -> _Steps:
        steps = self._rhythm.steps
        self._quota = steps if self._steps is None else min(steps, self._steps - self._progress.step)
        self._step_s = self._inputs.step_s.draw(self._chance)
        self._began = self._env.now
        self._own_s.clear()
        self._struck = self._env.event()
        self._roster.switch(self._env.now, "train")
        yield self._env.timeout(self._quota * self._step_s)
        self._roster.switch(self._env.now, "wait")
        wait_s = self._inputs.wait_s.draw(self._chance)
        if self._rhythm.is_lockstep:
            wait_s *= self._quota / self._config.diloco.sync_every
        wait_s += self._rhythm.wait_s
        if wait_s:
            yield self._env.timeout(wait_s)

    def _sync(self) -> _Attempt:
        """One attempt; returns whether it was committed."""
        env, inputs = self._env, self._inputs
        self._roster.switch(self._env.now, "wait")
        yield from self._assemble()
        if self._rhythm.is_lockstep:
            exchange_s = inputs.exchange_s.draw(self._chance)
        else:
            beside_s = self._config.diloco.overlap_steps * self._step_s
            exchange_s = max(0.0, inputs.sync_s.draw(self._chance) - beside_s)
        self._roster.switch(self._env.now, "sync")
        if exchange_s and not self._struck.triggered:
            yield env.timeout(exchange_s) | self._struck
        if self._struck.triggered:
            return False
        self._commit()
        return True

    def _assemble(self) -> _Steps:
        """Wait for the quorum, and for what its joiners cost."""
        env, lighthouse = self._env, self._config.lighthouse
        asked = env.now
        while not is_complete(self._roster.assembly(env.now, asked), lighthouse):
            changes_at = self._roster.changes_at(env.now, asked, lighthouse.join_timeout_ms / 1000)
            if changes_at is None:
                yield self._news
            else:
                yield self._news | env.timeout(max(changes_at - env.now, lighthouse.quorum_tick_ms / 1000))
        self._roster.forget_the_dead()
        if not self._rhythm.is_lockstep:
            # What members trained is not lost with one that dies; only an exchange that it is in fails.
            self._struck = env.event()
        joining = list(self._roster.joiners)
        if not joining:
            return
        yield env.timeout(self._joining_s(len(joining)))
        for slot in joining:
            if slot in self._roster.joiners:
                self._take_in(self._replicas[slot])

    def _joining_s(self, joiners: int) -> float:
        """What members wait for those that join."""
        if self._rhythm.is_lockstep:
            slowest = max(self._inputs.transfer_s.draw(self._chance) for _ in range(joiners))
            return max(0.0, slowest - self._step_s)
        # Each ends its interval with the inner step that it is in.
        return self._step_s * max(self._chance.random() for _ in range(joiners))

    def _take_in(self, replica: Replica) -> None:
        now = self._env.now
        self._own_s[replica.slot] = 0.0 if self._rhythm.is_lockstep else now - self._roster.joiners[replica.slot]
        replica.lifecycle.apply(Trigger.JOINED)
        replica.running_since = now
        self._roster.enter(now, replica)

    def _commit(self) -> None:
        whole = len(self._roster.members) - len(self._own_s)
        trained_s = whole * self._quota * self._step_s + sum(self._own_s.values())
        before = self._progress
        self._progress = _Progress(
            commits=before.commits + 1,
            step=before.step + self._quota,
            trained_s=before.trained_s + trained_s,
            tokens=before.tokens + self._tokens * trained_s / self._step_s,
        )
        checkpoint = self._config.checkpoint
        if checkpoint.enable and self._progress.step // checkpoint.interval > before.step // checkpoint.interval:
            self._saved = self._progress

    def _tell(self) -> None:
        """Wake whoever waits for somebody to come or to go."""
        news, self._news = self._news, self._env.event()
        news.succeed()

    # -- those that fail ---------------------------------------------------------------------------------------------

    def _suffer(self) -> _Steps:
        released = self._env.now
        for strike in self._strikes:
            yield self._env.timeout(max(0.0, released + strike.t - self._env.now))
            replica = self._replicas[strike.replica]
            if replica.lives and (replica.slot in self._roster.members or not strike.on_purpose):
                self._fail(replica, KINDS[strike.kind])

    def _fail(self, replica: Replica, kind: FailureKind) -> None:
        env, slot, roster = self._env, replica.slot, self._roster
        unnoticed_s = kind.unnoticed_s(self._config.recovery, self._inputs.detect_s.draw(self._chance))
        step = self._step() if slot in roster.members or slot in roster.joiners else 0
        if slot in roster.members and not self._struck.triggered:
            self._struck.succeed()
        self._failures += 1
        self._own_s.pop(slot, None)
        replica.interrupt()
        beats_s = self._config.lighthouse.heartbeat_timeout_ms / 1000 + (unnoticed_s if kind.beats else 0.0)
        if kind.cause != "host_lost" and not self._rhythm.is_lockstep:
            beats_s = min(beats_s, unnoticed_s + self._config.known_death_ms / 1000)
        roster.leave(env.now, replica, beats_until=env.now + beats_s)
        replica.lives = False
        replica.way_back = env.process(self._return(replica, kind, step, unnoticed_s))
        self._tell()
        if not self._has_state():
            self._lose(kind.cause, f"no replica holds the state any more, since replica {slot} failed ({kind.error})")

    def _has_state(self) -> bool:
        """Whether somebody can give it to a joiner."""
        roster = self._roster
        return bool(roster.members) or (bool(roster.joiners) and not self._rhythm.is_lockstep)

    def _step(self) -> int:
        done = int((self._env.now - self._began) / self._step_s)
        return self._progress.step + min(done, self._quota)

    def _return(self, replica: Replica, kind: FailureKind, step: int, unnoticed_s: float) -> _Steps:
        """What the slot of a failed replica does, like ReplicaSlot."""
        try:
            yield self._env.timeout(unnoticed_s)
            if (yield from self._escalate(replica, kind, step)):
                yield from self._join(replica)
        except simpy.Interrupt:
            return

    def _escalate(self, replica: Replica, kind: FailureKind, step: int) -> _Attempt:
        """Carry out what the policy decides; returns whether the replica has trainers again."""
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
            jitter=self._chance.random(),
        )
        replica.failures.append(failure)
        match decision:
            case RequestRestore() | Stop():
                self._lose(decision.cause, decision.reason)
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
                    # Only then is nothing left of it for certain.
                    yield env.timeout(config.recovery.isolation_timeout_s)
                yield env.timeout(decision.delay_s)
                lifecycle.apply(Trigger.REALLOCATE)
                yield env.timeout(self._inputs.allocate_s.draw(self._chance))
                lifecycle.apply(Trigger.ALLOCATED)
        has_standby = kind.keeps_standby and isinstance(decision, RestartInPlace)
        takes_s = self._start_s(replica, has_standby=has_standby)
        replica.incarnation += 1
        replica.lives = True
        replica.running_since = None
        yield env.timeout(takes_s)
        lifecycle.apply(Trigger.READY)
        return True

    def _start_s(self, replica: Replica, *, has_standby: bool) -> float:
        """From the decision to built trainers: in its standby, which is waited for if that is quicker than without."""
        inputs, chance = self._inputs, self._chance
        cold_s = inputs.cold_restart_s.draw(chance)
        if not (self._config.recovery.standby and has_standby) or replica.running_since is None:
            return cold_s
        warms_s = max(0.0, inputs.standby_s.draw(chance) - (self._env.now - replica.running_since))
        return min(cold_s, warms_s + inputs.restart_s.draw(chance))

    def _join(self, replica: Replica) -> _Steps:
        """Take a peer's state, ask to become a member, and train until the others sync."""
        env, roster, lifecycle = self._env, self._roster, replica.lifecycle
        roster.spend(env.now, replica, "wait")
        while not self._has_state():
            yield self._news
        lifecycle.apply(Trigger.HEAL_STARTED)
        if not self._rhythm.is_lockstep:
            roster.spend(env.now, replica, "heal")
            yield env.timeout(self._inputs.transfer_s.draw(self._chance))
            lifecycle.apply(Trigger.HEAL_FINISHED)
            roster.spend(env.now, replica, "wait")
        roster.ask(env.now, replica)
        self._tell()
        if not self._rhythm.is_lockstep:
            # The log of a run counts it as training from the end of its first step on.
            yield env.timeout(self._step_s)
            if replica.slot in roster.joiners:
                roster.spend(env.now, replica, "train")
