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
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.peers import by_slot
from elastic_train.diloco.engine import NoPeerState, StateSource, Sync, SyncKind, TrainerHooks
from elastic_train.diloco.frozen import FROZEN, FROZEN_HASH, frozen_hash_of
from elastic_train.diloco.interval import Interval
from elastic_train.diloco.updates.committed_state import CommittedState, contradicts, history_in
from elastic_train.diloco.updates.contribution import Contribution
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER, SnapshotPublisher, full_hash
from elastic_train.diloco.updates.state_fetcher import StateFetcher
from elastic_train.diloco.updates.state_in_memory import StateInMemory, StatePart, have_moments, have_outer
from elastic_train.lighthouse.members import CommitId, DonorOffer
from elastic_train.peer_ckpt.client import Fetched
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import combine
from elastic_train.tensors.shards import StateMismatch

logger = logging.getLogger(__name__)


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
        connections: Connections,
        *,
        committed_state: CommittedState,
        interval: Interval,
        publisher: SnapshotPublisher,
        hooks: TrainerHooks,
    ) -> None:
        self._replica_group = connections.replica_group
        self._peers = connections.peers
        self._committer = connections.committer
        self._sync_events = connections.sync_events
        self._timeout_s = connections.settings.transfers.timeout_s
        self._committed_state = committed_state
        self._interval = interval
        self._publisher = publisher
        self._hooks = hooks
        self._fetcher = StateFetcher(
            self._replica_group, self._peers, self._sync_events, on_wait=hooks.on_wait, timeout_s=self._timeout_s
        )
        memory = connections.memory
        self._state_in_memory = StateInMemory.of(None if memory is None else memory.previous_snapshot)
        """What this rank found in its memory file. Only the first heal considers it."""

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

    def catch_up(
        self, offer: DonorOffer, votes: Mapping[CommitId, Contribution], merge_alpha: float
    ) -> Sync | CannotCatchUp | None:
        """Load the outer state of peers that are ahead, and carry this replica's local updates over.

        Args:
            votes: this replica's since its last commit. If one has committed, the donors' state has its contribution.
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
        # - One that it has voted for. The answer was lost with the registry, and the next one knew only of later
        #   commits. To carry that contribution over would apply it twice.
        # - Another one, which the slot's previous incarnation made. This incarnation healed from an older snapshot and
        #   has read the same samples again. They cannot be taken out of its update, so it must drop that and heal.
        last_commit = donor_history.get(self._peers.slot)
        included = votes.get(last_commit) if last_commit is not None else None
        if included is None and last_commit != history.get(self._peers.slot):
            return CannotCatchUp.PREDECESSOR
        if not self._confirm(snapshot):
            return None
        # First, as it may bring another schedule.
        self._hooks.load_positions(snapshot, included=included is not None)
        count = len(self._committed_state.fragments)
        # A fragment's local updates matter only if it syncs again before the run ends.
        fragments_to_sync = {step % count for step in range(offer.outer_step, interval.schedule.outer_steps)[:count]}
        if included is not None and included.stored is None:
            self._adopt(snapshot, carried=fragments_to_sync - {included.fragment})
        else:
            self._adopt(snapshot, carried=fragments_to_sync)
            if included is not None:
                self._committed_state.fragments[included.fragment].write_parameters(merge_alpha)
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
        """Load the full state. Return None if the transfer failed on any rank, or the registry refuses it."""
        self._sync_events.on_heal_started(offer.slots, offer.outer_step)
        began = runtime.monotonic()
        parts = self._fetch_missing(self._verify_moments(offer), offer)
        if parts is None:
            return None
        outer, frozen = parts[-1].snapshot, None
        if not self._committed_state.frozen.match(outer.header, self._replica_group):
            # They arrive in memory of their own, so that a failure from here on leaves this replica's state whole.
            wanted = DonorOffer(0, combine(self._replica_group.gather_int(outer.header[FROZEN_HASH])), offer.donors)
            if (frozen := self._fetcher.fetch(wanted, [FROZEN], None, rank_hash=frozen_hash_of)) is None:
                return None
        self._state_in_memory = None
        if not self._confirm(outer):
            return None
        if frozen is not None:
            self._committed_state.frozen.load(frozen.snapshot, self._sync_events)
        self._load(parts[0].snapshot, outer)
        self._report(parts, {} if frozen is None else by_slot(frozen.donors), offer, runtime.monotonic() - began)
        self._interval.clear_pending()
        self._interval.begin(offer.outer_step)
        return Sync(kind=SyncKind.HEALED, outer_step=offer.outer_step)

    def _confirm(self, snapshot: Snapshot) -> bool:
        return self._committer.confirm(CommitId(*snapshot.header["commit"]))

    def _fetch_missing(self, state_in_memory: StateInMemory | None, offer: DonorOffer) -> list[StatePart] | None:
        """Fetch what the memory lacks, and stage the outer state. Return None if a transfer failed on any rank."""
        if state_in_memory is None:
            fetched = self._fetch(offer, [INNER, OUTER])
            return None if fetched is None else [StatePart.of(fetched)]
        has_outer = have_outer(state_in_memory, offer, self._replica_group)
        if has_outer and state_in_memory.outer is not None and self._stage_outer(state_in_memory.outer, offer):
            return [state_in_memory.moments, state_in_memory.outer]
        # This overwrites the outer state in memory. The moments stay for the next offer, if it fails.
        self._state_in_memory = replace(state_in_memory, outer=None)
        fetched = self._fetch(offer, [OUTER])
        return None if fetched is None else [state_in_memory.moments, StatePart.of(fetched)]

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
        self, parts: Sequence[StatePart], frozen_bytes: Mapping[int, int], offer: DonorOffer, duration_s: float
    ) -> None:
        """Tell the donors and the log of a finished heal. The first part has the moments, the last the outer state."""
        moments, donor_bytes = parts[0], Counter(frozen_bytes)
        for part in parts:
            donor_bytes.update(part.donor_bytes)
        primary = self._peers.slot if donor_bytes else offer.slots[0]
        if donor_bytes and moments.primary is not None:
            primary = moments.primary.slot
            self._peers.notify_loaded(moments.primary, moments.outer_step)
        self._peers.release_donors()
        self._sync_events.on_heal_finished(
            primary,
            donor_bytes or {primary: 0},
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
