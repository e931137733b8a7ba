import random
from contextlib import closing
from itertools import islice

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.data.own_dataset import DatasetReader, indices_at, places_of_shard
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


class Augmented:
    def __len__(self):
        return 20

    def __getitem__(self, index):
        return index, random.random(), np.random.rand(), float(torch.rand(()))


def reader_of(dataset, workers):
    return closing(DatasetReader(dataset, list, workers=workers, order_seed=0, seed=0))


def test_a_batch_is_the_same_whichever_process_makes_it_and_whenever():
    batches = [(0, 1), (2, 3), (20, 21)]
    with reader_of(Augmented(), 0) as reader:
        expected = [reader.read(places) for places in reversed(batches)][::-1]
    with reader_of(Augmented(), 2) as reader:
        # After a failure, what was foreseen does not come.
        read = [reader.read(places, [(8, 9), batches[2], (10, 11)], kept=2) for places in batches]

    assert read == expected
    assert len({number for batch in read for _, *numbers in batch for number in numbers}) == 18


class Damaged(Augmented):
    def __getitem__(self, index):
        raise OSError("truncated image")


def test_an_error_in_a_worker_comes_with_its_traceback():
    with reader_of(Damaged(), 1) as reader, pytest.raises(OSError, match="truncated image") as raised:
        reader.read((0,))

    assert "in __getitem__" in str(raised.value.__cause__)
