"""Makes a failing schedule as small as it can be and still break the same promise."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from scripts.explore.schedule import Fault, Schedule, Settings
from scripts.explore.world import Outcome, Simulator

_SEEDS = 3
"""A smaller schedule has another order of threads, so it gets a few."""
_PLAIN_SETTINGS = (
    "shared_memory", "prepare_groups", "standby", "compression", "interval", "checkpoint_interval", "snapshots",
    "restarts", "grace_s", "overlap_steps", "constant_batch", "outer_momentum", "script_meddles",
)  # fmt: skip


def shrink(simulator: Simulator, failed: Outcome) -> Outcome:
    """Return the outcome of a smallest schedule. It is the same for the same failure."""
    promise, tried = failed.broken_promise, set[tuple[Settings, tuple[Fault, ...]]]()
    while True:
        for smaller in _smaller(failed.schedule):
            if (smaller.settings, smaller.faults) in tried:
                continue
            tried.add((smaller.settings, smaller.faults))
            outcomes = (simulator.play(replace(smaller, seed=smaller.seed + more)) for more in range(_SEEDS))
            found = next((outcome for outcome in outcomes if outcome.broken_promise == promise), None)
            if found is not None:
                failed = found
                break
        else:
            return failed


def _smaller(schedule: Schedule) -> Iterator[Schedule]:
    faults, settings, plain = schedule.faults, schedule.settings, Settings()
    for index in reversed(range(len(faults))):
        rest = list(faults[index + 1 :])
        if rest and rest[0].outer_step is None:
            rest[0] = replace(rest[0], outer_step=faults[index].outer_step)
        yield replace(schedule, faults=(*faults[:index], *rest))
    for name in _PLAIN_SETTINGS:
        if getattr(settings, name) != getattr(plain, name):
            yield replace(schedule, settings=replace(settings, **{name: getattr(plain, name)}))
    if settings.ranks > 1:
        on_rank_0 = tuple(replace(fault, rank=0) for fault in faults)
        yield replace(schedule, settings=replace(settings, ranks=1, hosts=min(settings.hosts, 1)), faults=on_rank_0)
    if settings.replicas > 1 + max((max(fault.slot, fault.watched) for fault in faults), default=0):
        yield replace(schedule, settings=replace(settings, replicas=settings.replicas - 1))
