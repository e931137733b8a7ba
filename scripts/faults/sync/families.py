"""Draw a world with one fault. The seed decides its point, kind, rank and outer step."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import replace

from elastic_train.config import FaultSpec
from elastic_train.config.fault_spec import POINTS
from scripts.faults.sync.spec import DAMAGE, Outage, WorldSpec, fast_config

KINDS = ("kill", "stop", "comms")
_FIRST_OUTER_STEP, _LAST_OUTER_STEP = 3, 8

GRACE = WorldSpec(
    replicas=4, steps=300, tokens=(100, 200, 300, 400), step_s=(0.02,) * 4, diloco=fast_config(grace_s=0.4)
)
_STREAMING = replace(GRACE, steps=200, diloco=fast_config(grace_s=0.4, fragments=2, overlap_steps=2, merge_alpha=0.5))


def gradient_world(replicas: int = 3, *, passes: int = 1, **settings: object) -> WorldSpec:
    """Return a world that averages gradients; ``settings`` are keys of ``[diloco]``."""
    return WorldSpec(
        replicas=replicas,
        passes=passes,
        steps=30,
        width=32,
        tokens=tuple(100 * (slot + 1) for slot in range(replicas)),
        step_s=(0.02,) * replicas,
        diloco=fast_config(averaging="gradients", **settings),
        bound_s=120.0,
    )


def sharded(spec: WorldSpec) -> WorldSpec:
    """Return a ``gradient_world`` with two ranks a replica. Their passes are slow, above all the first."""
    return replace(spec, ranks=2, steps=min(spec.steps, 16), diloco=replace(spec.diloco, timeout_s=5.0), stall_s=8.0)


def dying_twice(replicas: int, step: int, slot: int) -> WorldSpec:
    """Return a ``gradient_world`` in which a replica's data may have killed it, and its successor dies as a joiner."""
    death = FaultSpec(replica=slot, rank=0, step=step, kind="kill")
    # A joiner passes no step, and knows its outer step only from its first piece on.
    faults = (death, replace(death, step=step + 1, point="vote"))
    return replace(gradient_world(replicas, passes=2), steps=150, blames_data=True, transfer_s=0.05, faults=faults)


GRADIENT_FAMILIES: Mapping[str, WorldSpec] = {
    "gradients_plain": gradient_world(),
    "gradients_fsdp": sharded(gradient_world()),
    "gradients_accumulation": gradient_world(4, passes=3),
    "gradients_joiner": gradient_world(),
    "gradients_healing": gradient_world(passes=2),
    "gradients_slow_transfer": replace(gradient_world(), steps=45),
    "gradients_shrinking": gradient_world(4, passes=2, constant_batch=False),
    "gradients_suspect": dying_twice(3, _FIRST_OUTER_STEP, slot=0),
    "gradients_bf16": gradient_world(compression="bf16"),
    "gradients_fences": gradient_world(),
    "gradients_lighthouse": gradient_world(),
    "gradients_preempted": gradient_world(4),
    "gradients_stopped": gradient_world(),
    "gradients_hung": gradient_world(),
    "gradients_partition": gradient_world(4),
    "gradients_end": replace(gradient_world(), steps=12),
    "gradients_change": replace(gradient_world(gradient_steps=12), steps=52),
}
"""Worlds that average gradients. In "accumulation" two replicas die, in "healing" a donor or its joiner is struck in
mid-heal, and in "fences" a state is damaged. "shrinking" has no constant batch, and a replica retires. In
"suspect" a replica's data may have killed it, and its successor dies while it heals. Faults and joiners of "end"
come in the last steps, and those of "change" where the run changes to DiLoCo."""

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
    **GRADIENT_FAMILIES,
}
"""Worlds by name; in a world of "joiner" another replica comes in when the fault strikes, in mid-cycle.
So it does in the two "prepared" ones, where a group's set-up takes from a fraction of an interval to several.
From "slow" on they have a grace window, and beside the fault a replica that is slow, hung or cut off. It is so in the
first sync (as after a resume), or meanwhile the Lighthouse restarts, all others die, others retire one by one, some
are drained, or all are."""

_LONGEST_LAG_S = 0.004
_FSDP_SHARE = 0.25
_SETUPS_S = (0.02, 0.1, 0.2, 0.5)


def draw(family: str, seed: int) -> WorldSpec:
    """The world of that seed."""
    rng, spec = random.Random(f"{family} {seed}"), FAMILIES[family]
    if family in GRADIENT_FAMILIES:
        return _draw_for_gradients(family.removeprefix("gradients_"), spec, rng)
    fault = _draw_fault(spec, rng)
    late = {}
    if family in ("joiner", "prepared", "prepared_grace"):
        joiner = rng.choice([slot for slot in range(spec.replicas) if slot != fault.replica])
        late = {joiner: fault.step + rng.randint(-1, 1)}
    spec = replace(spec, faults=(fault,), lag_s=_draw_lag(rng), late=late)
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


