"""Chooses the donors of a joiner, and counts the joiners of each donor.

Only the registry sees all joiners, so only it can balance them. It uses each replica's reported states and transfers,
and its own recent assignments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from elastic_train.lighthouse.members import INT64, CommitId, DonorOffer, DonorRequest, Member, Membership, ServedState

LEASE_S = 60.0
"""Seconds until an unreleased lease expires. A longer transfer still counts, through the load that its donors report.
"""
_STATES_SERVED = 2
"""Outer steps that a replica serves at once."""


class _Lease(NamedTuple):
    donors: frozenset[Member]
    granted_at: float


class Donors:
    """The states that the replicas serve, and the donors of each joiner. Times are seconds of one monotonic clock."""

    def __init__(self) -> None:
        self._served: dict[int, list[ServedState]] = {}
        """By slot, in the order reported."""
        self._leases: dict[Member, _Lease] = {}

    def record(self, state: ServedState) -> None:
        """Record a replica's newest state. One that serves a state is no longer fetching one."""
        self.release(state.member)
        older = [
            other._replace(load=state.load)
            for other in self._served.get(state.member.slot, ())
            if other.member == state.member and other.commit.outer_step != state.commit.outer_step
        ]
        self._served[state.member.slot] = [*older, state][-_STATES_SERVED:]

    def assign(
        self, request: DonorRequest, membership: Membership, admits: Callable[[CommitId], bool], now: float
    ) -> DonorOffer | None:
        """Choose among the registered replicas' states that the commit log ``admits``, and lease their donors."""
        if request.at_most is None:
            # It does not add to a running transfer, so it is done with its earlier donors.
            self.release(request.member)
        self._leases = {
            joiner: lease
            for joiner, lease in self._leases.items()
            if now - lease.granted_at < LEASE_S and not membership.is_dead(*joiner)
        }
        leased = Counter(donor for lease in self._leases.values() for donor in lease.donors)
        states = (
            # A running transfer appears in both counts.
            state._replace(load=max(state.load, leased[state.member]))
            for slot, entry in membership.peers.items()
            for state in self._served.get(slot, ())
            if state.member.incarnation == entry.incarnation and admits(state.commit)
        )
        if (offer := choose_donors(request, states)) is not None:
            earlier = self._leases[request.member].donors if request.member in self._leases else frozenset()
            self._leases[request.member] = _Lease(earlier.union(offer.donors), now)
        return offer

    def release(self, joiner: Member) -> None:
        """End the joiner's lease, if it has one."""
        self._leases.pop(joiner, None)


def choose_donors(request: DonorRequest, states: Iterable[ServedState]) -> DonorOffer | None:
    """Choose donors that all serve the same state, of the newest outer step that the request accepts.

    If states of that step differ, the most common wins; on a tie, the smaller hash. Donors are ordered by load, then
    same host first, then by slot after the joiner's. The last rule spreads simultaneous joiners.
    """
    excluded, among = set(request.avoid), None if request.among is None else set(request.among)
    accepted = [
        state
        for state in states
        if state.member.slot != request.member.slot
        and state.member not in excluded
        and (among is None or state.member.slot in among)
        and request.at_least <= state.commit.outer_step <= (INT64 if request.at_most is None else request.at_most)
    ]
    if not (counts := Counter((state.commit, state.state_hash) for state in accepted)):
        return None
    commit, state_hash = min(counts, key=lambda key: (-key[0].outer_step, -counts[key], key[1]))
    donors = sorted(
        (state.load, state.host != request.host, state.member.slot < request.member.slot, state.member)
        for state in accepted
        if (state.commit, state.state_hash) == (commit, state_hash)
    )
    return DonorOffer(commit.outer_step, state_hash, tuple(member for *_, member in donors[: request.most_donors]))
