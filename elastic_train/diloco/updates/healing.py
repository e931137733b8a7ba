"""Loads a peer's state: the full state to heal, or only the outer state to catch up.

A joiner first looks in its host's memory (``state_in_memory``), and fetches only what it lacks.

The full state is anchor, outer momentum, inner moments, nominal step, learning rate, token count, the CPU's random
generator and the committed data positions. Anchor and momentum come from all donors, the rest from the primary one.
Frozen parameters are fetched last, and only if this replica's are others (``frozen``).
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from enum import Enum

from elastic_train import runtime
from elastic_train.diloco.common.commit import YesVote
from elastic_train.diloco.common.peer_endpoint import NO_STATE, PeerEndpoint
from elastic_train.diloco.common.peers import DonorOffer, Peers, by_slot
from elastic_train.diloco.engine import NoPeerState, StateSource, Sync, SyncKind, SyncListener, TrainerHooks
from elastic_train.diloco.frozen import FROZEN, FROZEN_HASH, frozen_hash_of
from elastic_train.diloco.interval import Interval
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.committed_state import CommitId, CommittedState, contradicts, history_in
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER, SnapshotPublisher, full_hash
from elastic_train.diloco.updates.state_fetcher import StateFetcher
from elastic_train.diloco.updates.state_in_memory import StateInMemory, StatePart, have_moments, have_outer
from elastic_train.peer_ckpt.client import Fetched
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import combine
from elastic_train.tensors.shards import StateMismatch

logger = logging.getLogger(__name__)

_NO_SLOT = -1


class CannotCatchUp(Enum):
    """Why a replica's local updates and read positions do not fit the state of a peer that is ahead."""

    SPLIT = "split"
    """That state does not descend from the replica's."""
    PREDECESSOR = "predecessor"
    """It has samples of the slot's previous incarnation, which this one has read again."""
    FROZEN = "frozen"
    """It has other frozen parameters, so the local updates are those of another model."""


