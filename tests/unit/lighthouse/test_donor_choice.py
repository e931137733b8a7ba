from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.lighthouse.donor_choice import LEASE_S, choose_donors
from elastic_train.lighthouse.members import CommitId, DonorOffer, DonorRequest, Holding, Member, PeerEntry, ServedState
from elastic_train.lighthouse.registry import IncarnationEnded, Registry
from tests.support.clocks import ManualClock

HOSTS = st.sampled_from(["a", "b"])
MEMBERS = st.builds(Member, st.integers(0, 5), st.integers(0, 1))
REQUESTS = st.builds(
    DonorRequest,
    member=MEMBERS,
    host=HOSTS,
    at_least=st.integers(0, 4),
    at_most=st.none() | st.integers(0, 4),
    most_donors=st.integers(1, 3),
    among=st.none() | st.lists(st.integers(0, 5)).map(tuple),
    avoid=st.lists(MEMBERS, max_size=3).map(tuple),
)
STATES = st.lists(
    st.builds(
        ServedState,
        member=MEMBERS,
        commit=st.builds(CommitId, st.integers(0, 3), st.just(0)),
        state_hash=st.integers(-1, 1),
        host=HOSTS,
        load=st.integers(0, 2),
    ),
    unique_by=lambda served: (served.member.slot, served.commit),
)


def state(slot: int, outer_step: int = 1, state_hash: int = 7, *, incarnation=0, host="a", load=0) -> ServedState:
    return ServedState(Member(slot, incarnation), CommitId(outer_step), state_hash, host, load)


def donor_request(slot: int = 9, *, incarnation: int = 0, **fields) -> DonorRequest:
    return DonorRequest(Member(slot, incarnation), "z", 0, None, 8, None, ())._replace(**fields)


def chosen(request: DonorRequest, *states: ServedState) -> list[int]:
    offer = choose_donors(request, states)
    return [] if offer is None else offer.slots


SPREAD_OUT = state(0, 3), state(0, 4), state(1, 4), state(1, 5), state(2, 5)


def test_donors_of_the_newest_outer_step_are_chosen() -> None:
    assert chosen(donor_request(), *SPREAD_OUT) == [1, 2]
    assert chosen(donor_request(at_least=6), *SPREAD_OUT) == []


def test_a_joiner_that_lost_a_donor_gets_another_with_the_same_outer_step() -> None:
    assert chosen(donor_request(at_least=4, at_most=4), *SPREAD_OUT) == [0, 1]
    assert chosen(donor_request(at_least=4, at_most=4, avoid=[(0, 0)]), *SPREAD_OUT) == [1]


def test_the_most_common_state_is_chosen() -> None:
    assert chosen(donor_request(), state(0, 3, 1), state(1, 3, 2), state(2, 3, 2)) == [1, 2]
    assert chosen(donor_request(), state(0, 3, 1), state(1, 3, -2)) == [1]


def test_neither_the_joiner_nor_a_failed_donor_nor_another_slot_is_chosen() -> None:
    states = [state(slot) for slot in range(4)]
    assert chosen(donor_request(2), *states) == [3, 0, 1]
    assert chosen(donor_request(2, avoid=[(3, 0), (0, 1)]), *states) == [0, 1]
    assert chosen(donor_request(2, among=[1, 2]), *states) == [1]


def test_load_comes_before_the_host_and_the_host_before_the_slot() -> None:
    states = state(0, host="b", load=1), state(1, host="b"), state(3), state(4, host="b")
    assert chosen(donor_request(2, host="b"), *states) == [4, 1, 3, 0]


def test_a_joiner_gets_no_more_donors_than_it_can_use() -> None:
    assert chosen(donor_request(most_donors=2), *(state(slot) for slot in range(4))) == [0, 1]


@given(REQUESTS, STATES, st.randoms(use_true_random=False))
def test_a_choice_meets_the_request_in_any_order_of_states(
    request: DonorRequest, states: list[ServedState], random: Random
) -> None:
    offer = choose_donors(request, states)
    random.shuffle(states)
    assert choose_donors(request, states) == offer
    slots = set(range(6) if request.among is None else request.among) - {request.member.slot}
    steps = range(request.at_least, 9 if request.at_most is None else request.at_most + 1)
    eligible = [
        served
        for served in states
        if served.member.slot in slots and served.member not in request.avoid and served.commit.outer_step in steps
    ]
    if offer is None:
        assert eligible == []
        return
    assert offer.outer_step == max(served.commit.outer_step for served in eligible)
    loads = {s.member: s.load for s in eligible if (s.commit.outer_step, s.state_hash) == offer[:2]}
    assert [loads[donor] for donor in offer.donors] == sorted(loads.values())[: request.most_donors]


def entry(incarnation: int = 0) -> PeerEntry:
    return PeerEntry(incarnation=incarnation, addresses=(f"http://a:{incarnation}",))


def registry_of(slots: int, clock: ManualClock | None = None) -> Registry:
    registry = Registry(clock)
    for slot in range(slots):
        registry.register(slot, entry())
        registry.record_served(state(slot))
    return registry


def members(registry: Registry, request: DonorRequest) -> list[Member]:
    offer = registry.assign_donors(request)
    return [] if offer is None else list(offer.donors)


def donor_of(registry: Registry, joiner: int, **fields) -> int:
    return members(registry, donor_request(joiner, most_donors=1, **fields))[0].slot


