"""Draw a world with one fault. The seed decides its point, kind, rank and outer step."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import replace

from elastic_train.config import FaultSpec
from elastic_train.config.fault_spec import POINTS
from scripts.faults.sync.spec import Outage, WorldSpec, fast_config

KINDS = ("kill", "stop", "comms")
_FIRST_OUTER_STEP, _LAST_OUTER_STEP = 3, 8

GRACE = WorldSpec(
    replicas=4, steps=300, tokens=(100, 200, 300, 400), step_s=(0.02,) * 4, diloco=fast_config(grace_s=0.4)
)
_STREAMING = replace(GRACE, steps=200, diloco=fast_config(grace_s=0.4, fragments=2, overlap_steps=2, merge_alpha=0.5))

FAMILIES: Mapping[str, WorldSpec] = {
    "plain": WorldSpec(steps=300),
    "fsdp": WorldSpec(ranks=2, steps=120, diloco=fast_config(sync_every=4)),
    "fragments": WorldSpec(steps=300, diloco=fast_config(fragments=2, overlap_steps=2)),
    "joiner": WorldSpec(steps=300, diloco=fast_config(fragments=2)),
    "prepared": replace(GRACE, ranks=2, steps=160, diloco=fast_config()),
    "prepared_grace": _STREAMING,
    "slow": _STREAMING,
    "hung": replace(GRACE, ranks=2, steps=200),
    "partition": GRACE,
    "start": replace(GRACE, steps=150, outages_at=0),
    "lighthouse": replace(GRACE, steps=200),
    "deserted": replace(GRACE, steps=200),
    "shrinking": replace(GRACE, replicas=5, tokens=(100, 200, 300, 400, 500), step_s=(0.02,) * 5),
    "preempted": _STREAMING,
    "stopped": replace(GRACE, outages_at=_LAST_OUTER_STEP + 2),
}
"""Worlds by name; in a world of "joiner" another replica comes in when the fault strikes, in mid-cycle.
So it does in the two "prepared" ones, where a group's set-up takes from a fraction of an interval to several.
From "slow" on they have a grace window, and beside the fault a replica that is slow, hung or cut off. It is so in the
first sync (as after a resume), or meanwhile the Lighthouse restarts, all others die, others retire one by one, some
are drained, or all are."""

_LONGEST_LAG_S = 0.004
_SETUPS_S = (0.02, 0.1, 0.2, 0.5)


def draw(family: str, seed: int) -> WorldSpec:
    """The world of that seed."""
    rng, spec = random.Random(f"{family} {seed}"), FAMILIES[family]
    fault = FaultSpec(
        replica=rng.randrange(spec.replicas),
        rank=rng.randrange(spec.ranks),
        step=rng.randint(_FIRST_OUTER_STEP, _LAST_OUTER_STEP),
        point=rng.choice([point for point in POINTS if point != "evaluate"]),
        kind=rng.choice(KINDS),
    )
    late = {}
    if family in ("joiner", "prepared", "prepared_grace"):
        joiner = rng.choice([slot for slot in range(spec.replicas) if slot != fault.replica])
        late = {joiner: fault.step + rng.randint(-1, 1)}
    # Half of the kills strike within an exchange that follows the point.
    lag_s = rng.choice((0.0, rng.uniform(0.0, _LONGEST_LAG_S)))
    spec = replace(spec, faults=(fault,), lag_s=lag_s, late=late)
    straggler = rng.randrange(spec.replicas)
    if family in ("deserted", "shrinking", "preempted") and straggler == fault.replica:
        # It may become the last holder of the state.
        straggler = (straggler + 1) % spec.replicas
    others = [slot for slot in range(spec.replicas) if slot != straggler]
    rng.shuffle(others)
    hang = Outage(hung=frozenset({straggler}), longest_s=5.0)
    match family:
        case "prepared":
            return replace(spec, setup_s=rng.choice(_SETUPS_S))
        case "prepared_grace":
            return replace(spec, setup_s=rng.choice(_SETUPS_S), outages=() if straggler in late else (hang,))
        case "slow":
            return slowed(spec, straggler, rng.choice((2, 5, 12)))
        case "hung":
            return replace(spec, outages=(hang,))
        case "partition":
            return replace(spec, outages=partition(straggler, spec.replicas))
        case "start":
            return replace(spec, outages=rng.choice(((hang,), partition(straggler, spec.replicas))))
        case "lighthouse":
            outage = rng.choice((hang, partition(straggler, spec.replicas)[0]))
            return replace(spec, outages=(outage, replace(outage, restarts_lighthouse=True)))
        case "deserted":
            return replace(spec, outages=(hang, Outage(killed=frozenset(others))))
        case "shrinking":
            # The fault's replica stays, so that the fault strikes.
            gone = [slot for slot in others if slot != fault.replica]
            outages = [replace(hang, retired=frozenset({slot}), outer_steps=2) for slot in gone]
            return replace(spec, outages_at=_LAST_OUTER_STEP + 2, outages=tuple(outages))
        case "preempted" | "stopped":
            slots = range(spec.replicas)
            draining = slots if family == "stopped" else rng.sample([s for s in slots if s != fault.replica], 2)
            if rng.random() < 0.5:
                spec, hang = slowed(spec, straggler, rng.choice((5, 12, 40))), Outage(outer_steps=2)
            drain = replace(hang, draining=frozenset(draining), longest_s=2.0)
            return replace(spec, outages=(hang, drain))
    return spec


def slowed(spec: WorldSpec, slot: int, factor: float) -> WorldSpec:
    """Return the world with that slot's inner steps ``factor`` times as long."""
    step_s = tuple(seconds * (factor if other == slot else 1) for other, seconds in enumerate(spec.step_s))
    return replace(spec, step_s=step_s)


def partition(slot: int, replicas: int) -> tuple[Outage, ...]:
    """The others go on without a slot. Then the Lighthouse hears only that slot, which still reaches no peer."""
    alone = frozenset({slot})
    others = frozenset(range(replicas)) - alone
    return Outage(apart=alone, unheard=alone, longest_s=5.0), Outage(apart=alone, unheard=others, longest_s=3.0)
