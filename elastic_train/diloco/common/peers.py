"""What a rank knows of its peers outside a quorum, and its transfers from them. ``PeerEndpoint`` is the other side.

The registry names the donors, and pushes each replica's progress. That may be stale, so it only tells when to look.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from elastic_train import runtime
from elastic_train.diloco.common.quorum import name_replicas
from elastic_train.diloco.common.settings import TransferSettings
from elastic_train.lighthouse.members import DonorOffer, DonorRequest, Member, Membership, ReplicaProgress, is_guest
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.client import Destination, Donor, Fetched, PeerClient, TransferFailed

_MAX_QUERIED = 4
"""Peers that are asked for the time of their sync, however many there are."""

Progress = Callable[[int, int, Mapping[int, int]], None]
"""Called with the bytes that this rank has received, the total to receive, and the bytes from each slot."""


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
        self.member = Member(slot, incarnation)
        self._rank = rank
        self._host = host
        self._registry = registry
        self._client = client
        self._transfers = transfers or TransferSettings()

    @property
    def slot(self) -> int:
        return self.member.slot

    @property
    def progress(self) -> Mapping[int, ReplicaProgress]:
        """By slot, the last report of each living peer. Like the next four, it sends no request."""
        return {slot: report for slot, report in self._registry.state.progress.items() if slot != self.slot}

    def has_reached(self, at_least: int, among: Collection[int] | None = None) -> bool:
        """Return whether a peer, optionally of the slots ``among``, has that outer step or a later one."""
        return any(
            report.outer_step >= at_least and (among is None or slot in among) for slot, report in self.progress.items()
        )

    def awaits_quorum_outside(self, members: Collection[Member]) -> bool:
        """Return whether a peer other than ``members`` has requested a quorum."""
        return any(
            report.at_sync and Member(slot, report.incarnation) not in members for slot, report in self.progress.items()
        )

    def explain_wait(self, outer_step: int | None = None) -> str:
        """Return why a quorum has not formed yet, for the log. ``outer_step``: its own, if peers can get ahead."""
        if outer_step is not None and self.has_reached(outer_step + 1):
            return "they have synced without it"
        if slots := [slot for slot, report in self.progress.items() if report.is_member and not report.at_sync]:
            return f"{name_replicas(slots)} {'have' if len(slots) > 1 else 'has'} not reached the sync"
        return "a replica or the sync coordinator is silent, or fewer than lighthouse.min_replicas are there"

    def host_of(self, slot: int) -> str:
        """Return the host of a slot's rank 0; empty if it is not registered."""
        entry = self._registry.membership.peers.get(slot)
        return "" if entry is None else urlsplit(entry.addresses[0]).hostname or ""

    def reaches(self, slot: int, timeout_s: float) -> bool:
        """Return whether the same rank of that slot answers, or no replica is expected in that slot."""
        membership = self._registry.membership
        if (entry := membership.peers.get(slot)) is None:
            return slot in membership.vacant or is_guest(slot)
        return self._client.status(entry.addresses[self._rank], timeout_s=timeout_s) is not None

    def fetch_status(self, slot: int) -> Mapping[str, Any] | None:
        """Return what the replica in that slot says of itself; None if there is none, or it does not answer."""
        entry = self._registry.membership.peers.get(slot)
        return None if entry is None else self._client.replica_status(entry.addresses[0])

    def fetch_progress(self) -> Mapping[int, ReplicaProgress]:
        """As ``progress``, with the reports that were not pushed yet."""
        self._registry.refresh()
        return self.progress

    def fetch_time_to_sync(self, outer_step: int) -> TimeToSync:
        """Return the seconds until a peer at ``outer_step`` reaches its sync, and of its inner step; 0 if unknown."""
        progress_by_slot, entries = self.fetch_progress(), self._registry.membership.peers
        slots = [
            slot
            for slot, report in progress_by_slot.items()
            if report.outer_step == outer_step and report.is_member and slot in entries
        ]
        for slot in runtime.chance.sample(slots, min(_MAX_QUERIED, len(slots))):
            status = self._client.replica_status(entries[slot].addresses[0]) or {}
            left_us, step_us = status.get("sync_in_us"), status.get("step_us")
            if status.get("outer_step") == outer_step and type(left_us) is type(step_us) is int and step_us:
                return TimeToSync(left_us / 1e6, step_us / 1e6)
        return TimeToSync(0.0, 0.0)

    def find_donors(
        self, at_least: int, among: Collection[int] | None = None, avoid: Collection[Member] = ()
    ) -> DonorOffer | None:
        """Return the registry's donors of the newest state from ``at_least`` on, optionally of the slots ``among``.

        Args:
            avoid: donors that have failed. If there are any, offer one donor at a time, so that corrupt data is not
                blamed on the others.
        """
        return self._request_donors(at_least, None, among, avoid, 1 if avoid else self._transfers.donors)

    @property
    def membership(self) -> Membership:
        """What the registry has pushed so far."""
        return self._registry.membership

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
            found = self._request_donors(offer.outer_step, offer.outer_step, None, avoid, self._transfers.donors)
            return self._locate(found.donors) if found is not None and found.state_hash == offer.state_hash else []

        return self._client.fetch(
            donors,
            sections,
            want=offer.outer_step,
            timeout_s=self._transfers.timeout_s,
            shared=shared,
            joiner=self._name,
            streams=self._transfers.streams,
            idle_s=self._transfers.idle_s,
            replace=others,
            on_progress=lambda received, total, donor_bytes: on_progress(received, total, by_slot(donor_bytes)),
            alive=alive,
            destination=into,
        )

    def notify_loaded(self, primary: Donor, outer_step: int) -> None:
        """Notify the primary donor that its state of that outer step is loaded."""
        self._client.taken(primary, outer_step, self._name)

    def release_donors(self) -> None:
        """Release the donors that the registry chose."""
        if self._rank == 0:
            self._registry.release_donors(self.member)

    @property
    def _name(self) -> str:
        return f"{self.slot}.{self.member.incarnation}"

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

    def _request_donors(
        self, at_least: int, at_most: int | None, among: Collection[int] | None, avoid: Collection[Member], count: int
    ) -> DonorOffer | None:
        slots = None if among is None else tuple(among)
        request = DonorRequest(self.member, self._host, at_least, at_most, count, slots, tuple(sorted(avoid)))
        return self._registry.request_donors(request)


def by_slot(donor_bytes: Mapping[Donor, int]) -> dict[int, int]:
    """Sum the bytes by the donors' slots."""
    slots: dict[int, int] = {}
    for donor, size in donor_bytes.items():
        slots[donor.slot] = slots.get(donor.slot, 0) + size
    return slots
