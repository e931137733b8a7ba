"""What DiLoCo's interval costs, by a run's own syncs and failures, and which interval to suggest.

A longer interval raises the loss, which no log shows. So the suggestion is the shortest one whose syncs cost little.
It does not count the wait for a slower replica, because that wait grows with the interval.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from elastic_train.config.diloco_schema import DilocoConfig
from elastic_train.observe import messages, vocabulary
from elastic_train.observe.terminal import printable
from elastic_train.run_state import lineage
from elastic_train.run_state.state import RunState
from elastic_train.run_state.sync_times import IntervalTime

_ENOUGH_SYNCS = 5
_SMALL_SHARE = 0.02
_INTERVALS = (10, 20, 30, 50, 100, 200, 300, 500)
"""Those that may be suggested."""
_FEWEST_SYNCS = 10
"""A longer interval is suggested only if the whole run has room for so many."""


@dataclass(frozen=True, kw_only=True)
class IntervalCost:
    """The cost of the present interval. Times are medians over its latest syncs."""

    sync_every: int
    step_s: float
    sync_s: float
    """For how long a sync keeps all replicas from training."""
    sync_share: float
    wait_share: float
    """The share of the time in which replicas wait for slower ones."""
    lost_steps_per_failure: float | None
    """The mean over the failures in this log; None if there was none."""
    suggested_sync_every: int


class _Timing(NamedTuple):
    step_s: float
    sync_s: float
    wait_s: float


def interval_cost(run_state: RunState) -> IntervalCost | None:
    """Return the cost; None unless the run uses DiLoCo, and has had enough syncs since its last change of them."""
    times, step = run_state.sync_times, run_state.committed_step
    if len(times.recent) < _ENOUGH_SYNCS or not run_state.read_from:
        return None
    if (config := lineage.config_in(Path(run_state.read_from))) is None:
        return None
    diloco = run_state.changes.applied_to(config).diloco
    sync_every = diloco.sync_every_at(step)
    steps = sync_every // diloco.fragments
    timings = [
        _timing(of_replicas, diloco.overlap_steps)
        for first, of_replicas in times.recent.items()
        if of_replicas[0].steps == steps > diloco.overlap_steps and not diloco.averages_gradients_after(first)
    ]
    if len(timings) < _ENOUGH_SYNCS or not diloco.traits.uses_registry:
        return None
    timing = _Timing(*map(median, zip(*timings, strict=True)))
    if timing.step_s <= 0:
        return None
    lost = [lost.steps for lost in times.lost if not diloco.averages_gradients_after(lost.inner_step)]
    seconds, longest = steps * timing.step_s + timing.sync_s + timing.wait_s, (run_state.steps or 0) // _FEWEST_SYNCS
    return IntervalCost(
        sync_every=sync_every,
        step_s=timing.step_s,
        sync_s=timing.sync_s,
        sync_share=timing.sync_s / seconds,
        wait_share=timing.wait_s / seconds,
        lost_steps_per_failure=fmean(lost) if lost else None,
        suggested_sync_every=_suggest(diloco, sync_every, longest, timing, len(lost) / max(1, times.replica_steps)),
    )


def _timing(of_replicas: Sequence[IntervalTime], overlap_steps: int) -> _Timing:
    """Split an interval's time. The replica that waits least is the slowest, so its wait belongs to the sync."""
    steps, seconds = of_replicas[0].steps, fmean(time.seconds for time in of_replicas)
    reduce_s, waits = fmean(time.reduce_s for time in of_replicas), [time.wait_s for time in of_replicas]
    # The overlapped steps hide a part of the sync, or all of it.
    step_s = min(seconds / steps, (seconds - fmean(waits) - reduce_s) / (steps - overlap_steps))
    sync_s = max(0.0, min(waits) + reduce_s - overlap_steps * step_s)
    return _Timing(step_s, sync_s, max(0.0, seconds - steps * step_s - sync_s))


def _suggest(diloco: DilocoConfig, present: int, longest: int, timing: _Timing, failures_per_step: float) -> int:
    def sync_share(sync_every: int) -> float:
        return timing.sync_s / (sync_every // diloco.fragments * timing.step_s + timing.sync_s)

    def waste(sync_every: int) -> float:
        # On average, a replica fails halfway between two syncs.
        return sync_share(sync_every) + failures_per_step * (sync_every // diloco.fragments) / 2

    lengths = (-(-sync_every // diloco.fragments) for sync_every in _INTERVALS if sync_every <= max(present, longest))
    valid = sorted({present, *(steps * diloco.fragments for steps in lengths if steps > diloco.overlap_steps)})
    cheapest = min(valid, key=waste)
    best = next(every for every in valid if sync_share(every) <= _SMALL_SHARE or every == cheapest)
    # The measurements are too rough to be worth a small change.
    return present if present / 2 < best < present * 2 else best


def lines(run_state: RunState, *, is_live: bool) -> list[str]:
    """Describe the cost and the suggestion; empty if they are not known. Only a live run can take a command."""
    if (cost := interval_cost(run_state)) is None:
        return []
    text = (
        f"at diloco.sync_every = {cost.sync_every}, syncs take {cost.sync_share:.1%} of the time "
        f"({messages.seconds(cost.sync_s)} each), and waits for slower replicas {cost.wait_share:.1%}"
    )
    if cost.lost_steps_per_failure is not None:
        text += f"; a failed replica has lost {cost.lost_steps_per_failure:.1f} steps on average"
    if (suggested := cost.suggested_sync_every) == cost.sync_every:
        return [text, "that interval suits this run"]
    advice = (
        "a longer interval saves time, but may raise the loss"
        if suggested > cost.sync_every
        else "a shorter interval costs little more time, or saves some, and may lower the loss"
    )
    command = f"elastic-train set {shlex.quote(vocabulary.run_folder(run_state))} " if is_live else "next time, try "
    return [text, printable(f"{advice}: {command}--diloco.sync_every {suggested}")]
