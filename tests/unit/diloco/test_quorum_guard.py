from types import SimpleNamespace

import pytest

from elastic_train.diloco.quorum_guard import MemberGuard
from elastic_train.lighthouse.members import Member


@pytest.mark.parametrize(
    ("members", "turns"),
    [([], {0: 0, 1: 1, 63: 63}), ([63, 62], {62: 0, 63: 1}), ([1], {1: 0, 0: 1, 2: 3})],
    ids=["before the first commit", "two survivors", "with joiners"],
)
def test_replicas_give_up_in_the_order_of_the_last_commit(members, turns):
    guard = MemberGuard(SimpleNamespace(members=[Member(slot, 0) for slot in members]), None, rank=0)

    assert {slot: guard.turn_to_give_up(slot) for slot in turns} == turns
