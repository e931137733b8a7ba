"""The replicas that the registry has a quorum wait for, and those that it has sit out."""

import pytest

from elastic_train.lighthouse.grace_window import GraceWindow
from elastic_train.lighthouse.members import (
    CommitId,
    CommitOutcome,
    Holding,
    JoinStage,
    LinkReport,
    Member,
    Membership,
    PeerEntry,
    Proposal,
    Readiness,
    RegistryStart,
    ReplicaProgress,
    Vote,
    WaitReport,
    guest_slot,
)
from elastic_train.lighthouse.registry import IncarnationEnded, Registry
from tests.support.clocks import ManualClock

GRACE_S = 8.0
START, FIRST = CommitId(0), CommitId(1, 11)


def progress(registry, slot, incarnation=0, **flags):
    usual = ReplicaProgress(incarnation, 0, at_sync=False, left=False, is_member=True)
    registry.record_progress(slot, usual._replace(**flags))


def join(registry, slot, commit=START, incarnation=0):
    registry.register(slot, PeerEntry(incarnation=incarnation, addresses=("http://a:1",)))
    registry.record_holding(Holding(Member(slot, incarnation), registry.state.epoch, commit))
    progress(registry, slot, incarnation)


def training(*commits, grace_s=None, clock=None, heartbeat_timeout_s=0.0):
    """Return the registry of members that have held these commits for long, by slot."""
    clock = clock or ManualClock()
    registry = Registry(clock, window=grace_s and GraceWindow(grace_s, 1), heartbeat_timeout_s=heartbeat_timeout_s)
    for slot, commit in enumerate(commits):
        join(registry, slot, commit)
    clock.advance(10 * GRACE_S)
    return registry


def vote_of(registry, slot, *, of=1, gives_up=False):
    return Vote(Member(slot, 0), registry.state.epoch, FIRST, START, of, 7, gives_up)


def awaited(registry):
    return [member.slot for member in registry.awaited()]


def wait(registry, slot, waited_s, quorum=None, window_s=None):
    return registry.record_wait(WaitReport(Member(slot, 0), 0, waited_s, quorum, window_s))


def test_without_a_window_a_member_is_awaited_until_it_is_known_dead():
    registry = training(START, START)
    assert (wait(registry, 0, 1e6), awaited(registry)) == (set(), [0, 1])
    registry.record_ended(1, 0)
    assert awaited(registry) == [0]
    join(registry, 1, incarnation=1)
    assert registry.awaited() == [Member(0, 0), Member(1, 1)]


def test_a_member_without_the_head_is_awaited_only_once_it_asks_for_a_quorum():
    registry = training(START, START)
    registry.vote(vote_of(registry, 0))
    assert awaited(registry) == [0]
    progress(registry, 1, at_sync=True)
    assert awaited(registry) == [0, 1]


@pytest.mark.parametrize("flags", [{"is_member": False}, {"left": True}, {"left": True, "at_sync": True}], ids=str)
def test_a_holder_that_comes_to_no_sync_is_not_awaited(flags):
    registry = training(START, START)
    progress(registry, 1, **flags)
    assert awaited(registry) == [0]


def test_a_restarted_registry_awaits_every_living_replica_until_it_knows_the_head():
    replicas = tuple(Member(slot, 0) for slot in range(4))
    registry = Registry(start=RegistryStart(restarts=1, membership=Membership(ended={3: 0}), replicas=replicas))
    assert awaited(registry) == [0, 1, 2]
    join(registry, 0, START)
    join(registry, 1, FIRST)
    assert awaited(registry) == [0, 1, 2]
    join(registry, 2, FIRST)
    assert awaited(registry) == [1, 2]


def test_a_late_member_is_not_awaited_and_is_named_to_the_ranks_whose_window_is_over():
    registry = training(START, START, START, grace_s=GRACE_S)
    assert [wait(registry, slot, GRACE_S - 1) for slot in (0, 1)] == [set(), set()]
    assert awaited(registry) == [0, 1, 2]
    assert [wait(registry, slot, GRACE_S) for slot in (0, 1)] == [set(), {2}]
    assert awaited(registry) == [0, 1]
    assert registry.record_wait(WaitReport(Member(0, 0), 1, 1.0)) == set()


@pytest.mark.parametrize(("first_s", "window_s"), [(None, 2.0), (GRACE_S, 2.0), (GRACE_S, 20.0)])
def test_the_window_is_the_one_that_the_holders_of_the_head_report(first_s, window_s):
    registry = training(START, START, grace_s=first_s)
    assert (wait(registry, 0, window_s - 0.5, window_s=window_s), awaited(registry)) == (set(), [0, 1])
    assert (wait(registry, 0, window_s, window_s=window_s), awaited(registry)) == ({1}, [0])


