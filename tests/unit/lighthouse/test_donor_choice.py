from collections import Counter
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.lighthouse.donor_choice import LEASE_S, DonorRequest, HeldState, Holder, Leases, choose_donors
from elastic_train.lighthouse.members import CommitId, Holding, Member, PeerEntry
from elastic_train.lighthouse.registry import IncarnationEnded, Registry
from tests.support.clocks import ManualClock

HOSTS = st.sampled_from(["a", "b"])
STATES = st.builds(HeldState, commit=st.builds(CommitId, st.integers(0, 3), st.just(0)), state_hash=st.integers(-1, 1))
REQUESTS = st.builds(
    DonorRequest,
    slot=st.integers(0, 5),
    incarnation=st.just(0),
    host=HOSTS,
    at_least=st.integers(0, 4),
    at_most=st.none() | st.integers(0, 4),
    count=st.integers(1, 3),
    among=st.none() | st.frozensets(st.integers(0, 5)),
    avoid=st.frozensets(st.tuples(st.integers(0, 5), st.integers(0, 1)), max_size=3),
)


def holder(slot: int, *held: HeldState, incarnation: int = 0, host: str = "a", load: int = 0) -> Holder:
    return Holder(slot=slot, incarnation=incarnation, host=host, held=held, load=load)


def state(outer_step: int, state_hash: int = 7) -> HeldState:
    return HeldState(commit=CommitId(outer_step), state_hash=state_hash)


def donor_request(
    slot: int = 9, *, host: str = "z", at_least: int = 0, count: int = 8, incarnation: int = 0
) -> DonorRequest:
    return DonorRequest(slot=slot, incarnation=incarnation, host=host, at_least=at_least, count=count)


HOLDERS = st.lists(
    st.builds(
        Holder,
        slot=st.integers(0, 5),
        incarnation=st.integers(0, 1),
        host=HOSTS,
        held=st.lists(STATES, max_size=2, unique_by=lambda held: held.outer_step).map(tuple),
        load=st.integers(0, 2),
    ),
    unique_by=lambda held: held.slot,
)


def chosen(request: DonorRequest, *holders: Holder) -> list[int]:
    choice = choose_donors(request, holders)
    return [] if choice is None else [donor.slot for donor in choice.donors]


def test_donors_of_the_newest_outer_step_are_chosen() -> None:
    holders = holder(0, state(3), state(4)), holder(1, state(4), state(5)), holder(2, state(5))
    assert chosen(donor_request(), *holders) == [1, 2]
    assert chosen(donor_request(at_least=6), *holders) == []


def test_a_joiner_that_lost_a_donor_gets_another_with_the_same_outer_step() -> None:
    holders = holder(0, state(3), state(4)), holder(1, state(4), state(5)), holder(2, state(5))
    assert chosen(replace(donor_request(at_least=4), at_most=4), *holders) == [0, 1]
    assert chosen(replace(donor_request(at_least=4), at_most=4, avoid=frozenset({(0, 0)})), *holders) == [1]


def test_the_most_common_state_is_chosen() -> None:
    assert chosen(donor_request(), holder(0, state(3, 1)), holder(1, state(3, 2)), holder(2, state(3, 2))) == [1, 2]
    assert chosen(donor_request(), holder(0, state(3, 1)), holder(1, state(3, -2))) == [1]


def test_neither_the_joiner_nor_a_failed_donor_nor_another_slot_is_chosen() -> None:
    holders = [holder(slot, state(1)) for slot in range(4)]
    assert chosen(donor_request(2), *holders) == [3, 0, 1]
    assert chosen(replace(donor_request(2), avoid=frozenset({(3, 0), (0, 1)})), *holders) == [0, 1]
    assert chosen(replace(donor_request(2), among=frozenset({1, 2})), *holders) == [1]


def test_load_comes_before_the_host_and_the_host_before_the_slot() -> None:
    assert chosen(
        donor_request(2, host="b"),
        holder(0, state(1), host="b", load=1),
        holder(1, state(1), host="b"),
        holder(3, state(1)),
        holder(4, state(1), host="b"),
    ) == [4, 1, 3, 0]


