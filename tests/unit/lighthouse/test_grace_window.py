import pytest

from elastic_train.lighthouse.grace_window import GraceWindow

GRACE_S, NOW = 8.0, 100.0
EARLY = None


def late(waits, replicas, *, holders=None, min_replicas=1, ahead_s=0.0):
    """``waits``: by slot, for how long its rank 0 says now that it has waited."""
    window, awaited = GraceWindow(GRACE_S, min_replicas), set(range(replicas))
    for slot, waited_s in waits.items():
        window.record(slot, 0, waited_s, NOW)
    return window.late(awaited, awaited if holders is None else holders, NOW, ahead_s)


@pytest.mark.parametrize(("replicas", "needed"), [(2, 1), (3, 2), (4, 2), (5, 3)])
def test_the_silent_are_late_once_half_have_waited_for_a_whole_window(replicas, needed):
    waits = dict.fromkeys(range(needed), GRACE_S)
    assert late(waits, replicas) == set(range(needed, replicas))
    assert late(waits | {0: GRACE_S - 0.1}, replicas) == set()


def test_a_replica_that_has_just_come_is_not_late():
    assert late({0: GRACE_S, 1: GRACE_S, 2: 0.0}, 4) == {3}


def test_a_slow_collective_in_which_all_wait_makes_none_late():
    assert late({0: 10 * GRACE_S, 1: 10 * GRACE_S}, 2) == set()


def test_joiners_neither_open_the_window_nor_keep_it_shut():
    assert late({1: GRACE_S, 2: GRACE_S}, 3, holders={0}) == set()
    assert late({0: GRACE_S}, 4, holders={0}) == {1, 2, 3}


def test_none_is_late_while_no_awaited_replica_holds_the_head():
    assert late({0: GRACE_S}, 2, holders=set()) == late({0: GRACE_S, 7: GRACE_S}, 2, holders={7}) == set()


def test_a_replica_that_has_come_early_is_not_late_and_does_not_decide():
    assert late({0: EARLY}, 2) == set()
    assert late({0: GRACE_S, 1: EARLY}, 3) == {2}


@pytest.mark.parametrize(("min_replicas", "expected"), [(2, {2}), (3, set())])
def test_the_window_never_leaves_fewer_than_min_replicas(min_replicas, expected):
    assert late({0: GRACE_S, 1: GRACE_S}, 3, min_replicas=min_replicas) == expected


@pytest.mark.parametrize(("waited_s", "ahead_s", "expected"), [(6.0, 2.0, {1}), (6.0, 1.9, set()), (0.0, 99.0, set())])
def test_the_window_can_look_ahead_but_an_arrival_alone_opens_none(waited_s, ahead_s, expected):
    assert late({0: waited_s}, 2, ahead_s=ahead_s) == expected


def test_a_wait_that_is_not_reported_again_stops_counting():
    window = GraceWindow(GRACE_S, 1)
    window.record(0, 0, GRACE_S, NOW)
    assert [window.late({0, 1}, {0, 1}, NOW + after_s) for after_s in (3.9, 4.0)] == [{1}, set()]


def test_a_replica_that_hangs_after_it_has_come_is_late_a_window_later():
    window, verdicts = GraceWindow(GRACE_S, 1), []
    window.record(1, 0, 1.0, NOW)
    for after_s in (7.9, 8.0):
        window.record(0, 0, GRACE_S + after_s, NOW + after_s)
        verdicts.append(window.late({0, 1}, {0, 1}, NOW + after_s))
    assert verdicts == [set(), {1}]


def test_any_rank_waits_for_its_whole_replica():
    window = GraceWindow(GRACE_S, 1)
    window.record(0, 1, GRACE_S, NOW)
    window.record(0, 0, EARLY, NOW)
    window.record(1, 3, 0.0, NOW)
    assert window.late({0, 1, 2}, {0, 1}, NOW) == {2}
