"""How many inner steps a replica trains before its next sync, where that differs from the schedule.

- With ``diloco.interval = "time"``, fast replicas train more steps than slow ones.
- With ``diloco.grace_s`` the peers do not wait long, so a slow replica trains fewer steps.
- A replica that has loaded a peer's state stops before its peers arrive. They would all wait for the rest of its step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from elastic_train import runtime
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.reports import MemberReport, participants_of
from elastic_train.diloco.interval import Interval


class EmptyInterval(RuntimeError):
    """No participant has trained. A commit would skip the interval's steps, and move the model by its momentum."""


def steps_until_sync(step_s: Sequence[float], interval: int) -> list[int]:
    """Return each replica's inner steps for the next interval, so that fast and slow ones arrive together.

    All train for the same time ``T``, chosen so that together they train as many steps as if each trained
    ``interval``: ``T = interval * n / sum(1 / step_s)``, and a quota is ``T / step_s``, rounded, at least 1.

    Args:
        step_s: seconds per inner step; 0 where none was measured, which counts as the mean speed.
        interval: inner steps of a replica of mean speed.

    Raises:
        ValueError: ``interval`` < 1, or a time that is negative or not finite.
    """
    if interval < 1:
        raise ValueError(f"an interval has at least one inner step, not {interval}")
    if not all(0 <= s < math.inf for s in step_s):
        raise ValueError(f"step times must be finite and not negative: {list(step_s)}")
    speeds = [1 / s for s in step_s if s > 0]
    if not speeds:
        return [interval] * len(step_s)
    mean = math.fsum(speeds) / len(speeds)
    return [max(1, round(interval / (s * mean))) if s > 0 else interval for s in step_s]


def steps_in_time(
    step_s: Sequence[float], quotas: Sequence[int], own_index: int, *, overlap: int, grace_s: float
) -> int | None:
    """Return how many inner steps bring a slow member to the next sync by the time that half of all are there.

    Args:
        step_s: each member's seconds per inner step; 0 where unknown.
        quotas: each member's inner steps, of which the last ``overlap`` come after its arrival.
        own_index: the member's index.

    Returns:
        None if its whole quota makes it late by at most half of the window. The other half is for jitter.
    """
    timed = [(seconds, quota) for seconds, quota in zip(step_s, quotas, strict=True) if seconds]
    if not step_s[own_index]:
        return None
    median = (len(timed) - 1) // 2
    half_s = sorted(seconds * quota for seconds, quota in timed)[median]
    if step_s[own_index] * quotas[own_index] <= half_s + grace_s / 2:
        return None
    arrival_s = sorted(seconds * (quota - overlap) for seconds, quota in timed)[median]
    return min(int(arrival_s / step_s[own_index]), quotas[own_index])


class IntervalTiming:
    """Fits one rank's intervals to its peers' syncs. A wrong estimate costs a wait, on either side.

    All ranks of a replica call each method together.
    """

    def __init__(self, connections: Connections, interval: Interval) -> None:
        self._connections = connections
        self._interval = interval
        self._asked_for = -1
        """The outer step of the last estimate."""
        self._ask_again_at = 0.0

    @property
    def overlap(self) -> int:
        """How many inner steps overlap with this interval's sync. The last has none: no sync would include them."""
        interval, schedule = self._interval, self._interval.schedule
        is_last = schedule.start(interval.outer_step + 1) == schedule.steps
        return 0 if interval.is_shortened or is_last else self._connections.config.overlap_steps

    @property
    def early_s(self) -> float:
        """At most how long before its peers this replica reaches its sync. That wait makes none of them late."""
        interval = self._interval
        skipped = interval.schedule.quota(interval.outer_step) - interval.done if interval.is_shortened else 0
        return skipped * (interval.pace_s or math.inf) if skipped > 0 else 0.0

    def begin(self, outer_step: int, participants: Sequence[MemberReport]) -> None:
        """Begin the interval after a commit, with this replica's quota of inner steps."""
        interval, config = self._interval, self._connections.config
        interval.begin(outer_step)
        length, overlap = interval.quota, self.overlap
        step_s, quotas = [report.step_us / 1e6 for report in participants], [length] * len(participants)
        if config.interval == "time" and length:
            quotas = [max(share, overlap + 1) for share in steps_until_sync(step_s, length)]
        own_index = [report.slot for report in participants].index(self._connections.settings.slot)
        interval.end_after(quotas[own_index])
        if config.grace_s is None:
            return
        if (steps := steps_in_time(step_s, quotas, own_index, overlap=overlap, grace_s=config.grace_s)) is not None:
            # A step that outlasts an interval misses syncs, which could be those of the same fragment every time.
            has_pending_tokens = any(map(interval.pending_tokens_of, range(interval.schedule.fragments)))
            interval.shorten_to(steps or int(not has_pending_tokens))

    def check_trained(self, reports: Sequence[MemberReport], *, has_data: bool) -> None:
        """Raise ``EmptyInterval`` if all participants skipped their steps to meet peers that did not come.

        A replica without data accepts an empty commit that takes changes. Those may give it the data of dead replicas.
        """
        interval = self._interval
        if not (interval.is_shortened and interval.schedule.quota(interval.outer_step)):
            return
        tokens = {report.slot: report.tokens for report in participants_of(reports)}
        if not has_data and min(report.known_changes for report in reports) > self._connections.live.revision.number:
            return
        if self._connections.settings.slot in tokens and not any(tokens.values()):
            raise EmptyInterval("no replica has trained since the last sync")

    def publish_next_sync(self) -> None:
        """Tell joiners when this replica reaches its sync, unless it goes by its peers itself."""
        interval = self._interval
        step_s = 0.0 if interval.is_shortened else interval.pace_s
        self._connections.endpoint.expect_sync(interval.quota - self.overlap - interval.done, step_s)

    def ask_if_peers_arrive_soon(self) -> bool:
        """Return whether the peers would arrive during another inner step."""
        group = self._connections.replica_group
        return group.broadcast_bool(group.rank == 0 and self._poll_peers_arrival())

    def _poll_peers_arrival(self) -> bool:
        outer_step, now = self._interval.outer_step, runtime.monotonic()
        if (outer_step, now) < (self._asked_for, self._ask_again_at):
            return False
        left_s, step_s = self._connections.peers.fetch_time_to_sync(outer_step)
        spare_s = left_s - max(step_s, self._interval.pace_s)
        # Asking at half the time that is left follows the peers' jitter with few requests.
        self._asked_for, self._ask_again_at = outer_step, now + spare_s / 2
        return step_s > 0 and spare_s < 0
