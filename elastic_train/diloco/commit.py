"""The two-phase commit that makes a candidate the next anchor, its guard, and the committed state.

First the ranks of a replica gather their results. The replica votes yes only if every rank has complete data. Then each
rank votes in its own peer group. If any rank sees the vote pass, the whole replica commits: every yes voter holds the
same candidate on all ranks. If the replica voted yes and no rank saw the result, ``in_doubt`` resolves the attempt.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from elastic_train.diloco.attempt import AttemptResult, LiveMemberMissing
from elastic_train.diloco.engine import FaultHook
from elastic_train.diloco.in_doubt import AttemptLog, Resolution, resolve
from elastic_train.diloco.interval_length import has_majority
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.peers import Peers
from elastic_train.diloco.quorum import QuorumNumbering
from elastic_train.diloco.recent_syncs import RecentSyncs
from elastic_train.diloco.reduce import PeerGroup
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.diloco.snapshot_publisher import OUTER
from elastic_train.diloco.votes_and_weights import (
    MemberReport,
    MemberStatus,
    Vote,
    VoteChoice,
    VoteResult,
    count_votes,
    minority,
)
from elastic_train.exchange.communicator import ExchangeError
from elastic_train.lighthouse.grace_window import majority_has_arrived
from elastic_train.lighthouse.members import Member, ReplicaProgress
from elastic_train.peer_ckpt.shards import combine
from elastic_train.peer_ckpt.snapshot import Snapshot

_RESOLUTIONS = (Resolution.COMMIT, Resolution.ABORT, Resolution.TIMED_OUT)
_NOT_YET = -1

_HISTORY = 8


class CommitOutcome(Enum):
    """How an attempt ended for this replica."""

    COMMITTED = "committed"
    LEFT_OUT = "left out"
    """This replica was not in the average. The others may have committed."""
    ABORTED = "aborted"
    MISMATCH = "mismatch"
    """All participants had complete data, but computed different candidates."""


@dataclass(frozen=True, kw_only=True)
class CommitResult:
    """The end of an attempt, the same on all ranks of the replica."""

    outcome: CommitOutcome
    candidate_hash: int = 0
    """Hash over all ranks."""
    voted: bool = False
    """Whether this replica voted for ``candidate_hash``."""
    reason: str = ""
    """Why it was not committed."""
    group_is_intact: bool = False
    """Whether the group can be used again."""
    is_in_minority: bool = False
    """After a mismatch: whether the majority computed another candidate."""
    doubt: str | None = None
    """The resolution, if the attempt was in doubt."""
    doubt_s: float = 0.0


class CommitProtocol:
    """Decides on one rank whether an attempt commits."""

    def __init__(
        self,
        *,
        slot: int,
        replica_group: ReplicaGroup,
        peer_group: PeerGroup,
        attempt_log: AttemptLog,
        peers: Peers,
        on_fault_point: FaultHook,
        on_alive: Callable[[], None],
        doubt_timeout_s: float,
        combine: Callable[[list[int]], int],
    ) -> None:
        """
        Args:
            combine: the hash of the replica's whole candidate, from its ranks' parts in rank order.
        """
        self._slot = slot
        self._replica_group = replica_group
        self._peer_group = peer_group
        self._attempt_log = attempt_log
        self._peers = peers
        self._on_fault_point = on_fault_point
        self._on_alive = on_alive
        self._pause = threading.Event()
        self._doubt_timeout_s = doubt_timeout_s
        self._combine = combine

    def run(self, attempt: AttemptResult, rank_hash: int) -> CommitResult:
        """Vote on an attempt and return the outcome. Every rank must call this.

        Args:
            rank_hash: hash of this rank's whole outer state, if the candidate becomes the anchor.

        Raises:
            ReplicaBroken: another rank died, or the attempt stayed in doubt. The replica must restart.
        """
        has_reports = bool(attempt.statuses)
        status = attempt.status if has_reports else None
        attempt_id = (
            f"{attempt.quorum.key:x}.{attempt.outer_step + 1}" if has_reports and attempt.quorum is not None else None
        )
        if attempt_id is not None and status is MemberStatus.OK and self._replica_group.rank == 0:
            self._attempt_log.open(attempt_id)
        reports = self._replica_group.gather([int(attempt.complete), rank_hash, _fingerprint(attempt)])
        whole = all(report[0] for report in reports) and len({report[2] for report in reports}) == 1
        yes = whole and status is MemberStatus.OK
        candidate_hash = self._combine([report[1] for report in reports])
        if not yes:
            self._record(attempt_id if status is MemberStatus.OK else None, AttemptLog.record_novote)
        choice = VoteChoice.YES if yes else VoteChoice.ABSTAIN if whole else VoteChoice.NO
        votes, result = self._vote(attempt, Vote(choice=choice, candidate=candidate_hash if yes else 0))
        seen = self._replica_group.gather(
            [int(result is wanted) for wanted in (VoteResult.PASSED, VoteResult.REFUSED, VoteResult.MISMATCH)]
        )
        passed, refused, mismatch = (any(report[i] for report in seen) for i in range(3))
        group_is_intact = all(report[0] for report in seen)
        if not yes:
            if whole:
                return CommitResult(
                    outcome=CommitOutcome.LEFT_OUT,
                    reason="it was left out of the average",
                    group_is_intact=group_is_intact,
                )
            return CommitResult(outcome=CommitOutcome.ABORTED, reason="another rank of this replica lacks data")
        assert attempt_id is not None
        if passed:
            self._on_fault_point("commit")
            self._record(attempt_id, lambda attempt_log, name: attempt_log.record_committed(name, candidate_hash))
            return CommitResult(
                outcome=CommitOutcome.COMMITTED,
                candidate_hash=candidate_hash,
                voted=True,
                group_is_intact=group_is_intact,
            )
        if mismatch:
            self._record(attempt_id, AttemptLog.record_aborted)
            mine = bool(votes) and self._slot in minority(votes, [report.slot for report in attempt.reports])
            is_in_minority = any(report[0] for report in self._replica_group.gather([int(mine)]))
            why = "replicas computed different candidates from the same data"
            return CommitResult(outcome=CommitOutcome.MISMATCH, reason=why, is_in_minority=is_in_minority)
        if refused:
            self._record(attempt_id, AttemptLog.record_aborted)
            return CommitResult(
                outcome=CommitOutcome.ABORTED, candidate_hash=candidate_hash, voted=True, reason="a replica voted no"
            )
        assert attempt.quorum is not None
        return self._resolve_in_doubt(
            attempt_id, candidate_hash, attempt.reports, attempt.statuses, attempt.quorum.rank
        )

    def _vote(self, attempt: AttemptResult, mine: Vote) -> tuple[list[Vote], VoteResult | None]:
        """Exchange votes in this rank's peer group. The result is None if the group broke."""
        if not attempt.complete:
            return [], None
        self._on_fault_point("vote")
        try:
            votes = [Vote.from_ints(report) for report in self._peer_group.gather_ints(mine.to_ints())]
        except ExchangeError:
            self._peer_group.abort()
            return [], None
        return votes, count_votes(votes, attempt.statuses)

    def _resolve_in_doubt(
        self,
        attempt_id: str,
        candidate_hash: int,
        reports: list[MemberReport],
        statuses: list[MemberStatus],
        quorum_rank: int,
    ) -> CommitResult:
        began = time.monotonic()
        resolution = Resolution.TIMED_OUT
        # Stagger the timeouts, so that the last replica to give up keeps the state.
        timeout_s = self._doubt_timeout_s * (1 + quorum_rank / 4)
        if self._replica_group.rank == 0:
            incarnations = {
                report.slot: report.incarnation
                for report, status in zip(reports, statuses, strict=True)
                if status is MemberStatus.OK and report.slot != self._slot
            }
            resolution = resolve(
                attempt_id,
                candidate_hash,
                incarnations.keys(),
                self._attempt_log,
                ask=lambda slot, name, dead: self._peers.ask(slot, incarnations[slot], name, dead),
                is_dead=lambda slot: self._peers.is_dead(slot, incarnations[slot]),
                timeout_s=timeout_s,
                monotonic=time.monotonic,
                wait=self._wait,
            )
        while (code := self._replica_group.broadcast([_RESOLUTIONS.index(resolution)]).wait()[0]) == _NOT_YET:
            self._on_alive()
        resolution = _RESOLUTIONS[code]
        if resolution is Resolution.TIMED_OUT:
            step = max(report.outer_step for report in reports) + 1
            raise ReplicaBroken(
                f"whether outer step {step} was committed could not be settled with the peers within {timeout_s:g} s"
            )
        outcome = CommitOutcome.COMMITTED if resolution is Resolution.COMMIT else CommitOutcome.ABORTED
        if outcome is CommitOutcome.COMMITTED:
            self._on_fault_point("commit")
        return CommitResult(
            outcome=outcome,
            candidate_hash=candidate_hash,
            voted=True,
            reason="the vote broke off, and no replica had seen it pass",
            doubt=resolution.value,
            doubt_s=time.monotonic() - began,
        )

    def _wait(self, seconds: float) -> None:
        """Pause between two polls on rank 0. The broadcast keeps the other ranks waiting."""
        self._replica_group.broadcast([_NOT_YET]).wait()
        self._on_alive()
        self._pause.wait(seconds)

    def _record(self, attempt_id: str | None, record: Callable[[AttemptLog, str], None]) -> None:
        if attempt_id is not None and self._replica_group.rank == 0:
            record(self._attempt_log, attempt_id)


