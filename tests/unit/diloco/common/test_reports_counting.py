import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.reports import MemberStatus, Vote, VoteChoice, VoteResult, count_votes, minority

OK = MemberStatus.OK
NO = Vote(choice=VoteChoice.NO)
ABSTAIN = Vote(choice=VoteChoice.ABSTAIN)

VOTES = st.builds(Vote, choice=st.sampled_from(VoteChoice), candidate=st.integers(0, 2))


def yes(candidate: int = -7) -> Vote:
    return Vote(choice=VoteChoice.YES, candidate=candidate)


@given(st.builds(Vote, choice=st.sampled_from(VoteChoice), candidate=st.integers(-(2**63), 2**63 - 1)))
def test_a_vote_survives_a_round_trip(vote: Vote) -> None:
    ints = vote.to_ints()

    assert len(ints) == 2
    assert all(type(value) is int for value in ints)
    assert Vote.from_ints(ints) == vote


@pytest.mark.parametrize(
    ("values", "message"), [([1], "has 2 integers, not 1"), ([3, 0], "3 is not a valid VoteChoice")]
)
def test_a_malformed_vote_is_refused(values: list[int], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Vote.from_ints(values)


def test_a_vote_passes_if_all_that_count_say_yes_to_one_candidate() -> None:
    assert count_votes([yes(), yes()], [OK, OK]) is VoteResult.PASSED
    assert count_votes([yes()], [OK]) is VoteResult.PASSED


@pytest.mark.parametrize("other", [NO, ABSTAIN])
def test_a_vote_is_refused_if_a_participant_does_not_vote_yes(other: Vote) -> None:
    assert count_votes([yes(1), yes(2), other], [OK, OK, OK]) is VoteResult.REFUSED


def test_other_candidates_are_a_mismatch() -> None:
    assert count_votes([yes(1), yes(1), yes(2)], [OK, OK, OK]) is VoteResult.MISMATCH


@pytest.mark.parametrize("status", [status for status in MemberStatus if status is not OK])
@pytest.mark.parametrize("vote", [NO, ABSTAIN, yes(9)])
def test_the_vote_of_a_member_that_is_not_ok_does_not_count(vote: Vote, status: MemberStatus) -> None:
    assert count_votes([vote, yes(), yes()], [status, OK, OK]) is VoteResult.PASSED


def test_a_vote_in_which_no_member_counts_is_refused() -> None:
    assert count_votes([yes(), yes()], [MemberStatus.NON_FINITE, MemberStatus.BEHIND]) is VoteResult.REFUSED
    assert count_votes([], []) is VoteResult.REFUSED


@given(st.lists(st.tuples(VOTES, st.sampled_from(MemberStatus)), max_size=6), st.randoms())
def test_the_result_does_not_depend_on_the_order_of_the_votes(votes: list[tuple[Vote, MemberStatus]], rng) -> None:
    shuffled = list(votes)
    rng.shuffle(shuffled)

    assert count_votes(*_columns(votes)) is count_votes(*_columns(shuffled))


def _columns(votes: list[tuple[Vote, MemberStatus]]) -> tuple[list[Vote], list[MemberStatus]]:
    return [vote for vote, _ in votes], [status for _, status in votes]


def test_a_minority_is_the_members_with_another_candidate_than_most() -> None:
    assert minority([yes(1), yes(2), yes(2)], [0, 1, 2]) == {0}
    assert minority([yes(1), yes(2), yes(3), yes(2)], [0, 1, 2, 3]) == {0, 2}
    assert minority([yes(), yes()], [0, 1]) == frozenset()
    assert minority([], []) == frozenset()


def test_on_a_tie_the_higher_slots_restart() -> None:
    assert minority([yes(1), yes(2)], [5, 4]) == {5}
    assert minority([yes(1), yes(2), yes(3)], [2, 0, 1]) == {1, 2}


@pytest.mark.parametrize("other", [NO, ABSTAIN])
def test_a_member_that_has_no_candidate_is_in_no_minority(other: Vote) -> None:
    assert minority([other, other, yes(1), yes(2)], [0, 1, 2, 3]) == {3}


@given(st.lists(VOTES, max_size=7))
def test_members_outside_the_minority_share_the_most_frequent_candidate(votes: list[Vote]) -> None:
    slots = list(range(len(votes)))

    restart = minority(votes, slots)

    voted = {slot: vote.candidate for slot, vote in zip(slots, votes, strict=True) if vote.choice is VoteChoice.YES}
    stay = {slot: candidate for slot, candidate in voted.items() if slot not in restart}
    assert restart <= voted.keys()
    assert len(set(stay.values())) == min(len(voted), 1)
    for candidate in set(voted.values()):
        assert sum(c == candidate for c in voted.values()) <= len(stay)
