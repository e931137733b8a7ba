from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.quorum import Quorum, QuorumNumbering
from elastic_train.lighthouse.members import Member

PAIR = (Member(0, 0), Member(1, 0))
REPLACED = (Member(0, 0), Member(1, 1))
ALONE = (Member(0, 0),)


def quorum_of(number: int, members: tuple[Member, ...] = PAIR) -> Quorum:
    return Quorum(key=1, number=number, members=members, rank=0)


def shown(numbering: QuorumNumbering, quorum: Quorum, *others: int) -> int:
    numbering.record(quorum)
    return numbering.agree([numbering.base, *others])


def test_the_quorum_number_is_the_lighthouses_until_a_restart() -> None:
    numbering = QuorumNumbering()

    assert [shown(numbering, quorum_of(number, ALONE if number > 2 else PAIR)) for number in (1, 2, 2, 3, 7)] == [
        1,
        2,
        2,
        3,
        7,
    ]


def test_the_quorum_number_keeps_rising_after_a_lighthouse_restart() -> None:
    numbering = QuorumNumbering()

    assert [shown(numbering, quorum_of(number)) for number in (1, 5, 1, 2, 1)] == [1, 5, 6, 7, 8]


def test_replicas_that_begin_anew_together_go_on_counting() -> None:
    numbering = QuorumNumbering(42)

    assert [shown(numbering, quorum_of(number)) for number in (3, 4, 1)] == [45, 46, 47]


def test_a_restarted_lighthouse_counts_on_from_quorums_that_only_the_controller_has_heard_of() -> None:
    least_bases = iter((0, 9, 9))
    numbering = QuorumNumbering(least_base=lambda: next(least_bases))

    assert [shown(numbering, quorum_of(number)) for number in (2, 1, 2)] == [2, 10, 11]


def test_the_same_number_with_other_members_indicates_a_restart() -> None:
    numbering = QuorumNumbering()
    shown(numbering, quorum_of(1))

    assert shown(numbering, quorum_of(1, REPLACED)) == 2


def test_a_joiner_notices_a_restart_by_the_members_that_its_donor_has_seen() -> None:
    numbering, joiner = QuorumNumbering(), QuorumNumbering()
    shown(numbering, quorum_of(1))
    joiner.load(numbering.to_list())

    assert shown(numbering, quorum_of(1, REPLACED)) == shown(joiner, quorum_of(1, REPLACED)) == 2


def test_a_joiner_gets_the_same_quorum_number_as_its_peers() -> None:
    old, joiner = QuorumNumbering(), QuorumNumbering()
    for number in (4, 1, 2):
        shown(old, quorum_of(number))
    joiner.load(old.to_list())

    old.record(quorum_of(3, REPLACED))
    joiner.record(quorum_of(3, REPLACED))

    assert old.agree([old.base, joiner.base]) == joiner.agree([old.base, joiner.base]) == 7


def test_a_member_that_missed_a_restart_hears_of_it() -> None:
    knows, missed = QuorumNumbering(), QuorumNumbering()
    for number in (4, 1):
        shown(knows, quorum_of(number))
    shown(missed, quorum_of(1))

    bases = []
    for numbering in (knows, missed):
        numbering.record(quorum_of(5, REPLACED))
        bases.append(numbering.base)

    assert bases == [4, 0]
    assert [numbering.agree(bases) for numbering in (knows, missed)] == [9, 9]


@given(st.lists(st.tuples(st.sets(st.integers(0, 2), min_size=1), st.integers(1, 3), st.booleans()), max_size=15))
def test_all_members_show_the_same_number_and_it_only_grows(history: list[tuple[set[int], int, bool]]) -> None:
    """Over any history of a Lighthouse that skips numbers and is restarted, with replicas that are away for a while."""
    numberings = {slot: QuorumNumbering() for slot in range(3)}
    seen: dict[int, tuple[Quorum, int]] = {}
    number = 0
    for slots, skipped, restarted in history:
        number = (0 if restarted else number) + skipped
        quorum = quorum_of(number, tuple(Member(slot, 0) for slot in sorted(slots)))
        for slot in slots:
            numberings[slot].record(quorum)
        bases = [numberings[slot].base for slot in slots]

        numbers = {numberings[slot].agree(bases) for slot in slots}

        assert len(numbers) == 1
        for slot in slots:
            before = seen.get(slot)
            if before is not None:
                looks_the_same = before[0] == quorum
                assert min(numbers) > before[1] or (looks_the_same and min(numbers) == before[1])
            seen[slot] = quorum, min(numbers)
