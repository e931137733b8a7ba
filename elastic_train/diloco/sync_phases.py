"""The phases of one sync of the elastic engine: capture, quorum request, attempt, vote and commit.

``ElasticEngine`` calls them in that order. After a failed attempt it repeats them from the quorum request on.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import replace

import torch
import xxhash

from elastic_train.config import DilocoConfig
from elastic_train.diloco.attempt import (
    AttemptResult,
    AttemptRunner,
    BackgroundAttempt,
    Contribution,
    StoredGradient,
)
from elastic_train.diloco.buckets import working_device
from elastic_train.diloco.commit import CommitOutcome, CommitProtocol, CommitResult, CommittedState, MemberGuard
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.engine import Sync, SyncKind, SyncListener, TrainerHooks
from elastic_train.diloco.group_planner import GroupPlanner
from elastic_train.diloco.in_doubt import AttemptLog
from elastic_train.diloco.interval import Interval
from elastic_train.diloco.interval_length import GraceTiming
from elastic_train.diloco.outer_optimizer import OuterOptimizer
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.peer_endpoint import PeerEndpoint
from elastic_train.diloco.peers import EngineSettings, Peers
from elastic_train.diloco.quorum import QuorumRequest
from elastic_train.diloco.reduce import ErrorFeedback, PeerGroup, Reducer
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.diloco.snapshot_publisher import SnapshotPublisher
from elastic_train.diloco.sync_alerts import SyncAlerts
from elastic_train.diloco.votes_and_weights import (
    MemberReport,
    MemberStatus,
    float_bits,
    float_of,
    steps_until_sync,
    weighted_mean,
)
from elastic_train.exchange.group import Group
from elastic_train.lighthouse.members import JoinStage
from elastic_train.peer_ckpt.shards import combine
from elastic_train.peer_ckpt.shared_memory import SharedMemory

_DEATH_DETECTION_S = 15.0
"""The longest time from the death of a process until its peers detect it."""


class SyncPhases:
    """Holds one rank's current sync. The phases run collectives, so all ranks call them in the same order."""

    def __init__(
        self,
        settings: EngineSettings,
        *,
        config: DilocoConfig,
        interval: Interval,
        committed_state: CommittedState,
        replica_group: ReplicaGroup,
        group: Group,
        group_planner: GroupPlanner,
        peers: Peers,
        peer_endpoint: PeerEndpoint,
        attempt_log: AttemptLog,
        guard: MemberGuard,
        grace_timing: GraceTiming | None,
        publisher: SnapshotPublisher,
        hooks: TrainerHooks,
        sync_events: SyncListener,
        memory: SharedMemory | None,
    ) -> None:
        self._settings = settings
        self._config = config
        self._interval = interval
        self._committed_state = committed_state
        self._replica_group = replica_group
        self._group = group
        self._group_planner = group_planner
        self._peers = peers
        self._peer_endpoint = peer_endpoint
        self._guard = guard
        self._grace_timing = grace_timing
        self._is_voter = False
        self._publisher = publisher
        self._hooks = hooks
        self._sync_events = sync_events
        self._alerts = SyncAlerts(settings.slot, replica_group.rank, interval, hooks, sync_events)
        fragments = committed_state.fragments
        self._peer_group = PeerGroup(group, pin_memory=fragments[0].pin_memory, on_operation=hooks.on_alive)
        self._feedback = [ErrorFeedback() if config.compression != "none" else None for _ in fragments]
        self._protocol = CommitProtocol(
            slot=settings.slot,
            replica_group=replica_group,
            peer_group=self._peer_group,
            attempt_log=attempt_log,
            peers=self._peers,
            on_fault_point=hooks.on_fault_point,
            on_alive=hooks.on_alive,
            doubt_timeout_s=max(2 * config.timeout_s, settings.watchdog_s + _DEATH_DETECTION_S),
            combine=combine,
        )
        self._layout_digest = combine([report[0] for report in replica_group.gather([_layout_digest(fragments)])])
        # Pipeline stages may have matrices of different sizes.
        self._largest_step = max(
            float_of(report[0]) for report in replica_group.gather([float_bits(settings.largest_step)])
        )
        self._request: QuorumRequest | None = None
        self._runner: AttemptRunner | None = None
        self._contribution: Contribution | None = None
        """This replica's contribution to the current sync."""
        self.voted: tuple[int, int, Contribution] | None = None
        """Outer step, hash and contribution of the last candidate that this replica voted for."""
        self._background: BackgroundAttempt | None = None
        largest = max(fragment.numel for fragment in fragments)
        self.stored_gradient = StoredGradient(self._peer_group, largest if config.overlap_steps else 0, memory)
        self._join_is_due = False
        self.repeated: int | None = None
        """The outer step after which this replica, an outlier without peers, last trained an interval again."""
        self._rereads_until = 0

    @property
    def request(self) -> QuorumRequest:
        assert self._request is not None, "the engine is a member from open_membership on"
        return self._request

    @property
    def in_background(self) -> bool:
        """Whether a background attempt was started and has not been collected."""
        return self._background is not None

    def open(self, request: QuorumRequest) -> None:
        """Begin a membership that gets its quorums from ``request``."""
        self._request = request
        self._group_planner.enter(JoinStage.ANNOUNCED)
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

    def close(self, stage: JoinStage = JoinStage.ABSENT) -> None:
        self._group_planner.enter(stage)
        if self._request is not None:
            self._request.shutdown()
            self._request = None

    def overlap_of(self, outer_step: int) -> int:
        """Return how many inner steps overlap with the sync of the interval after ``outer_step``.

        The last interval has none, because no later sync would include them.
        """
        schedule = self._interval.schedule
        is_shortened = self._interval.is_shortened and outer_step == self._interval.outer_step
        return 0 if is_shortened or schedule.start(outer_step + 1) == schedule.steps else self._config.overlap_steps

    def set_voters(self, voters: int) -> None:
        """Count this replica as one of the last commit's ``voters``; 0: as none. Only a grace window needs it."""
        self._is_voter = voters > 0
        self._peer_endpoint.set_voters(voters)

    def capture(self, *, store: bool) -> Contribution:
        """Capture this replica's contribution, with one report for all its ranks."""
        interval = self._interval
        fragment = self._committed_state.fragments[interval.fragment]
        stored = self.stored_gradient.begin(fragment) if store else None
        interval.sum_labels(self._replica_group.gather)
        ranks = self._replica_group.gather(
            [fragment.numel, _optional_bits(interval.loss), _optional_bits(interval.grad_norm)]
        )
        norm, largest = self._update_size(fragment)
        recent, lr_sum = self._committed_state.recent, interval.lr_sums[interval.fragment]
        numel = sum(rank[0] for rank in ranks)
        usual = recent.usual_size(interval.fragment, lr_sum=lr_sum, numel=numel, largest_step=self._largest_step)
        report = MemberReport(
            outer_step=self._interval.outer_step,
            tokens=interval.pending_tokens,
            labels=interval.labels_in(interval.pending_tokens),
            weight_tokens=interval.labels_in(interval.pending_tokens_of(interval.fragment)),
            finite=math.isfinite(norm),
            state_hash=self._committed_state.state_hash,
            slot=self._settings.slot,
            incarnation=self._settings.incarnation,
            step_us=round(interval.pace_s * 1e6),
            config_digest=self._settings.config_digest,
            layout_digest=self._layout_digest,
            id_base=0,
            loss=_mean_of_bits([rank[1] for rank in ranks]),
            grad_norm=_mean_of_bits([rank[2] for rank in ranks]),
            inner_steps=interval.done,
            retired=len(self._peers.retired),
            norm=norm,
            largest=largest,
            lr_sum=lr_sum,
            usual_norm=usual[0],
            usual_largest=usual[1],
            lenient=self.repeated == interval.outer_step or not recent.knows(interval.fragment),
            rereads=interval.tokens - interval.pending_tokens_of(interval.fragment) < self._rereads_until,
            is_voter=self._is_voter,
        )
        # Step times differ between ranks, so all use the report of rank 0.
        report = MemberReport.from_ints(self._replica_group.broadcast(report.to_ints()).wait())
        self._contribution = Contribution(
            fragment=interval.fragment,
            report=report,
            trained_tokens=interval.tokens,
            progress=self._hooks.progress(),
            stored=stored,
        )
        return self._contribution

    def request_quorum(self) -> None:
        self._group_planner.on_sync_started()
        self.request.send(self._interval.outer_step)
        self._peer_endpoint.set_at_sync(True)

    def start_in_background(self) -> None:
        """Start a background attempt, unless the interval has no inner steps left."""
        if self._interval.full:
            return
        contribution = self.capture(store=True)
        self.request_quorum()
        self._background = self._in_background(contribution)

    def start(self) -> None:
        """Capture the contribution and request a quorum, unless that is already done."""
        if self._contribution is None:
            self.capture(store=False)
        if self._background is None:
            self.request_quorum()

    def finish_attempt(self) -> AttemptResult:
        """Run the attempt, or wait for the background attempt. Rank 0 must have the quorum."""
        background, self._background = self._background, None
        if background is not None:
            return background.wait(self._hooks.on_alive)
        if not self.request.wait(self._config.timeout_s):
            raise ReplicaBroken("rank 0 of this replica received a quorum, but this rank did not")
        assert self._contribution is not None
        return self._run_attempt(self._contribution)

    def vote(self, attempt: AttemptResult) -> CommitResult:
        """Vote on the attempt, and return whether it commits."""
        contribution = self._contribution
        assert contribution is not None
        rank_hash = self._committed_state.rank_hash_with(contribution.fragment, attempt.candidate_hash)
        decision = self._protocol.run(attempt, rank_hash)
        if decision.doubt is not None:
            self._sync_events.on_doubt_resolved(self._interval.outer_step + 1, decision.doubt, decision.doubt_s)
        if decision.voted:
            self.voted = (self._interval.outer_step + 1, decision.candidate_hash, contribution)
        if (
            decision.outcome is not CommitOutcome.COMMITTED
            and (feedback := self._feedback[contribution.fragment]) is not None
        ):
            feedback.abort()
        if self._is_voter and self._replica_group.any(bool(attempt.statuses) and attempt.status is not MemberStatus.OK):
            self.set_voters(0)
        # A member that was left out may reach this outer step in another group, and so not notice that it has changed.
        has_all = len(attempt.participants) == len(attempt.reports)
        is_committed = decision.outcome is CommitOutcome.COMMITTED
        is_intact = (
            decision.group_is_intact and is_committed and has_all and not self._replica_group.any(self._group.is_worn)
        )
        self.request.rebuild_group(broken=not is_intact)
        if is_committed:
            self._group_planner.on_commit(
                [(report.slot, report.incarnation) for report in attempt.reports], is_intact=is_intact
            )
        return decision

    def commit(self, attempt: AttemptResult, decision: CommitResult) -> Sync:
        """Make the candidate the anchor, write it to the parameters, and begin the next interval."""
        contribution, interval = self._contribution, self._interval
        assert contribution is not None
        self.discard()
        self._peer_endpoint.set_at_sync(False)
        participants = attempt.participants
        outer_step = self._interval.outer_step + 1
        self._committed_state.commit(
            outer_step,
            contribution.fragment,
            candidate_hash=attempt.candidate_hash,
            state_hash=decision.candidate_hash,
            members=[(report.slot, report.incarnation) for report in participants],
        )
        self._alerts.record(outer_step, attempt, self._committed_state.recent)
        retired = self._retire(min(report.retired for report in participants))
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
            retired=retired,
            tokens=contribution.report.tokens,
            all_tokens=sum(report.tokens for report in participants),
            wait_s=attempt.wait_s,
            reduce_s=time.monotonic() - attempt.ready_at,
            bytes=sum(report[0] for report in self._replica_group.gather([self._peer_group.take_bytes()])),
            loss=weighted_mean([report.loss for report in participants], labels),
            grad_norm=weighted_mean([report.grad_norm for report in participants], labels),
        )

    def expect_rereading(self) -> None:
        """Note, before an outlier heals, that its next tokens are those of the update that it gives up."""
        interval = self._interval
        self._rereads_until = interval.tokens + interval.pending_tokens_of(interval.fragment)

    def recheck(self) -> None:
        """Measure the contribution again before a retry. A stored one can only have stopped being finite."""
        contribution = self._contribution
        if contribution is None:
            return
        if contribution.stored is None:
            norm, largest = self._update_size(self._committed_state.fragments[contribution.fragment])
            report = replace(contribution.report, finite=math.isfinite(norm), norm=norm, largest=largest)
        else:
            finite = self._replica_group.all(bool(torch.isfinite(contribution.stored.sum())))
            report = replace(contribution.report, finite=contribution.report.finite and finite)
        self._contribution = replace(contribution, report=replace(report, is_voter=self._is_voter))

    def cancel(self) -> bool:
        """Cancel an attempt that still waits for its quorum, on all ranks or on none. The request stays pending."""
        background, contribution = self._background, self._contribution
        cancelled = background is None or background.cancel()
        if self._replica_group.all(cancelled):
            self._background = self._contribution = None
            return True
        if background is not None and cancelled:
            assert contribution is not None
            self._background = self._in_background(contribution)
        return False

    def abandon(self) -> None:
        """Abandon the background attempt. If it has begun, abort the group so that no peer waits for this vote."""
        if self._background is None or self.cancel():
            return
        background, self._background = self._background, None
        attempt = background.wait(self._hooks.on_alive)
        attempt.complete = False
        self._peer_group.abort()
        self.vote(attempt)

    def discard(self) -> None:
        """Discard the contribution and the last vote, because the state that they refer to is replaced."""
        self._contribution = self.voted = None

    def reset_after_heal(self) -> None:
        """Discard the sync and the error feedback. The next quorum emits the replica's join event."""
        self.discard()
        self._join_is_due = True
        for feedback in self._feedback:
            if feedback is not None:
                feedback.reset()

    def _in_background(self, contribution: Contribution) -> BackgroundAttempt:
        device = working_device(self._peer_group.device, self._committed_state.fragments[contribution.fragment])
        return BackgroundAttempt(self.request, self._peer_group, lambda: self._run_attempt(contribution), device)

    def _run_attempt(self, contribution: Contribution) -> AttemptResult:
        assert self._runner is not None
        self.stored_gradient.finish()
        self._publisher.retire_candidate_of(self._committed_state.fragments[contribution.fragment])
        return self._runner.run(contribution, self._feedback[contribution.fragment])

    def _check_quorum(self, reports: list[MemberReport]) -> None:
        self._guard.check(reports, self._interval.outer_step)
        if self._grace_timing is not None:
            self._grace_timing.check_trained(reports, self._settings.slot)

    def _update_size(self, fragment: FlatFragment) -> tuple[float, float]:
        """Return the norm and the largest magnitude of the replica's pseudo-gradient, the same on all ranks."""
        ranks = self._replica_group.gather([float_bits(value) for value in fragment.update_size()])
        return math.hypot(*(float_of(rank[0]) for rank in ranks)), max(float_of(rank[1]) for rank in ranks)

    def _on_quorum(self, number: int, reports: Sequence[MemberReport]) -> None:
        """Emit the events of a new quorum. The attempt's thread calls this before it exchanges data."""
        self._sync_events.on_wait_ended()
        if self._grace_timing is not None:
            # If this replica hangs in the attempt, it is late for the next one.
            self._peer_endpoint.set_at_sync(False)
        self._sync_events.on_quorum(number, [report.slot for report in reports])
        if self._join_is_due:
            self._join_is_due = False
            self._sync_events.on_joined(self._interval.outer_step, self._interval.next_step - 1)

    def _retire(self, common_count: int) -> tuple[int, ...]:
        """Return the slots that retire with this commit. Every member has the first ``common_count`` retired slots."""
        new = range(len(self._committed_state.retired), common_count)
        is_root = self._replica_group.rank == 0
        slots = [self._replica_group.broadcast([self._peers.retired[i] if is_root else 0]).wait()[0] for i in new]
        self._committed_state.retired += tuple(slots)
        return tuple(slots)

    def _begin_interval(self, outer_step: int, participants: Sequence[MemberReport]) -> None:
        """Begin the interval after a commit, with this replica's quota of inner steps."""
        length, overlap = self._interval.schedule.quota(outer_step), self.overlap_of(outer_step)
        step_s, quotas = [report.step_us / 1e6 for report in participants], [length] * len(participants)
        if self._config.interval == "time" and length:
            quotas = [max(share, overlap + 1) for share in steps_until_sync(step_s, length)]
        own_index = next(i for i, report in enumerate(participants) if report.slot == self._settings.slot)
        self._interval.begin(outer_step, quotas[own_index])
        if self._grace_timing is not None:
            self.set_voters(len(participants))
            self._grace_timing.on_commit(step_s, quotas, own_index, overlap)


def _layout_digest(fragments: Sequence[FlatFragment]) -> int:
    """Return a signed 64-bit hash of the names, shapes and order of the tensors that a rank exchanges."""
    text = repr([fragment.layout for fragment in fragments])
    return int.from_bytes(xxhash.xxh3_64(text.encode()).digest(), "big", signed=True)


def _optional_bits(value: float | None) -> int:
    """Encode an optional float for a gather. None becomes NaN."""
    return float_bits(math.nan if value is None else value)


def _mean_of_bits(bits: Sequence[int]) -> float:
    """Return the mean of the finite values that ``_optional_bits`` encoded, or NaN if there are none."""
    values = [value for value in map(float_of, bits) if math.isfinite(value)]
    return math.fsum(values) / len(values) if values else math.nan
