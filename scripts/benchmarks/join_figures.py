"""Compute a join's cost to joiner and survivors from a run's events and metrics."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import chain, pairwise
from math import inf
from typing import Any, NamedTuple

from elastic_train.events import Record
from elastic_train.observe.report.figures import spread

STEPS_BEFORE = 50
"""Steps that give a survivor's speed before the transfer."""


class Life(NamedTuple):
    """One incarnation of a replica."""

    replica: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class Join:
    """One incarnation that took its state from peers. Durations are seconds, None where there was nothing to see."""

    replica: int
    incarnation: int
    heal_s: float
    donors: int
    """Slots that gave bytes of the state; 0 where it came from the memory of its own host."""
    steps_before_sync: int | None
    """Inner steps whose tokens are in its first commit; None if it had none."""
    intervals_skipped: int
    """Outer steps that others agreed upon after it had its state, and committed before it committed any."""
    wait_beyond_step_s: float | None
    """Longest survivor wait in the joiner's first sync, minus the joiner's median inner step; may be negative. It
    counts from the arrival of the state, because earlier waiting belongs to the outage.
    """
    step_ratios: tuple[float, ...] = ()
    """For each survivor that made a whole step during the transfer: its median step then, to that before."""
    touched_step_ratios: tuple[float, ...] = ()
    """The same for the steps that lie partly or wholly in the transfer."""


@dataclass(frozen=True, kw_only=True)
class Pace:
    """From one logged step to the next of the same interval: no sync lies between them."""

    began: float
    ended: float
    step_s: float
    step_tokens: float


def joins(events: Iterable[Record], metrics: Iterable[Record]) -> list[Join]:
    """Every join of a run, in the order in which the states had come.

    A replica that was kept out of the average and took a peer's state in place is none: it has committed before.

    Args:
        events, metrics: The records of events.jsonl and metrics.jsonl. Their times are compared, so all replicas must
            have run under one clock.
    """
    log = sorted(events, key=lambda event: float(event["t"]))
    lives = _by_life(log)
    paces = {life: _paces(records) for life, records in _by_life(metrics).items()}
    commits = [event for event in log if event["event"] == "sync_committed"]
    heals = {life: heal for life, life_events in lives.items() if (heal := _heal(life_events)) is not None}
    entries = {life: entry for life in heals if (entry := _first(lives[life], "sync_committed")) is not None}

    def join(life: Life, heal: Record) -> Join:
        entry = entries.get(life)
        began = _first(lives[life], "heal_started")
        start = began["t"] if began else heal["t"] - heal["duration_s"]
        ratios = [
            _step_ratios(other_paces, start, heal["t"])
            for other, other_paces in paces.items()
            if other.replica != life.replica
        ]
        return Join(
            replica=life.replica,
            incarnation=life.incarnation,
            heal_s=heal["duration_s"],
            donors=_donor_count(heal),
            steps_before_sync=_steps(entry, chain.from_iterable(paces.values())),
            intervals_skipped=_skipped(heal, entry, commits, until=_end(lives[life])),
            wait_beyond_step_s=_beyond_step(_survivors(entry, commits, entries), paces.get(life, []), heal["t"]),
            step_ratios=tuple(inside for inside, _ in ratios if inside is not None),
            touched_step_ratios=tuple(touched for _, touched in ratios if touched is not None),
        )

    return [join(life, heal) for life, heal in sorted(heals.items(), key=lambda item: float(item[1]["t"]))]


def join_figures(all_joins: Sequence[Join]) -> dict[str, Any]:
    """The figures over all joins; None where no join had any."""
    steps = [join.steps_before_sync for join in all_joins if join.steps_before_sync is not None]
    ratios = [ratio for join in all_joins for ratio in join.step_ratios]
    touched = [ratio for join in all_joins for ratio in join.touched_step_ratios]
    return {
        "joiner_steps_before_sync": {
            "median": statistics.median(steps) if steps else None,
            "least": min(steps, default=None),
        },
        "intervals_skipped": sum(join.intervals_skipped for join in all_joins),
        "survivor_join_wait_beyond_step_s": asdict(spread(join.wait_beyond_step_s for join in all_joins)),
        "survivor_step_ratio": round(statistics.median(ratios), 3) if ratios else None,
        "survivor_step_ratios": len(ratios),
        "survivor_touched_step_ratio": round(statistics.median(touched), 3) if touched else None,
        "donors": [join.donors for join in all_joins],
        "heal_s": asdict(spread(join.heal_s for join in all_joins)),
    }