def test_count_limits_the_chosen_donors() -> None:
    assert chosen(donor_request(count=2), *(holder(slot, state(1)) for slot in range(4))) == [0, 1]


@given(REQUESTS, HOLDERS, st.randoms(use_true_random=False))
def test_a_choice_meets_the_request_in_any_order_of_holders(
    request: DonorRequest, holders: list[Holder], random: Random
) -> None:
    choice = choose_donors(request, holders)
    random.shuffle(holders)
    assert choose_donors(request, holders) == choice
    eligible = [held for held in holders if request.may_take_from(held)]
    steps = [held.outer_step for candidate in eligible for held in candidate.held if request.accepts(held)]
    if choice is None:
        assert steps == []
        return
    assert choice.state.outer_step == max(steps)
    assert 1 <= len(choice.donors) <= request.count
    assert all(donor in eligible and choice.state in donor.held for donor in choice.donors)
    left_out = [held for held in eligible if choice.state in held.held and held not in choice.donors]
    assert max(donor.load for donor in choice.donors) <= min((held.load for held in left_out), default=99)
    assert left_out == [] or len(choice.donors) == request.count


def test_a_lease_lasts_until_its_joiner_is_done_or_asks_again() -> None:
    leases = Leases()
    leases.grant((5, 0), [(0, 0), (1, 0)], now=0.0)
    leases.grant((6, 0), [(1, 0)], now=0.0)
    assert leases.load(none_is_dead, now=1.0) == {(0, 0): 1, (1, 0): 2}
    # One that helps those that it has already.
    leases.grant((5, 0), [(2, 0)], now=1.0)
    assert leases.load(none_is_dead, now=1.0) == {(0, 0): 1, (1, 0): 2, (2, 0): 1}
    leases.end((5, 0))
    assert leases.load(none_is_dead, now=1.0) == {(1, 0): 1}
    leases.end((6, 0))
    leases.end((6, 0))
    assert leases.load(none_is_dead, now=1.0) == {}


def test_a_lease_ends_with_either_side() -> None:
    leases = Leases()
    leases.grant((5, 0), [(0, 0), (1, 0)], now=0.0)
    leases.grant((6, 0), [(1, 0)], now=0.0)
    assert leases.load(lambda slot, incarnation: slot == 0, now=0.0) == {(1, 0): 2}
    assert leases.load(lambda slot, incarnation: slot == 5, now=0.0) == {(1, 0): 1}


def test_an_unreleased_lease_expires() -> None:
    leases = Leases()
    leases.grant((5, 0), [(0, 0)], now=0.0)
    leases.grant((6, 0), [(0, 0)], now=1.0)
    assert leases.load(none_is_dead, now=LEASE_S) == {(0, 0): 1}
    assert leases.load(none_is_dead, now=2 * LEASE_S) == {}


def none_is_dead(slot: int, incarnation: int) -> bool:
    return False


def entry(incarnation: int = 0) -> PeerEntry:
    return PeerEntry(incarnation=incarnation, addresses=(f"http://a:{incarnation}",))


def registry_of(slots: int, clock: ManualClock | None = None) -> Registry:
    registry = Registry(clock)
    for slot in range(slots):
        registry.register(slot, entry())
        registry.record_state(slot, 0, state(1), host="a", load=0)
    return registry


def members(registry: Registry, request: DonorRequest) -> list[Member]:
    return [(donor.slot, donor.incarnation) for donor in registry.assign_donors(request).donors]


@given(donors=st.integers(1, 6), joiners=st.integers(1, 12), count=st.integers(1, 3))
def test_several_joiners_are_spread(donors: int, joiners: int, count: int) -> None:
    registry, load = registry_of(donors), Counter[int]()
    for joiner in range(donors, donors + joiners):
        load.update(slot for slot, _ in members(registry, donor_request(joiner, count=count)))
        loads = [load[slot] for slot in range(donors)]
        assert max(loads) - min(loads) <= 1


