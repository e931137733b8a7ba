"""Loads a peer's state: the full state to heal, or only the outer state to catch up.

Each rank fetches its shard from the same rank of the donors. Either all ranks use the result or none does.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from elastic_train.diloco.attempt import Contribution
from elastic_train.diloco.commit import CommittedState
from elastic_train.diloco.engine import NoPeerState, StateSource, Sync, SyncKind, SyncListener, TrainerHooks
from elastic_train.diloco.interval import Interval
from elastic_train.diloco.peers import NO_OFFER, DonorOffer, Peers, by_slot
from elastic_train.diloco.publisher import INNER, OUTER, SnapshotPublisher, whole_hash
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.lighthouse.members import Member
from elastic_train.peer_ckpt.client import Fetched, TransferFailed, Unwanted
from elastic_train.peer_ckpt.shards import StateMismatch, combine, hash_tensors
from elastic_train.peer_ckpt.snapshot import Snapshot

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_NO_SLOT = -1


class Healer:
    """Heals one rank or catches it up. All ranks of a replica call each method together."""

    def __init__(
        self,
        *,
        control: ReplicaGroup,
        peers: Peers,
        committed_state: CommittedState,
        interval: Interval,
        publisher: SnapshotPublisher,
        hooks: TrainerHooks,
        sync_events: SyncListener,
        timeout_s: float,
        remains: Snapshot | None = None,
    ) -> None:
        """
        Args:
            timeout_s: timeout of one transfer, and of the search for a donor.
            remains: the snapshot that this rank's previous incarnation left. Only the first heal considers it.
        """
        self._control = control
        self._peers = peers
        self._committed_state = committed_state
        self._interval = interval
        self._publisher = publisher
        self._hooks = hooks
        self._sync_events = sync_events
        self._timeout_s = timeout_s
        self._previous = remains
        self._previous_checked = False
        """Whether the previous snapshot was considered. The same on all ranks."""
        self._pause = threading.Event()
        self._failed: set[Member] = set()
        """Donors that have failed in the current search."""

    def find_donors(self, at_least: int, among: Sequence[int] | None) -> DonorOffer | None:
        """Return rank 0's offer of the newest state from outer step ``at_least`` on. Without one, pause briefly.

        Failed donors are retried only after all others.
        """
        self._hooks.alive()
        row = NO_OFFER
        if self._control.rank == 0:
            found = self._peers.offer(at_least, among, self._failed)
            if found is not None:
                row = found.to_ints()
            else:
                self._failed.clear()
                self._pause.wait(_POLL_S)
        return DonorOffer.from_ints(self._control.broadcast(row).wait())

    def heal_from_any(self, at_least: int, among: Sequence[int] | None) -> Sync | None:
        """Load the newest full state. Return None if no donor delivered it in time.

        Raises:
            NoPeerState: the loaded state differs from the donor's.
        """
        end = time.monotonic() + self._timeout_s
        self._failed.clear()
        while True:
            offer = self.find_donors(at_least, among)
            if offer is not None and (healed := self._heal(offer)) is not None:
                return healed
            if self._control.broadcast([int(time.monotonic() > end)]).wait()[0]:
                return None

    def catch_up(self, offer: DonorOffer, voted: tuple[int, int, Contribution] | None) -> Sync | None:
        """Load the outer state of peers that are ahead, and carry this replica's local updates over.

        Args:
            voted: outer step, hash and contribution of the last candidate that this replica voted for. If the offered
                history has that candidate, the state includes the contribution.

        Returns:
            None if the transfer failed on any rank.
        """
        fetched = self._fetch(offer, [OUTER])
        if fetched is None:
            return None
        snapshot = fetched.snapshot
        interval = self._interval
        history = {int(step): state for step, state in snapshot.header["history"].items()}
        included = voted[2] if voted is not None and history.get(voted[0]) == voted[1] else None
        count = len(self._committed_state.fragments)
        # A fragment's local updates matter only if it syncs again before the run ends.
        to_come = {step % count for step in range(offer.outer_step, interval.schedule.outer_steps)[:count]}
        own = {included.fragment} if included is not None else set()
        self._adopt(snapshot, carried=to_come - own)
        self._hooks.follow(snapshot, included=included is not None)
        before = interval.unsettled
        if included is not None:
            interval.settle(included.fragment, included.trained, included.row.lr_sum)
        if not to_come:
            interval.settle_all()
        interval.begin(offer.outer_step)
        settled = before - interval.unsettled
        self._sync_events.caught_up(offer.outer_step, settled, fetched.primary.slot)
        carried = interval.unsettled
        return Sync(kind=SyncKind.CAUGHT_UP, outer_step=offer.outer_step, tokens=settled, carried=carried)

    def _heal(self, offer: DonorOffer) -> Sync | None:
        """Load the full state. Return None if the transfer failed on any rank."""
        self._sync_events.heal_started([slot for slot, _ in offer.donors], offer.outer_step)
        began = time.monotonic()
        found = self._reuse_previous(offer)
        if found is not None:
            whole = self._load(found.snapshot)
            self._peers.released()
            self._sync_events.heal_finished(
                found.confirmer,
                {found.confirmer: 0},
                offer.outer_step,
                time.monotonic() - began,
                whole,
                StateSource.MEMORY,
            )
        else:
            fetched = self._fetch(offer, [INNER, OUTER])
            if fetched is None:
                return None
            whole = self._load(fetched.snapshot)
            self._peers.taken(fetched)
            self._sync_events.heal_finished(
                fetched.primary.slot, by_slot(fetched.donors), offer.outer_step, time.monotonic() - began, whole
            )
        self._interval.settle_all()
        self._interval.begin(offer.outer_step)
        return Sync(kind=SyncKind.HEALED, outer_step=offer.outer_step)

    def _load(self, snapshot: Snapshot) -> int:
        """Load a full snapshot, and return the hash of the loaded state.

        Raises:
            NoPeerState: the hash differs from the snapshot's.
        """
        self._adopt(snapshot, carried=())
        self._hooks.take(snapshot)
        whole = whole_hash(self._committed_state.rank_hash, self._hooks.moments())
        if whole != snapshot.header["whole_hash"]:
            raise NoPeerState("the state in place differs from the donor's: it was damaged on the way")
        return whole

    # -- the previous incarnation's snapshot -------------------------------------------------------------------------

    def _reuse_previous(self, offer: DonorOffer) -> _Confirmed | None:
        """Return the snapshot that the previous incarnation left on this host, if it is the offered state.

        Every rank must have its shard with the right hash, and a donor must confirm that the state is current.
        """
        if self._previous_checked:
            return None
        self._previous_checked = True
        snapshot, self._previous = self._previous, None
        header = snapshot.header if snapshot is not None else {}
        fits = (header.get("outer_step"), header.get("state_hash")) == (offer.outer_step, offer.state_hash)
        if not self._control.all(fits):
            return None
        assert snapshot is not None
        self._hooks.alive()
        confirmer = self._peers.confirms(offer) if self._control.rank == 0 else None
        confirmer_slot = self._control.broadcast([confirmer[0] if confirmer is not None else _NO_SLOT]).wait()[0]
        if confirmer_slot == _NO_SLOT:
            logger.info("outer step %d in this host's memory is stale: no peer confirms it", offer.outer_step)
            return None
        rank_hash = _stage_verified(snapshot, self._committed_state)
        self._hooks.alive()
        rows = self._control.gather([int(rank_hash is not None), rank_hash or 0])
        if not all(row[0] for row in rows) or combine([row[1] for row in rows]) != offer.state_hash:
            logger.warning("outer step %d in this host's memory is damaged on some rank", offer.outer_step)
            return None
        return _Confirmed(snapshot=snapshot, confirmer=confirmer_slot)

    # -- a transfer --------------------------------------------------------------------------------------------------

    def _fetch(self, offer: DonorOffer, sections: Sequence[str]) -> Fetched | None:
        """Fetch, stage and verify this rank's shard of the offer. All ranks must get their moments from one donor."""
        into = self._publisher.make_room(sections)
        self._sync_events.transfer_started()
        transfer = _Transfer(
            lambda: self._peers.fetch(
                offer, sections, [OUTER], alive=self._hooks.alive, on_progress=self._sync_events.transferred, into=into
            )
        )
        # A rank that has finished waits for the others, and reports progress until their timeout.
        end = time.monotonic() + self._timeout_s
        while not self._control.all(transfer.ended(_POLL_S)):
            if time.monotonic() < end:
                self._hooks.alive()
        fetched, rank_hash, primary, moved_on = None, 0, (-1, -1), False
        try:
            fetched = transfer.result()
            rank_hash = self._committed_state.stage(fetched.snapshot)
            primary = (fetched.primary.slot, fetched.primary.incarnation) if INNER in sections else primary
        except (TransferFailed, KeyError, RuntimeError, ValueError, OSError) as error:
            moved_on = isinstance(error, Unwanted)
            logger.info("the state of outer step %d could not be fetched: %s", offer.outer_step, error)
        rows = self._control.gather([int(fetched is not None), int(moved_on), rank_hash, *primary])
        if all(row[0] for row in rows) and combine([row[2] for row in rows]) == offer.state_hash:
            if len({tuple(row[3:]) for row in rows}) == 1:
                return fetched
            logger.info("the ranks have moments of different replicas, and fetch them again")
        elif not any(row[1] for row in rows):
            self._failed.update(offer.donors)
        return None

    def _adopt(self, snapshot: Snapshot, *, carried: Collection[int]) -> None:
        # This rank's published snapshots belong to the state that it replaces.
        for section in (INNER, OUTER):
            self._publisher.retire(section)
        self._committed_state.adopt(snapshot.header, carried=carried)


