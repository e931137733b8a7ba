"""One simulated replica: the real table of states, and what the policy and its next start need to know of its past."""

from __future__ import annotations

from dataclasses import dataclass, field

import simpy

from elastic_train.lifecycle import ReplicaLifecycle
from elastic_train.orchestrator.policy import Failure
from elastic_train.simulation.failures import FailureKind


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
