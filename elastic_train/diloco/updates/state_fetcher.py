"""Finds donors and fetches from them, with all ranks of a replica in step.

Each rank fetches its shard from the same rank of the donors. Either all ranks get the result or none does.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain

from elastic_train import runtime
from elastic_train.config.derived import MAX_DONORS
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.engine import SyncListener
from elastic_train.diloco.frozen import FROZEN
from elastic_train.diloco.int_record import IntRecord
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.futures import in_daemon_thread
from elastic_train.lighthouse.members import DonorOffer, Member
from elastic_train.peer_ckpt.client import Destination, Fetched, TransferFailed, Unwanted
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import combine

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_NO_DONOR = -1


@dataclass(frozen=True)
class _RankResult(IntRecord):
    """How a transfer ended on one rank."""

    has_state: bool
    is_outdated: bool
    """The donors have committed again. They have not failed."""
    rank_hash: int
    primary_slot: int
    primary_incarnation: int


class StateFetcher:
    """One rank's part of a search and a transfer. All ranks of a replica call each method together."""

    def __init__(
        self,
        replica_group: ReplicaGroup,
        peers: Peers,
        sync_events: SyncListener,
        *,
        on_wait: Callable[[], None],
        timeout_s: float,
        hurry: runtime.Event | None = None,
    ) -> None:
        """
        Args:
            on_wait: called on all ranks several times a second, during a transfer for up to ``timeout_s``. If it
                raises, the transfer is given up.
            hurry: once it is set, a search that finds no donor does not pause.
        """
        self._replica_group = replica_group
        self._peers = peers
        self._sync_events = sync_events
        self._on_wait = on_wait
        self._timeout_s = timeout_s
        self._hurry = hurry or runtime.Event()
        self._failed: set[Member] = set()
        """Donors that have failed in the current search."""

    def begin_search(self) -> None:
        """Forget which donors have failed."""
        self._failed.clear()

    def find_donors(self, at_least: int, among: Sequence[int] | None) -> DonorOffer | None:
        """Return rank 0's offer of the newest state from outer step ``at_least`` on. Without one, pause briefly.

        Failed donors are retried only after all others.
        """
        self._on_wait()
        offer = None
        if self._replica_group.rank == 0 and (offer := self._peers.find_donors(at_least, among, self._failed)) is None:
            self._failed.clear()
            self._hurry.wait(_POLL_S)
        return unpack_offer(self._replica_group.broadcast(pack_offer(offer)).wait())

    def fetch(
        self,
        offer: DonorOffer,
        sections: Sequence[str],
        into: Destination | None,
        *,
        rank_hash: Callable[[Snapshot], int],
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> Fetched | None:
        """Fetch this rank's shard of the offer. All ranks must get their moments from one donor.

        Args:
            rank_hash: returns the hash of the outer state that arrived. Those of all ranks must give the offer's.
            is_wanted: polled in another thread. Once it is false, the transfer is given up.

        Returns:
            None if the transfer failed on any rank.
        """

        is_cancelled = False

        def check_wanted() -> None:
            if is_cancelled:
                raise TransferFailed("it was given up")
            if not is_wanted():
                raise Unwanted("the other replicas have synced again", offer.outer_step + 1)

        self._sync_events.on_transfer_started()
        self._on_wait()
        transfer = in_daemon_thread(
            self._peers.fetch,
            offer,
            sections,
            [FROZEN if FROZEN in sections else OUTER],
            alive=check_wanted,
            on_progress=self._sync_events.on_transfer_progress,
            into=into,
        )
        # A rank that has finished waits for the others. After their timeout, one that hangs is the watchdog's.
        deadline = runtime.monotonic() + self._timeout_s
        try:
            while not self._replica_group.all(bool(runtime.wait([transfer], _POLL_S).done)):
                if self._replica_group.all(runtime.monotonic() < deadline):
                    self._on_wait()
        finally:
            is_cancelled = True

        fetched, own_hash, primary, is_outdated = None, 0, (-1, -1), False
        try:
            fetched = transfer.result()
            own_hash = rank_hash(fetched.snapshot)
            primary = (fetched.primary.slot, fetched.primary.incarnation) if INNER in sections else primary
        except (TransferFailed, KeyError, RuntimeError, ValueError, OSError) as error:
            is_outdated = isinstance(error, Unwanted)
            logger.info("the state of outer step %d could not be fetched: %s", offer.outer_step, error)
        ranks = self._replica_group.gather_records(_RankResult(fetched is not None, is_outdated, own_hash, *primary))
        if all(rank.has_state for rank in ranks) and combine([rank.rank_hash for rank in ranks]) == offer.state_hash:
            if len({(rank.primary_slot, rank.primary_incarnation) for rank in ranks}) == 1:
                return fetched
            logger.info("the ranks have moments of different replicas, and fetch them again")
        elif not any(rank.is_outdated for rank in ranks):
            self._failed.update(offer.donors)
        return None


def pack_offer(offer: DonorOffer | None) -> list[int]:
    """Return as many integers for any offer as for none, since a broadcast has a fixed length."""
    ints = [] if offer is None else [offer.outer_step, offer.state_hash, *chain(*offer.donors)]
    return ints + [_NO_DONOR] * (2 + 2 * MAX_DONORS - len(ints))


def unpack_offer(ints: Sequence[int]) -> DonorOffer | None:
    outer_step, state_hash, *pairs = ints
    members = map(Member, pairs[::2], pairs[1::2])
    donors = tuple(member for member in members if member.slot != _NO_DONOR)
    return DonorOffer(outer_step, state_hash, donors) if donors else None