def _draw_fault(spec: WorldSpec, rng: random.Random) -> FaultSpec:
    return FaultSpec(
        replica=rng.randrange(spec.replicas),
        rank=rng.randrange(spec.ranks),
        step=rng.randint(_FIRST_OUTER_STEP, _LAST_OUTER_STEP),
        point=rng.choice([point for point in POINTS if point != "evaluate"]),
        kind=rng.choice(KINDS),
    )


def _draw_lag(rng: random.Random) -> float:
    """Half of the kills strike within an exchange that follows the point."""
    return rng.choice((0.0, rng.uniform(0.0, _LONGEST_LAG_S)))


def _draw_for_gradients(family: str, spec: WorldSpec, rng: random.Random) -> WorldSpec:
    if family in ("healing", "fences", "end", "change") and rng.random() < _FSDP_SHARE:
        spec = sharded(spec)
    if family == "accumulation":
        spec = gradient_world(rng.choice((4, 5)), passes=spec.passes, overlap_backward=rng.random() < 0.5)
    fault = _draw_fault(spec, rng)
    # The slots after a joiner's are its donors.
    joiner, other = (fault.replica - 1) % spec.replicas, (fault.replica + 1) % spec.replicas
    beside = fault.step + rng.randint(-1, 1)
    spec, more = replace(spec, lag_s=_draw_lag(rng)), []
    match family:
        case "accumulation":
            point = rng.choice(("step", "quorum", "reduce", "vote", "commit"))
            fault = replace(fault, kind="kill")
            more = [replace(fault, replica=other, step=fault.step + rng.randint(0, 1), point=point)]
        case "joiner":
            spec = replace(spec, late={joiner: beside})
        case "healing" if rng.random() < 0.5:
            # A joiner knows its step only from its first piece on, so that its fault strikes no sooner.
            fault = replace(fault, point=rng.choice(("reduce", "vote", "quorum")))
            spec = replace(spec, late={fault.replica: fault.step - 2}, transfer_s=0.05)
        case "healing" | "slow_transfer":
            transfer_s = 0.05 if family == "healing" else rng.choice((0.1, 0.2, 0.5))
            spec = replace(spec, late={joiner: fault.step - 2}, transfer_s=transfer_s)
        case "shrinking":
            retirement = Outage(retired=frozenset({other}))
            spec = replace(spec, outages_at=beside + rng.choice((0, 3, 10)), outages=(retirement,), transfer_s=0.05)
        case "suspect":
            spec = dying_twice(rng.choice((2, 3)), fault.step, slot=fault.replica % 2)
            fault, *more = spec.faults
        case "fences":
            fault = replace(fault, point="step", kind=rng.choice(DAMAGE))
        case "lighthouse":
            spec = replace(spec, lighthouse_ends_at=beside + rng.choice((0, 5)))
        case "preempted":
            # A world has no storage. So one that is neither struck nor a joiner must stay.
            draining = frozenset({other} if fault.point == "snapshot" else {other, (other + 1) % spec.replicas})
            spec = replace(spec, outages_at=beside, outages=(Outage(draining=draining),))
        case "stopped":
            fault = replace(fault, point=rng.choice(("step", "reduce", "vote", "commit")))
            drain = Outage(draining=frozenset(range(spec.replicas)))
            spec = replace(spec, outages_at=fault.step + rng.choice((1, 2, 10)), outages=(drain,))
        case "hung":
            spec = replace(spec, outages_at=beside, outages=(Outage(hung=frozenset({other}), longest_s=3.0),))
        case "partition":
            # Without a grace window, a replica that alone reaches the Lighthouse would go on by itself.
            spec = replace(spec, outages_at=beside, outages=partition(other, spec.replicas)[:1])
        case "end" | "change":
            last = spec.schedule.diloco_from
            fault = replace(fault, step=last - rng.randint(family == "end", 2))
            if rng.random() < 0.5:
                spec = replace(spec, late={joiner: last - rng.randint(0, 5)})
    return _passing_points(replace(spec, faults=(fault, *more)))


def _passing_points(spec: WorldSpec) -> WorldSpec:
    """Return the world with a pause or a joiner where a fault needs one. Calm steps have no quorum and no snapshot."""
    for fault in spec.faults:
        if fault.point == "quorum":
            spec = replace(spec, pause_every=max(fault.step, spec.pause_every))
        if fault.point == "snapshot":
            joiner = (fault.replica - 1) % spec.replicas
            spec = replace(spec, late={joiner: max(spec.late.get(joiner, fault.step), fault.step - 2)})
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
