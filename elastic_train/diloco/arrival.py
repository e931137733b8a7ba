"""Brings a joiner to its first sync between two inner steps. Otherwise all its peers would wait for the rest of one."""

from __future__ import annotations

import time
from collections.abc import Callable

from elastic_train.diloco.interval import Interval
from elastic_train.diloco.peers import Peers
from elastic_train.diloco.replica_group import ReplicaGroup


class Arrival:
    """One rank's estimate of when its peers reach their sync. A wrong one costs a wait, on either side."""

    def __init__(
        self,
        interval: Interval,
        replica_group: ReplicaGroup,
        peers: Peers,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._interval = interval
        self._replica_group = replica_group
        self._peers = peers
        self._monotonic = monotonic
        self._asks_at = (-1, 0.0)
        """The outer step of the last answer, and the time from which to ask again."""

    def is_near(self) -> bool:
        """Return whether the peers would arrive during another inner step. Every rank must call this."""
        return bool(self._replica_group.broadcast([int(self._replica_group.rank == 0 and self._is_near())]).wait()[0])

    def _is_near(self) -> bool:
        outer_step, now = self._interval.outer_step, self._monotonic()
        if (outer_step, now) < self._asks_at:
            return False
        left_s, step_s = self._peers.time_to_sync(outer_step)
        spare_s = left_s - max(step_s, self._interval.pace_s)
        # Asking at half the time that is left follows the peers' jitter with few requests.
        self._asks_at = outer_step, now + spare_s / 2
        return step_s > 0 and spare_s < 0
