"""How many inner steps a replica trains before its next sync, where that differs from the schedule.

- ``steps_until_sync``: with ``diloco.interval = "time"``, fast replicas train more steps than slow ones.
- ``JoinerTiming``: a joiner stops before its peers arrive. Otherwise they would all wait for the rest of its step.
- ``GraceTiming``: with ``diloco.grace_s`` peers do not wait long, so a slow replica or a joiner trains fewer steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from elastic_train import runtime
from elastic_train.diloco.common.peer_endpoint import ExpectedSync, PeerEndpoint
from elastic_train.diloco.common.peers import NO_PEER, Peers, PeerState
from elastic_train.diloco.common.reports import MemberReport, participants_of
from elastic_train.diloco.interval import Interval
from elastic_train.diloco.replica_group import ReplicaGroup

_MARGIN = 0.25
"""How much earlier than its peers a joiner plans to arrive, in inner steps."""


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


class JoinerTiming:
    """One rank's estimate of when its peers reach their sync. A wrong one costs a wait, on either side."""

    def __init__(self, interval: Interval, replica_group: ReplicaGroup, peers: Peers) -> None:
        self._interval = interval
        self._replica_group = replica_group
        self._peers = peers
        self._asked_for = -1
        """The outer step of the last estimate."""
        self._ask_again_at = 0.0

    def ask_if_peers_arrive_soon(self) -> bool:
        """Return whether the peers would arrive during another inner step. Every rank must call this."""
        return self._replica_group.broadcast_bool(self._replica_group.rank == 0 and self._poll_peers_arrival())

    def _poll_peers_arrival(self) -> bool:
        outer_step, now = self._interval.outer_step, runtime.monotonic()
        if (outer_step, now) < (self._asked_for, self._ask_again_at):
            return False
        left_s, step_s = self._peers.fetch_time_to_sync(outer_step)
        spare_s = left_s - max(step_s, self._interval.pace_s)
        # Asking at half the time that is left follows the peers' jitter with few requests.
        self._asked_for, self._ask_again_at = outer_step, now + spare_s / 2
        return step_s > 0 and spare_s < 0


def _is_idle(reports: Sequence[MemberReport], slot: int) -> bool:
    """Return whether ``slot`` is a participant, and no participant has trained since the last commit."""
    participants = participants_of(reports)
    return any(report.slot == slot for report in participants) and not any(report.tokens for report in participants)


def steps_in_time(
    step_s: Sequence[float], quotas: Sequence[int], own_index: int, *, overlap: int, grace_s: float
) -> int | None:
    """Return how many inner steps bring a slow member to the next sync by the time that the majority is there.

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
    median = len(timed) // 2
    majority_s = sorted(seconds * quota for seconds, quota in timed)[median]
    if step_s[own_index] * quotas[own_index] <= majority_s + grace_s / 2:
        return None
    arrival_s = sorted(seconds * (quota - overlap) for seconds, quota in timed)[median]
    return min(int(arrival_s / step_s[own_index]), quotas[own_index])


class GraceTiming:
    """Fits one rank's intervals to its peers' syncs. All ranks of a replica call each method together."""

    def __init__(
        self, grace_s: float, interval: Interval, replica_group: ReplicaGroup, peers: Peers, peer_endpoint: PeerEndpoint
    ) -> None:
        self._grace_s = grace_s
        self._interval = interval
        self._replica_group = replica_group
        self._peers = peers
        self._peer_endpoint = peer_endpoint
        self._is_joiner = True
        """Whether this incarnation has not committed yet."""
        self.has_rejoined = False
        """Whether it has loaded a peer's state since its last commit."""
        self._peers_sync: ExpectedSync | None = None
        """From then on, on rank 0: when the peers reach their sync."""

    def on_commit(self, step_s: Sequence[float], quotas: Sequence[int], own_index: int, overlap: int) -> None:
        """Shorten the interval that has just begun, if this replica would be late. As for ``steps_in_time``."""
        interval, self._peers_sync = self._interval, None
        self._is_joiner = self.has_rejoined = False
        steps = steps_in_time(step_s, quotas, own_index, overlap=overlap, grace_s=self._grace_s)
        if steps is not None:
            # A step that outlasts an interval misses syncs, which could be those of the same fragment every time.
            has_pending_tokens = any(map(interval.pending_tokens_of, range(interval.schedule.fragments)))
            interval.shorten_to(steps or int(not has_pending_tokens))

    def check_trained(self, reports: Sequence[MemberReport], slot: int) -> None:
        """Raise ``EmptyInterval`` if all participants skipped their steps to meet peers that did not come."""
        interval = self._interval
        if interval.is_shortened and interval.schedule.quota(interval.outer_step) and _is_idle(reports, slot):
            raise EmptyInterval("no replica has trained since the last sync")

    def on_step_ended(self, *, has_quorum: bool) -> PeerState | None:
        """Return a peer that has gone on without this replica, if one has reported so.

        The interval after a peer's state ends here if no further step fits, or if its request has got a quorum.
        """
        at_least, newest = self._interval.outer_step + 1, None
        if self._replica_group.rank == 0 and self._peers.has_reached(at_least):
            newest = self._peers.find_newest(at_least)
        is_timed = self._interval.is_shortened and self._peers_sync is not None
        is_over = is_timed and (has_quorum or not self._steps_that_fit())
        ends, *ints = self._replica_group.broadcast([int(is_over), *(newest or NO_PEER).to_ints()]).wait()
        if ends:
            self._interval.end_after(0)
        ahead = PeerState.from_ints(ints)
        return ahead if ahead != NO_PEER else None

    def on_state_loaded(self, *, has_requested: bool) -> None:
        """After loading a peer's state, end the interval before the peers end theirs: they will not wait.

        It gets no inner step if the last such estimate has failed, or if a quorum would wait for that step because a
        request is pending. Only a joiner trains on with one: it is not known to be slow, and would idle an interval.
        """
        self._peers_sync = None
        if self._replica_group.rank == 0 and (self._is_joiner if has_requested else not self.has_rejoined):
            left_s, step_s = self._peers.fetch_time_to_sync(self._interval.outer_step)
            self._peers_sync = ExpectedSync(runtime.monotonic() + left_s, step_s) if step_s else None
        self._interval.shorten_to(self._replica_group.broadcast_int(self._steps_that_fit()))
        self.has_rejoined = True
        self._peer_endpoint.set_at_sync(has_requested)

    def _steps_that_fit(self) -> int:
        if self._peers_sync is None:
            return 0
        at, step_s = self._peers_sync
        return max(0, int((at - runtime.monotonic()) / max(step_s, self._interval.pace_s) - _MARGIN))