def test_a_joiner_with_the_window_of_the_config_does_not_bring_it_back():
    registry = training(START, START, grace_s=2.0)
    wait(registry, 0, 1.0, window_s=20.0)
    join(registry, 2, commit=None)

    assert wait(registry, 2, 10.0, window_s=2.0) == set()
    assert wait(registry, 0, 10.0) == set()


def test_none_is_late_once_the_window_is_taken_away_and_the_ranks_report_no_more():
    registry = training(START, START, grace_s=GRACE_S, clock=(clock := ManualClock()))
    assert wait(registry, 0, GRACE_S, window_s=GRACE_S) == {1}
    clock.advance(GRACE_S)

    progress(registry, 0, at_sync=True)

    for _ in range(20):
        assert awaited(registry) == [0, 1]
        clock.advance(1.0)


def test_a_member_that_wakes_up_stays_late_in_its_attempt_only():
    registry = training(START, START, START, grace_s=GRACE_S)
    assert [wait(registry, slot, GRACE_S, quorum=5) for slot in (0, 1)] == [set(), {2}]
    assert [wait(registry, slot, GRACE_S, quorum=5) for slot in (2, 0)] == [{2}, {2}]
    assert [wait(registry, 0, waited_s, quorum=5) for waited_s in (None, 1.0)] == [{2}, {2}]
    assert [wait(registry, 0, GRACE_S, quorum) for quorum in (6, None)] == [set(), set()]


@pytest.mark.parametrize(("quorum", "late"), [(FIRST.quorum, set()), (5, {2})], ids=["its own", "another"])
def test_a_member_stays_late_until_its_own_quorum_commits(quorum, late):
    registry = training(START, START, START, grace_s=GRACE_S)
    assert [wait(registry, slot, GRACE_S, quorum) for slot in (0, 1)] == [set(), {2}]
    registry.vote(vote_of(registry, 0))
    assert wait(registry, 2, GRACE_S, quorum) == late


def test_only_a_report_proves_a_replicas_step_and_it_does_so_while_the_head_is_unknown():
    registry = training(START, START, START)
    registry.vote(vote_of(registry, 0))
    assert registry.holdings() == ((0,), ((0, 0), (1, 0), (2, 0)), 1)
    registry.record_ended(0, 0)
    join(registry, 2)
    assert registry.holdings() == ((), ((2, 0),), 0)


def test_the_heartbeats_for_a_late_member_end_so_that_the_last_expires_with_the_window():
    registry = training(START, START, START, grace_s=GRACE_S, heartbeat_timeout_s=1.0)
    assert [wait(registry, slot, GRACE_S - 1) for slot in (0, 1)] == [set(), set()]
    assert awaited(registry) == [0, 1]


@pytest.mark.parametrize(
    ("act", "late"),
    [
        (lambda registry: progress(registry, 1, at_sync=True), set()),
        (lambda registry: registry.vote(vote_of(registry, 1, of=2)), set()),
        (lambda registry: registry.record_holding(Holding(Member(1, 0), registry.state.epoch, START)), set()),
        (lambda registry: progress(registry, 1), {1}),
        (lambda registry: registry.vote(vote_of(registry, 1, of=2, gives_up=True)), {1}),
    ],
    ids=["asks for a quorum", "votes", "reports its commit", "only trains", "only gives up"],
)
def test_a_replica_that_has_just_come_to_the_sync_is_not_late(act, late):
    registry = training(START, START, grace_s=GRACE_S)
    act(registry)
    assert wait(registry, 0, GRACE_S) == late


@pytest.mark.parametrize("how", ["ended", "replaced"])
def test_the_death_of_the_last_holder_begins_an_epoch_in_which_it_has_no_say(how):
    registry = training(START, START)
    assert registry.vote(vote_of(registry, 1)).result(0).outcome is CommitOutcome.COMMITTED
    before = registry.state.epoch
    if how == "ended":
        registry.record_ended(1, 0)
    else:
        registry.register(1, PeerEntry(incarnation=1, addresses=("http://a:1",)))
    assert registry.state.epoch > before
    held = Holding(Member(1, 0), registry.state.epoch, FIRST)
    for call, message in (
        (registry.vote, vote_of(registry, 1)),
        (registry.confirm, held),
        (registry.record_holding, held),
    ):
        with pytest.raises(IncarnationEnded):
            call(message)


