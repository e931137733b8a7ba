"""The two-phase commit, with all ranks of all replicas in threads and fake groups between them."""

import itertools
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Literal

import pytest

from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.commit import CommitOutcome, CommitProtocol, CommitResult
from elastic_train.diloco.common.in_doubt import AttemptLog, AttemptReply, AttemptState
from elastic_train.diloco.common.quorum import Quorum
from elastic_train.diloco.common.reports import MemberStatus, Vote, VoteChoice, classify
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.exchange.communicator import ExchangeError
from elastic_train.tensors.hashes import combine
from tests.support.replica_groups import together
from tests.support.reports import NEWEST, REPORT

TIMEOUT_S = 30.0
KEY = 0xAB
ATTEMPT = "ab.7"

SlotAndRank = tuple[int, int]
"""Slot and rank."""
Fault = Literal["deaf", "incomplete", "ignorant", "elsewhere"]
"""What befalls a rank. Deaf: its group breaks in the vote, and only the others have seen it end. Incomplete: not all
data came. Ignorant: not even the metadata came. Elsewhere: it was in another quorum than the other ranks."""


class AllGather:
    """An all-gather between threads."""

    def __init__(self, size: int) -> None:
        self._rows: list[list[int]] = [[] for _ in range(size)]
        self._here = threading.Barrier(size)

    def gather(self, index: int, row: Sequence[int]) -> list[list[int]]:
        self._rows[index] = list(row)
        self._here.wait(TIMEOUT_S)
        rows = list(self._rows)
        self._here.wait(TIMEOUT_S)
        return rows


class FakePeerGroup:
    """A rank's group with its peers."""

    def __init__(self, index: int, all_gather: AllGather, *, broken: bool, deaf: bool) -> None:
        self._index, self._all_gather = index, all_gather
        self._broken, self._deaf = broken, deaf
        self.aborted = False
        self.vote: Vote | None = None

    def gather_ints(self, row: Sequence[int]) -> list[list[int]]:
        self.vote = Vote.from_ints(row)
        if self._broken:
            raise ExchangeError("a peer is gone")
        rows = self._all_gather.gather(self._index, row)
        if self._deaf:
            raise ExchangeError("a peer went too early")
        return rows

    def abort(self) -> None:
        self.aborted = True


