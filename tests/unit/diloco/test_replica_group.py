from collections.abc import Iterator

import pytest
import torch

from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from tests.support.groups import group_of_one


@pytest.fixture
def control() -> Iterator[ReplicaGroup]:
    with group_of_one():
        yield ReplicaGroup(30.0)


def test_a_rank_alone_hears_itself(control: ReplicaGroup) -> None:
    assert (control.rank, control.ranks) == (0, 1)
    assert control.gather([2**63 - 1, -(2**63), 0]) == [[2**63 - 1, -(2**63), 0]]
    assert control.broadcast([-(2**63), 7]).wait() == [-(2**63), 7]
    control.barrier()


def test_a_sum_is_a_new_tensor(control: ReplicaGroup) -> None:
    mine = torch.tensor([1, 2])

    total = control.sum(mine)
    total.zero_()

    assert mine.tolist() == [1, 2]


def test_after_an_abort_every_exchange_fails(control: ReplicaGroup) -> None:
    control.abort()

    for exchange in (
        lambda: control.gather([1]),
        lambda: control.broadcast([1]),
        lambda: control.sum(torch.ones(1)),
        control.barrier,
    ):
        with pytest.raises(ReplicaBroken, match="control group of this replica was aborted"):
            exchange()