@dataclass(frozen=True, kw_only=True)
class _Confirmed:
    """The previous incarnation's snapshot, confirmed to be the run's current state."""

    snapshot: Snapshot
    confirmer: int
    """Slot of the donor that confirmed it."""


def _stage_verified(snapshot: Snapshot, committed_state: CommittedState) -> int | None:
    """Stage the outer state. Return its hash, or None if the snapshot does not match its header."""
    try:
        rank_hash = committed_state.stage(snapshot)
        whole = combine([rank_hash, hash_tensors(snapshot.sections[INNER])])
    except (KeyError, StateMismatch):
        return None
    return rank_hash if whole == snapshot.header.get("whole_hash") else None


class _Transfer:
    """A fetch in a thread of its own."""

    def __init__(self, fetch: Callable[[], Fetched]) -> None:
        self._fetch = fetch
        self._fetched: Fetched | None = None
        self._error: Exception | None = None
        self._ended = threading.Event()
        threading.Thread(target=self._run, name="transfer", daemon=True).start()

    def ended(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s``, and return whether the fetch has finished or failed."""
        return self._ended.wait(timeout_s)

    def result(self) -> Fetched:
        """Return the result of the ended fetch, or raise its error."""
        if self._error is not None:
            raise self._error
        assert self._fetched is not None
        return self._fetched

    def _run(self) -> None:
        try:
            self._fetched = self._fetch()
        except Exception as error:
            self._error = error
        finally:
            self._ended.set()