class World:
    """Replicas of equally many ranks, which hold what they need for a candidate unless a fault says otherwise."""

    def __init__(
        self,
        *,
        replicas: int = 2,
        ranks: int = 2,
        faults: dict[SlotAndRank, Fault] | None = None,
        reports: dict[int, dict[str, Any]] | None = None,
        parts: dict[SlotAndRank, int] | None = None,
        dead: frozenset[int] = frozenset(),
        silent: frozenset[int] = frozenset(),
        doubt_timeout_s: float = TIMEOUT_S,
    ) -> None:
        """
        Args:
            reports: by slot, what is not as usual in its metadata.
            parts: hashes of candidates that are not as usual.
            dead: in doubts, slots that no process is left of.
            silent: in doubts, slots that do not answer.
        """
        self.faults = faults or {}
        self.replicas, self.ranks = replicas, ranks
        self.parts = parts or {}
        self.dead, self.silent = dead, silent
        self.doubt_timeout_s = doubt_timeout_s
        self.reports = [
            replace(REPORT, slot=slot, incarnation=10 + slot, **(reports or {}).get(slot, {}))
            for slot in range(replicas)
        ]
        self.statuses = classify(self.reports)
        self.attempt_logs = [AttemptLog() for _ in range(replicas)]
        self.points: dict[SlotAndRank, list[str]] = {rank_id: [] for rank_id in self.rank_ids}
        self.questions: list[tuple[int, int]] = []
        self.alive = 0
        broken = {rank for (_, rank), fault in self.faults.items() if fault in ("incomplete", "ignorant")}
        groups = [AllGather(replicas) for _ in range(ranks)]
        self.peer_groups = {
            (slot, rank): FakePeerGroup(
                slot, groups[rank], broken=rank in broken, deaf=self.faults.get((slot, rank)) == "deaf"
            )
            for slot, rank in self.rank_ids
        }

    @property
    def rank_ids(self) -> list[SlotAndRank]:
        return list(itertools.product(range(self.replicas), range(self.ranks)))

    def run(self) -> dict[SlotAndRank, CommitResult]:
        """Let all vote at the same time. Raises what the first of them raises."""
        replica_groups = [together(self.ranks) for _ in range(self.replicas)]
        with ThreadPoolExecutor(len(self.rank_ids)) as pool:
            outcome = {
                (slot, rank): pool.submit(self._run_rank, slot, rank, replica_groups[slot][rank])
                for slot, rank in self.rank_ids
            }
        return {rank_id: decision.result() for rank_id, decision in outcome.items()}

    def of_replicas(self) -> list[CommitResult]:
        """Let all vote; the end of each replica's attempt, which is the same on all its ranks but for the time."""
        ends = {rank_id: replace(decision, doubt_s=0.0) for rank_id, decision in self.run().items()}
        assert all(ends[slot, rank] == ends[slot, 0] for slot, rank in self.rank_ids)
        return [ends[slot, 0] for slot in range(self.replicas)]

    def replies(self) -> list[AttemptReply]:
        """What the attempt log of each replica says of the attempt."""
        return [attempt_log.answer(ATTEMPT, ()) for attempt_log in self.attempt_logs]

    def candidate(self, slot: int) -> int:
        return combine([self.parts.get((slot, rank), rank) for rank in range(self.ranks)])

    def attempt(self, slot: int, rank: int) -> AttemptResult:
        fault = self.faults.get((slot, rank))
        if fault == "ignorant":
            return AttemptResult()
        return AttemptResult(
            quorum=Quorum(
                key=KEY + (fault == "elsewhere"),
                number=1,
                replica_ids=tuple(f"replica_{i}:x" for i in range(self.replicas)),
                rank=slot,
            ),
            reports=self.reports,
            statuses=self.statuses,
            complete=fault != "incomplete",
        )

    def _run_rank(self, slot: int, rank: int, replica_group: ReplicaGroup) -> CommitResult:
        protocol = CommitProtocol(
            slot=slot,
            replica_group=replica_group,
            peer_group=self.peer_groups[slot, rank],  # type: ignore[arg-type]
            attempt_log=self.attempt_logs[slot],
            peers=self,  # type: ignore[arg-type]
            on_fault_point=self.points[slot, rank].append,
            on_wait=self._is_alive,
            doubt_timeout_s=self.doubt_timeout_s,
        )
        return protocol.run(self.attempt(slot, rank), self.parts.get((slot, rank), rank))

    def _is_alive(self) -> None:
        self.alive += 1

    # What the protocol asks of ``Peers``.

    def ask(self, slot: int, incarnation: int, attempt: str, dead: frozenset[int]) -> AttemptReply | None:
        self.questions.append((slot, incarnation))
        return None if slot in self.silent else self.attempt_logs[slot].answer(attempt, dead)

    def is_dead(self, slot: int, incarnation: int) -> bool:
        assert incarnation == 10 + slot
        return slot in self.dead


NOVOTE, ABORTED, UNKNOWN = (
    AttemptReply(state=AttemptState.NOVOTE),
    AttemptReply(state=AttemptState.ABORTED),
    AttemptReply(state=AttemptState.UNKNOWN),
)


def committed(candidate: int) -> AttemptReply:
    return AttemptReply(state=AttemptState.COMMITTED, candidate=candidate)


@pytest.mark.parametrize("ranks", [1, 2])
def test_replicas_with_equal_candidates_commit(ranks: int) -> None:
    world = World(ranks=ranks)
    candidate = combine(range(ranks))

    ends = world.of_replicas()

    assert (
        ends
        == [CommitResult(outcome=CommitOutcome.COMMITTED, candidate_hash=candidate, voted=True, group_is_intact=True)]
        * 2
    )
    assert world.replies() == [committed(candidate)] * 2
    assert set(map(tuple, world.points.values())) == {("vote", "commit")}
    assert world.questions == []
    assert not any(peer_group.aborted for peer_group in world.peer_groups.values())


@pytest.mark.parametrize("fault", ["incomplete", "ignorant", "elsewhere"])
@pytest.mark.parametrize("rank", [0, 1])
def test_a_replica_with_a_rank_that_lacks_data_lets_no_member_commit(fault: Fault, rank: int) -> None:
    world = World(faults={(1, rank): fault})

    sound, lacking = world.of_replicas()

    assert (lacking.outcome, lacking.voted, lacking.group_is_intact) == (CommitOutcome.ABORTED, False, False)
    assert lacking.reason == "another rank of this replica lacks data"
    assert (sound.outcome, sound.voted, sound.doubt) == (CommitOutcome.ABORTED, True, None)
    assert sound.reason == "a replica voted no"
    # With another name for the attempt, or none, no peer will ever ask for it under this one.
    unnamed = rank == 0 and fault in ("ignorant", "elsewhere")
    assert world.replies() == [ABORTED, UNKNOWN if unnamed else NOVOTE]
    assert not any("commit" in passed for passed in world.points.values())


