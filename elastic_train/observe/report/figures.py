"""The key figures of a run, computed from its history."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from elastic_train.observe.data_use import source_fields
from elastic_train.observe.headline import held_out_fields
from elastic_train.observe.history import RunHistory, active
from elastic_train.run_state.timeline import BUCKETS, EVALUATE, ReplicaCount, TimeSpan, in_buckets


@dataclass(frozen=True, kw_only=True)
class Spread:
    """The median and the worst of a duration; None if nothing was measured."""

    median_s: float | None
    worst_s: float | None


@dataclass(frozen=True, kw_only=True)
class Figures:
    """One run in numbers; None where it has none yet."""

    wall_s: float
    """From the first event to the end."""
    trained_s: float
    """From the first inner step to the last sync. Participants and tokens per minute are measured over this time."""
    loss: float | None
    """The mean loss of the last interval; that of the last logged step if the outer syncs have no loss."""
    held_out_loss: float | None
    """The global model's loss when it was last evaluated in this run folder."""
    held_out: Mapping[str, Any] | None
    """The same from its first evaluation to its last, over all resumes."""
    sources: Sequence[Mapping[str, Any]]
    """Tokens, epochs and held-out loss of each, over all resumes."""
    fences: int
    spikes: int
    splits: int
    faults: int
    """Injected on purpose."""
    failures: int
    """Failures of replicas, whatever the cause."""
    drains: int
    """Those of `failures` in which a replica was asked to leave, and did so in order."""
    efficiency: float | None
    """The share of all replicas' time that went into inner steps, the start included."""
    shares: Mapping[str, float]
    """Each activity's share of all replicas' time since training began."""
    evaluating_share: float | None
    """The part of the share "wait" that went into evaluations."""
    buckets: Mapping[str, float]
    """Where the time of all replicas went, in seconds."""
    starting_s: float
    """The part of the replicas' downtime that was their first start, or that after they were added."""
    unaccounted_s: float
    """By how much the times of a replica fail to add up to wall_s, at worst."""
    participants_mean: float | None
    """The mean number of active replicas since all first took part, or since any if they never did."""
    participants_least: int | None
    syncs_committed: int
    syncs_attempted: int
    committed_share: float | None
    sync_participants_mean: float | None
    """The mean number of participants of an outer step."""
    tokens: int
    """Committed to the global model."""
    tokens_in_model: int
    """The same, with those before the run was resumed."""
    tokens_planned: int | None
    """The tokens of all steps, if no replica fails."""
    tokens_per_s: float | None
    """Committed, from the beginning of training to the last sync."""
    tps: float | None
    """With `tflops` and `mfu`: the mean speed of a device while its replica trained."""
    tflops: float | None
    mfu: float | None
    tokens_a_minute: float | None
    bytes_per_token: float | None
    """Sent by all replicas for the outer syncs, per committed token."""
    recovered: Spread
    """From a failure to the end of the first inner step."""
    phases: Mapping[str, Spread]
    """From a failure to each milestone, the earliest first."""
    survivor_wait_s: float | None
    """The longest that a replica waited at a sync for one that was down or rejoining."""