def test_a_donors_reported_load_counts_in_the_choice() -> None:
    registry = registry_of(2)
    registry.record_state(0, 0, state(1), host="a", load=2)
    choices = [members(registry, donor_request(joiner, count=1)) for joiner in range(5, 8)]
    assert choices == [[(1, 0)], [(1, 0)], [(0, 0)]]


def test_a_finished_joiner_no_longer_counts_as_load() -> None:
    clock = ManualClock()
    registry = registry_of(2, clock)
    assert members(registry, donor_request(5, count=1)) == [(0, 0)]
    assert members(registry, donor_request(6, count=1)) == [(1, 0)]
    registry.release_donors(6, 0)
    assert members(registry, donor_request(7, count=1)) == [(1, 0)]
    # Its own lease does not drive it elsewhere.
    assert members(registry, donor_request(7, count=1)) == [(1, 0)]
    clock.advance(LEASE_S / 2)
    registry.register(7, entry())
    clock.advance(LEASE_S / 2)
    assert members(registry, donor_request(8, count=1)) == [(0, 0)]
    registry.record_ended(7, 0)
    registry.record_ended(8, 0)
    assert members(registry, donor_request(9, count=1)) == [(0, 0)]


def test_a_replica_gives_its_last_two_outer_steps() -> None:
    registry = registry_of(1)
    for outer_step in (2, 3):
        registry.record_state(0, 0, state(outer_step), host="a", load=0)
    offered = {k: registry.assign_donors(replace(donor_request(at_least=k), at_most=k)).outer_step for k in (1, 2, 3)}
    assert offered == {1: -1, 2: 2, 3: 3}
    registry.record_state(0, 0, state(3, 8), host="a", load=0)
    answer = registry.assign_donors(donor_request())
    assert (answer.outer_step, answer.state_hash) == (3, 8)
    assert registry.assign_donors(replace(donor_request(), at_most=2)).outer_step == 2


def test_a_new_incarnation_is_no_donor_until_it_reports_its_own_state() -> None:
    registry = registry_of(2)
    registry.register(0, entry(1))
    assert members(registry, donor_request()) == [(1, 0)]
    registry.record_state(0, 1, state(1), host="a", load=0)
    assert members(registry, donor_request()) == [(0, 1), (1, 0)]
    with pytest.raises(IncarnationEnded, match="incarnation 0 of replica 0 has ended"):
        registry.record_state(0, 0, state(9), host="a", load=0)
    with pytest.raises(IncarnationEnded):
        registry.assign_donors(donor_request(0, incarnation=0))


def test_an_unreachable_replica_is_no_donor() -> None:
    registry = Registry()
    registry.record_state(0, 3, state(1), host="a", load=0)
    assert members(registry, donor_request()) == []
    registry.register(0, entry(3))
    answer = registry.assign_donors(donor_request())
    assert [donor.addresses for donor in answer.donors] == [("http://a:3",)]


def test_a_state_that_the_commit_log_does_not_have_is_not_offered() -> None:
    registry = registry_of(3)
    registry.record_holding(Holding(Member(0, 0), registry.state.epoch, CommitId(1)))
    registry.record_state(1, 0, state(2), host="a", load=0)
    registry.record_state(2, 0, replace(state(1), commit=CommitId(1, 99)), host="a", load=0)
    assert registry.assign_donors(donor_request()).outer_step == 1
    assert members(registry, donor_request()) == [(0, 0), (1, 0)]


ACTIONS = st.lists(
    st.tuples(st.sampled_from(["register", "held", "ended", "donors", "taken"]), st.integers(0, 3), st.integers(0, 2)),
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
            case "held":
                registry.record_state(slot, incarnation, state(outer_step), host="a", load=0)
            case "ended":
                registry.record_ended(slot, incarnation)
            case "donors":
                return members(registry, donor_request(slot, incarnation=incarnation, count=2))
            case _:
                registry.release_donors(slot, incarnation)
    except IncarnationEnded:
        assert registry.membership.is_dead(slot, incarnation)
    return []