def test_a_replica_that_lacks_data_leaves_its_attempt_closed_under_its_own_name() -> None:
    world = World(faults={(1, 0): "elsewhere"})

    world.run()

    assert world.attempt_logs[1].answer("ac.7", ()) == NOVOTE


@pytest.mark.parametrize(
    "row", [{"outer_step": NEWEST - 1}, {"finite": False}, {"state_hash": 2}], ids=["behind", "non-finite", "diverged"]
)
def test_a_member_outside_the_average_abstains_and_the_others_commit(row: dict[str, Any]) -> None:
    world = World(replicas=3, reports={2: row})
    assert world.statuses[:2] == [MemberStatus.OK] * 2

    *ends, left_out = world.of_replicas()

    assert [end.outcome for end in ends] == [CommitOutcome.COMMITTED] * 2
    assert (left_out.outcome, left_out.voted, left_out.group_is_intact) == (CommitOutcome.LEFT_OUT, False, True)
    # A member that abstains has no say in whether the others committed.
    assert world.replies() == [committed(world.candidate(0))] * 2 + [UNKNOWN]
    assert world.points[2, 0] == ["vote"]
    assert [world.peer_groups[2, rank].vote for rank in range(2)] == [Vote(choice=VoteChoice.ABSTAIN)] * 2
    assert world.peer_groups[0, 1].vote == Vote(choice=VoteChoice.YES, candidate=world.candidate(0))


def test_a_member_outside_the_average_that_lacks_data_aborts() -> None:
    world = World(replicas=3, reports={2: {"finite": False}}, faults={(2, 1): "incomplete"})

    *ends, lacking = world.of_replicas()

    # The others heard the vote of rank 0.
    assert world.peer_groups[2, 0].vote == Vote(choice=VoteChoice.NO)
    assert [end.outcome for end in ends] == [CommitOutcome.COMMITTED] * 2
    assert (lacking.outcome, lacking.voted) == (CommitOutcome.ABORTED, False)
    assert world.replies()[2] == UNKNOWN


@pytest.mark.parametrize(("replicas", "other", "minority"), [(3, 0, [0]), (3, 1, [1]), (2, 1, [1]), (2, 0, [1])])
def test_differing_candidates_are_committed_by_no_member(replicas: int, other: int, minority: list[int]) -> None:
    world = World(replicas=replicas, parts={(other, 1): 99})

    ends = world.of_replicas()

    assert {end.outcome for end in ends} == {CommitOutcome.MISMATCH}
    assert [slot for slot, end in enumerate(ends) if end.is_in_minority] == minority
    assert {end.reason for end in ends} == {"replicas computed different candidates from the same data"}
    assert not any(end.group_is_intact or end.voted for end in ends)
    assert world.replies() == [ABORTED] * replicas


def test_a_mismatch_that_one_rank_saw_is_known_to_the_other() -> None:
    world = World(replicas=3, parts={(2, 0): 99}, faults={(2, 0): "deaf", (0, 1): "deaf"})

    ends = world.of_replicas()

    assert {(end.outcome, end.doubt) for end in ends} == {(CommitOutcome.MISMATCH, None)}
    assert [end.is_in_minority for end in ends] == [False, False, True]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_replica_commits_if_any_rank_saw_the_vote_pass(rank: int) -> None:
    world = World(faults={(1, rank): "deaf"})

    sound, torn = world.of_replicas()

    assert (sound.outcome, sound.group_is_intact) == (CommitOutcome.COMMITTED, True)
    # Its group must be set up anew all the same.
    assert (torn.outcome, torn.group_is_intact, torn.doubt) == (CommitOutcome.COMMITTED, False, None)
    assert world.replies() == [committed(world.candidate(0))] * 2
    assert world.points[1, rank] == ["vote", "commit"]
    assert [rank_id for rank_id, peer_group in world.peer_groups.items() if peer_group.aborted] == [(1, rank)]


def test_a_replica_aborts_without_queries_if_one_rank_saw_the_vote_refused() -> None:
    world = World(faults={(0, 0): "deaf", (1, 1): "elsewhere"})

    sound, _ = world.of_replicas()

    assert (sound.outcome, sound.doubt) == (CommitOutcome.ABORTED, None)
    assert world.questions == []
    assert world.replies() == [ABORTED, NOVOTE]


