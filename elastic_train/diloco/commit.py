"""How the ranks of a replica, and the replicas, agree that a candidate becomes the next anchor.

First the ranks tell each other what they hold; only if all of them hold complete data does the replica vote yes. Then
every rank votes in its own group with its peers. Any rank that sees the vote pass commits for the whole replica: all
who voted yes hold the same candidate on all their ranks. A yes without any rank that saw the vote pass is a doubt,
which the peers resolve (``diloco.doubt``).

What the replicas have agreed on, as one rank holds it: its part of the outer state, and the proofs of it.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from elastic_train.diloco.attempt import AttemptResult
from elastic_train.diloco.consensus import (
    MemberReport,
    MemberStatus,
    Vote,
    VoteChoice,
    VoteResult,
    count_votes,
    minority,
)
from elastic_train.diloco.engine import FaultHook
from elastic_train.diloco.in_doubt import AttemptLog, Resolution, resolve
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.peers import Peers
from elastic_train.diloco.publisher import OUTER
from elastic_train.diloco.quorum import QuorumNumbering
from elastic_train.diloco.reduce import PeerGroup
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.exchange.communicator import ExchangeError
from elastic_train.peer_ckpt.shards import combine
from elastic_train.peer_ckpt.snapshot import Snapshot

_OUTCOMES = (Resolution.COMMIT, Resolution.ABORT, Resolution.UNSETTLED)
_NOT_YET = -1

_HISTORY = 8


class CommitOutcome(Enum):
    """How an attempt ended for this replica."""

    COMMITTED = "committed"
    LEFT_OUT = "left out"
    """It took no part in the average: others may have committed."""
    ABORTED = "aborted"
    MISMATCH = "mismatch"
    """All held complete data and did not compute the same from it."""


@dataclass(frozen=True, kw_only=True)
class CommitResult:
    """The end of an attempt, the same on all ranks of the replica."""

    commit_outcome: CommitOutcome
    candidate: int = 0
    """Hash over all ranks."""
    voted: bool = False
    """Whether this replica voted for ``candidate``."""
    why: str = ""
    """Why it was not committed."""
    unbroken: bool = False
    """Whether the group can be used again."""
    in_minority: bool = False
    """After a mismatch: whether most others computed something else."""
    doubt: str | None = None
    """How a doubt ended, if there was one."""
    doubt_s: float = 0.0


class CommitProtocol:
    """Lands the attempts of one rank."""

    def __init__(
        self,
        *,
        slot: int,
        control: ReplicaGroup,
        wire: PeerGroup,
        attempt_log: AttemptLog,
        peers: Peers,
        at_point: FaultHook,
        alive: Callable[[], None],
        doubt_bound_s: float,
        combine: Callable[[list[int]], int],
    ) -> None:
        """
        Args:
            combine: the hash of the replica's whole candidate, from its ranks' parts in rank order.
        """
        self._slot = slot
        self._control = control
        self._wire = wire
        self._attempt_log = attempt_log
        self._peers = peers
        self._at_point = at_point
        self._alive = alive
        self._pause = threading.Event()
        self._doubt_bound_s = doubt_bound_s
        self._combine = combine

    def run(self, attempted: AttemptResult, part: int) -> CommitResult:
        """Bring an attempt to its end. Every rank calls with its own part.

        Args:
            part: hash of this rank's whole outer state, if the candidate becomes the anchor.

        Raises:
            ReplicaBroken: another rank is gone, or a doubt could not be settled: the replica must restart.
        """
        knows = bool(attempted.standings)
        standing = attempted.standing if knows else None
        attempt = f"{attempted.formed.key:x}.{attempted.newest + 1}" if knows and attempted.formed is not None else None
        if attempt is not None and standing is MemberStatus.OK and self._control.rank == 0:
            self._attempt_log.open(attempt)
        rows = self._control.gather([int(attempted.complete), part, _fingerprint(attempted)])
        whole = all(row[0] for row in rows) and len({row[2] for row in rows}) == 1
        yes = whole and standing is MemberStatus.OK
        candidate = self._combine([row[1] for row in rows])
        if not yes:
            self._say(attempt if standing is MemberStatus.OK else None, AttemptLog.novote)
        choice = VoteChoice.YES if yes else VoteChoice.ABSTAIN if whole else VoteChoice.NO
        votes, result = self._vote(attempted, Vote(choice=choice, candidate=candidate if yes else 0))
        seen = self._control.gather(
            [int(result is wanted) for wanted in (VoteResult.PASSED, VoteResult.REFUSED, VoteResult.MISMATCH)]
        )
        passed, refused, mismatch = (any(row[i] for row in seen) for i in range(3))
        unbroken = all(row[0] for row in seen)
        if not yes:
            if whole:
                return CommitResult(
                    commit_outcome=CommitOutcome.LEFT_OUT, why="it was left out of the average", unbroken=unbroken
                )
            return CommitResult(commit_outcome=CommitOutcome.ABORTED, why="another rank of this replica lacks data")
        assert attempt is not None
        if passed:
            self._at_point("commit")
            self._say(attempt, lambda attempt_log, name: attempt_log.committed(name, candidate))
            return CommitResult(
                commit_outcome=CommitOutcome.COMMITTED, candidate=candidate, voted=True, unbroken=unbroken
            )
        if mismatch:
            self._say(attempt, AttemptLog.aborted)
            mine = bool(votes) and self._slot in minority(votes, [row.slot for row in attempted.rows])
            in_minority = any(row[0] for row in self._control.gather([int(mine)]))
            why = "replicas computed different candidates from the same data"
            return CommitResult(commit_outcome=CommitOutcome.MISMATCH, why=why, in_minority=in_minority)
        if refused:
            self._say(attempt, AttemptLog.aborted)
            return CommitResult(
                commit_outcome=CommitOutcome.ABORTED, candidate=candidate, voted=True, why="a replica voted no"
            )
        assert attempted.formed is not None
        return self._doubt(attempt, candidate, attempted.rows, attempted.standings, attempted.formed.rank)

    def _vote(self, attempted: AttemptResult, mine: Vote) -> tuple[list[Vote], VoteResult | None]:
        """This rank's vote in its group; no result if the group broke."""
        if not attempted.complete:
            return [], None
        self._at_point("vote")
        try:
            votes = [Vote.from_ints(row) for row in self._wire.gather_rows(mine.to_ints())]
        except ExchangeError:
            self._wire.abort()
            return [], None
        return votes, count_votes(votes, attempted.standings)

    def _doubt(
        self, attempt: str, candidate: int, rows: list[MemberReport], standings: list[MemberStatus], place: int
    ) -> CommitResult:
        began = time.monotonic()
        outcome = Resolution.UNSETTLED
        # Not all at the same time: whoever gives up last is who keeps the state.
        bound_s = self._doubt_bound_s * (1 + place / 4)
        if self._control.rank == 0:
            incarnations = {
                row.slot: row.incarnation
                for row, standing in zip(rows, standings, strict=True)
                if standing is MemberStatus.OK and row.slot != self._slot
            }
            outcome = resolve(
                attempt,
                candidate,
                incarnations.keys(),
                self._attempt_log,
                ask=lambda slot, name, dead: self._peers.ask(slot, incarnations[slot], name, dead),
                is_dead=lambda slot: self._peers.is_dead(slot, incarnations[slot]),
                bound_s=bound_s,
                monotonic=time.monotonic,
                wait=self._wait,
            )
        while (word := self._control.broadcast([_OUTCOMES.index(outcome)]).wait()[0]) == _NOT_YET:
            self._alive()
        outcome = _OUTCOMES[word]
        if outcome is Resolution.UNSETTLED:
            step = max(row.outer_step for row in rows) + 1
            raise ReplicaBroken(
                f"whether outer step {step} was committed could not be settled with the peers within {bound_s:g} s"
            )
        commit_outcome = CommitOutcome.COMMITTED if outcome is Resolution.COMMIT else CommitOutcome.ABORTED
        if commit_outcome is CommitOutcome.COMMITTED:
            self._at_point("commit")
        return CommitResult(
            commit_outcome=commit_outcome,
            candidate=candidate,
            voted=True,
            why="the vote broke off, and no replica had seen it pass",
            doubt=outcome.value,
            doubt_s=time.monotonic() - began,
        )

    def _wait(self, seconds: float) -> None:
        """Between two rounds of questions by rank 0; the others learn that it is still asking."""
        self._control.broadcast([_NOT_YET]).wait()
        self._alive()
        self._pause.wait(seconds)

    def _say(self, attempt: str | None, what: Callable[[AttemptLog, str], None]) -> None:
        if attempt is not None and self._control.rank == 0:
            what(self._attempt_log, attempt)