class Healer:
    """Heals one rank or catches it up. All ranks of a replica call each method together."""

    def __init__(
        self,
        *,
        replica_group: ReplicaGroup,
        peers: Peers,
        peer_endpoint: PeerEndpoint,
        committed_state: CommittedState,
        interval: Interval,
        publisher: SnapshotPublisher,
        hooks: TrainerHooks,
        sync_events: SyncListener,
        timeout_s: float,
        previous_snapshot: Snapshot | None = None,
    ) -> None:
        """
        Args:
            timeout_s: timeout of one transfer, and of the search for a donor.
            previous_snapshot: what this rank found in its memory file. Only the first heal considers it.
        """
        self._replica_group = replica_group
        self._peers = peers
        self._peer_endpoint = peer_endpoint
        self._committed_state = committed_state
        self._interval = interval
        self._publisher = publisher
        self._hooks = hooks
        self._sync_events = sync_events
        self._timeout_s = timeout_s
        self._fetcher = StateFetcher(replica_group, peers, sync_events, on_wait=hooks.on_wait, timeout_s=timeout_s)
        self._state_in_memory = StateInMemory.of(previous_snapshot)

    def find_donors(self, at_least: int, among: Sequence[int] | None) -> DonorOffer | None:
        """As ``StateFetcher.find_donors``."""
        return self._fetcher.find_donors(at_least, among)

    def heal_from_any(self, at_least: int, among: Sequence[int] | None, *, has_state: bool = False) -> Sync | None:
        """Load the newest full state. Return None if no donor delivered it in time.

        Args:
            among: the slots to heal from, for as long as one of them lives; None: any.
            has_state: this replica can go on with its own. So return None as soon as no such donor lives.

        Raises:
            NoPeerState: the loaded state differs from the donor's.
        """
        deadline = runtime.monotonic() + self._timeout_s
        self._fetcher.begin_search()
        while True:
            offer = self.find_donors(at_least, among)
            if offer is not None and (healed := self._heal(offer)) is not None:
                return healed
            if not self._replica_group.broadcast_bool(self._peers.has_reached(at_least, among)):
                if has_state:
                    return None
                among = None
            if self._replica_group.broadcast_bool(runtime.monotonic() > deadline):
                return None

    def catch_up(self, offer: DonorOffer, last_vote: YesVote | None, merge_alpha: float) -> Sync | CannotCatchUp | None:
        """Load the outer state of peers that are ahead, and carry this replica's local updates over.

        Args:
            last_vote: if the donors committed its candidate, their state includes its contribution.
            merge_alpha: how much of the local updates then stays, if inner steps have overlapped with that vote.

        Returns:
            None if the transfer failed on any rank. Unless it returns a ``Sync``, the state is as it was.
        """
        fetched = self._fetch(offer, [OUTER])
        if fetched is None:
            return None
        snapshot = fetched.snapshot
        interval = self._interval
        history, donor_history = self._committed_state.history, history_in(snapshot.header)
        if contradicts(history, interval.outer_step, donor_history):
            return CannotCatchUp.SPLIT
        if not self._committed_state.frozen.match(snapshot.header, self._replica_group):
            return CannotCatchUp.FROZEN
        # Each sample must count once, so this replica must know which of its samples the donors' state has. Their
        # history names the last commit in which this slot took part:
        #
        # - The one that this replica knows of. Then they have none of its pending updates, and all are carried over.
        # - The candidate that it last voted for. It has aborted in doubt, but a peer had committed, and passed that on
        #   before it died. To carry that contribution over would apply it twice.
        # - Another one, which the slot's previous incarnation made. This incarnation healed from an older snapshot and
        #   has read the same samples again. They cannot be taken out of its update, so it must drop that and heal.
        included, last_commit = None, donor_history.get(self._peers.slot)
        if last_vote is not None and last_commit == CommitId(last_vote.outer_step, last_vote.state_hash):
            included = last_vote.contribution
        elif last_commit != history.get(self._peers.slot):
            return CannotCatchUp.PREDECESSOR
        count = len(self._committed_state.fragments)
        # A fragment's local updates matter only if it syncs again before the run ends.
        fragments_to_sync = {step % count for step in range(offer.outer_step, interval.schedule.outer_steps)[:count]}
        if included is not None and included.stored is None:
            self._adopt(snapshot, carried=fragments_to_sync - {included.fragment})
        else:
            self._adopt(snapshot, carried=fragments_to_sync)
            if included is not None:
                self._committed_state.fragments[included.fragment].write_parameters(merge_alpha)
        self._hooks.load_positions(snapshot, included=included is not None)
        before = interval.pending_tokens
        if included is not None:
            interval.mark_averaged(included.fragment, included.trained_tokens, included.report.lr_sum)
        if not fragments_to_sync:
            interval.clear_pending()
        interval.begin(offer.outer_step)
        averaged = before - interval.pending_tokens
        self._sync_events.on_caught_up(offer.outer_step, averaged, fetched.primary.slot)
        carried = interval.pending_tokens
        return Sync(kind=SyncKind.CAUGHT_UP, outer_step=offer.outer_step, tokens=averaged, carried=carried)

    def _heal(self, offer: DonorOffer) -> Sync | None:
        """Load the full state. Return None if the transfer failed on any rank."""
        self._sync_events.on_heal_started(offer.slots, offer.outer_step)
        self._peer_endpoint.loading = offer.outer_step
        began = runtime.monotonic()
        state_in_memory = self._verify_moments(offer)
        has_outer = state_in_memory is not None and have_outer(state_in_memory, offer, self._replica_group)
        confirmer = self._find_confirmer(offer) if has_outer else _NO_SLOT
        if has_outer and confirmer == _NO_SLOT:
            # The registry learns of a commit only once its snapshot is published.
            if (newer := self.find_donors(offer.outer_step + 1, None)) is not None:
                return self._heal(newer)
            logger.info("outer step %d in this host's memory is stale: no peer confirms it", offer.outer_step)
        parts = self._fetch_missing(state_in_memory, offer, is_confirmed=confirmer != _NO_SLOT)
        if parts is None or (frozen_bytes := self._match_frozen(parts[-1].snapshot, offer)) is None:
            self._peer_endpoint.loading = NO_STATE
            return None
        self._state_in_memory = None
        self._load(parts[0].snapshot, parts[-1].snapshot)
        self._report(parts, frozen_bytes, confirmer, runtime.monotonic() - began)
        self._interval.clear_pending()
        self._interval.begin(offer.outer_step)
        return Sync(kind=SyncKind.HEALED, outer_step=offer.outer_step)

    def _fetch_missing(
        self, state_in_memory: StateInMemory | None, offer: DonorOffer, *, is_confirmed: bool
    ) -> list[StatePart] | None:
        """Fetch what the memory lacks, and stage the outer state. Return None if a transfer failed on any rank."""
        if state_in_memory is None:
            fetched = self._fetch(offer, [INNER, OUTER])
            return None if fetched is None else [StatePart.of(fetched)]
        if is_confirmed and state_in_memory.outer is not None and self._stage_outer(state_in_memory.outer, offer):
            return [state_in_memory.moments, state_in_memory.outer]
        # This overwrites the outer state in memory. The moments stay for the next offer, if it fails.
        self._state_in_memory = replace(state_in_memory, outer=None)
        fetched = self._fetch(offer, [OUTER])
        return None if fetched is None else [state_in_memory.moments, StatePart.of(fetched)]

    def _match_frozen(self, outer: Snapshot, offer: DonorOffer) -> Mapping[int, int] | None:
        """Get the frozen parameters of a staged state. Return the bytes from each slot; None if the transfer failed.

        They arrive in memory of their own, so that a failed transfer leaves this replica's state whole.
        """
        frozen = self._committed_state.frozen
        if frozen.match(outer.header, self._replica_group):
            return {}
        wanted = combine(self._replica_group.gather_int(outer.header[FROZEN_HASH]))
        offer = replace(offer, outer_step=0, state_hash=wanted)
        if (fetched := self._fetcher.fetch(offer, [FROZEN], None, rank_hash=frozen_hash_of)) is None:
            return None
        frozen.load(fetched.snapshot, self._sync_events)
        return by_slot(fetched.donors)

    def _load(self, moments: Snapshot, outer: Snapshot) -> None:
        """Load the staged outer state, and moments of its outer step or an earlier one.

        Raises:
            NoPeerState: the hash of what was loaded differs from the snapshot's.
        """
        self._adopt(outer, carried=())
        self._hooks.load_state(moments)
        rank_hash = self._committed_state.rank_hash
        if moments.header["outer_step"] != outer.header["outer_step"]:
            logger.info("the moments are those of outer step %d", moments.header["outer_step"])
            self._hooks.load_positions(outer, included=False)
            rank_hash = moments.header["rank_hash"]
        if full_hash(rank_hash, self._hooks.moments()) != moments.header["whole_hash"]:
            raise NoPeerState("the state in place differs from the sender's: it was damaged on the way")

    def _report(
        self, parts: Sequence[StatePart], frozen_bytes: Mapping[int, int], confirmer: int, duration_s: float
    ) -> None:
        """Tell the donors and the log of a finished heal. The first part has the moments, the last the outer state."""
        moments, donor_bytes = parts[0], Counter(frozen_bytes)
        for part in parts:
            donor_bytes.update(part.donor_bytes)
        primary = self._peers.slot if donor_bytes else confirmer
        if donor_bytes and moments.primary is not None:
            primary = moments.primary.slot
            self._peers.notify_loaded(moments.primary, moments.outer_step)
        self._peers.release_donors()
        self._sync_events.on_heal_finished(
            primary,
            donor_bytes or {confirmer: 0},
            parts[-1].outer_step,
            duration_s + sum(part.duration_s for part in parts),
            moments.snapshot.header["whole_hash"],
            StateSource.PEERS if donor_bytes else StateSource.MEMORY,
        )

    def _fetch(self, offer: DonorOffer, sections: Sequence[str]) -> Fetched | None:
        """Fetch, stage and verify this rank's shard of the offer."""
        into = self._publisher.make_room(sections)
        return self._fetcher.fetch(offer, sections, into, rank_hash=self._committed_state.stage)

    def _adopt(self, snapshot: Snapshot, *, carried: Collection[int]) -> None:
        # This rank's published snapshots belong to the state that it replaces.
        for section in (INNER, OUTER):
            self._publisher.retire(section)
        self._committed_state.adopt(snapshot.header, carried=carried)

    # -- the state in this host's memory -----------------------------------------------------------------------------

    def _verify_moments(self, offer: DonorOffer) -> StateInMemory | None:
        """Return the state in memory if all ranks have sound moments for the offer. Otherwise drop it."""
        if have_moments(self._state_in_memory, offer, self._replica_group):
            assert self._state_in_memory is not None
            moments = self._state_in_memory.moments.snapshot
            is_sound = full_hash(moments.header["rank_hash"], moments.sections[INNER]) == moments.header["whole_hash"]
            self._hooks.on_alive()
            if self._replica_group.all(is_sound):
                return self._state_in_memory
            logger.warning("the moments in this host's memory are damaged on some rank")
        self._state_in_memory = None
        return None

    def _find_confirmer(self, offer: DonorOffer) -> int:
        """Return the slot of a donor that says itself that the offered state is current."""
        confirmer = self._peers.find_confirming_donor(offer) if self._replica_group.rank == 0 else None
        slot, _ = confirmer or (_NO_SLOT, 0)
        return self._replica_group.broadcast_int(slot)

    def _stage_outer(self, outer: StatePart, offer: DonorOffer) -> bool:
        """Stage the outer state in memory. Return whether that of all ranks has the offer's hash."""
        try:
            is_staged, rank_hash = True, self._committed_state.stage(outer.snapshot)
        except (KeyError, StateMismatch):
            is_staged, rank_hash = False, 0
        self._hooks.on_alive()
        are_staged, rank_hashes = zip(*self._replica_group.gather([int(is_staged), rank_hash]), strict=True)
        if all(are_staged) and combine(rank_hashes) == offer.state_hash:
            return True
        logger.warning("outer step %d in this host's memory is damaged on some rank", offer.outer_step)
        return False