def test_a_member_that_saw_nothing_learns_that_a_peer_committed() -> None:
    world = World(faults={(1, 0): "deaf", (1, 1): "deaf"})
    candidate = world.candidate(0)

    sound, doubted = world.of_replicas()

    assert (sound.outcome, sound.doubt) == (CommitOutcome.COMMITTED, None)
    assert doubted == CommitResult(
        outcome=CommitOutcome.COMMITTED,
        candidate_hash=candidate,
        voted=True,
        reason="the vote broke off, and no replica had seen it pass",
        doubt="commit",
    )
    assert world.replies() == [committed(candidate)] * 2
    assert [world.points[1, rank] for rank in (0, 1)] == [["vote", "commit"]] * 2
    assert set(world.questions) == {(0, 10)}


def test_a_member_that_saw_nothing_learns_that_a_peer_never_voted_yes() -> None:
    world = World(faults={(0, 0): "incomplete", (0, 1): "ignorant"})

    lacking, doubted = world.of_replicas()

    assert lacking.outcome is CommitOutcome.ABORTED
    assert (doubted.outcome, doubted.doubt, doubted.voted) == (CommitOutcome.ABORTED, "abort", True)
    assert world.replies() == [NOVOTE, ABORTED]
    assert world.points[1, 0] == ["vote"]


def test_no_member_commits_if_none_saw_the_vote_pass() -> None:
    world = World(replicas=3, faults={(slot, rank): "deaf" for slot in range(3) for rank in range(2)})

    ends = world.of_replicas()

    assert {(end.outcome, end.doubt) for end in ends} == {(CommitOutcome.ABORTED, "abort")}
    assert world.replies() == [ABORTED] * 3


@pytest.mark.parametrize("ranks", [1, 2])
def test_an_attempt_in_doubt_does_not_wait_for_dead_members(ranks: int) -> None:
    world = World(
        ranks=ranks, faults={(slot, rank): "deaf" for slot in range(2) for rank in range(ranks)}, dead=frozenset({0, 1})
    )

    ends = world.of_replicas()

    assert [end.doubt for end in ends] == ["abort"] * 2
    assert world.questions == []


def test_an_unresolved_doubt_raises_replica_broken() -> None:
    world = World(
        faults={(slot, rank): "deaf" for slot in range(2) for rank in range(2)},
        silent=frozenset({0, 1}),
        doubt_timeout_s=0.0,
    )

    with pytest.raises(ReplicaBroken, match="whether sync 7 succeeded could not be resolved"):
        world.run()

    assert world.replies() == [AttemptReply(state=AttemptState.DOUBT)] * 2
    assert not any("commit" in passed for passed in world.points.values())


def test_a_member_that_abstained_is_not_asked() -> None:
    faults: dict[SlotAndRank, Fault] = {(slot, rank): "deaf" for slot in range(2) for rank in range(2)}
    world = World(replicas=3, reports={2: {"outer_step": NEWEST - 1}}, faults=faults)

    *ends, left_out = world.of_replicas()

    assert {end.doubt for end in ends} == {"abort"}
    assert left_out.outcome is CommitOutcome.LEFT_OUT
    assert {slot for slot, _ in world.questions} == {0, 1}


def test_ranks_show_signs_of_life_while_an_attempt_is_in_doubt() -> None:
    """Rank 0 asks for a while, and all ranks say that they live."""
    world = World(faults={(1, 0): "deaf", (1, 1): "deaf"})
    answer, asked = world.ask, threading.Event()

    def answers_late(slot: int, incarnation: int, attempt: str, dead: frozenset[int]) -> AttemptReply | None:
        if not asked.is_set():
            asked.set()
            return None
        return answer(slot, incarnation, attempt, dead)

    world.ask = answers_late  # type: ignore[method-assign]

    assert world.of_replicas()[1].outcome is CommitOutcome.COMMITTED
    assert world.alive >= 2


FATES: list[Fault | None] = [None, "deaf", "incomplete"]


@pytest.mark.parametrize("first", FATES, ids=str)
def test_replicas_reach_the_same_outcome_under_any_faults_of_their_ranks(first: Fault | None) -> None:
    rank_ids = list(itertools.product(range(2), range(2)))
    for rest in itertools.product(FATES, repeat=3):
        faults = {rank_id: fate for rank_id, fate in zip(rank_ids, (first, *rest), strict=True) if fate is not None}
        world = World(faults=faults)

        ends = world.of_replicas()

        lacking = "incomplete" in faults.values()
        seen = list(faults.values()).count("deaf") < 4
        expected = CommitOutcome.COMMITTED if seen and not lacking else CommitOutcome.ABORTED
        assert [end.outcome for end in ends] == [expected] * 2, faults
        assert {answer.state for answer in world.replies()} <= (
            {AttemptState.COMMITTED}
            if expected is CommitOutcome.COMMITTED
            else {AttemptState.ABORTED, AttemptState.NOVOTE}
        ), faults
