"""Who trains, who asks to join and who is gone: as the Lighthouse sees it, and as the time of all is counted.

Those that train are counted as one, so what happens to all of them costs no more than what happens to one.

One simulated replica: the real table of states, and what the policy and its next start need to know of its past.

When torchft's Lighthouse lets replicas go on together.

The rules are those of `quorum_compute` in torchft's lighthouse.rs, on numbers instead of members, so that a quorum of
16,384 costs what a quorum of three does.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import simpy

from elastic_train.config import LighthouseConfig
from elastic_train.lifecycle import ReplicaLifecycle
from elastic_train.orchestrator.restart_policy import Failure
from elastic_train.tools.simulation.failure_rates import FailureKind
from elastic_train.tools.simulation.outcome import TimeAccount


@dataclass(eq=False, kw_only=True)
class Replica:
    """A slot, from its first incarnation to its end."""

    slot: int
    lifecycle: ReplicaLifecycle = field(default_factory=ReplicaLifecycle)
    incarnation: int = 0
    failures: list[Failure] = field(default_factory=list)
    lives: bool = True
    """Whether it has processes that may fail."""
    bucket: str = "down"
    """Where its time goes, unless it trains in step with the others."""
    running_since: float | None = None
    way_back: simpy.Process | None = None
    """What becomes of it after its last failure."""

    def interrupt(self) -> None:
        """Let its way back end where it is."""
        if self.way_back is not None and self.way_back.is_alive:
            self.way_back.interrupt()
        self.way_back = None

    def failure(self, kind: FailureKind, step: int, now: float) -> Failure:
        """What the policy is told of its last failure."""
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
class Assembly:
    """What the Lighthouse knows at one moment."""

    asked: int
    """Replicas that have asked for the quorum, and live by their heartbeats."""
    beating: int
    """Replicas that live by their heartbeats; one that has just died still does."""
    missing: int | None
    """Members of the last quorum that are not among those that have asked; None: there was no quorum yet."""
    waited_s: float
    """Since the first of them asked."""


def is_complete(assembly: Assembly, lighthouse: LighthouseConfig) -> bool:
    """Whether those that have asked are the next quorum."""
    if assembly.missing == 0:
        return True
    if assembly.asked < lighthouse.min_replicas or assembly.asked <= assembly.beating // 2:
        return False
    return assembly.asked == assembly.beating or 1000 * assembly.waited_s >= lighthouse.join_timeout_ms


class Members:
    """The replicas of a run at one moment. Times are seconds on the simulation's clock, and never go back."""

    def __init__(self, replicas: int) -> None:
        self.account = TimeAccount(replicas, "down")
        self.participants: list[tuple[float, int]] = []
        """From each of these seconds on, so many members."""
        self.members: set[int] = set()
        """Slots that train in step with each other: those of the last quorum, less the dead."""
        self.joiners: dict[int, float] = {}
        """Slots that have asked to become members, and since when; they train meanwhile."""
        self._phase = "train"
        """The bucket of all members."""
        self._missing: set[int] = set()
        """Members of the last quorum that have died since and are not back."""
        self._silent: dict[int, float] = {}
        """Dead slots, and until when the Lighthouse takes them for living."""

    def switch(self, t: float, phase: str) -> None:
        """All members do something else from now on."""
        self.account.move(t, self._phase, phase, len(self.members))
        self._phase = phase

    def spend(self, t: float, replica: Replica, bucket: str) -> None:
        """One that is no member does something else from now on."""
        self.account.move(t, replica.bucket, bucket)
        replica.bucket = bucket

    def enter(self, t: float, replica: Replica) -> None:
        """It is a member."""
        self.joiners.pop(replica.slot, None)
        self.account.move(t, replica.bucket, self._phase)
        self.members.add(replica.slot)
        self._count(t)

    def ask(self, t: float, replica: Replica) -> None:
        """It asks to be one, and is known to live again."""
        self.joiners[replica.slot] = t
        self._missing.discard(replica.slot)
        self._silent.pop(replica.slot, None)

    def leave(self, t: float, replica: Replica, *, beats_until: float = 0.0) -> None:
        """It does nothing more; its last heartbeat counts until `beats_until`, if it sent any."""
        slot = replica.slot
        if slot in self.members or slot in self.joiners:
            self._silent[slot] = beats_until
        if slot in self.members:
            self.members.remove(slot)
            self._missing.add(slot)
            self.account.move(t, self._phase, "down")
            self._count(t)
        else:
            self.joiners.pop(slot, None)
            self.account.move(t, replica.bucket, "down")
        replica.bucket = "down"

    def forget_the_dead(self) -> None:
        """A quorum is complete: the next one waits for its members alone."""
        self._missing.clear()

    def assembly(self, t: float, asked: float) -> Assembly:
        """What the Lighthouse knows, when the members have asked at that time."""
        self._silent = {slot: until for slot, until in self._silent.items() if until > t}
        have_asked = len(self.members) + len(self.joiners)
        return Assembly(
            asked=have_asked,
            beating=have_asked + len(self._silent),
            missing=len(self._missing),
            waited_s=t - self._first_asked(asked),
        )

    def changes_at(self, t: float, asked: float, join_timeout_s: float) -> float | None:
        """When after `t` the answer may be another one, if nobody comes or goes; None: never."""
        moments = [*self._silent.values(), self._first_asked(asked) + join_timeout_s]
        return min((moment for moment in moments if moment > t), default=None)

    def _first_asked(self, asked: float) -> float:
        return min([asked, *self.joiners.values()])

    def _count(self, t: float) -> None:
        if self.participants and self.participants[-1][0] == t:
            self.participants.pop()
        self.participants.append((t, len(self.members)))
