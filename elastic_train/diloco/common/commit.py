"""The two-phase commit that makes a candidate the next anchor.

An all-reduce can succeed on one member and fail on another. If replica 2 dies in the last bucket, replica 0 may have
the whole mean while replica 1 does not. Without a vote, replica 0 would go on from a new anchor, and replica 1 retry
from the old one. So the result stays a candidate until every rank of every participant is known to have it:

1. The ranks of a replica gather their results. The replica votes yes only if every rank has complete data.
2. Each rank sends that vote to the same rank of the other members, and counts the votes that it receives.
3. The ranks gather what they saw. If one saw the vote pass, the whole replica commits, even if the groups of the other
   ranks broke. Each yes speaks for all ranks of a replica, so one complete count is enough.

The vote can break off too. If the replica voted yes and no rank saw the result, ``in_doubt`` resolves the attempt.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import NamedTuple

from elastic_train import runtime
from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.in_doubt import AttemptLog, Resolution, resolve
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.common.reports import Vote, VoteChoice, VoteResult, count_votes, minority
from elastic_train.diloco.engine import FaultHook
from elastic_train.diloco.int_record import IntRecord
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.diloco.updates.contribution import Contribution
from elastic_train.exchange.communicator import ExchangeError
from elastic_train.tensors.hashes import combine

_RESOLUTIONS = (Resolution.COMMIT, Resolution.ABORT, Resolution.TIMED_OUT)
_NOT_YET = -1
"""Rank 0 broadcasts this while it is in doubt, and then an index of ``_RESOLUTIONS``."""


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

    @property
    def may_have_committed_elsewhere(self) -> bool:
        """Whether it was aborted in doubt. A peer that is dead now may have committed it."""
        return self.doubt == Resolution.ABORT


class YesVote(NamedTuple):
    """A candidate that this replica voted for. Its peers may have committed it, even if this replica did not."""

    outer_step: int
    state_hash: int
    contribution: Contribution


@dataclass(frozen=True)
class _RankResult(IntRecord):
    """One rank's result of an attempt, before the vote."""

    is_complete: bool
    rank_hash: int
    fingerprint: int