def _fingerprint(attempted: AttemptResult) -> int:
    """Differs between ranks that are not in the same quorum, or heard different metadata."""
    key = attempted.formed.key if attempted.formed is not None else 0
    return zlib.crc32(repr((key, [row.to_ints() for row in attempted.rows])).encode())


class CommittedState:
    """The outer state of one rank with its hashes, and who agreed on it. Hashes are signed 64-bit integers."""

    def __init__(self, fragments: Sequence[FlatFragment], control: ReplicaGroup, *, quorums_before: int = 0) -> None:
        """Every rank of a replica makes its own together.

        Args:
            fragments: of this rank's parameters, in the order in which they sync.
            quorums_before: the highest number of a quorum that people have seen.
        """
        self.fragments = fragments
        self.count = QuorumNumbering(quorums_before)
        self.members: list[tuple[int, int]] = []
        """Slot and incarnation of all who took part in the last commit."""
        self.history: dict[int, int] = {}
        """Hashes of the whole replica's state after the last outer steps."""
        self.retired: tuple[int, ...] = ()
        """Slots given up for good, as far as all who took part in a commit knew of them."""
        self._hashes = [fragment.committed.hash() for fragment in fragments]
        self._staged: list[int] = []
        self.state_hash = combine([row[0] for row in control.gather([self.rank_hash])])
        """Of the whole replica's state now, the same on all replicas."""

    @property
    def rank_hash(self) -> int:
        """Of this rank's part."""
        return combine(self._hashes)

    def rank_hash_with(self, fragment: int, candidate: int) -> int:
        """Of this rank's part, if the candidate of that hash becomes the state of a fragment."""
        return combine([candidate if i == fragment else agreed for i, agreed in enumerate(self._hashes)])

    def is_sound(self) -> bool:
        """Whether the memory still holds what was agreed on."""
        return all(f.committed.hash() == agreed for f, agreed in zip(self.fragments, self._hashes, strict=True))

    def commit(
        self, outer_step: int, fragment: int, *, part: int, state_hash: int, members: Sequence[tuple[int, int]]
    ) -> None:
        """The candidate of a fragment is agreed on.

        Args:
            part: hash of this rank's candidate.
            state_hash: of the whole replica's state with it.
            members: slot and incarnation of all who took part.
        """
        self.fragments[fragment].swap()
        self._hashes[fragment] = part
        self.state_hash = state_hash
        self.members = list(members)
        self.history[outer_step] = state_hash
        self.history = dict(list(self.history.items())[-_HISTORY:])

    def stage(self, snapshot: Snapshot) -> int:
        """Make the outer state of a snapshot the candidates, and return the hash of what they hold then.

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
        """Put what was staged in the place of this rank's state; ``carried`` fragments keep what they have learned."""
        for index, fragment in enumerate(self.fragments):
            fragment.adopt(carry=index in carried)
        self._hashes, self._staged = self._staged, []
        self.state_hash = header["state_hash"]
        self.history = {int(step): state for step, state in header["history"].items()}
        self.members = [(slot, incarnation) for slot, incarnation in header["members"]]
        self.retired = tuple(header["retired"])
        self.count.follow(header["quorum_count"])

    def header(self, outer_step: int) -> Mapping[str, Any]:
        """What a peer needs to know of this state, as JSON has it."""
        return {
            "outer_step": outer_step,
            "rank_hash": self.rank_hash,
            "state_hash": self.state_hash,
            "history": {str(step): state for step, state in self.history.items()},
            "members": self.members,
            "retired": self.retired,
            "quorum_count": self.count.to_list(),
        }
