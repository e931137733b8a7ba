"""What the latest syncs took, and the steps that failures lost: the measurements behind the cost of the interval."""

from __future__ import annotations

from typing import NamedTuple

from elastic_train.run_state.records import SyncRecord

_SYNCS_KEPT = 32


class IntervalTime(NamedTuple):
    """One replica's time from a commit to the next."""

    steps: int
    seconds: float
    wait_s: float
    reduce_s: float


class LostSteps(NamedTuple):
    """The steps that a replica had trained after the commit at `inner_step` when it failed."""

    inner_step: int
    steps: int


class SyncTimes:
    """`RunState` feeds it."""

    def __init__(self) -> None:
        self.recent: dict[int, list[IntervalTime]] = {}
        """By the inner step at which the interval began, those of all its replicas."""
        self.replica_steps = 0
        """Of all intervals that were measured, summed over the replicas."""
        self.lost: list[LostSteps] = []

    def add(self, before: SyncRecord | None, sync: SyncRecord) -> None:
        """Add a replica's commit, if it has trained the whole interval since its commit `before`."""
        if before is None or before.outer_step != sync.outer_step - 1 or not (before.tokens and sync.tokens):
            return
        time = IntervalTime(sync.inner_step - before.inner_step, sync.t - before.t, sync.wait_s, sync.reduce_s)
        self.replica_steps += time.steps
        self.recent.setdefault(before.inner_step, []).append(time)
        if len(self.recent) > _SYNCS_KEPT:
            del self.recent[next(iter(self.recent))]