@dataclass(frozen=True)
class _SeenVote(IntRecord):
    """The result of the vote on one rank. All are false if its group broke."""

    passed: bool
    refused: bool
    mismatch: bool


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
        on_wait: Callable[[], None],
        doubt_timeout_s: float,
    ) -> None:
        self._slot = slot
        self._replica_group = replica_group
        self._peer_group = peer_group
        self._attempt_log = attempt_log
        self._peers = peers
        self._on_fault_point = on_fault_point
        self._on_wait = on_wait
        self._pause = runtime.Event()
        self._doubt_timeout_s = doubt_timeout_s

    def run(self, attempt: AttemptResult, rank_hash: int) -> CommitResult:
        """Vote on an attempt and return the outcome. Every rank must call this.

        Args:
            rank_hash: hash of this rank's whole outer state, if the candidate becomes the anchor.

        Raises:
            ReplicaBroken: another rank died, or the attempt stayed in doubt. The replica must restart.
        """
        replica_group = self._replica_group
        attempt_id = attempt.id if attempt.is_participant else None
        self._record(attempt_id, AttemptLog.open)
        ranks = replica_group.gather_records(_RankResult(attempt.complete, rank_hash, _fingerprint(attempt)))
        if not all(rank.is_complete for rank in ranks) or len({rank.fingerprint for rank in ranks}) > 1:
            self._record(attempt_id, AttemptLog.record_novote)
            self._vote(attempt, Vote(choice=VoteChoice.NO))
            return CommitResult(outcome=CommitOutcome.ABORTED, reason="another rank of this replica lacks data")
        if not attempt.is_participant:
            _, seen = self._vote(attempt, Vote(choice=VoteChoice.ABSTAIN))
            return CommitResult(
                outcome=CommitOutcome.LEFT_OUT,
                reason="it was left out of the average",
                group_is_intact=all(rank.passed for rank in seen),
            )
        return self._vote_yes(attempt, combine([rank.rank_hash for rank in ranks]))

    def _vote_yes(self, attempt: AttemptResult, candidate_hash: int) -> CommitResult:
        """Vote for the candidate. A result that any rank has seen holds for the whole replica."""
        votes, seen = self._vote(attempt, Vote(choice=VoteChoice.YES, candidate=candidate_hash))
        if any(rank.passed for rank in seen):
            self._on_fault_point("commit")
            self._record(attempt.id, partial(AttemptLog.record_committed, candidate=candidate_hash))
            return CommitResult(
                outcome=CommitOutcome.COMMITTED,
                candidate_hash=candidate_hash,
                voted=True,
                group_is_intact=all(rank.passed for rank in seen),
            )
        if any(rank.mismatch for rank in seen):
            self._record(attempt.id, AttemptLog.record_aborted)
            slots = [report.slot for report in attempt.reports]
            return CommitResult(
                outcome=CommitOutcome.MISMATCH,
                reason="replicas computed different candidates from the same data",
                is_in_minority=self._replica_group.any(bool(votes) and self._slot in minority(votes, slots)),
            )
        if any(rank.refused for rank in seen):
            self._record(attempt.id, AttemptLog.record_aborted)
            return CommitResult(
                outcome=CommitOutcome.ABORTED, candidate_hash=candidate_hash, voted=True, reason="a replica voted no"
            )
        return self._resolve_in_doubt(attempt, candidate_hash)

    def _vote(self, attempt: AttemptResult, vote: Vote) -> tuple[list[Vote], list[_SeenVote]]:
        """Cast the replica's vote. Return the members' votes as this rank got them, and the result on each rank."""
        votes, result = self._exchange_votes(attempt, vote)
        seen = _SeenVote(result is VoteResult.PASSED, result is VoteResult.REFUSED, result is VoteResult.MISMATCH)
        return votes, self._replica_group.gather_records(seen)

    def _exchange_votes(self, attempt: AttemptResult, vote: Vote) -> tuple[list[Vote], VoteResult | None]:
        """Exchange votes in this rank's peer group. The result is None if the group broke."""
        if not attempt.complete:
            return [], None
        self._on_fault_point("vote")
        try:
            votes = [Vote.from_ints(ints) for ints in self._peer_group.gather_ints(vote.to_ints())]
        except ExchangeError:
            self._peer_group.abort()
            return [], None
        return votes, count_votes(votes, attempt.statuses)

    def _resolve_in_doubt(self, attempt: AttemptResult, candidate_hash: int) -> CommitResult:
        assert attempt.quorum is not None
        began = runtime.monotonic()
        resolution = Resolution.TIMED_OUT
        # Replicas that cannot reach each other would all time out at once, and restart without the state. So they give
        # up in turn: each that does is soon known to be dead, which lets the last one settle its doubt.
        timeout_s = self._doubt_timeout_s * (1 + attempt.quorum.rank / 4)
        if self._replica_group.rank == 0:
            incarnations = {
                report.slot: report.incarnation for report in attempt.participants if report.slot != self._slot
            }
            resolution = resolve(
                attempt.id,
                candidate_hash,
                incarnations.keys(),
                self._attempt_log,
                ask=lambda slot, name, dead: self._peers.ask(slot, incarnations[slot], name, dead),
                is_dead=lambda slot: self._peers.is_dead(slot, incarnations[slot]),
                timeout_s=timeout_s,
                monotonic=runtime.monotonic,
                wait=self._wait,
            )
        while (code := self._replica_group.broadcast_int(_RESOLUTIONS.index(resolution))) == _NOT_YET:
            self._on_wait()
        resolution = _RESOLUTIONS[code]
        if resolution is Resolution.TIMED_OUT:
            step = attempt.outer_step + 1
            raise ReplicaBroken(
                f"whether sync {step} succeeded could not be resolved with the peers within {timeout_s:g} s"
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
            doubt_s=runtime.monotonic() - began,
        )

    def _wait(self, seconds: float) -> None:
        """Pause between two polls on rank 0. The broadcast keeps the other ranks waiting."""
        self._replica_group.broadcast_int(_NOT_YET)
        self._on_wait()
        self._pause.wait(seconds)

    def _record(self, attempt_id: str | None, record: Callable[[AttemptLog, str], None]) -> None:
        """Write to the attempt log on rank 0. Only participants have an ``attempt_id`` there."""
        if attempt_id is not None and self._replica_group.rank == 0:
            record(self._attempt_log, attempt_id)


def _fingerprint(attempt: AttemptResult) -> int:
    """Return a checksum that differs between ranks with different quorums or reports."""
    key = attempt.quorum.key if attempt.quorum is not None else 0
    # The first commit of a standing quorum has compared its reports.
    reports = [] if attempt.commits_since else [report.to_ints() for report in attempt.reports]
    return zlib.crc32(repr((key, reports)).encode())
