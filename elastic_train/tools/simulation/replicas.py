"""Simulated replicas, their membership, and the Lighthouse's quorum rules.

The rules are those of `quorum_compute` in torchft's lighthouse.rs, and of ``lighthouse/grace_window.py``. Quorum and
time accounting work on counts, so 16,384 replicas cost as much as three.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import simpy

from elastic_train.config import LighthouseConfig
from elastic_train.lifecycle import ReplicaLifecycle
from elastic_train.orchestrator.restart_policy import Failure
from elastic_train.run_state.timeline import ReplicaCount
from elastic_train.tools.simulation.failure_rates import FailureKind
from elastic_train.tools.simulation.outcome import TimeAccount


class FetchEnd(NamedTuple):
    """A joiner has its state once the run has reached both."""

    t: float
    commits: int


@dataclass(eq=False, kw_only=True)
class Replica:
    """A slot across its incarnations: the real state machine, and the history for the restart policy."""

    slot: int
    lifecycle: ReplicaLifecycle = field(default_factory=ReplicaLifecycle)
    incarnation: int = 0
    failures: list[Failure] = field(default_factory=list)
    is_alive: bool = True
    """Whether it has processes that may fail."""
    bucket: str = "down"
    """Where its time goes, unless it trains in step with the others."""
    running_since: float | None = None
    fetch_end: FetchEnd | None = None
    """Of a joiner that takes part in steps with averaged gradients."""
    recovery_process: simpy.Process | None = None
    """The recovery from its last failure."""

    def interrupt(self) -> None:
        """Cancel the recovery."""
        if self.recovery_process is not None and self.recovery_process.is_alive:
            self.recovery_process.interrupt()
        self.recovery_process = None

    def failure(self, kind: FailureKind, step: int, now: float) -> Failure:
        """Describe the last failure for the restart policy."""
        return Failure(
            slot=self.slot,
            incarnation=self.incarnation,
            cause=kind.cause,
            step=step,
            error=kind.error,
            t=now,
            healthy_s=0.0 if self.running_since is None else now - self.running_since,
        )


@dataclass(frozen=True, kw_only=True)
class QuorumView:
    """The Lighthouse's view at one moment."""

    asked: int
    """Replicas with a valid heartbeat that have requested the quorum."""
    beating: int
    """Replicas with a valid heartbeat, including those that just died."""
    missing: int | None
    """Members of the last quorum that have sent no request; None before the first quorum."""
    waited_s: float
    """Since the first request."""


def is_complete(quorum_view: QuorumView, lighthouse: LighthouseConfig) -> bool:
    """Return whether the requesting replicas form a quorum."""
    if quorum_view.missing == 0:
        return True
    if quorum_view.asked < lighthouse.min_replicas or quorum_view.asked <= quorum_view.beating // 2:
        return False
    return quorum_view.asked == quorum_view.beating or 1000 * quorum_view.waited_s >= lighthouse.join_timeout_ms


def is_complete_by_registry(quorum_view: QuorumView, min_replicas: int, grace_s: float) -> bool:
    """As ``is_complete``, if the registry sends the heartbeats. ``grace_s`` is infinite without a window."""
    if quorum_view.missing == 0:
        return True
    has_expired = quorum_view.waited_s >= grace_s and 2 * quorum_view.asked >= quorum_view.beating
    return quorum_view.asked >= min_replicas and (quorum_view.asked == quorum_view.beating or has_expired)


class Members:
    """The replicas of a run at one moment. Times are seconds on the simulation's clock, and never go back."""

    def __init__(self, replicas: int) -> None:
        self.account = TimeAccount(replicas, "down")
        self.participants: list[ReplicaCount] = []
        """Time and member count at each change."""
        self.members: set[int] = set()
        """Slots that train in step with each other: those of the last quorum, less the dead."""
        self.joiners: dict[int, float] = {}
        """Time of each joiner's quorum request, by slot. Joiners train meanwhile."""
        self._phase = "train"
        """The bucket of all members."""
        self._missing: set[int] = set()
        """Members of the last quorum that have died since and are not back."""
        self._silent: dict[int, float] = {}
        """Heartbeat expiry of each dead slot."""

    def switch(self, t: float, phase: str) -> None:
        """Move all members to another bucket."""
        self.account.move(t, self._phase, phase, len(self.members))
        self._phase = phase

    def spend(self, t: float, replica: Replica, bucket: str) -> None:
        """Move a non-member to another bucket."""
        self.account.move(t, replica.bucket, bucket)
        replica.bucket = bucket

    def enter(self, t: float, replica: Replica) -> None:
        """Make the replica a member."""
        self.joiners.pop(replica.slot, None)
        replica.fetch_end = None
        self.account.move(t, replica.bucket, self._phase)
        self.members.add(replica.slot)
        self._count(t)

    def request_quorum(self, t: float, replica: Replica) -> None:
        """Record a joiner's quorum request and mark it alive."""
        self.joiners[replica.slot] = t
        self._missing.discard(replica.slot)
        self._silent.pop(replica.slot, None)

    def leave(self, t: float, replica: Replica, *, beats_until: float = 0.0) -> None:
        """Mark the replica down. Its last heartbeat, if any, is valid until `beats_until`."""
        slot = replica.slot
        if slot in self.members or slot in self.joiners:
            self._silent[slot] = beats_until
        if self.is_in_quorum(replica):
            self._missing.add(slot)
        replica.fetch_end = None
        if slot in self.members:
            self.members.remove(slot)
            self.account.move(t, self._phase, "down")
            self._count(t)
        else:
            self.joiners.pop(slot, None)
            self.account.move(t, replica.bucket, "down")
        replica.bucket = "down"

    def is_in_quorum(self, replica: Replica) -> bool:
        """Return whether the replica's death fails an exchange: it trains, or sends zeros while it fetches a state."""
        return replica.slot in self.members or replica.fetch_end is not None

    def clear_missing(self) -> None:
        """Stop waiting for dead members once a quorum has formed."""
        self._missing.clear()

    def clear_silent(self) -> None:
        """Stop counting the dead that a quorum has left out: the registry awaits none that lacks the last commit."""
        self._silent.clear()

    def quorum_view(self, t: float, asked: float) -> QuorumView:
        """Return the Lighthouse's view at `t`, if the wait began at `asked`."""
        self._silent = {slot: until for slot, until in self._silent.items() if until > t}
        have_asked = len(self.members) + len(self.joiners)
        return QuorumView(
            asked=have_asked,
            beating=have_asked + len(self._silent),
            missing=len(self._missing),
            waited_s=t - asked,
        )

    def changes_at(self, t: float, waits_until: float) -> float | None:
        """Return the next heartbeat expiry after `t`, or `waits_until` if that is earlier; None if neither comes."""
        moments = [*self._silent.values(), waits_until]
        return min((moment for moment in moments if t < moment < math.inf), default=None)

    def _count(self, t: float) -> None:
        if self.participants and self.participants[-1].t == t:
            self.participants.pop()
        self.participants.append(ReplicaCount(t, len(self.members)))
