"""A quorum that stands for as many steps as its members stay the same, and how they come to one.

Only here do replicas ask the Lighthouse, compare their reports and deal the micro-batches. A step that fails, a joiner
and a drain all end the standing quorum, and lead back here.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from elastic_train import runtime
from elastic_train.diloco.common.attempt import AttemptResult, exchange_reports
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.common.peers import NO_PEER, PeerState
from elastic_train.diloco.common.quorum import FAST_POLL_S, QuorumWaiter
from elastic_train.diloco.common.quorum_guard import HolderGuard, LiveMemberMissing, tolerated_by_joiner
from elastic_train.diloco.common.reports import MemberReport, MemberStatus, classify
from elastic_train.diloco.engine import IncompatibleReplica, LoopHooks, SyncFailed
from elastic_train.diloco.gradients.shares import BatchShape, Share, deal
from elastic_train.diloco.replica_group import ReplicaBroken
from elastic_train.lighthouse.members import Member

logger = logging.getLogger(__name__)


_PAUSE_S = 0.05


def classify_states(reports: Sequence[MemberReport]) -> list[MemberStatus]:
    """As ``classify``, for reports whose ``largest`` is that of the weights.

    No earlier hash can show which of two states is damaged, since every step changes them. So a state that is not
    finite never wins. In a tie the smaller weights win, and then the smaller state: damage that makes a number larger
    does more harm than damage that makes it smaller. Last comes a replica that has not just copied its state.
    """
    newest = max(report.outer_step for report in reports)
    if newest == NO_STATE:
        return [MemberStatus.BEHIND] * len(reports)
    holders = [report for report in reports if report.outer_step == newest]
    counts = Counter(report.state_hash for report in holders)
    best = min(holders, key=lambda r: (not r.finite, -counts[r.state_hash], r.largest, r.norm, not r.is_voter, r.slot))
    return classify([replace(report, is_voter=report.state_hash == best.state_hash) for report in reports])


class _Suspects(NamedTuple):
    """Counts the replicas that take no part, and that their data may have killed."""

    total: int
    returning: int
    """Those that are not retired."""


@dataclass(kw_only=True)
class StandingQuorum:
    """The members that share a group, and their parts in its next step."""

    opening: AttemptResult
    """Has the quorum, and the reports and statuses with which it began."""
    shares: dict[int, Share]
    """By the slots of the participants."""
    spared: int | None = None
    """As for ``deal``."""
    commits: int = 0
    has_leaver: bool = False
    """Whether a member said in the last step that it is drained."""

    def __post_init__(self) -> None:
        self.members = [Member(report.slot, report.incarnation) for report in self.opening.reports]
        self.participants = [member for member in self.members if member.slot in self.shares]

    @property
    def outer_step(self) -> int:
        """Of the participants."""
        return self.opening.outer_step + self.commits

    @property
    def weights(self) -> list[float]:
        return [float(bool(self.shares.get(member.slot))) for member in self.members]

    def new_attempt(self) -> AttemptResult:
        return replace(self.opening, commits_since=self.commits)

    def count_commit(self, has_leaver: bool) -> None:
        if not self.commits:
            # The first deal followed what each member held from an earlier attempt.
            self.shares = deal(frozenset().union(*self.shares.values()), self.shares, {}, self.spared)
        self.commits += 1
        self.has_leaver = has_leaver


class QuorumOpener:
    """Brings one rank into a quorum. All ranks of a replica call each method together."""

    def __init__(self, connections: Connections, hooks: LoopHooks, shape: BatchShape, last_outer_step: int) -> None:
        """
        Args:
            last_outer_step: replicas that have reached it have finished, or changed to DiLoCo.
        """
        self._connections = connections
        self._replica_group = connections.replica_group
        self._hooks = hooks
        self._shape = shape
        self._last_outer_step = last_outer_step
        self.members: list[Member] = []
        """The participants of the last commit, for the guard."""
        self.trained: Mapping[int, int] = {}
        """By slot, the newest incarnation that has taken part in a commit. It clears the suspects before it."""
        self.failures = 0
        """Attempts that have failed since the last commit."""
        self._patience = 0
        """Commits before a quorum ends for a replica outside it. One that hangs would end each after a step."""
        self._was_unsafe = False
        self._guard = HolderGuard(self, connections.peers, connections.replica_group.rank)

    def open(self, outer_step: int, make_report: Callable[[], MemberReport], held: Share) -> StandingQuorum | PeerState:
        """Return a quorum for a replica with a state, or a peer that is ahead and will be in no further one.

        Raises:
            SyncFailed: no quorum came within ``diloco.quorum_timeout_s``, or too many attempts failed.
        """
        return self._open(outer_step, make_report, held, self._on_wait, has_state=True)

    def open_as_joiner(self, followed_step: int, make_report: Callable[[], MemberReport]) -> StandingQuorum | PeerState:
        """As ``open``, but it gives up after ``peer_ckpt.timeout_s`` if no peer has a state. One is in the quorum."""
        connections, group = self._connections, self._replica_group
        timeout_s = connections.settings.transfers.timeout_s
        asks_at = runtime.monotonic() + timeout_s

        def on_wait() -> None:
            nonlocal asks_at
            self._hooks.on_wait()
            if group.any(runtime.monotonic() > asks_at):
                # Peers may take longer to save, to evaluate or to make a step.
                if not group.any(group.rank == 0 and connections.peers.find_newest(0) is not None):
                    raise SyncFailed("no peer has a state")
                asks_at = runtime.monotonic() + timeout_s

        return self._open(followed_step, make_report, frozenset(), on_wait, has_state=False)

    def is_awaited_outside(self, quorum: StandingQuorum) -> bool:
        """Return whether the quorum should end for another replica that has asked for one; sends no request."""
        return quorum.commits >= self._patience and self._connections.peers.awaits_quorum_outside(quorum.members)

    def add_trained(self, members: Iterable[Sequence[int]]) -> None:
        """Record slots with incarnations that have taken part in a commit."""
        # A new mapping, since the server's thread reads it.
        self.trained = dict(self.trained) | {slot: max(number, self.trained.get(slot, 0)) for slot, number in members}

    def count_failure_as_joiner(self, attempt: AttemptResult) -> None:
        """Count a failed attempt. A joiner may be the cause, so it raises SyncFailed long before its peers would."""
        self.failures += 1
        if self.failures > tolerated_by_joiner(self._connections.config.max_retries):
            text = f"{self.failures} syncs failed while this replica rejoined, the last: {attempt.error}"
            self._connections.sync_events.note(text)
            raise SyncFailed(text)

    def count_failure(self, attempt: AttemptResult, outer_step: int, cause: str | None, duration_s: float) -> None:
        """Count a failed attempt, and log it if it has a ``cause``. Raise SyncFailed if it was the last allowed."""
        self.failures += 1
        if cause is not None:
            self._connections.sync_events.on_retry(outer_step + 1, self.failures, cause, duration_s)
        tolerated = self._guard.tolerated_failures(
            self._connections.settings.member, self._connections.config.max_retries
        )
        if self._replica_group.any(self.failures > tolerated):
            raise SyncFailed(f"{self.failures} tries at sync {outer_step + 1} failed, the last: {attempt.error}")
        # This raises if the replica must leave. ``ElasticEngine._prepare_retry`` shows why a retry must check that.
        self._hooks.on_quorum_wait()

    def _open(
        self,
        outer_step: int,
        make_report: Callable[[], MemberReport],
        held: Share,
        on_wait: Callable[[], None],
        *,
        has_state: bool,
    ) -> StandingQuorum | PeerState:
        connections, known_step = self._connections, outer_step if has_state else NO_STATE
        deadline = runtime.monotonic() + connections.config.quorum_timeout_s
        waiter = QuorumWaiter(self._replica_group, lambda: self._find_stopped(known_step + 1), on_wait)
        report, rounds, stops = None, 0, 0
        while True:
            if (rounds or not has_state) and (stopped := self._agree_on_stopped(known_step + 1)) is not None:
                return stopped
            rounds += 1
            if not connections.is_member:
                connections.await_group()
                connections.open_membership()
            connections.request_quorum(outer_step)
            report = report or make_report()
            self._hooks.on_fault_point("quorum")
            waiter.start(FAST_POLL_S)
            try:
                if (stopped := waiter.wait(connections.request, known_step, deadline)) is not None:
                    return stopped
            finally:
                waiter.stop()
            self._hooks.on_alive()
            began, attempt = runtime.monotonic(), AttemptResult()
            if (met := self._meet(attempt, report, held)) is not None:
                return met
            if self._replica_group.any(runtime.monotonic() > deadline):
                raise SyncFailed("a replica of the last step did not reach this one within diloco.quorum_timeout_s")
            if not has_state:
                # After the reports, an attempt ends for a participant's guard, or for lack of participants.
                if self._replica_group.any(not attempt.reports):
                    self.count_failure_as_joiner(attempt)
                on_wait()
                runtime.Event().wait(_PAUSE_S)
            elif self._replica_group.broadcast_bool(isinstance(attempt.error, LiveMemberMissing)):
                stops += 1
                self._wait_for_absent(waiter, attempt, runtime.monotonic() - began, holds_back=stops > 1)
            else:
                cause = str(attempt.error or "another rank of this replica lacks its group")
                self.count_failure(attempt, outer_step, cause, runtime.monotonic() - began)

    def _meet(self, attempt: AttemptResult, report: MemberReport, held: Share) -> StandingQuorum | PeerState | None:
        """Take the quorum that rank 0 has, and exchange the reports. Return None if that fails on any rank."""
        connections, peer_group = self._connections, self._connections.peer_group
        if not connections.request.wait(connections.config.timeout_s):
            raise ReplicaBroken("rank 0 of this replica was admitted to the sync, but this rank was not")
        number, rows, ahead = 0, [], NO_PEER
        try:
            attempt.quorum = connections.request.take()
            number = exchange_reports(attempt, report, peer_group, connections.numbering, classify_states)
            if attempt.outer_step >= self._last_outer_step:
                ahead = _state_of(max(attempt.reports, key=lambda other: other.outer_step))
            elif attempt.outer_step > NO_STATE:
                self._guard.check(attempt)
                rows = peer_group.gather_ints([*self._count_suspects(attempt), *self._shape.to_ints(held)])
        except IncompatibleReplica:
            raise
        except Exception as error:
            logger.info("no quorum for outer step %d: %s", report.outer_step + 1, error)
            attempt.error = error
        if not rows:
            # Closing the connections releases the peers that wait for this rank.
            peer_group.abort()
        if not self._replica_group.all(bool(rows)):
            peer_group.abort()
            connections.request.rebuild_group(broken=True)
            return self._agree_on(ahead)
        connections.endpoint.set_at_sync(False)
        connections.sync_events.on_wait_ended()
        connections.sync_events.on_quorum(number, [other.slot for other in attempt.reports])
        suspects = _Suspects(*self._replica_group.broadcast([max(row[i] for row in rows) for i in (0, 1)]).wait())
        held_by = {other.slot: self._shape.from_ints(row[2:]) for other, row in zip(attempt.reports, rows, strict=True)}
        quorum = self._deal(attempt, held_by, suspects)
        has_missed = connections.peers.awaits_quorum_outside(quorum.members)
        self._patience = min(2 * self._patience + 1, connections.config.sync_every) if has_missed else 0
        return quorum

    def _count_suspects(self, attempt: AttemptResult) -> _Suspects:
        """Return on a participant's rank 0 how many of the other replicas may have been killed by their data."""
        absent = set(range(self._shape.replicas)) - {other.slot for other in attempt.participants}
        takes_over = absent and self._connections.config.constant_batch and attempt.is_participant
        suspects = self._connections.peers.fetch_suspects() if takes_over and self._replica_group.rank == 0 else {}
        slots = {slot for slot, number in suspects.items() if slot in absent and number >= self.trained.get(slot, 0)}
        return _Suspects(len(slots), len(slots.difference(self._connections.peers.retired)))

    def _deal(self, attempt: AttemptResult, held: Mapping[int, Share], suspects: _Suspects) -> StandingQuorum:
        """Deal the micro-batches, so that data that kills each replica that trains it cannot reach them all.

        Survivors take over the micro-batches of a dead replica. If a record in those has killed replica 2, it would
        kill replica 1 next and then replica 0, and the run's state with them. A *suspect* is a replica that its
        data may have killed. While one is absent, the lowest slot is spared: it gets no more micro-batches of others.
        Once a second suspect is absent, or only one participant is left, none takes any over, and the batch shrinks.
        """
        connections, slots = self._connections, [other.slot for other in attempt.participants]
        if not slots:
            return StandingQuorum(opening=attempt, shares={})
        # A retired suspect never returns, so the batch would shrink for good. It counts only for a lone survivor, which
        # has the run's only state.
        is_unsafe = suspects.total > 0 if len(slots) == 1 else suspects.returning > 1
        if is_unsafe and not self._was_unsafe:
            connections.sync_events.note_once(
                "smaller batch",
                attempt.outer_step,
                "the batch shrinks from now on, until more replicas train: the data "
                "of the failed ones may have killed them, and would then kill the replicas that take it over",
            )
        self._was_unsafe = is_unsafe
        takes_over = connections.config.constant_batch and not is_unsafe
        wanted = self._shape.of_slots(range(self._shape.replicas) if takes_over else slots)
        spared = min(slots) if suspects.total and takes_over and len(slots) > 1 else None
        return StandingQuorum(opening=attempt, shares=deal(wanted, slots, held, spared), spared=spared)

    def _wait_for_absent(
        self, waiter: QuorumWaiter, attempt: AttemptResult, attempt_s: float, holds_back: bool
    ) -> None:
        """Pause after the guard has stopped an attempt. The absent member comes only to a request that it sees."""
        self._on_wait()
        slot = self._connections.settings.slot
        if holds_back and self._replica_group.any(self._guard.should_hold_back(attempt.reports, slot)):
            waiter.hold_back(min(attempt_s, self._connections.config.connect_timeout_s))
        else:
            runtime.Event().wait(FAST_POLL_S)

    def _on_wait(self) -> None:
        self._connections.sync_events.on_wait("the quorum", self._guard.wait_reason)
        self._hooks.on_quorum_wait()

    def _agree_on_stopped(self, at_least: int) -> PeerState | None:
        return self._agree_on((self._find_stopped(at_least) if self._replica_group.rank == 0 else None) or NO_PEER)

    def _agree_on(self, peer: PeerState) -> PeerState | None:
        """Return rank 0's peer."""
        peer = PeerState.from_ints(self._replica_group.broadcast(peer.to_ints()).wait())
        return None if peer == NO_PEER else peer

    def _find_stopped(self, at_least: int) -> PeerState | None:
        """Return a peer from that outer step on that averages no more gradients, unless one that does has its state."""
        peers = self._connections.peers
        others = {slot: progress for slot, progress in peers.fetch_progress().items() if slot != peers.slot}
        training = [progress for progress in others.values() if not progress.left and progress.outer_step > NO_STATE]
        # A replica in a standing quorum is further than its last report.
        reached = max(
            (progress.outer_step if progress.at_sync else math.inf for progress in training), default=NO_STATE
        )
        stopped = [
            slot
            for slot, progress in others.items()
            if progress.outer_step >= self._last_outer_step or (progress.left and progress.outer_step > reached)
        ]
        return peers.find_newest(at_least, stopped) if stopped else None


def _state_of(report: MemberReport) -> PeerState:
    return PeerState(
        slot=report.slot, incarnation=report.incarnation, outer_step=report.outer_step, state_hash=report.state_hash
    )
