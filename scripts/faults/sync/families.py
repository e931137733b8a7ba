"""Draw a world with one fault. The seed decides its point, kind, rank and outer step."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Mapping

from elastic_train.config import FaultSpec
from elastic_train.config.fault_spec import POINTS
from scripts.faults.sync.spec import Outage, WorldSpec, brisk

KINDS = ("kill", "stop", "comms")

GRACE = WorldSpec(replicas=4, steps=300, tokens=(100, 200, 300, 400), step_s=(0.02,) * 4, diloco=brisk(grace_s=0.4))
_STREAMING = dataclasses.replace(
    GRACE, steps=200, diloco=brisk(grace_s=0.4, fragments=2, overlap_steps=2, merge_alpha=0.5)
)

FAMILIES: Mapping[str, WorldSpec] = {
    "plain": WorldSpec(steps=300),
    "fsdp": WorldSpec(ranks=2, steps=120, diloco=brisk(sync_every=4)),
    "fragments": WorldSpec(steps=300, diloco=brisk(fragments=2, overlap_steps=2)),
    "joiner": WorldSpec(steps=300, diloco=brisk(fragments=2)),
    "slow": _STREAMING,
    "hung": dataclasses.replace(GRACE, ranks=2, steps=200),
    "partition": GRACE,
}
"""Worlds by name; in a world of "joiner" another replica comes in when the fault strikes, in mid-cycle.
The last three have a grace window, and beside the fault a replica that is slow, hung or cut off."""

_FIRST_OUTER_STEP, _LAST_OUTER_STEP = 3, 8
_LONGEST_LAG_S = 0.004


def draw(family: str, seed: int) -> WorldSpec:
    """The world of that seed."""
    chance, spec = random.Random(f"{family} {seed}"), FAMILIES[family]
    fault = FaultSpec(
        replica=chance.randrange(spec.replicas),
        rank=chance.randrange(spec.ranks),
        step=chance.randint(_FIRST_OUTER_STEP, _LAST_OUTER_STEP),
        point=chance.choice([point for point in POINTS if point != "evaluate"]),
        kind=chance.choice(KINDS),
    )
    late = {}
    if family == "joiner":
        joiner = chance.choice([slot for slot in range(spec.replicas) if slot != fault.replica])
        late = {joiner: fault.step + chance.randint(-1, 1)}
    # Half of the kills strike within an exchange that follows the point.
    lag_s = chance.choice((0.0, chance.uniform(0.0, _LONGEST_LAG_S)))
    spec = dataclasses.replace(spec, faults=(fault,), lag_s=lag_s, late=late)
    straggler = chance.randrange(spec.replicas)
    match family:
        case "slow":
            return slowed(spec, straggler, chance.choice((2, 5, 12)))
        case "hung":
            return dataclasses.replace(spec, outages=(Outage(hung=frozenset({straggler}), longest_s=5.0),))
        case "partition":
            return dataclasses.replace(spec, outages=partition(straggler, spec.replicas))
    return spec


def slowed(spec: WorldSpec, slot: int, factor: float) -> WorldSpec:
    """Return the world with that slot's inner steps ``factor`` times as long."""
    step_s = tuple(seconds * (factor if other == slot else 1) for other, seconds in enumerate(spec.step_s))
    return dataclasses.replace(spec, step_s=step_s)


def partition(slot: int, replicas: int) -> tuple[Outage, ...]:
    """The others go on without a slot. Then the Lighthouse hears only that slot, which still reaches no peer."""
    alone = frozenset({slot})
    others = frozenset(range(replicas)) - alone
    return Outage(apart=alone, unheard=alone, longest_s=5.0), Outage(apart=alone, unheard=others, longest_s=3.0)
