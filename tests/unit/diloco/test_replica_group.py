from collections.abc import Iterator

import pytest
import torch

from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from tests.support.replica_groups import group_of_one, on_each_rank, together


@pytest.fixture
def replica_group() -> Iterator[ReplicaGroup]:
    with group_of_one():
        yield ReplicaGroup(30.0)


def test_collectives_of_a_single_rank_return_its_own_values(replica_group: ReplicaGroup) -> None:
    assert (replica_group.rank, replica_group.ranks) == (0, 1)
    assert replica_group.gather([2**63 - 1, -(2**63), 0]) == [[2**63 - 1, -(2**63), 0]]
    assert replica_group.broadcast([-(2**63), 7]).wait() == [-(2**63), 7]
    replica_group.barrier()


def test_single_values_are_broadcast_from_rank_0_and_gathered_in_rank_order() -> None:
    groups = together(2)

    assert on_each_rank(2, lambda rank: groups[rank].broadcast_int(7 + rank)) == [7, 7]
    assert on_each_rank(2, lambda rank: groups[rank].broadcast_bool(rank == 1)) == [False, False]
    assert on_each_rank(2, lambda rank: groups[rank].gather_int(7 + rank)) == [[7, 8]] * 2


def test_a_sum_is_a_new_tensor(replica_group: ReplicaGroup) -> None:
    tensor = torch.tensor([1, 2])

    total = replica_group.sum(tensor)
    total.zero_()

    assert tensor.tolist() == [1, 2]


def test_after_an_abort_every_exchange_fails(replica_group: ReplicaGroup) -> None:
    replica_group.abort()

    for exchange in (
        lambda: replica_group.gather([1]),
        lambda: replica_group.broadcast([1]),
        lambda: replica_group.sum(torch.ones(1)),
        replica_group.barrier,
    ):
        with pytest.raises(ReplicaBroken, match="group of this replica's ranks was aborted"):
            exchange()
