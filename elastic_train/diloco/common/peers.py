"""Requests between peers outside a quorum: for their outer step, the outcome of an attempt, or their state.

``Peers`` sends the requests, and ``PeerEndpoint`` serves them. A search asks only a few peers, those that the
registry's reports suggest. Their own answers decide, so a stale report can delay a search but not mislead it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from elastic_train import runtime
from elastic_train.diloco.common.in_doubt import AttemptReply
from elastic_train.diloco.common.settings import TransferSettings
from elastic_train.diloco.int_record import IntRecord
from elastic_train.lighthouse.grace_window import newest_voters
from elastic_train.lighthouse.members import Member, PeerEntry, ReplicaProgress
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.client import Destination, Donor, Fetched, PeerClient, TransferFailed

logger = logging.getLogger(__name__)

MAX_DONORS = 8
_STATUS_TIMEOUT_S = 5.0
_MAX_QUERIED = 4
"""Peers that one search asks, however many there are. Callers repeat a search until it succeeds."""

Progress = Callable[[int, int, Mapping[int, int]], None]
"""Called with the bytes that this rank has received, the total to receive, and the bytes from each slot."""


@dataclass(frozen=True, kw_only=True)
class PeerState(IntRecord):
    """A peer and its state, as its rank 0 reports it."""

    slot: int
    incarnation: int
    outer_step: int
    state_hash: int
    """Over all its ranks, signed 64 bit."""

    @property
    def member(self) -> Member:
        return Member(self.slot, self.incarnation)


NO_PEER = PeerState(slot=0, incarnation=0, outer_step=-1, state_hash=0)
"""The placeholder for "no peer" in a broadcast."""


@dataclass(frozen=True, kw_only=True)
class DonorOffer:
    """A state and its donors."""

    outer_step: int
    state_hash: int
    """Over all ranks of a replica, signed 64 bit."""
    donors: tuple[Member, ...]
    """The best first, at most ``MAX_DONORS``."""

    @classmethod
    def of(cls, state: PeerState) -> DonorOffer:
        """Return an offer with that peer as the only donor."""
        return cls(outer_step=state.outer_step, state_hash=state.state_hash, donors=(state.member,))

    @property
    def slots(self) -> list[int]:
        """The donors' slots."""
        return [slot for slot, _ in self.donors]

    def to_ints(self) -> list[int]:
        """Encode the offer, padded to the length of ``NO_OFFER``."""
        ints = [self.outer_step, self.state_hash, len(self.donors)]
        ints += [number for donor in self.donors for number in donor]
        return ints + [0] * (len(NO_OFFER) - len(ints))

    @classmethod
    def from_ints(cls, ints: Sequence[int]) -> DonorOffer | None:
        """Invert ``to_ints``. Return None for ``NO_OFFER``."""
        outer_step, state_hash, count, *members = ints
        donors = tuple(map(Member._make, zip(members[: 2 * count : 2], members[1 : 2 * count : 2], strict=True)))
        return cls(outer_step=outer_step, state_hash=state_hash, donors=donors) if donors else None


NO_OFFER = [0] * (3 + 2 * MAX_DONORS)


class TimeToSync(NamedTuple):
    """The seconds until a peer reaches its sync, and those of one of its inner steps."""

    left_s: float
    step_s: float


