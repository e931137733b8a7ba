"""The elastic engine: it loses no inner step, weights replicas by their tokens, and never waits for a peer's healing.

A sync has five phases. They run collectives, so all ranks of a replica pass them in the same order:

1. The replica captures its contribution (``contribution``).
2. It requests a quorum, and waits for it (``quorum``).
3. The members exchange reports and pseudo-gradients, and each computes the candidate (``attempt``).
4. They vote on the candidate (``commit``).
5. If the vote passes, the candidate becomes the anchor (``committed_state``).

A failure before the commit changes no state. The replica then retries from phase 2 with the same contribution, catches
up with a peer (``healing``), or heals (``fencing``). ``docs/design.md`` describes the algorithm and its failures.

With ``diloco.overlap_steps`` only the first attempt runs beside training; retries do not. A run's last interval does
not overlap, so that all replicas end with the same parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from elastic_train import runtime
from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.commit import CommitOutcome, CommitResult, YesVote
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.heals import report_own_heal
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.common.peers import DonorOffer, PeerState
from elastic_train.diloco.common.pipeline import working_device
from elastic_train.diloco.common.quorum import FAST_POLL_S, SLOW_POLL_S, QuorumRequest, QuorumWaiter
from elastic_train.diloco.common.quorum_guard import LiveMemberMissing, MajorityGuard, MemberGuard
from elastic_train.diloco.common.recent_syncs import RecentSyncs
from elastic_train.diloco.common.reduce import ErrorFeedback, Reducer
from elastic_train.diloco.common.reports import (
    Excess,
    MemberReport,
    MemberStatus,
    weighted_mean,
)
from elastic_train.diloco.common.sync_alerts import SyncAlerts
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.engine import NoPeerState, OuterSync, Sync, SyncFailed, SyncKind, TrainerHooks
from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.replica_group import ReplicaBroken
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.attempt import AttemptRunner, BackgroundAttempt
from elastic_train.diloco.updates.committed_state import CommittedState
from elastic_train.diloco.updates.contribution import Contribution, ContributionBuilder, StoredGradient
from elastic_train.diloco.updates.fencing import Fencing
from elastic_train.diloco.updates.healing import CannotCatchUp, Healer
from elastic_train.diloco.updates.interval_length import EmptyInterval, GraceTiming, JoinerTiming, steps_until_sync
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.diloco.updates.snapshot_publisher import SnapshotPublisher
from elastic_train.lighthouse.members import JoinStage, Member
from elastic_train.peer_ckpt.snapshot import Loan
from elastic_train.tensors.hashes import hash_text


class ElasticEngine(OuterSync):
    """The outer sync of one rank on torchft's quorum and reconfigurable process group."""

    def __init__(
        self,
        connections: Connections,
        *,
        schedule: OuterSchedule,
        fragments: Sequence[FlatFragment],
        hooks: TrainerHooks,
        recent: RecentSyncs | None = None,
    ) -> None:
        """
        Args:
            fragments: of this rank's parameters, in the order in which they sync.
            recent: the syncs before the checkpoint that it starts from.
        """
        self._connections = connections
        self._settings = settings = connections.settings
        self._config = config = connections.config
        self._replica_group = replica_group = connections.replica_group
        self._sync_events = sync_events = connections.sync_events
        self._group_planner = connections.group_planner
        self._peers = connections.peers
        self._peer_endpoint = connections.endpoint
        self._peer_group = connections.peer_group
        self._hooks = hooks
        self._interval = Interval(schedule)
        self._committed_state = CommittedState(
            fragments, replica_group, numbering=connections.numbering, frozen=connections.frozen
        )
        if recent is not None:
            self._committed_state.recent = recent
        memory = connections.memory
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
            peer_endpoint=self._peer_endpoint,
            committed_state=self._committed_state,
            interval=self._interval,
            publisher=self._publisher,
            hooks=hooks,
            sync_events=sync_events,
            timeout_s=settings.transfers.timeout_s,
            previous_snapshot=memory.previous_snapshot if memory is not None else None,
        )
        self._grace_timing: GraceTiming | None = None
        if config.grace_s is not None:
            self._grace_timing = GraceTiming(
                config.grace_s, self._interval, replica_group, self._peers, self._peer_endpoint
            )
        guard_class = MajorityGuard if self._grace_timing else MemberGuard
        self._guard = guard_class(self._committed_state, self._peers, replica_group.rank)
        self._alerts = SyncAlerts(replica_group.rank, schedule, hooks, sync_events)
        self._feedback = [ErrorFeedback() if config.compression != "none" else None for _ in fragments]
        self._contribution_builder = ContributionBuilder(
            settings,
            interval=self._interval,
            committed_state=self._committed_state,
            replica_group=replica_group,
            peers=self._peers,
            hooks=hooks,
        )
        stored_numel = max(fragment.numel for fragment in fragments) if config.overlap_steps else 0
        self._stored_gradient = StoredGradient(self._peer_group, stored_numel, memory)
        self._joiner_timing = JoinerTiming(self._interval, replica_group, self._peers)
        self._fencing = Fencing(
            replica_group=replica_group,
            committed_state=self._committed_state,
            interval=self._interval,
            contribution_builder=self._contribution_builder,
            sync_events=sync_events,
            heal=self._heal,
        )

        # The membership.
        self._runner: AttemptRunner | None = None
        self._is_voter = False
        """As ``MemberReport.is_voter``."""
        self._joins_when_settled = False
        """This joiner has its state, and is no member yet."""
        self._joins_after_step = False
        """This joiner becomes a member only after its first inner step, which would end after its peers' arrival."""
        self._join_is_due = False
        """The replica has healed, and logs its join with the next quorum."""

        # The current sync.
        self._contribution: Contribution | None = None
        self._background: BackgroundAttempt | None = None
        self._last_vote: YesVote | None = None
        self._has_early_request = False
        """A quorum request is pending in mid-interval. The interval ends with the last step before the quorum."""
        self._peer_ahead: PeerState | None = None
        """A peer that has committed without this replica. The next sync catches up with it."""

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
        self._connections.open_membership()
        self._runner = AttemptRunner(
            request=self._request,
            numbering=self._committed_state.numbering,
            peer_group=self._peer_group,
            reducer=Reducer(self._peer_group, make_codec(self._config.compression)),
            outer=OuterOptimizer.of(self._config),
            fragments=self._committed_state.fragments,
            weighting=self._config.weighting,
            bucket_bytes=self._config.bucket_mb << 20,
            on_fault_point=self._hooks.on_fault_point,
            guard=self._check_quorum,
            on_quorum=self._on_quorum,
        )

    def enter(self) -> None:
        self.settled()
        self._connections.register()

    def join(self) -> Sync:
        if (healed := self.join_from(0, has_state=False)) is None:
            raise NoPeerState(f"no peer delivered a state within {self._settings.transfers.timeout_s:g} s")
        return healed

    def join_from(self, at_least: int, *, has_state: bool) -> Sync | None:
        """As ``join``, with the arguments and the result of ``Healer.heal_from_any``."""
        self._connections.begin_join()
        if (healed := self._healer.heal_from_any(at_least, None, has_state=has_state)) is not None:
            self._join_is_due = True
            self._joins_when_settled = self.outer_step < self._interval.schedule.outer_steps
        return healed

    def before_optimizer(self) -> None:
        self._stored_gradient.finish()
        self._publisher.wait_until_copied()

    def step_ended(self, trained: Trained) -> None:
        interval = self._interval
        interval.add(trained)
        if self._joins_after_step:
            self._joins_after_step = False
            self.open_membership()
            self._request_quorum_early()
        self._publish_next_sync()
        if self._grace_timing is not None and self._background is None:
            self._peer_ahead = self._grace_timing.on_step_ended(has_quorum=self._request.is_answered)
            if self._peer_ahead is not None:
                return
        if self._has_early_request and self._background is None:
            has_quorum, self._peer_ahead = self._waiter.poll(self._request, self.outer_step)
            if self._peer_ahead is None and (has_quorum or self._joiner_timing.ask_if_peers_arrive_soon()):
                interval.end_after(self._overlap_of(self.outer_step))
                self._start_in_background()
        elif self._background is None and interval.done == interval.quota - self._overlap_of(self.outer_step):
            self._start_in_background()

    def leave_out(self, steps: int) -> None:
        self._interval.leave_out(steps, at_least=self._overlap_of(self.outer_step) + 1)

    def sync(self) -> Sync:
        try:
            return self._sync()
        finally:
            self._sync_events.on_wait_ended()

    def settled(self) -> None:
        is_last = self.outer_step == self._interval.schedule.outer_steps
        if is_last:
            # A peer that retries the last sync must not wait for this replica. It fetches the state instead.
            self._connections.close_membership()
        # A NaN in a snapshot's moments would return with each heal and restore. It also spoils the update, so a finite
        # report normally rules it out. But no report has covered overlapped or carried steps, the other fragments, or
        # the last interval of a replica that has missed the last sync.
        has_unreported_steps = self._interval.pending_tokens > 0 or self._config.fragments > 1 or is_last
        self._publisher.publish(self._committed_state.header(self.outer_step), checks_moments=has_unreported_steps)
        self._peer_endpoint.set_state(self.outer_step, self._committed_state.state_hash)
        if self._joins_when_settled:
            # Only now, so that a joiner which must leave during these waits has a state to leave with.
            self._joins_when_settled = False
            self._become_member()
        self._publish_next_sync()

    def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
        return hash_text(self._committed_state.state_hash)

    def anchor(self) -> dict[str, torch.Tensor]:
        return {str(index): fragment.committed.anchor for index, fragment in enumerate(self._committed_state.fragments)}

    def has_sound_frozen(self) -> bool:
        return self._committed_state.frozen.is_sound()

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
        self._stored_gradient.finish()
        self._abandon_attempt()
        snapshot = self._publisher.newest
        self._discard_contribution()
        self.write_anchor()
        self._hooks.load_state(snapshot)
        self._interval.clear_pending()
        self._interval.begin(self.outer_step)

    def leave(self) -> None:
        self._waiter.stop()
        self._connections.leave()

    def close(self) -> None:
        self._waiter.stop()
        self._connections.close()

    # -- one sync --------------------------------------------------------------------------------------------------

    def _sync(self) -> Sync:
        """Make attempts until one commits, or until this replica has loaded another state."""
        # At the end of a run, syncs follow each other directly. The last snapshot may still be being copied.
        self.before_optimizer()
        ahead, self._peer_ahead = self._peer_ahead, None
        if (
            ahead is not None
            and self._cancel_attempt()
            and (caught_up := self._catch_up(DonorOffer.of(ahead))) is not None
        ):
            return self._rejoin(caught_up)
        sync_began, failures, guarded_s = runtime.monotonic(), 0, 0.0
        while True:
            attempt_began = runtime.monotonic()
            attempt = self._make_attempt(sync_began, is_retry=failures > 0)
            if isinstance(attempt, Sync):
                return attempt
            commit_result = self._vote(attempt)
            if commit_result.outcome is CommitOutcome.COMMITTED:
                attempt.wait_s += guarded_s
                self._fencing.on_commit()
                return self._commit(attempt, commit_result)
            if (sync := self._recover(attempt, commit_result)) is not None:
                return sync
            if self._contribution is not None:
                self._contribution = self._contribution_builder.recheck(self._contribution, is_voter=self._is_voter)
            if self._replica_group.broadcast_bool(isinstance(attempt.error, LiveMemberMissing)):
                # The guard stopped the attempt. That is a wait for a slower member, and does not count as a failure.
                if guarded_s:
                    self._hold_back(attempt.reports, attempt_began)
                if (sync := self._wait_for_absent(sync_began, attempt.reports)) is not None:
                    return self._rejoin(sync)
                guarded_s += runtime.monotonic() - attempt_began
            elif self._replica_group.any(isinstance(attempt.error, EmptyInterval)):
                return self._postpone()
            else:
                failures += 1
                self._prepare_retry(attempt, commit_result, failures, runtime.monotonic() - attempt_began)

    def _make_attempt(self, sync_began: float, *, is_retry: bool) -> AttemptResult | Sync:
        """Run an attempt up to its candidate. Return a ``Sync`` if the replica caught up with a peer instead."""
        attempt_began = runtime.monotonic()
        was_requested_early, self._has_early_request = self._has_early_request, False
        self._capture_and_request()
        if (caught_up := self._wait_for_quorum(sync_began, is_retry=is_retry)) is not None:
            return self._rejoin(caught_up)
        self._hooks.on_alive()
        ready_at = runtime.monotonic()
        attempt = self._finish_attempt()
        attempt.wait_s, attempt.ready_at = 0.0 if was_requested_early else ready_at - attempt_began, ready_at
        return attempt

    # -- phases 1 and 2: the contribution and the quorum -----------------------------------------------------------

    def _capture_and_request(self) -> None:
        """Capture the contribution and request a quorum, unless that is already done."""
        if self._contribution is None:
            self._contribution = self._contribution_builder.capture(is_voter=self._is_voter)
        if self._background is None:
            self._connections.request_quorum(self.outer_step)

    def _wait_for_quorum(self, sync_began: float, *, is_retry: bool) -> Sync | None:
        """Return None once the quorum is ready, or a ``Sync`` after catching up with a peer that got ahead."""
        # No quorum waits for a joiner, which may have just missed one.
        self._waiter.start(FAST_POLL_S if is_retry or self._interval.is_shortened else SLOW_POLL_S)
        deadline = sync_began + self._config.quorum_timeout_s
        try:
            while True:
                self._hooks.on_fault_point("quorum")
                ahead = self._waiter.wait(self._request, self.outer_step, deadline)
                if ahead is None:
                    return None
                if self._cancel_attempt():
                    if (caught_up := self._catch_up(DonorOffer.of(ahead))) is not None:
                        return caught_up
                    self._capture_and_request()
                    # The peer's state is no longer available, so poll again.
                    self._waiter.start(FAST_POLL_S)
        finally:
            self._waiter.stop()

    def _on_quorum_wait(self) -> None:
        self._sync_events.on_wait("the quorum", lambda: self._guard.wait_reason(self.outer_step))
        self._hooks.on_quorum_wait()

    # -- phase 3: the attempt --------------------------------------------------------------------------------------

    def _finish_attempt(self) -> AttemptResult:
        """Run the attempt, or wait for the background attempt. Rank 0 must have the quorum."""
        background, self._background = self._background, None
        if background is not None:
            return background.wait(self._hooks.on_alive)
        if not self._request.wait(self._config.timeout_s):
            raise ReplicaBroken("rank 0 of this replica was admitted to the sync, but this rank was not")
        assert self._contribution is not None
        return self._compute_candidate(self._contribution)

    def _compute_candidate(self, contribution: Contribution) -> AttemptResult:
        assert self._runner is not None
        self._stored_gradient.finish()
        self._publisher.retire_candidate_of(self._committed_state.fragments[contribution.fragment])
        return self._runner.run(contribution, self._feedback[contribution.fragment])

    def _check_quorum(self, attempt: AttemptResult) -> None:
        self._guard.check(attempt)
        if self._grace_timing is not None:
            self._grace_timing.check_trained(attempt.reports, self._settings.slot)

    def _on_quorum(self, number: int, reports: Sequence[MemberReport]) -> None:
        """Emit the events of a new quorum. The attempt's thread calls this before it exchanges data."""
        self._sync_events.on_wait_ended()
        if self._grace_timing is not None:
            # If this replica hangs in the attempt, it is late for the next one.
            self._peer_endpoint.set_at_sync(False)
        self._sync_events.on_quorum(number, [report.slot for report in reports])
        if self._join_is_due:
            self._join_is_due = False
            self._sync_events.on_joined(self.outer_step, self._interval.next_step - 1)

    # -- phases 4 and 5: the vote and the commit -------------------------------------------------------------------

    def _vote(self, attempt: AttemptResult) -> CommitResult:
        """Vote on the attempt, and return whether it commits."""
        contribution = self._contribution
        assert contribution is not None
        rank_hash = self._committed_state.rank_hash_with(contribution.fragment, attempt.candidate_hash)
        commit_result = self._connections.protocol.run(attempt, rank_hash)
        if commit_result.doubt is not None:
            self._sync_events.on_doubt_resolved(self.outer_step + 1, commit_result.doubt, commit_result.doubt_s)
        if commit_result.voted:
            self._last_vote = YesVote(self.outer_step + 1, commit_result.candidate_hash, contribution)
        is_committed = commit_result.outcome is CommitOutcome.COMMITTED
        if not is_committed and (feedback := self._feedback[contribution.fragment]) is not None:
            feedback.abort()
        # A replica that cannot rule out a commit without it must stop being a voter (``quorum_guard``):
        #
        # 1. Replica 1 sees the vote on outer step 8 pass, and commits. Replica 0 is in doubt.
        # 2. Replica 2, a joiner, fetches outer step 8 from replica 1, which then dies.
        # 3. Replica 0 finds its only peer of that vote dead, and aborts.
        #
        # As a voter, replica 0 could pass over the joiner and commit a second outer step 8. Now its guard must account
        # for every replica, so it finds replica 2 and catches up.
        has_abstained = bool(attempt.statuses) and not attempt.is_participant
        if self._is_voter and (commit_result.may_have_committed_elsewhere or self._replica_group.any(has_abstained)):
            self._set_voters(0)
        # Keep the group only if this commit has moved all its members to the same outer step. ``UniqueQuorumClient``
        # relies on that to make either all of them rebuild it, or none.
        has_all = len(attempt.participants) == len(attempt.reports)
        is_intact = (
            commit_result.group_is_intact
            and is_committed
            and has_all
            and not self._replica_group.any(self._connections.group.is_worn)
        )
        self._request.rebuild_group(broken=not is_intact)
        if is_committed:
            self._group_planner.on_commit(
                [Member(report.slot, report.incarnation) for report in attempt.reports], is_intact=is_intact
            )
        return commit_result

    def _commit(self, attempt: AttemptResult, commit_result: CommitResult) -> Sync:
        """Make the candidate the anchor, write it to the parameters, and begin the next interval."""
        contribution, interval = self._contribution, self._interval
        assert contribution is not None
        self._discard_contribution()
        self._peer_endpoint.set_at_sync(False)
        participants = attempt.participants
        outer_step = self.outer_step + 1
        self._committed_state.commit(
            outer_step,
            contribution.fragment,
            candidate_hash=attempt.candidate_hash,
            state_hash=commit_result.candidate_hash,
            members=[Member(report.slot, report.incarnation) for report in participants],
        )
        self._alerts.record(outer_step, attempt, self._committed_state.recent)
        retired_before, common_count = self._committed_state.retired, min(report.retired for report in participants)
        self._committed_state.retired = self._connections.extend_retired(retired_before, common_count)
        merge_alpha = self._config.merge_alpha if contribution.stored is not None else 0.0
        self._committed_state.fragments[contribution.fragment].write_parameters(merge_alpha)
        if (feedback := self._feedback[contribution.fragment]) is not None:
            feedback.commit()
        interval.mark_averaged(contribution.fragment, contribution.trained_tokens, contribution.report.lr_sum)
        self._begin_interval(outer_step, participants)
        labels = [report.labels for report in participants]
        return Sync(
            kind=SyncKind.COMMITTED,
            outer_step=outer_step,
            participants=tuple(sorted(report.slot for report in participants)),
            progress=attempt.progress,
            retired=self._committed_state.retired[len(retired_before) :],
            tokens=contribution.report.tokens,
            all_tokens=sum(report.tokens for report in participants),
            wait_s=attempt.wait_s,
            reduce_s=runtime.monotonic() - attempt.ready_at,
            bytes=sum(self._replica_group.gather_int(self._peer_group.take_bytes())),
            loss=weighted_mean([report.loss for report in participants], labels),
            grad_norm=weighted_mean([report.grad_norm for report in participants], labels),
        )

    def _begin_interval(self, outer_step: int, participants: Sequence[MemberReport]) -> None:
        """Begin the interval after a commit, with this replica's quota of inner steps."""
        length, overlap = self._interval.schedule.quota(outer_step), self._overlap_of(outer_step)
        step_s, quotas = [report.step_us / 1e6 for report in participants], [length] * len(participants)
        if self._config.interval == "time" and length:
            quotas = [max(share, overlap + 1) for share in steps_until_sync(step_s, length)]
        own_index = next(i for i, report in enumerate(participants) if report.slot == self._settings.slot)
        self._interval.begin(outer_step, quotas[own_index])
        self._set_voters(len(participants))
        if self._grace_timing is not None:
            self._grace_timing.on_commit(step_s, quotas, own_index, overlap)

    def _discard_contribution(self) -> None:
        """Discard the contribution and the last vote, because the state that they refer to is replaced."""
        self._contribution = self._last_vote = None

    # -- an attempt that overlaps with inner steps -----------------------------------------------------------------

    def _overlap_of(self, outer_step: int) -> int:
        """Return how many inner steps overlap with the sync of the interval after ``outer_step``.

        The last interval has none, because no later sync would include them.
        """
        schedule = self._interval.schedule
        is_shortened = self._interval.is_shortened and outer_step == self.outer_step
        return 0 if is_shortened or schedule.start(outer_step + 1) == schedule.steps else self._config.overlap_steps

    def _start_in_background(self) -> None:
        """Start a background attempt, unless the interval has no inner steps left."""
        if self._interval.full:
            return
        stored = self._stored_gradient.begin(self._committed_state.fragments[self._interval.fragment])
        contribution = self._contribution = self._contribution_builder.capture(is_voter=self._is_voter, stored=stored)
        self._connections.request_quorum(self.outer_step)
        self._background = self._make_background_attempt(contribution)

    def _make_background_attempt(self, contribution: Contribution) -> BackgroundAttempt:
        fragment = self._committed_state.fragments[contribution.fragment]
        device = working_device(self._peer_group.device, *fragment.devices)
        return BackgroundAttempt(self._request, self._peer_group, lambda: self._compute_candidate(contribution), device)

    def _cancel_attempt(self) -> bool:
        """Cancel an attempt that still waits for its quorum, on all ranks or on none. The request stays pending."""
        background, contribution = self._background, self._contribution
        cancelled = background is None or background.cancel()
        if self._replica_group.all(cancelled):
            self._background = self._contribution = None
            return True
        if background is not None and cancelled:
            assert contribution is not None
            self._background = self._make_background_attempt(contribution)
        return False

    def _abandon_attempt(self) -> None:
        """Abandon the background attempt. If it has begun, abort the group so that no peer waits for this vote."""
        if self._background is None or self._cancel_attempt():
            return
        background, self._background = self._background, None
        attempt = background.wait(self._hooks.on_alive)
        attempt.complete = False
        self._peer_group.abort()
        self._vote(attempt)

    # -- after an attempt without a commit -------------------------------------------------------------------------

    def _recover(self, attempt: AttemptResult, commit_result: CommitResult) -> Sync | None:
        """Catch up or heal, if the attempt shows that this replica needs to. Return None if it must retry."""
        match commit_result.outcome:
            case CommitOutcome.LEFT_OUT if attempt.status is MemberStatus.OUTLIER and not attempt.participants:
                return self._train_again(attempt.excess)
            case CommitOutcome.LEFT_OUT:
                sync = self._handle_left_out(attempt, commit_result)
            case CommitOutcome.MISMATCH:
                sync = self._fencing.handle_mismatch(commit_result)
            case _:
                sync = self._fencing.handle_abort(attempt)
        return None if sync is None else self._rejoin(sync)

    def _handle_left_out(self, attempt: AttemptResult, commit_result: CommitResult) -> Sync | None:
        """Fetch the state of a participant after this replica was left out of the average."""
        # An outlier without participants returns to its last commit, which it still serves.
        donors = [report.slot for report in attempt.participants or attempt.compared]
        if attempt.status is not MemberStatus.BEHIND:
            return self._fencing.handle_left_out(attempt, donors)
        # If the vote passed, the participants are about to replace their snapshots with the next outer step.
        next_outer_step = attempt.outer_step + int(commit_result.group_is_intact)
        offer = self._healer.find_donors(next_outer_step, donors)
        offer = offer or self._healer.find_donors(attempt.outer_step, donors)
        return self._catch_up(offer) if offer is not None else None

    def _train_again(self, excess: Excess) -> Sync:
        """Return to the last commit, as an outlier that has no participant to heal from."""
        if (healed := self._fencing.handle_lone_outlier(excess)) is not None:
            return self._rejoin(healed)
        self._peer_endpoint.set_at_sync(False)
        self.rewind()
        return Sync(kind=SyncKind.HEALED, outer_step=self.outer_step)

    def _hold_back(self, reports: Sequence[MemberReport], attempt_began: float) -> None:
        """Stay out of one attempt, if the members would otherwise miss each other for ever."""
        if self._replica_group.any(self._guard.should_hold_back(reports, self._settings.slot)):
            self._peer_endpoint.set_at_sync(False)
            self._waiter.hold_back(min(runtime.monotonic() - attempt_began, self._config.connect_timeout_s))
            self._peer_endpoint.set_at_sync(True)

    def _wait_for_absent(self, sync_began: float, reports: Sequence[MemberReport]) -> Sync | None:
        """Wait while a member that the quorum lacked still trains. The guard would stop any earlier attempt.

        Returns:
            None if the caller should retry, or a ``Sync`` after catching up with a peer that was ahead.
        """
        while (offer := self._healer.find_donors(self.outer_step + 1, None)) is None:
            self._on_quorum_wait()
            if self._replica_group.any(runtime.monotonic() > sync_began + self._config.quorum_timeout_s):
                raise SyncFailed("a replica of the last sync did not reach this one within diloco.quorum_timeout_s")
            if not self._replica_group.any(self._replica_group.rank == 0 and bool(self._guard.still_training(reports))):
                return None
        return self._catch_up(offer)

    def _postpone(self) -> Sync:
        """Give up the sync, and begin the interval again in its whole length."""
        self._discard_contribution()
        self._peer_endpoint.set_at_sync(False)
        self._interval.begin(self.outer_step)
        return Sync(kind=SyncKind.POSTPONED, outer_step=self.outer_step)

    def _prepare_retry(
        self, attempt: AttemptResult, commit_result: CommitResult, failures: int, duration_s: float
    ) -> None:
        """Log a failed attempt. Raise if it was the last allowed, or if the replica must leave."""
        cause = commit_result.reason if attempt.error is None else str(attempt.error)
        self._sync_events.on_retry(self.outer_step + 1, failures, cause, duration_s)
        tolerated = self._guard.tolerated_failures(self._settings.member, self._config.max_retries)
        if self._replica_group.any(failures > tolerated):
            raise SyncFailed(f"{failures} tries at sync {self.outer_step + 1} failed, the last: {cause}")
        # This raises if the replica must leave. The wait for a quorum checks that too, but there may be no wait:
        #
        # 1. Replica 1 loses its ReplicaActor. As an orphan it must commit nothing, so it aborts each group it gets.
        # 2. The attempt fails on replicas 0 and 1. Both ask for the next quorum, which comes at once.
        # 3. Replica 1 would abort that group too, and so on, until the healthy replica 0 has used up its retries.
        self._hooks.on_quorum_wait()

    # -- a state from a peer ---------------------------------------------------------------------------------------

    def _heal(self, at_least: int, among: Sequence[int] | None, is_sound: bool) -> Sync | None:
        """Replace all local state with the newest peer's. Return None if no donor delivered it in time.

        A replica whose last commit ``is_sound`` keeps that until then, and returns to it instead. Say replica 1 is
        fenced for a bad update, and its only donor dies during the transfer. Had replica 1 dropped its state first, no
        replica would hold one, and the run would go back to a checkpoint.
        """
        # With one snapshot, the donor's moments arrive in the memory of this replica's.
        has_state = is_sound and self._settings.snapshots > 1
        self._set_voters(0)
        if not has_state:
            self._hooks.drop_state()
            self._peer_endpoint.set_state(NO_STATE, 0)
        healed = self._healer.heal_from_any(at_least, among, has_state=has_state)
        if healed is None and has_state:
            self.rewind()
            whole_hash = self._publisher.newest.header["whole_hash"]
            healed = report_own_heal(self._sync_events, self._settings.slot, self.outer_step, whole_hash)
        if healed is not None:
            self._discard_contribution()
            self._join_is_due = True
            for feedback in self._feedback:
                if feedback is not None:
                    feedback.reset()
        return healed

    def _catch_up(self, offer: DonorOffer) -> Sync | None:
        """Load the outer state of peers that are ahead. Return None if the transfer failed."""
        # No quorum may wait for the transfer.
        self._peer_endpoint.set_at_sync(False)
        caught_up = self._healer.catch_up(offer, self._last_vote, self._config.merge_alpha)
        if caught_up is CannotCatchUp.SPLIT:
            return self._fencing.handle_split(offer.outer_step, offer.slots)
        if isinstance(caught_up, CannotCatchUp):
            return self._fencing.handle_stale_reads(offer.outer_step, offer.slots)
        if caught_up is not None:
            self._discard_contribution()
        return caught_up

    def _rejoin(self, sync: Sync) -> Sync:
        """Prepare for the next quorum after a heal or a catch-up, unless the run is over. Return ``sync``."""
        if self.outer_step < self._interval.schedule.outer_steps:
            self._request_quorum_early()
        return sync

    def _request_quorum_early(self) -> None:
        """Request a quorum after loading a peer's state. Training goes on until the quorum arrives.

        With a grace window it requests one only at its sync, since a quorum would wait for its inner step.
        """
        # The donors may have formed groups without this replica.
        self._request.rebuild_group(broken=True)
        self._group_planner.enter(JoinStage.ANNOUNCED)
        self._set_voters(0)
        if self._grace_timing is not None:
            self._grace_timing.on_state_loaded(has_requested=self._request.pending)
            return
        self._connections.request_quorum(self.outer_step)
        self._has_early_request = True
        self._waiter.start(SLOW_POLL_S)

    # -- the membership --------------------------------------------------------------------------------------------

    @property
    def _request(self) -> QuorumRequest:
        return self._connections.request

    def _become_member(self) -> None:
        """Make a joiner a member: now, or after its first inner step if the peers would wait for that."""
        self._connections.await_group()
        self._joins_after_step = (
            self._grace_timing is None and not self._interval.full and self._joiner_timing.ask_if_peers_arrive_soon()
        )
        if not self._joins_after_step:
            self.open_membership()
            self._request_quorum_early()

    def _set_voters(self, voters: int) -> None:
        """Count this replica as one of the last commit's ``voters`` (``quorum_guard``); 0: as none."""
        self._is_voter = voters > 0
        self._peer_endpoint.set_voters(voters)

    def _publish_next_sync(self) -> None:
        """Tell joiners when this replica reaches its sync, unless it is one itself."""
        interval = self._interval
        is_joiner = self._has_early_request if self._grace_timing is None else self._grace_timing.has_rejoined
        steps = interval.quota - self._overlap_of(self.outer_step) - interval.done
        self._peer_endpoint.expect_sync(steps, 0.0 if is_joiner else interval.pace_s)
