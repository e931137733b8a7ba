"""Brings a joiner to its first sync between two inner steps. Otherwise all its peers would wait for the rest of one."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from elastic_train.diloco.interval import Interval
from elastic_train.diloco.peers import Peers
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.votes_and_weights import MemberReport, MemberStatus, classify


class EmptyInterval(RuntimeError):
    """No participant has trained. A commit would skip the interval's steps, and move the model by its momentum."""


def check_trained(interval: Interval, rows: Sequence[MemberReport], slot: int) -> None:
    """Raise ``EmptyInterval`` if ``slot`` and all other participants have hurried to meet peers that did not come."""
    if not (interval.is_hurried and interval.schedule.quota(interval.outer_step)):
        return
    counted = [row for row, status in zip(rows, classify(rows), strict=True) if status is MemberStatus.OK]
    if any(row.slot == slot for row in counted) and not any(row.tokens for row in counted):
        raise EmptyInterval("no participant has trained since the last commit")


class Arrival:
    """One rank's estimate of when its peers reach their sync. A wrong one costs a wait, on either side."""

    def __init__(
        self, interval: Interval, control: ReplicaGroup, peers: Peers, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._interval = interval
        self._control = control
        self._peers = peers
        self._monotonic = monotonic
        self._asks_at = (-1, 0.0)
        """The outer step of the last answer, and the time from which to ask again."""

    def is_near(self) -> bool:
        """Return whether the peers would arrive during another inner step. Every rank must call this."""
        return self._by_rank_0(self._is_near)

    def leaves_no_step(self, min_replicas: int) -> bool:
        """Return whether a replica that has just loaded a state goes to the sync at once. Every rank must call this.

        It trains a step if it counts towards ``min_replicas``. So it does in the first interval, where it has no
        moments for a checkpoint yet, and in the last, where its recovery would never end.
        """
        outer_step, schedule = self._interval.outer_step, self._interval.schedule
        if outer_step == 0 or schedule.start(outer_step + 1) == schedule.steps:
            return False
        return self._by_rank_0(lambda: self._is_near() and len(self._peers.level_with(outer_step)) >= min_replicas)

    def _by_rank_0(self, decide: Callable[[], bool]) -> bool:
        return bool(self._control.broadcast([int(self._control.rank == 0 and decide())]).wait()[0])

    def _is_near(self) -> bool:
        outer_step, now = self._interval.outer_step, self._monotonic()
        if (outer_step, now) < self._asks_at:
            return False
        left_s, step_s = self._peers.time_to_sync(outer_step)
        spare_s = left_s - max(step_s, self._interval.pace_s)
        # Asking at half the time that is left follows the peers' jitter with few requests.
        self._asks_at = outer_step, now + spare_s / 2
        return step_s > 0 and spare_s < 0
