from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.lighthouse.broken_links import BrokenLinks, largest_group
from elastic_train.lighthouse.members import LinkReport, Member, guest_slot
from tests.support.mutations import fuzz

SLOTS = range(7)
ALL = set(SLOTS)
ANY_LINKS = st.lists(st.tuples(st.sampled_from(SLOTS), st.sampled_from(SLOTS)), max_size=15)
SOME_SLOTS = st.sets(st.sampled_from(SLOTS), min_size=1)


@st.composite
def partitions(draw):
    sides = [draw(st.integers(0, 3)) for _ in SLOTS]
    return [(one, other) for one, other in combinations(SLOTS, 2) if sides[one] != sides[other]]


@st.composite
def forests(draw):
    order = draw(st.permutations(SLOTS))
    parents = {slot: draw(st.sampled_from([*order[:index], None])) for index, slot in enumerate(order)}
    return [(slot, parent) for slot, parent in parents.items() if parent is not None]


def is_linked(group, broken):
    return not any(one != other and one in group and other in group for one, other in broken)


def most_by_search(broken, holders):
    groups = (set(group) for size in range(len(SLOTS), 0, -1) for group in combinations(SLOTS, size))
    return next(len(group) for group in groups if group & holders and is_linked(group, broken))


@pytest.mark.parametrize(
    ("broken", "holders", "group"),
    [
        ([], {0, 1, 2}, {0, 1, 2}),
        ([(1, 0)], {0, 1, 2}, {0, 2}),
        ([(0, 1)], {1, 2}, {1, 2}),
        ([(0, 1), (0, 2)], {0, 1, 2}, {1, 2}),
        ([(0, 1), (0, 2)], {0}, {0}),
        ([(0, 1), (0, 2)], set(), {1, 2}),
        ([(1, 1), (0, 9)], {0}, {0, 1, 2}),
    ],
    ids=["none", "the lower slot", "the holder", "the majority", "the only holder", "no holder", "no such link"],
)
def test_which_of_three_replicas_go_on(broken, holders, group):
    assert largest_group({0, 1, 2}, broken, holders) == group


@fuzz(300)
@given(partitions() | forests())
def test_no_group_is_larger_in_a_partition_or_without_a_ring(broken):
    assert len(largest_group(ALL, broken, ALL)) == most_by_search(broken, ALL)


@fuzz()
@given(partitions(), SOME_SLOTS)
def test_the_largest_side_of_a_partition_that_has_a_holder_goes_on(broken, holders):
    assert len(largest_group(ALL, broken, holders)) == most_by_search(broken, holders)


@fuzz(300)
@given(SOME_SLOTS, ANY_LINKS, SOME_SLOTS)
def test_the_group_has_a_holder_and_no_broken_link_and_no_room_for_another(slots, broken, holders):
    group = largest_group(slots, broken, holders)
    assert group <= slots
    assert group & holders or not slots & holders
    assert is_linked(group, broken)
    assert not any(is_linked(group | {slot}, broken) for slot in slots - group)
    assert largest_group(slots, [link[::-1] for link in reversed(broken)], holders) == group


def test_no_replica_sits_out_for_guests():
    guests = guest_slot(0), guest_slot(1)
    assert largest_group({0, 1, *guests}, [(guest, 0) for guest in guests], {0, 1}) == {0, 1}


def test_of_two_guests_without_a_link_one_sits_out():
    links, first, second = BrokenLinks(), Member(guest_slot(0), 1), Member(guest_slot(1), 1)
    links.record(LinkReport(first, 0, (second.slot,)))
    members = {Member(0, 0), Member(1, 0), first, second}
    assert [links.cut_off_from(guest.slot, members, {0, 1}) for guest in (first, second)] == [set(), {first.slot}]