@given(donors=st.integers(1, 6), joiners=st.integers(1, 12), count=st.integers(1, 3))
def test_several_joiners_are_spread(donors: int, joiners: int, count: int) -> None:
    registry, load = registry_of(donors), Counter[int]()
    for joiner in range(donors, donors + joiners):
        load.update(slot for slot, _ in members(registry, donor_request(joiner, most_donors=count)))
        loads = [load[slot] for slot in range(donors)]
        assert max(loads) - min(loads) <= 1


def test_a_donors_last_reported_load_counts_for_both_its_states() -> None:
    registry = registry_of(2)
    registry.record_served(state(0, 2, load=2))
    assert [donor_of(registry, joiner, at_most=1) for joiner in range(5, 8)] == [1, 1, 0]


def test_a_joiner_that_replaces_a_donor_keeps_the_lease_of_its_others() -> None:
    registry = registry_of(3)
    assert [donor_of(registry, 5), donor_of(registry, 5, at_most=1), donor_of(registry, 6)] == [0, 1, 2]


def test_a_joiners_own_lease_does_not_drive_it_elsewhere() -> None:
    registry = registry_of(2)
    assert [donor_of(registry, 5), donor_of(registry, 5)] == [0, 0]


@pytest.mark.parametrize(
    ("event", "next_donor"),
    [
        (lambda registry, clock: clock.advance(LEASE_S / 2), 1),
        (lambda registry, clock: clock.advance(LEASE_S), 0),
        (lambda registry, clock: registry.release_donors(Member(5, 0)), 0),
        (lambda registry, clock: registry.record_served(state(5)), 0),
        (lambda registry, clock: registry.record_ended(5, 0), 0),
    ],
    ids=["fetching", "expired", "released", "serving", "dead"],
)
def test_a_joiner_counts_as_load_until_it_is_done(event, next_donor: int) -> None:
    clock = ManualClock()
    registry = registry_of(2, clock)
    assert donor_of(registry, 5) == 0
    event(registry, clock)
    assert donor_of(registry, 6) == next_donor


def test_a_replica_gives_its_last_two_outer_steps() -> None:
    registry, donors = registry_of(1), (Member(0, 0),)
    for outer_step in (2, 3):
        registry.record_served(state(0, outer_step))
    offers = [registry.assign_donors(donor_request(at_least=step, at_most=step)) for step in (1, 2, 3)]
    assert offers == [None, DonorOffer(2, 7, donors), DonorOffer(3, 7, donors)]
    registry.record_served(state(0, 3, 8))
    assert registry.assign_donors(donor_request()) == DonorOffer(3, 8, donors)
    assert registry.assign_donors(donor_request(at_most=2)) == DonorOffer(2, 7, donors)


def test_a_new_incarnation_is_no_donor_until_it_reports_its_own_state() -> None:
    registry = registry_of(2)
    registry.register(0, entry(1))
    assert members(registry, donor_request()) == [(1, 0)]
    registry.record_served(state(0, incarnation=1))
    assert members(registry, donor_request()) == [(0, 1), (1, 0)]
    with pytest.raises(IncarnationEnded, match="incarnation 0 of replica 0 has ended"):
        registry.record_served(state(0, 9))
    with pytest.raises(IncarnationEnded):
        registry.assign_donors(donor_request(0, incarnation=0))


def test_an_unreachable_replica_is_no_donor() -> None:
    registry = Registry()
    registry.record_served(state(0, incarnation=3))
    assert members(registry, donor_request()) == []
    registry.register(0, entry(3))
    assert members(registry, donor_request()) == [(0, 3)]


def test_a_state_that_the_commit_log_does_not_have_is_not_offered() -> None:
    registry = registry_of(3)
    registry.record_holding(Holding(Member(0, 0), registry.state.epoch, CommitId(1)))
    registry.record_served(state(1, 2))
    registry.record_served(state(2)._replace(commit=CommitId(1, 99)))
    assert registry.assign_donors(donor_request()) == DonorOffer(1, 7, ((0, 0), (1, 0)))


ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(["register", "served", "ended", "donors", "taken"]), st.integers(0, 3), st.integers(0, 2)
    ),
    max_size=30,
)


@given(ACTIONS)
def test_a_donor_is_never_dead_nor_the_joiner(actions: list[tuple[str, int, int]]) -> None:
    registry, twin = Registry(ManualClock()), Registry(ManualClock())
    for number, (action, slot, incarnation) in enumerate(actions):
        answers = [act(instance, action, slot, incarnation, outer_step=number // 4) for instance in (registry, twin)]
        assert answers[0] == answers[1]
        for donor_slot, donor_incarnation in answers[0]:
            assert donor_slot != slot
            assert not registry.membership.is_dead(donor_slot, donor_incarnation)
            assert registry.membership.peers[donor_slot].incarnation == donor_incarnation


def act(registry: Registry, action: str, slot: int, incarnation: int, outer_step: int) -> list[Member]:
    try:
        match action:
            case "register":
                registry.register(slot, entry(incarnation))
            case "served":
                registry.record_served(state(slot, outer_step, incarnation=incarnation))
            case "ended":
                registry.record_ended(slot, incarnation)
            case "donors":
                return members(registry, donor_request(slot, incarnation=incarnation, most_donors=2))
            case _:
                registry.release_donors(Member(slot, incarnation))
    except IncarnationEnded:
        assert registry.membership.is_dead(slot, incarnation)
    return []
