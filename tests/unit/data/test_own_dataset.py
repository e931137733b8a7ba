from itertools import islice

from hypothesis import given
from hypothesis import strategies as st

from elastic_train.data.own_dataset import indices_at, places_of_shard
from elastic_train.data.position import ShardPosition


@given(st.integers(1, 300), st.integers(0, 2**31), st.integers(0, 10**9))
def test_each_epoch_has_each_sample_once(size, seed, epoch):
    indices = indices_at(range(epoch * size, (epoch + 2) * size), size, seed)

    assert sorted(indices[:size]) == sorted(indices[size:]) == list(range(size))


def test_each_epoch_and_each_seed_has_another_order():
    orders = {tuple(indices_at(range(first, first + 50), 50, seed)) for first in (0, 50) for seed in (0, 1)}

    assert len(orders | {tuple(range(50))}) == 5


def test_the_shards_share_all_places_and_go_on_from_a_position():
    def places(shard, start, count):
        samples = list(islice(places_of_shard(3, shard, start), count))
        return [int(inputs["input"]) for (inputs, _), _ in samples], samples[-1][1]

    assert sorted(place for shard in range(3) for place in places(shard, ShardPosition(), 4)[0]) == list(range(12))
    assert places(1, places(1, ShardPosition(), 2)[1], 2)[0] == [7, 10]