def figures_of(history: RunHistory, now: float | None = None) -> Figures:
    """Compute the figures of a run; `now` is the current time if the run is live."""
    run_state, commits = history.run_state, history.commits
    totals = history.outer_steps.totals()
    span = training_span(history, now)
    shares = participation(history, now)
    spent = [run_state.buckets(slot, now) for slot in run_state.replicas]
    drawn = [sum(stretch.seconds for stretch in run_state.lane(slot, now)) for slot in run_state.replicas]
    attempted = totals.commits + history.failed_attempts
    tokens = run_state.tokens_committed
    waits = [wait for r in run_state.recoveries for wait in (r.survivor_wait_s, r.outage_wait_s) if wait is not None]
    return Figures(
        wall_s=run_state.wall_s(now),
        trained_s=span.seconds,
        loss=next((c.loss for c in reversed(commits) if c.loss is not None), run_state.last_loss),
        held_out_loss=None if run_state.validation is None else run_state.validation.loss,
        held_out=held_out_fields(run_state),
        sources=source_fields(run_state),
        fences=len(run_state.learning.fences),
        spikes=len(run_state.learning.spikes),
        splits=run_state.learning.split_count,
        faults=len(run_state.faults),
        failures=len(run_state.recoveries),
        drains=run_state.drains,
        efficiency=run_state.efficiency(now),
        shares=in_buckets(run_state.shares(now)),
        evaluating_share=run_state.shares(now).get(EVALUATE),
        buckets={bucket: sum(buckets[bucket] for buckets in spent) for bucket in BUCKETS},
        starting_s=sum(run_state.activities(slot, now)["start"] for slot in run_state.replicas),
        unaccounted_s=max((abs(seconds - run_state.wall_s(now)) for seconds in drawn), default=0.0),
        participants_mean=sum(count * share for count, share in shares.items()) if shares else None,
        participants_least=min(shares, default=None),
        syncs_committed=totals.commits,
        syncs_attempted=attempted,
        committed_share=totals.commits / attempted if attempted else None,
        sync_participants_mean=totals.participants / totals.commits if commits else None,
        tokens=tokens,
        tokens_in_model=run_state.tokens_in_model,
        tokens_planned=run_state.tokens_planned,
        tokens_per_s=run_state.tokens_per_s,
        **run_state.speed,
        tokens_a_minute=60 * tokens / span.seconds if span.seconds > 0 else None,
        bytes_per_token=totals.bytes / tokens if tokens else None,
        recovered=spread(recovery.recovered_s for recovery in run_state.recoveries),
        phases=spreads([recovery.phases() for recovery in run_state.recoveries]),
        survivor_wait_s=max(waits, default=None),
    )


def training_span(history: RunHistory, now: float | None = None) -> TimeSpan:
    """Return the span from the first inner step to the last sync, which excludes startup and shutdown."""
    run_state = history.run_state
    trained = [s for slot in run_state.replicas for s in run_state.lane(slot, now) if s.bucket in ("train", "sync")]
    if not trained:
        return TimeSpan(0.0, 0.0)
    return TimeSpan(min(stretch.start for stretch in trained), max(stretch.end for stretch in trained))


def participation(history: RunHistory, now: float | None = None) -> dict[int, float]:
    """Return the share of the time for each number of active replicas, until the last sync.

    The time starts when all that the run began with were first active, or with the first step if they never were.
    """
    counts, span = active(history, now), training_span(history, now)
    full = next((t for t, count in counts if count >= history.run_state.first_replicas), span.start)
    return shares_of_time(counts, TimeSpan(full, span.end))


def shares_of_time(counts: Sequence[ReplicaCount], span: TimeSpan) -> dict[int, float]:
    """Return the share of the span for each number in `counts`, lowest number first.

    `counts` holds (time, number) for each change. Before the first change the number is 0.
    """
    seconds: dict[int, float] = {}
    starts = [ReplicaCount(span.start, 0), *counts]
    ends = [*(t for t, _ in counts), span.end]
    for (start, count), end in zip(starts, ends, strict=True):
        held = min(end, span.end) - max(start, span.start)
        if held > 0:
            seconds[count] = seconds.get(count, 0.0) + held
    return {count: seconds[count] / span.seconds for count in sorted(seconds)}


def spread(values: Iterable[float | None]) -> Spread:
    """Return the spread of the values that are not None."""
    measured = [value for value in values if value is not None]
    if not measured:
        return Spread(median_s=None, worst_s=None)
    return Spread(median_s=round(statistics.median(measured), 3), worst_s=round(max(measured), 3))


def spreads(recoveries: Sequence[Mapping[str, float]]) -> dict[str, Spread]:
    """Return the spread of each milestone over the recoveries that reached it, earliest first."""
    names = dict.fromkeys(name for phases in recoveries for name in phases)
    by_milestone = {name: spread(phases.get(name) for phases in recoveries) for name in names}
    return dict(sorted(by_milestone.items(), key=lambda item: item[1].median_s or 0.0))
