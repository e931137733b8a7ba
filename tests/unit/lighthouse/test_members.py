import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.lighthouse.members import Member, Membership, PeerEntry, ReplicaIds, RunChange, guest_slot, parse

SLOTS = st.integers(0, 2)
INCARNATIONS = st.integers(0, 3)
NUMBERS = st.lists(st.integers(1, 6), max_size=6, unique=True)
REPORTS = st.lists(st.tuples(st.booleans(), SLOTS, INCARNATIONS), max_size=8)


def entry(incarnation: int) -> PeerEntry:
    return PeerEntry(incarnation=incarnation, addresses=(f"http://a:{incarnation}", f"http://b:{incarnation}"))


def after_one(membership: Membership, is_end: bool, slot: int, incarnation: int) -> Membership:
    return membership.merged(
        Membership(ended={slot: incarnation}) if is_end else Membership(peers={slot: entry(incarnation)})
    )


def after(reports: list[tuple[bool, int, int]], membership: Membership | None = None) -> Membership:
    membership = membership or Membership()
    for is_end, slot, incarnation in reports:
        membership = after_one(membership, is_end, slot, incarnation)
    return membership


def with_changes(numbers: list[int]) -> Membership:
    settings = {"optimizer.lr": 0.5, "diloco.sync_every_from_step": {"20": 5}, "diloco.grace_s": None}
    return Membership(run_changes={n: RunChange(number=n, added=(n,), settings=settings) for n in numbers})


def dead(membership: Membership) -> set[tuple[int, int]]:
    return {
        (slot, incarnation) for slot in range(3) for incarnation in range(5) if membership.is_dead(slot, incarnation)
    }


@given(st.lists(st.tuples(st.booleans(), st.sampled_from([0, 1, guest_slot(0)]), INCARNATIONS), max_size=8))
def test_a_guest_ends_when_its_incarnation_comes_to_its_own_slot_and_never_ends_the_one_there(reports) -> None:
    guest, membership = guest_slot(0), after(reports)
    last_dead = max(
        (number - (slot == guest and not is_end) for is_end, slot, number in reports if slot != 1), default=-1
    )

    assert [membership.is_dead(guest, number) for number in range(5)] == [number <= last_dead for number in range(5)]
    assert not any(membership.is_dead(slot, peer.incarnation) for slot, peer in membership.peers.items())
    assert dead(membership) == dead(after([report for report in reports if report[1] != guest]))


def test_an_incarnation_is_dead_once_it_has_ended_or_a_newer_one_is_there() -> None:
    membership = after([(False, 0, 1)])
    assert dead(membership) == {(0, 0)}
    assert dead(after_one(membership, True, 0, 1)) == {(0, 0), (0, 1)}
    assert dead(after_one(membership, False, 0, 3)) == {(0, 0), (0, 1), (0, 2)}


def test_an_end_removes_only_the_ended_incarnation() -> None:
    membership = after([(False, 0, 1), (False, 1, 0)])
    assert after_one(membership, True, 0, 0).peers == membership.peers
    assert after_one(membership, True, 0, 1).peers == {1: entry(0)}


def test_a_merge_revives_no_dead_incarnation() -> None:
    membership = after([(False, 0, 2), (True, 0, 1)])
    assert after_one(membership, False, 0, 1) == membership
    ended = after_one(membership, True, 0, 2)
    assert after_one(ended, False, 0, 2) == ended
    assert after_one(ended, True, 0, 1) == ended


def test_a_replica_that_registers_again_has_new_addresses() -> None:
    moved = PeerEntry(incarnation=1, addresses=("http://c:1",))
    assert after([(False, 0, 1)]).merged(Membership(peers={0: moved})).peers == {0: moved}


@given(REPORTS, REPORTS)
def test_later_reports_never_revive_a_dead_incarnation(
    before: list[tuple[bool, int, int]], reports: list[tuple[bool, int, int]]
) -> None:
    assert dead(after(before)) <= dead(after(reports, after(before)))


@given(REPORTS, REPORTS)
def test_a_merge_keeps_the_dead_of_both_memberships(
    left: list[tuple[bool, int, int]], right: list[tuple[bool, int, int]]
) -> None:
    both = after(left).merged(after(right))
    assert dead(both) >= dead(after(left)) | dead(after(right))
    assert all(not both.is_dead(slot, known.incarnation) for slot, known in both.peers.items())
    assert both.merged(both) == both
    assert dead(after(right).merged(after(left))) == dead(both)


@given(REPORTS, NUMBERS)
def test_a_membership_survives_json(reports: list[tuple[bool, int, int]], numbers: list[int]) -> None:
    membership = after(reports, with_changes(numbers))
    assert parse(Membership, json.loads(json.dumps(membership.to_json()))) == membership


@given(REPORTS, NUMBERS, NUMBERS)
def test_a_merge_keeps_the_changes_of_both_memberships(
    reports: list[tuple[bool, int, int]], left: list[int], right: list[int]
) -> None:
    one, other = with_changes(left), after(reports, with_changes(right))
    assert one.merged(other).run_changes == other.merged(one).run_changes == with_changes(left + right).run_changes


def test_another_change_of_a_known_number_is_ignored() -> None:
    known = with_changes([1])
    assert known.merged(Membership(run_changes={1: RunChange(number=1, saves=True)})) == known


@pytest.mark.parametrize(("numbers", "known"), [([], 0), ([2, 3], 0), ([1, 3], 1), ([3, 1, 2], 3), ([5, 2, 1, 4], 2)])
def test_only_the_changes_before_the_first_gap_count_as_known(numbers: list[int], known: int) -> None:
    assert with_changes(numbers).known_changes == known


def test_a_slot_is_vacant_until_a_later_change_adds_it() -> None:
    changes = [
        RunChange(number=3, vacated=(2,), removed=(0,)),
        RunChange(number=2, added=(1, 2)),
        RunChange(number=1, vacated=(1, 2, 3)),
    ]
    assert Membership(run_changes={change.number: change for change in changes}).vacant == {2, 3}


EMPTY = {"peers": {}, "ended": {}, "run_changes": {}, "suspects": {}}


@pytest.mark.parametrize(
    "value",
    [
        None,
        [],
        {},
        {"peers": {}},
        {"peers": {}, "ended": {}, "suspects": {}},
        EMPTY | {"peers": []},
        EMPTY | {"peers": {"x": {"incarnation": 0, "addresses": ["http://a:1"]}}},
        EMPTY | {"peers": {"0": {"incarnation": 0}}},
        EMPTY | {"peers": {"0": 3}},
        EMPTY | {"ended": {"0": None}},
        EMPTY | {"run_changes": 3},
        EMPTY | {"run_changes": {"1": None}},
        EMPTY | {"run_changes": {"0": RunChange(number=1).to_json()}},
        EMPTY | {"run_changes": {"1": RunChange(number=1).to_json() | {"vacated": [None]}}},
    ],
)
def test_an_invalid_membership_is_refused(value: Any) -> None:
    with pytest.raises(ValueError, match="invalid Membership"):
        parse(Membership, value)


@given(st.builds(Member, st.integers(0, 9999), st.integers(0, 10**9)))
def test_an_id_at_the_lighthouse_names_one_incarnation_of_one_run_and_hides_its_token(member: Member) -> None:
    ids = ReplicaIds("the-token")
    replica_id = ids.of(member)
    assert ids.member(replica_id) == member
    assert ReplicaIds("another").member(replica_id) is None
    assert ids.member(f"{replica_id}\n") is None
    assert "the-token" not in replica_id
