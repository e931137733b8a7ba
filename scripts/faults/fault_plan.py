"""Draw a run's faults, with their replicas and steps, from a seed."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from elastic_train.config import FaultSpec
from scripts.faults.outages import CONTROLLER, OUTAGES, STALL

EARLIEST_STEP = 25
"""The first fault comes when training is under way, not while the processes still warm up."""


@dataclass(frozen=True, kw_only=True)
class Outage:
    """A fault of the whole run. It comes once the log shows its inner step."""

    kind: str
    step: int

    def __str__(self) -> str:
        return f"@{self.step}:{self.kind}"


@dataclass(frozen=True, kw_only=True)
class FaultPlan:
    """The faults of one run, in the order of their steps."""

    faults: tuple[FaultSpec, ...]
    steps: int
    """Inner steps of the run: the last replica that is struck has time to come back."""
    outages: tuple[Outage, ...] = ()

    @property
    def listed(self) -> tuple[str, ...]:
        """Faults and outages as text, in the order of their steps."""
        faults: list[FaultSpec | Outage] = [*self.faults, *self.outages]
        return tuple(map(str, sorted(faults, key=lambda fault: fault.step)))

    def of_life(self, number: int) -> FaultPlan:
        """Return the faults after ``number`` kills of the controller and before the next one.

        A resumed run does not know which faults have fired, so it must get only its own.
        """
        kills = [outage.step for outage in self.outages if outage.kind == CONTROLLER]
        faults = (fault for fault in self.faults if sum(step <= fault.step for step in kills) == number)
        return FaultPlan(faults=tuple(faults), steps=self.steps)


def draw_plan(
    chance: random.Random,
    kinds: Sequence[str],
    *,
    replicas: int,
    ranks: int,
    gap_steps: int,
    first_step: int = EARLIEST_STEP,
    stall_steps: int = 0,
) -> FaultPlan:
    """One fault of each of ``kinds``, in an order and at steps and ranks that ``chance`` decides.

    The replica struck last may still be away when the next fault comes, so another one is struck; of those the one
    that was struck least often, so that no replica uses up its restarts while others keep theirs.

    Args:
        ranks: processes of each replica.
        gap_steps: least steps from one fault to the next, enough for a replica to come back; chance adds up to a third.
        first_step: least steps before the first one.
        stall_steps: most steps during a stall. Faults of replicas go on in it, but an outage needs the log.

    Raises:
        ValueError: a run of fewer than two replicas has no donor.
    """
    if replicas < 2:
        raise ValueError("a replica that is struck needs a peer to get its state from: take 2 replicas or more")
    spread = gap_steps // 3
    order = list(kinds)
    chance.shuffle(order)
    faults: list[FaultSpec] = []
    outages: list[Outage] = []
    stalled_until = 0
    struck = [0] * replicas
    last: int | None = None
    step = first_step + chance.randint(0, spread)
    for kind in order:
        if kind in OUTAGES:
            step = max(step, stalled_until)
            outages.append(Outage(kind=kind, step=step))
            if kind == STALL:
                stalled_until = step + stall_steps + spread
        else:
            allowed = [replica for replica in range(replicas) if replica != last]
            fewest = min(struck[replica] for replica in allowed)
            last = chance.choice([replica for replica in allowed if struck[replica] == fewest])
            struck[last] += 1
            faults.append(FaultSpec(replica=last, rank=chance.randrange(ranks), step=step, kind=kind))
        step += gap_steps + chance.randint(0, spread)
    # A replica cannot rejoin after the others finish, so the last fault gets extra time.
    return FaultPlan(faults=tuple(faults), steps=step + spread, outages=tuple(outages))