def failure_reason(replica_group: ReplicaGroup, attempt: AttemptResult, decision: CommitResult) -> tuple[bool, str]:
    """Return whether the guard stopped the attempt (the same on all ranks), and the failure's message."""
    guarded = replica_group.broadcast([int(isinstance(attempt.error, LiveMemberMissing))]).wait()[0]
    return bool(guarded), decision.reason if attempt.error is None else str(attempt.error)


def _fingerprint(attempt: AttemptResult) -> int:
    """Return a checksum that differs between ranks with different quorums or reports."""
    key = attempt.quorum.key if attempt.quorum is not None else 0
    return zlib.crc32(repr((key, [report.to_ints() for report in attempt.reports])).encode())


class CommittedState:
    """One rank's outer state, its hashes (signed 64-bit integers), and the members that committed it."""

    def __init__(
        self, fragments: Sequence[FlatFragment], replica_group: ReplicaGroup, *, quorums_before: int = 0
    ) -> None:
        """All ranks of a replica must construct it together.

        Args:
            fragments: of this rank's parameters, in the order in which they sync.
            quorums_before: the highest quorum number displayed so far.
        """
        self.fragments = fragments
        self.numbering = QuorumNumbering(quorums_before)
        self.members: list[tuple[int, int]] = []
        """Slot and incarnation of each participant of the last commit."""
        self.history: dict[int, int] = {}
        """Hashes of the whole replica's state after the last outer steps."""
        self.retired: tuple[int, ...] = ()
        """Permanently retired slots that all participants of a commit had on their lists."""
        self.recent = RecentSyncs(len(fragments))
        self._hashes = [0 if fragment.began_blank else fragment.committed.hash() for fragment in fragments]
        self._staged: list[int] = []
        self.state_hash = combine([report[0] for report in replica_group.gather([self.rank_hash])])
        """Hash of the whole replica's current state, the same on all replicas."""

    @property
    def rank_hash(self) -> int:
        """Hash of this rank's shard."""
        return combine(self._hashes)

    def rank_hash_with(self, fragment: int, candidate_hash: int) -> int:
        """Return the ``rank_hash`` that results if ``fragment`` commits the candidate with that hash."""
        return combine(
            [candidate_hash if i == fragment else committed_hash for i, committed_hash in enumerate(self._hashes)]
        )

    def is_sound(self) -> bool:
        """Return whether the memory still matches the committed hashes."""
        return all(
            fragment.committed.hash() == committed_hash
            for fragment, committed_hash in zip(self.fragments, self._hashes, strict=True)
        )

    def commit(
        self,
        outer_step: int,
        fragment: int,
        *,
        candidate_hash: int,
        state_hash: int,
        members: Sequence[tuple[int, int]],
    ) -> None:
        """Make a fragment's candidate its committed state.

        Args:
            candidate_hash: hash of this rank's candidate.
            state_hash: hash of the whole replica's new state.
            members: slot and incarnation of each participant.
        """
        self.fragments[fragment].swap()
        self._hashes[fragment] = candidate_hash
        self.state_hash = state_hash
        self.members = list(members)
        self.history[outer_step] = state_hash
        self.history = dict(list(self.history.items())[-_HISTORY:])

    def stage(self, snapshot: Snapshot) -> int:
        """Load a snapshot's outer state into the candidates, and return their hash.

        Raises:
            StateMismatch: the sizes differ.
            KeyError: it has another number of fragments.
        """
        tensors = snapshot.sections[OUTER]
        for index, fragment in enumerate(self.fragments):
            fragment.stage(tensors[f"{index}.anchor"], tensors[f"{index}.momentum"])
        self._staged = [fragment.candidate.hash() for fragment in self.fragments]
        return combine(self._staged)

    def adopt(self, header: Mapping[str, Any], *, carried: Collection[int]) -> None:
        """Replace this rank's state with the staged one. ``carried`` fragments keep their local updates."""
        for index, fragment in enumerate(self.fragments):
            fragment.adopt(carry=index in carried)
        self._hashes, self._staged = self._staged, []
        self.state_hash = header["state_hash"]
        self.history = {int(step): state for step, state in header["history"].items()}
        self.members = [(slot, incarnation) for slot, incarnation in header["members"]]
        self.retired = tuple(header["retired"])
        self.recent = RecentSyncs(len(self.fragments), header["recent"])
        self.numbering.load(header["quorum_count"])

    def header(self, outer_step: int) -> Mapping[str, Any]:
        """Return the snapshot header of this state, as JSON values."""
        return {
            "outer_step": outer_step,
            "rank_hash": self.rank_hash,
            "state_hash": self.state_hash,
            "history": {str(step): state for step, state in self.history.items()},
            "members": self.members,
            "retired": self.retired,
            "recent": self.recent.to_list(),
            "quorum_count": self.numbering.to_list(),
        }


