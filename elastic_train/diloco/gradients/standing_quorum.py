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
from elastic_train.diloco.common.reports import MemberReport, MemberStatus, classify
from elastic_train.diloco.common.retries import Retries
from elastic_train.diloco.engine import IncompatibleReplica, LoopHooks, SyncFailed
from elastic_train.diloco.gradients.shares import BatchShape, Share, deal
from elastic_train.lighthouse.members import CommitId, Member, is_guest, own_slot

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
    best = min(
        holders, key=lambda r: (not r.finite, -counts[r.state_hash], r.largest, r.norm, not r.has_committed, r.slot)
    )
    return classify([replace(report, has_committed=report.state_hash == best.state_hash) for report in reports])


class StoppedPeer(NamedTuple):
    """A replica that is ahead, and averages no more gradients."""

    member: Member
    commit: CommitId


class _Suspects(NamedTuple):
    """Counts the replicas that take no part, and that their data may have killed."""

    total: int
    returning: int
    """Those whose slots are not vacant for good."""


@dataclass(kw_only=True)
class StandingQuorum:
    """The members that share a group, and their parts in its next step."""

    opening: AttemptResult
    """Has the quorum, and the reports and statuses with which it began."""
    shares: dict[int, Share]
    """By the slots of the participants."""
    spared: int | None = None
    """As for ``deal``."""
    whole_slots: bool = False
    """Likewise."""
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

    @property
    def known_changes(self) -> int:
        """How many changes the next commit takes up to; 0 unless it is the first, whose states were compared."""
        return 0 if self.commits else min(report.known_changes for report in self.opening.reports)

    def new_attempt(self) -> AttemptResult:
        return replace(self.opening, commits_since=self.commits)

    def count_commit(self, has_leaver: bool) -> None:
        if not self.commits:
            # The first deal followed what each member held from an earlier attempt.
            wanted = frozenset().union(*self.shares.values())
            self.shares = deal(wanted, self.shares, {}, self.spared, whole_slots=self.whole_slots)
        self.commits += 1
        self.has_leaver = has_leaver


