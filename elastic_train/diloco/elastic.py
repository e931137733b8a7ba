"""The elastic engine: it loses no inner step, weights replicas by their tokens, and never waits for a peer's healing.

The engine decides when a sync starts and what follows a failed attempt: a retry, a catch-up or a heal. ``sync_phases``
carries out each attempt. A failure before the commit changes no state, and the next attempt sends the same
contribution. ``docs/diloco.md`` describes the algorithm and every failure.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import torch

from elastic_train.config import DilocoConfig
from elastic_train.diloco.attempt import AttemptResult
from elastic_train.diloco.commit import (
    CommitOutcome,
    CommitResult,
    CommittedState,
    MajorityGuard,
    MemberGuard,
    failure_reason,
)
from elastic_train.diloco.engine import NoPeerState, OuterSync, Sync, SyncFailed, SyncKind, SyncListener, TrainerHooks
from elastic_train.diloco.fencing import Fencing
from elastic_train.diloco.group_planner import GroupPlanner
from elastic_train.diloco.healing import Healer
from elastic_train.diloco.in_doubt import AttemptLog
from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.interval_length import EmptyInterval, GraceTiming, JoinerTiming
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.peer_endpoint import PeerEndpoint
from elastic_train.diloco.peers import DonorOffer, EngineSettings, Peers, PeerState
from elastic_train.diloco.quorum import FAST_POLL_S, SLOW_POLL_S, QuorumRequest, QuorumWaiter
from elastic_train.diloco.recent_syncs import RecentSyncs
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.snapshot_publisher import SnapshotPublisher
from elastic_train.diloco.sync_phases import SyncPhases
from elastic_train.diloco.votes_and_weights import Excess, MemberReport, MemberStatus
from elastic_train.exchange.group import Group
from elastic_train.lighthouse.members import JoinStage
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.client import PeerClient
from elastic_train.peer_ckpt.shards import hash_text
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Loan


class ElasticEngine(OuterSync):
    """The outer sync of one rank on torchft's quorum and reconfigurable process group."""

    def __init__(
        self,
        settings: EngineSettings,
        *,
        config: DilocoConfig,
        schedule: OuterSchedule,
        fragments: Sequence[FlatFragment],
        replica_group: ReplicaGroup,
        group: Group,
        make_quorum_request: Callable[[], QuorumRequest],
        hooks: TrainerHooks,
        sync_events: SyncListener,
        memory: SharedMemory | None = None,
        recent: RecentSyncs | None = None,
        registry: RegistryClient | None = None,
        group_planner: GroupPlanner | None = None,
    ) -> None:
        """
        Args:
            fragments: of this rank's parameters, in the order in which they sync.
            group: the reconfigurable group that ``make_quorum_request``'s manager configures.
            make_quorum_request: creates the manager. From then on the replica sends heartbeats, and peers wait for it.
            memory: holds ``fragments`` and the snapshots for the next incarnation. None: use ordinary memory.
            recent: the syncs before the checkpoint that it starts from.
            registry: this rank's client of ``identity.registry``; None: make one.
            group_planner: prepares ``group``'s next set-ups, for a joiner since before its state; None: make one.
        """
        self._settings = settings
        self._config = config
        self._replica_group = replica_group
        self._make_quorum_request = make_quorum_request
        self._hooks = hooks
        self._sync_events = sync_events
        self._interval = Interval(schedule)
        self._committed_state = CommittedState(fragments, replica_group, quorums_before=settings.quorums_before)
        if recent is not None:
            self._committed_state.recent = recent
        registry = registry or RegistryClient(settings.registry, settings.token, tls=settings.tls)
        self._group_planner = group_planner or GroupPlanner(
            group.prepared,
            registry,
            member=(settings.slot, settings.incarnation),
            rank=replica_group.rank,
            host=settings.host,
            is_enabled=config.prepare_groups,
        )
        attempt_log = AttemptLog()
        self._peers = Peers(
            settings.slot,
            replica_group.rank,
            registry,
            PeerClient(settings.token, channel_device=settings.channel_device, tls=settings.tls),
            transfers=settings.transfers,
            incarnation=settings.incarnation,
            host=settings.host,
        )
        self._peer_endpoint = PeerEndpoint(settings, replica_group, registry, attempt_log, sync_events, memory)
        self._publisher = SnapshotPublisher(
            self._peer_endpoint.server,
            fragments,
            hooks,
            snapshots=settings.snapshots,
            memory=memory,
            on_published=self._peer_endpoint.report_snapshot,
        )
        self._waiter = QuorumWaiter(
            replica_group, lambda: self._peers.find_newest(self.outer_step + 1), self._on_quorum_wait
        )
        self._healer = Healer(
            replica_group=replica_group,
            peers=self._peers,
            committed_state=self._committed_state,
            interval=self._interval,
            publisher=self._publisher,
            hooks=hooks,
            sync_events=sync_events,
            timeout_s=settings.transfers.timeout_s,
            remains=memory.previous_snapshot if memory is not None else None,
        )
        self._grace_timing: GraceTiming | None = None
        if config.grace_s is not None:
            self._grace_timing = GraceTiming(
                config.grace_s, self._interval, replica_group, self._peers, self._peer_endpoint
            )
        self._guard = (MajorityGuard if self._grace_timing else MemberGuard)(
            self._committed_state, self._peers, replica_group.rank
        )
        self._phases = SyncPhases(
            settings,
            config=config,
            interval=self._interval,
            committed_state=self._committed_state,
            replica_group=replica_group,
            group=group,
            group_planner=self._group_planner,
            peers=self._peers,
            peer_endpoint=self._peer_endpoint,
            attempt_log=attempt_log,
            guard=self._guard,
            grace_timing=self._grace_timing,
            publisher=self._publisher,
            hooks=hooks,
            sync_events=sync_events,
            memory=memory,
        )
        self._has_early_request = False
        """A quorum request is pending in mid-interval. The interval ends with the last step before the quorum."""
        self._joins_after_step = False
        """This joiner becomes a member only after its first inner step, which would end after its peers' arrival."""
        self._joiner_timing = JoinerTiming(self._interval, replica_group, self._peers)
        self._peer_ahead: PeerState | None = None
        self._fencing = Fencing(
            replica_group=replica_group,
            committed_state=self._committed_state,
            interval=self._interval,
            phases=self._phases,
            sync_events=sync_events,
            heal=self._heal,
        )

    # -- the trainer's interface -----------------------------------------------------------------------------------

    @property
    def outer_step(self) -> int:
        return self._interval.outer_step

    @property
    def next_step(self) -> int:
        return self._interval.next_step

    @property
    def due(self) -> bool:
        return self._interval.full or self._peer_ahead is not None

    @property
    def steps_to_sync(self) -> int:
        return max(0, self._interval.quota - self._interval.done)

    @property
    def is_deserted(self) -> bool:
        return self._grace_timing is not None and self._peers.have_deserted(self._committed_state.members)

    @property
    def tokens(self) -> int:
        """Tokens that this replica has trained in this incarnation."""
        return self._interval.tokens

    def open_membership(self) -> None:
        self._phases.open(self._make_quorum_request())

    def enter(self) -> None:
        self._peer_endpoint.register_within(self._config.quorum_timeout_s, self._hooks.on_alive)
        self.settled()

    def join(self) -> Sync:
        # A replica that was late at the cold start is a member already. Its peers must not wait for its transfer.
        self._phases.close(JoinStage.BUILDING)
        self._peer_endpoint.register_within(self._config.quorum_timeout_s, self._hooks.on_alive)
        healed = self._heal(0, None)
        if healed is None:
            raise NoPeerState(f"no donor delivered a state within {self._settings.transfers.timeout_s:g} s")
        if self.outer_step < self._interval.schedule.outer_steps:
            # A quorum that included this replica now would set up its group inside the sync.
            self._group_planner.await_group(self._replica_group, self._config.timeout_s, self._hooks.on_alive)
            self._joins_after_step = (
                self._grace_timing is None and not self._interval.full and self._joiner_timing.peers_arrive_soon()
            )
            if self._joins_after_step:
                return healed
            self.open_membership()
        return self._rejoin(healed)

    def before_optimizer(self) -> None:
        self._phases.stored_gradient.finish()
        self._publisher.wait_until_copied()

    def step_ended(self, trained: Trained) -> None:
        interval, phases = self._interval, self._phases
        interval.add(trained)
        if self._joins_after_step:
            self._joins_after_step = False
            self.open_membership()
            self._request_quorum_early()
        self._publish_next_sync()
        if self._grace_timing is not None and not phases.in_background:
            self._peer_ahead = self._grace_timing.on_step_ended(has_quorum=phases.request.is_answered)
            if self._peer_ahead is not None:
                return
        if self._has_early_request and not phases.in_background:
            has_quorum, self._peer_ahead = self._waiter.poll(phases.request, self.outer_step)
            if self._peer_ahead is None and (has_quorum or self._joiner_timing.peers_arrive_soon()):
                interval.end_after(phases.overlap_of(self.outer_step))
                phases.start_in_background()
        elif not phases.in_background and interval.done == interval.quota - phases.overlap_of(self.outer_step):
            phases.start_in_background()

    def leave_out(self, steps: int) -> None:
        self._interval.leave_out(steps, at_least=self._phases.overlap_of(self.outer_step) + 1)

    def sync(self) -> Sync:
        try:
            return self._sync()
        finally:
            self._sync_events.on_wait_ended()

    def settled(self) -> None:
        if self.outer_step == self._interval.schedule.outer_steps:
            # A peer that retries the last sync must not wait for this replica. It fetches the state instead.
            self._phases.close()
        self._publish_next_sync()
        self._publisher.publish(self._committed_state.header(self.outer_step))
        self._peer_endpoint.set_state(self.outer_step, self._committed_state.state_hash)

    def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
        return hash_text(self._committed_state.state_hash)

    def anchor(self) -> dict[str, torch.Tensor]:
        return {str(index): fragment.committed.anchor for index, fragment in enumerate(self._committed_state.fragments)}

    def lend_snapshot(self) -> Loan | None:
        return self._publisher.lend()

    def recent_losses(self) -> list[float]:
        return self._committed_state.recent.losses()

    def momentum(self) -> dict[str, torch.Tensor]:
        return {
            str(index): fragment.committed.momentum for index, fragment in enumerate(self._committed_state.fragments)
        }

    def write_anchor(self) -> None:
        for fragment in self._committed_state.fragments:
            fragment.write_parameters()

    def rewind(self) -> None:
        self._phases.stored_gradient.finish()
        self._phases.abandon()
        snapshot = self._publisher.newest
        self._phases.discard()
        self.write_anchor()
        self._hooks.load_state(snapshot)
        self._interval.clear_pending()
        self._interval.begin(self.outer_step)

    def leave(self) -> None:
        self._waiter.stop()
        self._phases.close()
        self._peer_endpoint.leave()

    def close(self) -> None:
        self._waiter.stop()
        self._peer_endpoint.close()
        self._phases.close()
        self._group_planner.close()

    # -- the retry loop --------------------------------------------------------------------------------------------

    def _sync(self) -> Sync:
        # At the end of a run, syncs follow each other directly. The last snapshot may still be being copied.
        self.before_optimizer()
        ahead, self._peer_ahead = self._peer_ahead, None
        if (
            ahead is not None
            and self._phases.cancel()
            and (caught_up := self._catch_up(DonorOffer.of(ahead))) is not None
        ):
            return self._rejoin(caught_up)
        began, failures, guarded_s = time.monotonic(), 0, 0.0
        while True:
            arrived = time.monotonic()
            attempt = self._make_attempt(began, is_retry=failures > 0)
            if isinstance(attempt, Sync):
                return attempt
            decision = self._phases.vote(attempt)
            match decision.outcome:
                case CommitOutcome.COMMITTED:
                    attempt.wait_s += guarded_s
                    self._fencing.on_commit()
                    return self._phases.commit(attempt, decision)
                case CommitOutcome.LEFT_OUT if attempt.status is MemberStatus.OUTLIER and not attempt.participants:
                    return self._train_again(attempt.excess)
                case CommitOutcome.LEFT_OUT:
                    sync = self._handle_left_out(attempt, decision)
                case CommitOutcome.MISMATCH:
                    sync = self._fencing.handle_mismatch(decision)
                case _:
                    sync = self._fencing.handle_abort(attempt)
            if sync is not None:
                return self._rejoin(sync)
            self._phases.recheck()
            was_stopped_by_guard, cause = failure_reason(self._replica_group, attempt, decision)
            if was_stopped_by_guard:
                if guarded_s and self._replica_group.any(self._guard.is_surplus(attempt.reports, self._settings.slot)):
                    self._peer_endpoint.set_at_sync(False)
                    self._waiter.hold_back(min(time.monotonic() - arrived, self._config.connect_timeout_s))
                    self._peer_endpoint.set_at_sync(True)
                if (sync := self._wait_for_absent(began, attempt.reports)) is not None:
                    return self._rejoin(sync)
                guarded_s += time.monotonic() - arrived
                continue
            if self._replica_group.any(isinstance(attempt.error, EmptyInterval)):
                return self._postpone()
            failures += 1
            self._sync_events.on_retry(self.outer_step + 1, failures, cause, time.monotonic() - arrived)
            # Syncs fail on all replicas at once. They give up in turn, so that one keeps the run's state.
            quorum_rank = attempt.quorum.rank if attempt.quorum is not None else 0
            if self._replica_group.any(failures > self._config.max_retries + quorum_rank):
                raise SyncFailed(f"{failures} attempts at outer step {self.outer_step + 1} failed, the last: {cause}")
            # The next quorum may come without a wait. An orphan would spoil each attempt, until its peers give up.
            self._hooks.on_quorum_wait()

    def _postpone(self) -> Sync:
        """Give up the sync, and begin the interval again in its whole length."""
        self._phases.discard()
        self._peer_endpoint.set_at_sync(False)
        self._interval.begin(self.outer_step)
        return Sync(kind=SyncKind.POSTPONED, outer_step=self.outer_step)

    def _make_attempt(self, began: float, *, is_retry: bool) -> AttemptResult | Sync:
        """Run an attempt up to its candidate. Return a ``Sync`` if the replica caught up with a peer instead."""
        arrived, was_requested_early, self._has_early_request = time.monotonic(), self._has_early_request, False
        self._phases.start()
        if (caught_up := self._wait_for_quorum(began, is_retry=is_retry)) is not None:
            return self._rejoin(caught_up)
        self._hooks.on_alive()
        ready_at = time.monotonic()
        attempt = self._phases.finish_attempt()
        attempt.wait_s, attempt.ready_at = 0.0 if was_requested_early else ready_at - arrived, ready_at
        return attempt

    def _wait_for_quorum(self, began: float, *, is_retry: bool) -> Sync | None:
        """Return None once the quorum is ready, or a ``Sync`` after catching up with a peer that got ahead."""
        # No quorum waits for a joiner, which may have just missed one.
        self._waiter.start(FAST_POLL_S if is_retry or self._interval.is_shortened else SLOW_POLL_S)
        end = began + self._config.quorum_timeout_s
        try:
            while True:
                self._hooks.on_fault_point("quorum")
                ahead = self._waiter.wait(self._phases.request, self.outer_step, end)
                if ahead is None:
                    return None
                if self._phases.cancel():
                    if (caught_up := self._catch_up(DonorOffer.of(ahead))) is not None:
                        return caught_up
                    self._phases.start()
                    # The peer's state is no longer available, so poll again.
                    self._waiter.start(FAST_POLL_S)
        finally:
            self._waiter.stop()

    def _publish_next_sync(self) -> None:
        """Tell joiners when this replica reaches its sync, unless it is one itself."""
        interval = self._interval
        follows = self._has_early_request if self._grace_timing is None else self._grace_timing.has_rejoined
        steps = interval.quota - self._phases.overlap_of(self.outer_step) - interval.done
        self._peer_endpoint.expect_sync(steps, 0.0 if follows else interval.pace_s)

    def _on_quorum_wait(self) -> None:
        self._sync_events.on_wait("the quorum", self._guard.wait_reason)
        self._hooks.on_quorum_wait()

    # -- a state from a peer ---------------------------------------------------------------------------------------

    def _handle_left_out(self, attempt: AttemptResult, decision: CommitResult) -> Sync | None:
        """Fetch the state of a participant after this replica was left out of the average."""
        # An outlier without participants returns to its last commit, which it still serves.
        donors = [report.slot for report in attempt.participants or attempt.compared]
        if attempt.status is not MemberStatus.BEHIND:
            return self._fencing.handle_left_out(attempt, donors)
        # If the vote passed, the participants are about to replace their snapshots with the next outer step.
        next_outer_step = attempt.outer_step + int(decision.group_is_intact)
        offer = self._healer.find_donors(next_outer_step, donors) or self._healer.find_donors(
            attempt.outer_step, donors
        )
        return self._catch_up(offer) if offer is not None else None

    def _train_again(self, excess: Excess) -> Sync:
        """Return to the last commit, as an outlier that has no participant to heal from."""
        if (healed := self._fencing.handle_lone_outlier(excess)) is not None:
            return self._rejoin(healed)
        self._peer_endpoint.set_at_sync(False)
        self.rewind()
        return Sync(kind=SyncKind.HEALED, outer_step=self.outer_step)

    def _wait_for_absent(self, began: float, reports: Sequence[MemberReport]) -> Sync | None:
        """Wait while a member that the quorum lacked still trains. The guard would stop any earlier attempt.

        Returns:
            None if the caller should retry, or a ``Sync`` after catching up with a peer that was ahead.
        """
        while (offer := self._healer.find_donors(self.outer_step + 1, None)) is None:
            self._on_quorum_wait()
            if self._replica_group.any(time.monotonic() > began + self._config.quorum_timeout_s):
                raise SyncFailed("a member of the last sync did not reach this one within diloco.quorum_timeout_s")
            if not self._replica_group.any(self._replica_group.rank == 0 and bool(self._guard.still_training(reports))):
                return None
        return self._catch_up(offer)

    def _heal(self, at_least: int, among: Sequence[int] | None) -> Sync | None:
        """Load the full state of the newest peer. Return None if no donor delivered it in time."""
        healed = self._healer.heal_from_any(at_least, among)
        if healed is not None:
            self._phases.reset_after_heal()
        return healed

    def _catch_up(self, offer: DonorOffer) -> Sync | None:
        """Load the outer state of peers that are ahead. Return None if the transfer failed."""
        # No quorum may wait for the transfer.
        self._peer_endpoint.set_at_sync(False)
        caught_up = self._healer.catch_up(offer, self._phases.voted)
        if caught_up is not None:
            self._phases.discard()
        return caught_up

    def _rejoin(self, sync: Sync) -> Sync:
        if self.outer_step < self._interval.schedule.outer_steps:
            self._request_quorum_early()
        return sync

    def _request_quorum_early(self) -> None:
        """Request a quorum after loading a peer's state. Training goes on until the quorum arrives.

        With a grace window it requests one only at its sync, since a quorum would wait for its inner step.
        """
        # The donors may have formed groups without this replica.
        self._phases.request.rebuild_group(broken=True)
        self._group_planner.enter(JoinStage.ANNOUNCED)
        if self._grace_timing is not None:
            self._phases.set_voters(0)
            self._grace_timing.on_state_loaded(has_requested=self._phases.request.pending)
            return
        self._phases.request_quorum()
        self._has_early_request = True
        self._waiter.start(SLOW_POLL_S)