class MemberGuard:
    """Prevents a commit without a live member of the last one, which would split the run in two."""

    def __init__(self, committed_state: CommittedState, peers: Peers, rank: int) -> None:
        self._committed_state = committed_state
        self._peers = peers
        self._rank = rank

    def check(self, reports: list[MemberReport], outer_step: int) -> None:
        """Raise ``LiveMemberMissing`` on rank 0 if an absent member is alive at ``outer_step`` or a later one."""
        if self._rank != 0:
            return
        for slot, incarnation in self._absent(reports):
            if self._peers.is_dead(slot, incarnation):
                continue
            peer_step = self._peers.live_outer_step(slot, incarnation, outer_step)
            if peer_step is not None:
                raise LiveMemberMissing(f"replica {slot} is not in this quorum but is alive at outer step {peer_step}")

    def still_training(self, reports: Sequence[MemberReport]) -> list[int]:
        """Return the slots of absent members that have not reached the sync yet."""
        return self._peers.still_training(self._absent(reports))

    def is_surplus(self, reports: Sequence[MemberReport], slot: int) -> bool:
        """Return on rank 0 whether the absent members wait for a quorum, and make a majority with the lower slots."""
        if self._rank != 0 or self.still_training(reports):
            return False
        absent = sum(not self._peers.is_dead(*member) for member in self._absent(reports))
        return absent > 0 and 2 * (absent + sum(report.slot < slot for report in reports)) > absent + len(reports)

    def wait_reason(self) -> str:
        """Return why the quorum has not formed yet, for the log."""
        slots = " ".join(map(str, self._peers.still_training(self._absent(()), confirm=False)))
        if not slots:
            return "a replica or the Lighthouse does not answer, or fewer than lighthouse.min_replicas have asked"
        return f"{f'replicas {slots} have' if ' ' in slots else f'replica {slots} has'} not reached the sync"

    def _absent(self, reports: Sequence[MemberReport]) -> list[Member]:
        """Return the last commit's members that sent no report. Before the first commit, consider all replicas."""
        present = {report.slot for report in reports}
        return [
            member for member in self._committed_state.members or self._peers.registered() if member[0] not in present
        ]