class Peers:
    """The peers of one rank. May be used from several threads."""

    def __init__(
        self,
        slot: int,
        rank: int,
        registry: RegistryClient,
        client: PeerClient,
        *,
        transfers: TransferSettings | None = None,
        incarnation: int = 0,
        host: str = "",
    ) -> None:
        """
        Args:
            host: where this rank runs: donors on the same host are preferred.
        """
        self.slot = slot
        self._rank = rank
        self._incarnation = incarnation
        self._host = host
        self._registry = registry
        self._client = client
        self._transfers = transfers or TransferSettings()

    def find_newest(self, at_least: int, among: Collection[int] | None = None) -> PeerState | None:
        """Return the newest peer from outer step ``at_least`` on, optionally one of the slots ``among``.

        The next slot after this one wins a tie, which spreads concurrent joiners over the peers.
        """
        states = self._newest_peers(at_least, among, (), 1)
        return states[0] if states else None

    def find_donors(
        self, at_least: int, among: Collection[int] | None = None, avoid: Collection[Member] = ()
    ) -> DonorOffer | None:
        """Return donors of the newest state from outer step ``at_least`` on, optionally of the slots ``among``.

        The registry chooses them, because it tracks their load. If it is down or has none, query the peers directly.

        Args:
            avoid: donors that have failed. If there are any, offer one donor at a time, so that corrupt data is not
                blamed on the others.
        """
        count = 1 if avoid else self._transfers.donors
        return self._offer_from_registry(at_least, None, among, avoid, count) or self._offer_from_peers(
            at_least, among, avoid, count
        )

    def may_commit_elsewhere(
        self, present: Collection[int], members: Collection[Member], outer_step: int, *, only_members: bool = False
    ) -> int | None:
        """Return the slot of a replica outside ``present`` that may commit after ``outer_step``, or hold such a commit.

        That is each of ``members`` and of the registered replicas, unless it is known to be dead, or answers that it
        neither has a state nor loads a later one, or has left without a later one. Silence proves nothing.
        """
        if only_members and all(slot in present for slot, _ in members):
            return None
        # Read registrations and deaths at once. Between two reads, a joiner could register and fetch a commit, and its
        # donor die. The donor would then count as dead while the joiner, which holds that commit, is still unknown.
        membership = self._registry.fetch_membership()
        registered = (Member(slot, entry.incarnation) for slot, entry in membership.peers.items() if not only_members)
        for slot, incarnation in sorted({*members, *registered}):
            if slot in present or membership.is_dead(slot, incarnation):
                continue
            entry = membership.peers.get(slot)
            status = self._client.replica_status(entry.addresses[0], timeout_s=_STATUS_TIMEOUT_S) if entry else None
            if status is None or status["incarnation"] != incarnation:
                return slot
            # With any state it could commit in another quorum. Once it has left, only a commit that it holds matters.
            if status["outer_step"] > (outer_step if status["left"] else -1):
                return slot
            # It has no state yet, but a later commit may have reached it just before the donor died.
            if not status["left"] and status["loading"] > outer_step:
                return slot
        return None

    def fetch_progress(self) -> Mapping[int, ReplicaProgress]:
        """Return the progress that the replicas have reported; none if the registry does not answer."""
        return self._registry.state.progress if self._registry.refresh() else {}

    def has_reached(self, at_least: int, among: Collection[int] | None = None) -> bool:
        """Return whether a living peer, optionally of the slots ``among``, has reported that outer step or a later one.

        It sends no request.
        """
        return any(
            progress.outer_step >= at_least and slot != self.slot and (among is None or slot in among)
            for slot, progress in self._registry.state.progress.items()
        )

    def awaits_quorum_outside(self, members: Collection[Member]) -> bool:
        """Return whether a replica other than ``members`` has reported a request for a quorum; sends no request."""
        return any(
            progress.at_sync and not progress.left and Member(slot, progress.incarnation) not in members
            for slot, progress in self._registry.state.progress.items()
        )

    def have_deserted(self, members: Collection[Member]) -> bool:
        """Return whether the last commit had other ``members``, of which none trains on; sends no request."""
        if all(slot == self.slot for slot, _ in members):
            return False
        progress_by_slot = self._registry.state.progress
        # This replica's own report sets the newest outer step too, but must not count.
        own = [progress_by_slot[self.slot]._replace(voters=0)] if self.slot in progress_by_slot else []
        return not newest_voters(
            [*own, *(progress for slot, progress in progress_by_slot.items() if slot != self.slot)]
        )

    def fetch_time_to_sync(self, outer_step: int) -> TimeToSync:
        """Return the seconds until a peer at ``outer_step`` reaches its sync, and of its inner step; 0 if unknown."""
        progress_by_slot, entries = self.fetch_progress(), self._registry.membership.peers
        at_same_step = [
            slot
            for slot, progress in progress_by_slot.items()
            if progress.outer_step == outer_step and not progress.left
        ]
        others = [slot for slot in at_same_step if slot != self.slot and slot in entries]
        # Voters keep to the schedule, and open a grace window.
        for slot in _sample([slot for slot in others if progress_by_slot[slot].voters] or others, _MAX_QUERIED):
            status = self._client.replica_status(entries[slot].addresses[0]) or {}
            left_us, step_us = status.get("sync_in_us"), status.get("step_us")
            if status.get("outer_step") == outer_step and type(left_us) is type(step_us) is int and step_us:
                return TimeToSync(left_us / 1e6, step_us / 1e6)
        return TimeToSync(0.0, 0.0)

    def fetch_registered(self) -> list[Member]:
        """Return the registered replicas, including this one."""
        return [Member(slot, entry.incarnation) for slot, entry in self._registry.fetch_peers().items()]

    def still_training(self, members: Collection[Member], *, confirm: bool = True) -> list[int]:
        """Return slots of those members that have not reached their next sync; at least one, if there are any.

        Args:
            confirm: return only members that answer. Otherwise a report to the registry is enough.
        """
        progress_by_slot, entries = self.fetch_progress(), self._registry.membership.peers
        living = [slot for slot, incarnation in members if slot in entries and entries[slot].incarnation == incarnation]
        training = [
            slot
            for slot in living
            if slot in progress_by_slot and not (progress_by_slot[slot].at_sync or progress_by_slot[slot].left)
        ]
        unreported = [slot for slot in living if slot not in progress_by_slot]
        slots, doubtful = ([], training + unreported) if confirm else (training, unreported)
        for slot in _sample(doubtful, _MAX_QUERIED):
            status = self._client.replica_status(entries[slot].addresses[0])
            if (
                status
                and status["incarnation"] == entries[slot].incarnation
                and not (status["at_sync"] or status["left"])
            ):
                slots.append(slot)
        return sorted(slots)

    def find_confirming_donor(self, offer: DonorOffer) -> Member | None:
        """Return a donor that confirms the offer as its current state, or None."""
        entries = self._registry.fetch_peers()
        for slot, incarnation in offer.donors:
            entry = entries.get(slot)
            if slot == self.slot or entry is None or entry.incarnation != incarnation:
                continue
            status = self._client.replica_status(entry.addresses[0], timeout_s=_STATUS_TIMEOUT_S)
            if status is None or status["incarnation"] != incarnation:
                continue
            if (status["outer_step"], status["state_hash"]) == (offer.outer_step, offer.state_hash):
                return Member(slot, incarnation)
        return None

    def ask(self, slot: int, incarnation: int, attempt: str, dead: frozenset[int]) -> AttemptReply | None:
        """Query that incarnation about an attempt. Return None if it does not answer."""
        if (entry := self._entry(slot, incarnation)) is None:
            return None
        status = self._client.replica_status(entry.addresses[0], attempt, dead)
        if status is None or status["incarnation"] != incarnation:
            return None
        try:
            return AttemptReply.from_mapping(status)
        except ValueError as error:
            logger.warning("replica %d sent an invalid reply about attempt %s: %s", slot, attempt, error)
            return None

    @property
    def retired(self) -> tuple[int, ...]:
        """The permanently retired slots received so far, in the registry's order."""
        return self._registry.membership.retired

    def fetch_suspects(self) -> Mapping[int, int]:
        """Return, by slot, the newest incarnation that its data may have killed."""
        return self._registry.fetch_membership().suspects

    def is_dead(self, slot: int, incarnation: int) -> bool:
        """Return whether all processes of that incarnation have certainly ended, by what was pushed so far."""
        return self._registry.membership.is_dead(slot, incarnation)

    def fetch(
        self,
        offer: DonorOffer,
        sections: Sequence[str],
        shared: Sequence[str],
        *,
        alive: Callable[[], None],
        on_progress: Progress = lambda received, total, donors: None,
        into: Destination | None = None,
    ) -> Fetched:
        """Fetch this rank's shard of the offered state.

        Retry until the donors have published it, shortly after their commit. Replace a failed donor with another.

        Args:
            shared: sections that are identical on all donors. The others come from the primary donor.

        Raises:
            TransferFailed: the state is no longer available.
        """
        donors = self._locate(offer.donors)
        if not donors:
            raise TransferFailed(f"replicas {offer.slots} are no longer registered")

        def others(lost: Collection[Donor]) -> list[Donor]:
            avoid = {Member(donor.slot, donor.incarnation) for donor in lost} | set(offer.donors)
            step, count = offer.outer_step, self._transfers.donors
            replacement = self._offer_from_registry(step, step, None, avoid, count) or self._offer_from_peers(
                step, None, avoid, count
            )
            same = replacement is not None and (replacement.outer_step, replacement.state_hash) == (
                step,
                offer.state_hash,
            )
            return self._locate(replacement.donors) if replacement is not None and same else []

        return self._client.fetch(
            donors,
            sections,
            want=offer.outer_step,
            timeout_s=self._transfers.timeout_s,
            shared=shared,
            joiner=f"{self.slot}.{self._incarnation}",
            streams=self._transfers.streams,
            idle_s=self._transfers.idle_s,
            replace=others,
            on_progress=lambda received, total, donor_bytes: on_progress(received, total, by_slot(donor_bytes)),
            alive=alive,
            destination=into,
        )

    def notify_loaded(self, primary: Donor, outer_step: int) -> None:
        """Notify the primary donor that its state of that outer step is loaded."""
        self._client.taken(primary, outer_step, f"{self.slot}.{self._incarnation}")

    def release_donors(self) -> None:
        """Release the donors that the registry chose."""
        if self._rank == 0:
            self._registry.release_donors(self.slot, self._incarnation)

    def _entry(self, slot: int, incarnation: int) -> PeerEntry | None:
        """Return the registration of that incarnation. The local copy may lack it, so then ask the registry."""
        entry = self._registry.membership.peers.get(slot)
        if entry is None or entry.incarnation != incarnation:
            entry = self._registry.fetch_peers().get(slot)
        return entry if entry is not None and entry.incarnation == incarnation else None

    def _locate(self, members: Sequence[Member]) -> list[Donor]:
        """Return the address of the same rank in each member that is still registered."""
        entries = self._registry.fetch_peers()
        return [
            Donor(slot=slot, incarnation=incarnation, address=entries[slot].addresses[self._rank])
            for slot, incarnation in members
            if slot in entries
            and entries[slot].incarnation == incarnation
            and self._rank < len(entries[slot].addresses)
        ]

    def _offer_from_registry(
        self, at_least: int, at_most: int | None, among: Collection[int] | None, avoid: Collection[Member], count: int
    ) -> DonorOffer | None:
        """Return the donors that the registry chooses."""
        answer = self._registry.request_donors(
            self.slot,
            self._incarnation,
            self._host,
            at_least=at_least,
            at_most=at_most,
            count=count,
            among=among,
            avoid=avoid,
        )
        if answer is None or not answer.donors:
            return None
        return DonorOffer(
            outer_step=answer.outer_step,
            state_hash=answer.state_hash,
            donors=tuple(Member(donor.slot, donor.incarnation) for donor in answer.donors[:count]),
        )

    def _offer_from_peers(
        self, at_least: int, among: Collection[int] | None, avoid: Collection[Member], count: int
    ) -> DonorOffer | None:
        """Find donors by querying the peers."""
        states = self._newest_peers(at_least, among, avoid, count)
        if not states:
            return None
        first = states[0]
        same = [state for state in states if state.state_hash == first.state_hash]
        return DonorOffer(
            outer_step=first.outer_step,
            state_hash=first.state_hash,
            donors=tuple(state.member for state in same[:count]),
        )

    def _newest_peers(
        self, at_least: int, among: Collection[int] | None, avoid: Collection[Member], count: int
    ) -> list[PeerState]:
        """Return peers at the newest outer step found from ``at_least`` on, starting with the slot after this one.

        Args:
            count: how many are enough.
        """
        progress_by_slot, entries = self.fetch_progress(), self._registry.membership.peers
        slots = [
            slot
            for slot, entry in entries.items()
            if slot != self.slot and (among is None or slot in among) and Member(slot, entry.incarnation) not in avoid
        ]
        steps = {slot: progress_by_slot[slot].outer_step for slot in slots if slot in progress_by_slot}
        ahead = sorted(
            (slot for slot, step in steps.items() if step >= at_least),
            key=lambda slot: (-steps[slot], slot < self.slot, slot),
        )
        states = list(islice(self._query_states(entries, ahead[: _MAX_QUERIED + count], at_least), count))
        others = _sample([slot for slot in slots if slot not in steps], _MAX_QUERIED)
        if not states:
            # A peer that is cut off from the registry may be further than its last report.
            others += _sample([slot for slot, step in steps.items() if step < at_least], 1)
        states += self._query_states(entries, others, at_least)
        best = max((state.outer_step for state in states), default=0)
        newest = [state for state in states if state.outer_step == best]
        return sorted(newest, key=lambda state: (state.slot <= self.slot, state.slot))

    def _query_states(
        self, entries: Mapping[int, PeerEntry], slots: Sequence[int], at_least: int
    ) -> Iterator[PeerState]:
        """Ask these peers one by one, and yield the states from outer step ``at_least`` on."""
        for slot in slots:
            status = self._client.replica_status(entries[slot].addresses[0])
            if status is not None and status["outer_step"] >= at_least:
                yield PeerState(
                    slot=slot,
                    incarnation=status["incarnation"],
                    outer_step=status["outer_step"],
                    state_hash=status["state_hash"],
                )


def _sample(slots: Sequence[int], most: int) -> list[int]:
    return runtime.chance.sample(slots, min(most, len(slots)))


def by_slot(donor_bytes: Mapping[Donor, int]) -> dict[int, int]:
    """Sum the bytes by the donors' slots."""
    slots: dict[int, int] = {}
    for donor, size in donor_bytes.items():
        slots[donor.slot] = slots.get(donor.slot, 0) + size
    return slots