def _heal(life_events: Sequence[Record]) -> Record | None:
    """Return the heal event with which an incarnation began, if any."""
    heal, commit = _first(life_events, "heal_finished"), _first(life_events, "sync_committed")
    return heal if heal and (commit is None or heal["t"] < commit["t"]) else None


def _donor_count(heal: Record) -> int:
    donor_bytes: Mapping[str, int] | None = heal.get("donor_bytes")
    return len(set(heal["donors"])) if donor_bytes is None else sum(size > 0 for size in donor_bytes.values())


def _steps(entry: Record | None, paces: Iterable[Pace]) -> int | None:
    """Derive the step count from the tokens, because a commit advances the nominal step. All replicas train the same
    tokens per step.
    """
    step_tokens = [pace.step_tokens for pace in paces]
    return round(float(entry["tokens"]) / statistics.median(step_tokens)) if entry and step_tokens else None


def _skipped(heal: Record, entry: Record | None, commits: Sequence[Record], *, until: float) -> int:
    """A sync whose quorum had come before the state cannot have the joiner in it, so it is not counted."""
    agreed: dict[int, float] = {}
    for commit in commits:
        outer_step, t = commit["outer_step"], commit["t"] - commit["reduce_s"]
        agreed[outer_step] = min(t, agreed.get(outer_step, inf))
    last = inf if entry is None else entry["outer_step"]
    return sum(heal["t"] < t < until and outer_step < last for outer_step, t in agreed.items())


def _survivors(entry: Record | None, commits: Iterable[Record], entries: Mapping[Life, Record]) -> list[Record]:
    """Return the survivors' commits of the joiner's first sync."""
    if entry is None:
        return []
    same_sync = [commit for commit in commits if commit["outer_step"] == entry["outer_step"]]
    return [commit for commit in same_sync if commit != entries.get(_life(commit))]


def _beyond_step(survivors: Sequence[Record], joiner_paces: Sequence[Pace], healed: float) -> float | None:
    if not survivors or not joiner_paces:
        return None
    step_s = statistics.median(pace.step_s for pace in joiner_paces)
    return round(max(_wait_since(healed, commit) for commit in survivors) - step_s, 4)


def _wait_since(t: float, commit: Record) -> float:
    """Return the part of the quorum wait after ``t``."""
    quorum = float(commit["t"]) - float(commit["reduce_s"])
    return max(0.0, min(float(commit["wait_s"]), quorum - t))


def _step_ratios(paces: Sequence[Pace], began: float, ended: float) -> tuple[float | None, float | None]:
    """How much slower a survivor was from ``began`` to ``ended``: by the steps that lie in that time, and by all that
    it has a part of. None where there is no such step, or none before."""
    before = [pace.step_s for pace in paces if pace.ended <= began][-STEPS_BEFORE:]
    inside = [pace.step_s for pace in paces if pace.began >= began and pace.ended <= ended]
    touched = [pace.step_s for pace in paces if pace.ended > began and pace.began < ended]

    def ratio(steps: Sequence[float]) -> float | None:
        return round(statistics.median(steps) / statistics.median(before), 3) if steps and before else None

    return ratio(inside), ratio(touched)


def _paces(records: Sequence[Record]) -> list[Pace]:
    """Return an incarnation's step times, from consecutive records within an interval."""
    return [
        Pace(
            began=earlier["t"],
            ended=later["t"],
            step_s=(later["t"] - earlier["t"]) / steps,
            step_tokens=(later["tokens"] - earlier["tokens"]) / steps,
        )
        for earlier, later in pairwise(records)
        if (steps := later["step"] - earlier["step"]) > 0 and earlier["outer_step"] == later["outer_step"]
    ]


def _end(life_events: Sequence[Record]) -> float:
    failure = _first(life_events, "failure_detected")
    return inf if failure is None else float(failure["t"])


def _first(life_events: Sequence[Record], name: str) -> Record | None:
    return next((event for event in life_events if event["event"] == name), None)


def _by_life(records: Iterable[Record]) -> dict[Life, list[Record]]:
    lives: dict[Life, list[Record]] = {}
    for record in records:
        if "replica" in record:
            lives.setdefault(_life(record), []).append(record)
    return lives


def _life(record: Record) -> Life:
    return Life(record["replica"], record.get("incarnation", 0))