class MajorityGuard(MemberGuard):
    """The guard with ``diloco.grace_s``. A quorum needs a majority of the last commit, or else every living replica."""

    def check(self, reports: list[MemberReport], outer_step: int) -> None:
        """Raise ``LiveMemberMissing`` on rank 0 if it has neither."""
        members = self._committed_state.members
        # A member that is behind does not know the last commit, and has no vote.
        if (
            self._rank != 0
            or outer_step < max(report.outer_step for report in reports)
            or has_majority(reports, len(members))
        ):
            return
        slot = self._peers.may_commit_elsewhere({report.slot for report in reports}, members, outer_step)
        if slot is not None:
            raise LiveMemberMissing(f"this quorum lacks replica {slot}, and has no majority of the last commit")

    def still_training(self, reports: Sequence[MemberReport]) -> list[int]:
        """Return the absent slots that have not reached the sync, silent ones too; none once a majority has."""
        progress_by_slot = self._peers.fetch_progress()
        if majority_has_arrived(progress_by_slot.values()):
            return []
        return sorted(slot for slot, _ in _needed(progress_by_slot, reports) if not progress_by_slot[slot].at_sync)

    def _absent(self, reports: Sequence[MemberReport]) -> list[Member]:
        return _needed(self._peers.fetch_progress(), reports)


def _needed(progress_by_slot: Mapping[int, ReplicaProgress], reports: Sequence[MemberReport]) -> list[Member]:
    """Return the replicas that a quorum without a majority lacks: all that hold a state and have not left."""
    present = {report.slot for report in reports}
    return [
        (slot, progress.incarnation)
        for slot, progress in progress_by_slot.items()
        if slot not in present and progress.outer_step >= 0 and not progress.left
    ]
