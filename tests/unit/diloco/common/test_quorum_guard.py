from types import SimpleNamespace

import pytest

from elastic_train.diloco.common.quorum_guard import MemberGuard
from elastic_train.lighthouse.members import Member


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
    peers = SimpleNamespace(is_dead=lambda slot, incarnation: slot in dead)
    guard = MemberGuard(SimpleNamespace(members=[Member(slot, 0) for slot in members]), peers, rank=0)

    assert {own: guard.tolerated_failures(Member(*own), 10) for own in tolerated} == tolerated


@pytest.mark.parametrize(
    ("training", "peer_at", "reason"),
    [
        ([1], 4, "replica 1 has not reached the sync"),
        ([1, 2], 4, "replicas 1, 2 have not reached the sync"),
        ([1], 5, "they have synced without it"),
    ],
)
def test_a_peer_that_is_ahead_is_not_blamed_for_a_wait(training, peer_at, reason):
    peers = SimpleNamespace(still_training=lambda members, confirm: training, has_reached=lambda step: peer_at >= step)
    guard = MemberGuard(SimpleNamespace(members=[Member(0, 0), Member(1, 0)]), peers, rank=0)

    assert guard.wait_reason(4) == reason