class QuorumOpener:
    """Brings one rank into a quorum. All ranks of a replica call each method together."""

    def __init__(self, connections: Connections, hooks: LoopHooks, shape: BatchShape) -> None:
        self._connections = connections
        self._replica_group = connections.replica_group
        self._hooks = hooks
        self._shape = shape
        self.members: list[Member] = []
        """The participants of the last commit."""
        self.trained: Mapping[int, int] = {}
        """By slot, the newest incarnation that has taken part in a commit. It clears the suspects before it."""
        self.whole_slots = False
        """Whether this replica needs that of ``deal``. It then holds for all members."""
        self.retries = Retries(connections, hooks)
        self._patience = 0
        """Commits before a quorum ends for a replica outside it. One that hangs would end each after a step."""
        self._was_unsafe = False

    def open(
        self, outer_step: int, make_report: Callable[[], MemberReport], held: Share
    ) -> StandingQuorum | StoppedPeer:
        """Return a quorum for a replica with a state, or a peer that is ahead and will be in no further one.

        Raises:
            SyncFailed: no quorum came within ``diloco.quorum_timeout_s``, or too many attempts failed.
        """
        return self._open(outer_step, make_report, held, self._on_wait, has_state=True)

    def open_as_joiner(
        self, followed_step: int, make_report: Callable[[], MemberReport]
    ) -> StandingQuorum | StoppedPeer:
        """As ``open``, but it gives up after ``peer_ckpt.timeout_s`` if no peer has a state. One is in the quorum."""
        connections, group = self._connections, self._replica_group
        timeout_s = connections.settings.transfers.timeout_s
        asks_at = runtime.monotonic() + timeout_s

        def on_wait() -> None:
            nonlocal asks_at
            self._hooks.on_wait()
            if group.any(runtime.monotonic() > asks_at):
                # Peers may take longer to save, to evaluate or to make a step.
                if not group.broadcast_bool(connections.peers.has_reached(0)):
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

    def _open(
        self,
        outer_step: int,
        make_report: Callable[[], MemberReport],
        held: Share,
        on_wait: Callable[[], None],
        *,
        has_state: bool,
    ) -> StandingQuorum | StoppedPeer:
        connections, later_step = self._connections, (outer_step if has_state else NO_STATE) + 1
        deadline, report = runtime.monotonic() + connections.config.quorum_timeout_s, None
        while True:
            if (stopped := self._agree_on(self._find_stopped(later_step))) is not None:
                return stopped
            if not connections.is_member:
                connections.await_group()
                connections.open_membership()
            connections.request_quorum(outer_step)
            report = report or make_report()
            self._hooks.on_fault_point("quorum")
            if not connections.await_quorum(deadline, on_wait, lambda: self._find_stopped(later_step) is not None):
                continue
            self._hooks.on_alive()
            began, attempt = runtime.monotonic(), AttemptResult()
            if (met := self._meet(attempt, report, held)) is not None:
                return met
            cause = str(attempt.error or "another rank of this replica lacks its group")
            if has_state:
                self.retries.count(outer_step, self.members, cause, runtime.monotonic() - began)
                continue
            if self._replica_group.any(runtime.monotonic() > deadline):
                raise SyncFailed("no replica with a state came within diloco.quorum_timeout_s")
            # After the reports, an attempt ends for lack of participants.
            if self._replica_group.any(not attempt.reports):
                self.retries.count_as_joiner(cause)
            on_wait()
            runtime.Event().wait(_PAUSE_S)

    def _meet(self, attempt: AttemptResult, report: MemberReport, held: Share) -> StandingQuorum | StoppedPeer | None:
        """Take the quorum that rank 0 has, and exchange the reports. Return None if that fails on any rank."""
        connections, peer_group = self._connections, self._connections.peer_group
        connections.await_own_group()
        number, rows, ahead, shape = 0, [], None, self._shape
        try:
            attempt.quorum = connections.request.take()
            number = exchange_reports(attempt, report, peer_group, connections.numbering, classify_states)
            if self.has_changed_to_diloco(attempt.outer_step):
                peer = max(attempt.reports, key=lambda other: other.outer_step)
                ahead = StoppedPeer(Member(peer.slot, peer.incarnation), CommitId(peer.outer_step, peer.quorum))
            elif attempt.outer_step > NO_STATE:
                # Only the participants have the revision, from which their micro-batches follow.
                shape = self._shape.split(max((other.passes for other in attempt.participants), default=1))
                slots = max(shape.replicas, *(max(own_slot(r.slot), r.data_slot) + 1 for r in attempt.reports))
                own = shape.to_ints(frozenset(b for b in held if attempt.is_participant and b.slot < slots), slots)
                rows = peer_group.gather_ints([*self._count_suspects(attempt), int(self.whole_slots), *own])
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
            return self._agree_on(ahead)
        # The next quorum waits for the replicas that have the last commit, and for those that are at the sync.
        connections.endpoint.set_progress(at_sync=not attempt.is_participant)
        connections.sync_events.on_wait_ended()
        # A guest's events are logged only after its predecessor's end, when this quorum is long over.
        if not is_guest(report.slot):
            connections.sync_events.on_quorum(number, [other.slot for other in attempt.reports])
        suspects = _Suspects(*self._replica_group.broadcast([max(row[i] for row in rows) for i in (0, 1)]).wait())
        held_by = {other.slot: shape.from_ints(row[3:]) for other, row in zip(attempt.reports, rows, strict=True)}
        self.whole_slots = any(row[2] for row in rows)
        quorum = self._deal(attempt, shape, held_by, suspects)
        has_missed = connections.peers.awaits_quorum_outside(quorum.members)
        self._patience = min(2 * self._patience + 1, connections.config.sync_every) if has_missed else 0
        return quorum

    def _count_suspects(self, attempt: AttemptResult) -> _Suspects:
        """Return on a participant's rank 0 how many of the other replicas may have been killed by their data."""
        expected = {*range(self._shape.replicas), *self._connections.live.revision.replicas}
        absent = expected - {other.slot for other in attempt.participants}
        takes_over = absent and self._connections.config.constant_batch and attempt.is_participant
        suspects = self._connections.peers.fetch_suspects() if takes_over and self._replica_group.rank == 0 else {}
        slots = {slot for slot, number in suspects.items() if slot in absent and number >= self.trained.get(slot, 0)}
        return _Suspects(len(slots), len(slots.difference(self._connections.peers.membership.vacant)))

    def _deal(
        self, attempt: AttemptResult, shape: BatchShape, held: Mapping[int, Share], suspects: _Suspects
    ) -> StandingQuorum:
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
        wanted = shape.of_slots(range(shape.replicas) if takes_over else (p.data_slot for p in attempt.participants))
        spared = min(slots) if suspects.total and takes_over and len(slots) > 1 else None
        shares = deal(wanted, slots, held, spared, whole_slots=self.whole_slots)
        return StandingQuorum(opening=attempt, shares=shares, spared=spared, whole_slots=self.whole_slots)

    def has_changed_to_diloco(self, outer_step: int) -> bool:
        """Return whether a peer with that outer step has. Unlike the run's end, that step is in every revision."""
        live = self._connections.live
        last_step = live.config.diloco.gradient_steps
        return last_step is not None and outer_step >= live.schedule.first + last_step - live.schedule.first_step

    def _on_wait(self) -> None:
        self._connections.sync_events.on_wait("the quorum", self._connections.peers.explain_wait)
        self._hooks.on_quorum_wait()

    def _agree_on(self, peer: StoppedPeer | None) -> StoppedPeer | None:
        """Return rank 0's peer."""
        ints = self._replica_group.broadcast([NO_STATE] * 4 if peer is None else [*peer.member, *peer.commit]).wait()
        return None if ints[0] == NO_STATE else StoppedPeer(Member(*ints[:2]), CommitId(*ints[2:]))

    def _find_stopped(self, at_least: int) -> StoppedPeer | None:
        """Return a peer from that outer step on that averages no more gradients, unless one that does has its state."""
        others = self._connections.peers.progress
        training = [progress for progress in others.values() if not progress.left and progress.outer_step > NO_STATE]
        # A replica in a standing quorum is further than its last report.
        reached = max(
            (progress.outer_step if progress.at_sync else math.inf for progress in training), default=NO_STATE
        )
        reached = min(reached, self._connections.live.schedule.outer_steps - 1)
        stopped = [
            StoppedPeer(Member(slot, progress.incarnation), CommitId(progress.outer_step, progress.quorum))
            for slot, progress in others.items()
            if progress.outer_step >= at_least
            and (self.has_changed_to_diloco(progress.outer_step) or (progress.left and progress.outer_step > reached))
        ]
        # Another one each time, as it may be out of reach.
        return max(stopped, key=lambda peer: (peer.commit.outer_step, runtime.chance.random()), default=None)
