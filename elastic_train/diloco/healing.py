"""Taking over a state: the whole of it into a replica that has none, or the outer state of those that are ahead.

Each rank takes its own part from the same rank of the donors, and either all of them use it or none does.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from elastic_train.diloco.attempt import Contribution
from elastic_train.diloco.commit import CommittedState
from elastic_train.diloco.engine import Interval, NoPeerState, StateSource, Sync, SyncKind, SyncListener, TrainerHooks
from elastic_train.diloco.peers import NO_OFFER, DonorOffer, Peers, by_slot
from elastic_train.diloco.publisher import INNER, OUTER, SnapshotPublisher, whole_hash
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.lighthouse.members import Member
from elastic_train.peer_ckpt.client import Fetched, TransferFailed, Unwanted
from elastic_train.peer_ckpt.shards import StateMismatch, combine, hash_tensors
from elastic_train.peer_ckpt.snapshot import Snapshot

logger = logging.getLogger(__name__)

_LOOK_S = 0.2
_NO_SLOT = -1


class Healer:
    """Takes over states for one rank. Every rank calls each method together."""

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
            timeout_s: bound on one transfer, and on the search for a peer that gives its state.
            remains: what an earlier incarnation of this rank has left. It is looked at once, in the first heal.
        """
        self._control = control
        self._peers = peers
        self._committed_state = committed_state
        self._interval = interval
        self._publisher = publisher
        self._hooks = hooks
        self._sync_events = sync_events
        self._timeout_s = timeout_s
        self._remains = remains
        self._has_looked = False
        """Whether the remains were looked at, on all ranks or on none."""
        self._pause = threading.Event()
        self._failed: set[Member] = set()
        """Donors whose state could not be used in the present search."""

    def look(self, at_least: int, among: Sequence[int] | None) -> DonorOffer | None:
        """Rank 0's word on the newest state that is to be had, if it is of that outer step; waits a moment if not.

        Donors whose state could not be used are asked again only once all others have been.
        """
        self._hooks.alive()
        row = NO_OFFER
        if self._control.rank == 0:
            found = self._peers.offer(at_least, among, self._failed)
            if found is not None:
                row = found.to_ints()
            else:
                self._failed.clear()
                self._pause.wait(_LOOK_S)
        return DonorOffer.from_ints(self._control.broadcast(row).wait())

    def heal_from_any(self, at_least: int, among: Sequence[int] | None) -> Sync | None:
        """Take the newest whole state; None if nobody gave it in time.

        Raises:
            NoPeerState: what is in place is not what the donor has.
        """
        end = time.monotonic() + self._timeout_s
        self._failed.clear()
        while True:
            offer = self.look(at_least, among)
            if offer is not None and (healed := self._heal(offer)) is not None:
                return healed
            if self._control.broadcast([int(time.monotonic() > end)]).wait()[0]:
                return None

    def catch_up(self, offer: DonorOffer, voted: tuple[int, int, Contribution] | None) -> Sync | None:
        """Take the outer state of those that are ahead, and carry over what this replica has trained since its own.

        Args:
            voted: outer step, hash and contribution of the last candidate that this replica voted for. If it is in
                the history of what is offered, that contribution is in it already.

        Returns:
            None if the state did not arrive whole on all ranks.
        """
        fetched = self._pull(offer, [OUTER])
        if fetched is None:
            return None
        snapshot = fetched.snapshot
        interval = self._interval
        history = {int(step): state for step, state in snapshot.header["history"].items()}
        included = voted[2] if voted is not None and history.get(voted[0]) == voted[1] else None
        count = len(self._committed_state.fragments)
        # What a fragment has learned is of use only if it syncs once more before the run ends.
        to_come = {step % count for step in range(offer.outer_step, interval.schedule.outer_steps)}
        own = {included.fragment} if included is not None else set()
        self._put_in_place(snapshot, carried=to_come - own)
        self._hooks.follow(snapshot, included=included is not None)
        before = interval.unsettled
        if included is not None:
            interval.settle(included.fragment, included.trained)
        if not to_come:
            interval.settle_all()
        interval.begin(offer.outer_step)
        settled = before - interval.unsettled
        self._sync_events.caught_up(offer.outer_step, settled, fetched.primary.slot)
        carried = interval.unsettled
        return Sync(kind=SyncKind.CAUGHT_UP, outer_step=offer.outer_step, tokens=settled, carried=carried)

    def _heal(self, offer: DonorOffer) -> Sync | None:
        """Take everything; None if it did not arrive whole on all ranks."""
        self._sync_events.heal_started([slot for slot, _ in offer.donors], offer.outer_step)
        began = time.monotonic()
        found = self._remember(offer)
        if found is not None:
            whole = self._take(found.snapshot)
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
            fetched = self._pull(offer, [INNER, OUTER])
            if fetched is None:
                return None
            whole = self._take(fetched.snapshot)
            self._peers.taken(fetched)
            self._sync_events.heal_finished(
                fetched.primary.slot, by_slot(fetched.donors), offer.outer_step, time.monotonic() - began, whole
            )
        self._interval.settle_all()
        self._interval.begin(offer.outer_step)
        return Sync(kind=SyncKind.HEALED, outer_step=offer.outer_step)

    def _take(self, snapshot: Snapshot) -> int:
        """Put everything of a snapshot in place; the hash of what is there now.

        Raises:
            NoPeerState: that is not what the snapshot had.
        """
        self._put_in_place(snapshot, carried=())
        self._hooks.take(snapshot)
        whole = whole_hash(self._committed_state.rank_hash, self._hooks.moments())
        if whole != snapshot.header["whole_hash"]:
            raise NoPeerState("the state in place differs from the donor's: it was damaged on the way")
        return whole

    # -- what an earlier incarnation has left ------------------------------------------------------------------------

    def _remember(self, offer: DonorOffer) -> _Found | None:
        """The state that is offered, as this replica's own earlier incarnation left it on this host: if all ranks have
        their part, a donor says itself that it is still at that state, and all parts are what their hashes say."""
        if self._has_looked:
            return None
        self._has_looked = True
        snapshot, self._remains = self._remains, None
        header = snapshot.header if snapshot is not None else {}
        fits = (header.get("outer_step"), header.get("state_hash")) == (offer.outer_step, offer.state_hash)
        if not self._control.all(fits):
            return None
        assert snapshot is not None
        self._hooks.alive()
        confirmer = self._peers.confirms(offer) if self._control.rank == 0 else None
        confirmer_slot = self._control.broadcast([confirmer[0] if confirmer is not None else _NO_SLOT]).wait()[0]
        if confirmer_slot == _NO_SLOT:
            logger.info("no peer is at outer step %d any more, which this host's memory has", offer.outer_step)
            return None
        rank_hash = _proved(snapshot, self._committed_state)
        self._hooks.alive()
        rows = self._control.gather([int(rank_hash is not None), rank_hash or 0])
        if not all(row[0] for row in rows) or combine([row[1] for row in rows]) != offer.state_hash:
            logger.warning("outer step %d in this host's memory is damaged on some rank", offer.outer_step)
            return None
        return _Found(snapshot=snapshot, confirmer=confirmer_slot)

    # -- a transfer --------------------------------------------------------------------------------------------------

    def _pull(self, offer: DonorOffer, sections: Sequence[str]) -> Fetched | None:
        """Each rank's part of the state that is offered, proved to be that; what only one donor has is of the same one
        on all ranks."""
        into = self._publisher.make_room(sections)
        transfer = _Transfer(
            lambda: self._peers.fetch(
                offer, sections, [OUTER], alive=self._hooks.alive, on_progress=self._sync_events.transferred, into=into
            )
        )
        # Who is through waits for the others, for as long as their transfers may take.
        end = time.monotonic() + self._timeout_s
        while not self._control.all(transfer.ended(_LOOK_S)):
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

    def _put_in_place(self, snapshot: Snapshot, *, carried: Collection[int]) -> None:
        # What this rank shows its own peers is of the state that it gives up.
        for section in (INNER, OUTER):
            self._publisher.retire(section)
        self._committed_state.adopt(snapshot.header, carried=carried)


@dataclass(frozen=True, kw_only=True)
class _Found:
    """A state of this replica's own that is still the run's."""

    snapshot: Snapshot
    confirmer: int
    """Slot that says so."""


def _proved(snapshot: Snapshot, committed_state: CommittedState) -> int | None:
    """Stage the outer state. Return its hash if everything in the snapshot is what its header says."""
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
        """Whether it is over, for better or worse; waits so long at most."""
        return self._ended.wait(timeout_s)

    def result(self) -> Fetched:
        """What was fetched, once it is over. Raises what went wrong."""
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
