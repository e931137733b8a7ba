import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.lighthouse.members import Member, Membership, PeerEntry, ReplicaIds, parse

SLOTS = st.integers(0, 2)
INCARNATIONS = st.integers(0, 3)
RETIRED = st.lists(st.integers(0, 9), max_size=6, unique=True)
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


def with_retired(slots: list[int]) -> Membership:
    return Membership(retired=tuple(slots))


def dead(membership: Membership) -> set[tuple[int, int]]:
    return {
        (slot, incarnation) for slot in range(3) for incarnation in range(5) if membership.is_dead(slot, incarnation)
    }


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


@given(REPORTS, RETIRED)
def test_a_membership_survives_json(reports: list[tuple[bool, int, int]], retired: list[int]) -> None:
    membership = after(reports, with_retired(retired))
    assert parse(Membership, json.loads(json.dumps(membership.to_json()))) == membership


@given(REPORTS, RETIRED, st.integers(0, 6))
def test_the_longer_list_of_the_retired_counts(
    reports: list[tuple[bool, int, int]], retired: list[int], cut: int
) -> None:
    longer, shorter = with_retired(retired), after(reports, with_retired(retired[:cut]))
    assert longer.merged(shorter).retired == shorter.merged(longer).retired == tuple(retired)


def test_a_conflicting_order_of_retired_slots_is_ignored(caplog: pytest.LogCaptureFixture) -> None:
    assert with_retired([3]).merged(with_retired([1, 3])).retired == (3,)
    assert "(1, 3) conflict with the known order (3,)" in caplog.text


EMPTY = {"peers": {}, "ended": {}, "retired": [], "suspects": {}}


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
        EMPTY | {"retired": 3},
        EMPTY | {"retired": [None]},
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
