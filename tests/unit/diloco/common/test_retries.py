from types import SimpleNamespace

import pytest

from elastic_train.diloco.common.retries import Retries
from elastic_train.diloco.engine import SyncFailed
from elastic_train.lighthouse.members import Member
from tests.support.replica_groups import Alone, on_each_rank, together
from tests.support.sync_fakes import RecordedEvents

MAX_RETRIES = 10
OWN = Member(0, 0)


class Rank:
    """The part of ``Connections`` that counts here."""

    def __init__(self, member=OWN, dead=(), replica_group=None):
        self.settings, self.config = SimpleNamespace(member=member), SimpleNamespace(max_retries=MAX_RETRIES)
        self.peers = SimpleNamespace(is_dead=lambda slot, incarnation: slot in dead)
        self.request, self.replica_group = SimpleNamespace(quorum=None), replica_group or Alone()
        self.sync_events, self.hooks = RecordedEvents(), RecordedEvents()
        self.probed, self.is_cut_off, self.grace = [], False, SimpleNamespace(late=[3])
        self.retries = Retries(self, self.hooks)

    def sit_out_if_cut_off(self, suspects):
        self.probed.append(sorted(suspects))
        return self.is_cut_off

    def fail_with(self, *members):
        self.request.quorum = SimpleNamespace(members=members)
        self.retries.count(4, [OWN], "a cause", 1.5)

    def tolerated(self, members):
        for failures in range(100):
            try:
                self.retries.count(4, members, "a cause", None)
            except SyncFailed:
                return failures
        return None


@pytest.mark.parametrize(
    ("members", "dead", "tolerated"),
    [
        ([], [], {(0, 0): 10, (1, 0): 11, (63, 0): 73}),
        ([63, 62], [], {(62, 0): 10, (63, 0): 11}),
        ([1, 3], [3], {(1, 0): 10, (0, 1): 5, (3, 1): 5}),
        ([1], [1], {(0, 1): 10, (1, 1): 11}),
    ],
    ids=["before the first commit", "two survivors", "joiners beside a member", "joiners alone"],
)
def test_joiners_give_up_first_and_the_others_in_turn(members, dead, tolerated):
    last = [Member(slot, 0) for slot in members]
    assert {own: Rank(Member(*own), dead).tolerated(last) for own in tolerated} == tolerated


def test_all_ranks_give_up_with_rank_0():
    ranks = [Rank(replica_group=group) for group in together(2)]
    assert on_each_rank(2, lambda rank: ranks[rank].tolerated([Member(1, 0)])) == [5, 5]


def test_rank_0_names_a_late_replica_for_which_only_another_rank_has_given_up():
    ranks = [Rank(replica_group=group) for group in together(2)]
    ranks[0].grace.late = []
    on_each_rank(2, lambda rank: ranks[rank].fail_with(OWN))
    assert ranks[0].sync_events.calls == [("on_retry", 5, 1, "a cause", 1.5, [3])]


def test_the_last_failure_names_the_sync_and_its_cause():
    rank = Rank()
    for _ in range(MAX_RETRIES):
        rank.fail_with(OWN)
    with pytest.raises(SyncFailed, match=r"^11 tries at sync 5 failed, the last: a cause$"):
        rank.fail_with(OWN)


def test_only_a_fault_is_logged_but_every_failure_lets_the_replica_leave():
    rank = Rank()
    rank.retries.count(4, [OWN], "no fault", None)
    rank.fail_with(OWN)
    assert rank.sync_events.calls == [("on_retry", 5, 2, "a cause", 1.5, [3])]
    assert rank.hooks.calls == [("on_quorum_wait",)] * 2


def test_only_the_members_of_two_failed_attempts_in_a_row_are_probed():
    rank = Rank()
    rank.fail_with(OWN, Member(1, 0), Member(2, 0), Member(3, 0))
    assert rank.probed == []
    rank.fail_with(OWN, Member(1, 0), Member(2, 1), Member(4, 0))
    rank.fail_with(OWN, Member(2, 1))
    assert rank.probed == [[0, 1], [0, 2]]


def test_a_replica_that_has_sat_out_has_all_its_tries_again():
    rank = Rank()
    for _ in range(MAX_RETRIES):
        rank.fail_with(OWN)
    rank.is_cut_off = True
    rank.fail_with(OWN)
    rank.is_cut_off = False
    assert rank.tolerated([OWN]) == MAX_RETRIES


def test_a_joiner_that_follows_gradients_gives_up_after_half_of_the_tries():
    rank, text = Rank(), "6 syncs failed while this replica rejoined, the last: a cause"
    for _ in range(5):
        rank.retries.count_as_joiner("a cause")
    with pytest.raises(SyncFailed, match=text):
        rank.retries.count_as_joiner("a cause")
    assert rank.sync_events.calls == [("note", text)]
