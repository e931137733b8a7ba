"""Chooses the donors of a joiner, and counts the joiners of each donor.

Only the registry sees all joiners, so only it can balance them. It uses each replica's reported states and transfers,
and its own recent assignments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from elastic_train.lighthouse.members import CommitId, Count, Member, Slot, Text

LEASE_S = 60.0
"""Seconds until an unreleased lease expires. A longer transfer still counts, through the load that its donors report.
"""


@dataclass(frozen=True, kw_only=True)
class HeldState:
    """A state that a replica serves."""

    commit: CommitId
    state_hash: int
    """Over all its ranks, signed 64 bit."""

    @property
    def outer_step(self) -> int:
        return self.commit.outer_step


@dataclass(frozen=True, kw_only=True)
class Holder:
    """A replica that serves its last states."""

    slot: int
    incarnation: int
    host: str
    held: tuple[HeldState, ...]
    """In the order reported."""
    load: int
    """Joiners that it serves."""

    @property
    def member(self) -> Member:
        return Member(self.slot, self.incarnation)


@dataclass(frozen=True, kw_only=True)
class DonorRequest:
    """A joiner's request for donors."""

    slot: Slot
    incarnation: Count
    host: Text
    at_least: Count
    """Lowest acceptable outer step."""
    at_most: Count | None = None
    """Highest acceptable outer step; None: any. To replace a donor mid-transfer, the joiner needs the same step."""
    count: Annotated[Count, Field(ge=1)]
    """Most donors that it can use at once."""
    among: frozenset[Slot] | None = None
    """Slots that may be chosen; None: all."""
    avoid: frozenset[Member] = frozenset()
    """Donors that have failed this joiner."""

    @property
    def member(self) -> Member:
        return Member(self.slot, self.incarnation)

    @property
    def replaces(self) -> bool:
        """Whether the new donors are added to a running transfer."""
        return self.at_most is not None

    def may_take_from(self, holder: Holder) -> bool:
        """Whether that replica is another one, and not excluded."""
        return (
            holder.slot != self.slot
            and (self.among is None or holder.slot in self.among)
            and holder.member not in self.avoid
        )

    def accepts(self, state: HeldState) -> bool:
        """Whether the state's outer step is acceptable."""
        return self.at_least <= state.outer_step and (self.at_most is None or state.outer_step <= self.at_most)


@dataclass(frozen=True, kw_only=True)
class DonorChoice:
    """One state and its donors."""

    state: HeldState
    donors: tuple[Holder, ...]
    """At least one, the best first."""


def choose_donors(request: DonorRequest, holders: Iterable[Holder]) -> DonorChoice | None:
    """Choose donors that all hold the same state, of the newest available outer step.

    If states of that step differ, the most common wins; on a tie, the smaller hash. Donors are ordered by load, then
    same host first, then by slot after the joiner's. The last rule spreads simultaneous joiners.

    Args:
        holders: living replicas, one a slot.

    Returns:
        None if no replica holds an acceptable state.
    """
    eligible = [holder for holder in holders if request.may_take_from(holder)]
    votes = Counter(state for holder in eligible for state in holder.held if request.accepts(state))
    if not votes:
        return None
    state = min(votes, key=lambda state: (-state.outer_step, -votes[state], state.state_hash))
    donors = sorted(
        (holder for holder in eligible if state in holder.held),
        key=lambda holder: (holder.load, holder.host != request.host, holder.slot < request.slot, holder.slot),
    )
    return DonorChoice(state=state, donors=tuple(donors[: request.count]))


@dataclass(frozen=True, kw_only=True)
class _Lease:
    donors: frozenset[Member]
    granted_at: float


class Leases:
    """The donors currently assigned to each joiner. Times are seconds of one monotonic clock."""

    def __init__(self) -> None:
        self._leases: dict[Member, _Lease] = {}

    def grant(self, joiner: Member, donors: Iterable[Member], now: float) -> None:
        """Add donors to the joiner's lease, and renew it."""
        before = self._leases.get(joiner)
        known = frozenset() if before is None else before.donors
        self._leases[joiner] = _Lease(donors=known.union(donors), granted_at=now)

    def end(self, joiner: Member) -> None:
        """End the joiner's lease, if it has one."""
        self._leases.pop(joiner, None)

    def load(self, is_dead: Callable[[int, int], bool], now: float) -> Mapping[Member, int]:
        """Return the number of joiners per donor. Drop expired leases and those of dead joiners.

        Args:
            is_dead: whether no process of a slot's incarnation is left.
        """
        self._leases = {
            joiner: lease
            for joiner, lease in self._leases.items()
            if now - lease.granted_at < LEASE_S and not is_dead(*joiner)
        }
        return Counter(donor for lease in self._leases.values() for donor in lease.donors if not is_dead(*donor))