# -- broken links ------------------------------------------------------------------------------------------------------


def cannot_reach(registry, slot, *slots, rank=0):
    registry.record_links(LinkReport(Member(slot, 0), rank, slots))


def cut_off(registry, replicas=3):
    """Return, for each slot that must sit out, the slots that it has no link with."""
    return {slot: others for slot in range(replicas) if (others := registry.cut_off_from(Member(slot, 0)))}


@pytest.mark.parametrize(("reporter", "unreached"), [(0, 1), (1, 0)])
def test_one_end_of_a_broken_link_sits_out_whichever_reports_it(reporter, unreached):
    registry = training(START, START, START)
    assert cut_off(registry) == {}
    cannot_reach(registry, reporter, unreached)
    assert cut_off(registry) == {1: {0}}


@pytest.mark.parametrize(("others_hold", "expected"), [(FIRST, {0: {1, 2}}), (START, {1: {0}, 2: {0}})])
def test_an_isolated_replica_sits_out_unless_it_alone_holds_the_head(others_hold, expected):
    registry = training(FIRST, others_hold, others_hold)
    cannot_reach(registry, 0, 1, 2)
    assert cut_off(registry) == expected


def test_a_link_is_broken_until_every_rank_reaches_its_peer_again():
    registry = training(START, START)
    for rank in (0, 1):
        cannot_reach(registry, 0, 1, rank=rank)
    cannot_reach(registry, 0, rank=0)
    assert cut_off(registry) == {1: {0}}
    cannot_reach(registry, 0, rank=1)
    assert cut_off(registry) == {}


@pytest.mark.parametrize(
    "go", [lambda registry: registry.record_ended(0, 0), lambda registry: progress(registry, 0, left=True)]
)
def test_no_replica_sits_out_for_one_that_has_died_or_left(go):
    registry = training(START, START)
    cannot_reach(registry, 1, 0)
    go(registry)
    assert registry.cut_off_from(Member(1, 0)) == set()


def test_a_report_ends_with_its_sender_but_outlives_the_replica_that_it_names():
    registry = training(START, START, START)
    cannot_reach(registry, 0, 1)
    join(registry, 1, incarnation=1)
    assert registry.cut_off_from(Member(1, 1)) == {0}
    join(registry, 0, incarnation=1)
    assert registry.cut_off_from(Member(1, 1)) == set()


def missing(registry, key, *absent):
    return registry.missing_from(Proposal(key, absent))


def test_a_quorum_that_lacks_an_awaited_member_is_refused_alike_for_all_its_members():
    registry = training(START, START, START)
    assert (missing(registry, 1), missing(registry, 2, 2)) == (set(), {2})
    registry.record_ended(2, 0)
    assert (missing(registry, 2, 2), missing(registry, 3, 2)) == ({2}, set())


def test_a_quorum_may_lack_a_late_member():
    registry = training(START, START, grace_s=GRACE_S)
    assert missing(registry, 1, 1) == {1}
    wait(registry, 0, GRACE_S)
    assert missing(registry, 2, 1) == set()


def test_a_quorum_of_an_external_lighthouse_needs_only_a_replica_with_the_head():
    registry = training(START, START, START, heartbeat_timeout_s=None)
    assert missing(registry, 1, 0, 1) == set()
    registry.vote(vote_of(registry, 0))
    assert (missing(registry, 2, 0), missing(registry, 3, 1, 2)) == ({0}, set())


def test_a_quorum_waits_for_a_successor_under_one_name_at_every_moment_of_its_way_from_guest_to_member():
    registry, guest, own = training(START, START), Member(guest_slot(1), 1), Member(1, 1)
    join(registry, guest.slot, None, incarnation=1)
    progress(registry, *guest, outer_step=-1, at_sync=True)
    registry.record_readiness(1, Readiness(incarnation=0, number=1, stage=JoinStage.MEMBER))
    assert registry.awaited() == [(0, 0), (1, 0), guest]

    registry.record_ended(1, 0)
    assert registry.awaited() == [(0, 0), guest]
    registry.record_readiness(1, Readiness(incarnation=1, number=1, stage=JoinStage.WAITING))
    assert registry.awaited() == [(0, 0), own]
    progress(registry, *own, outer_step=-1, at_sync=True)
    assert registry.awaited() == [(0, 0), own]
    registry.register(1, PeerEntry(incarnation=1, addresses=("http://a:1",)))
    assert (registry.awaited(), sorted(registry.membership.peers)) == ([(0, 0), own], [0, 1])
