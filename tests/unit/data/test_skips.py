"""A skip leaves out exactly its samples, wherever a reader begins."""

import json
import threading
from collections import deque

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import ConfigError, DataLoaderConfig
from elastic_train.data import loader, read_monitor
from elastic_train.data.skips import SKIPS, DataSkip, skips_in, skips_of_shard
from tests.support.loaders import commit, config_of, inputs_of, loaders_of, take, word_tokenizer, write_records


@pytest.fixture(params=["texts", "tokens"])
def config(request, tmp_path):
    """One reader of two shards, which it reads in turn."""
    if request.param == "tokens":
        np.save(data := tmp_path / "data.npy", np.arange(1, 4000, dtype=np.uint16))
    else:
        texts = [" ".join(f"w{word}" for word in range(first, first + 47)) for first in range(1, 4000, 50)]
        data = write_records(tmp_path / "data.jsonl", texts)
    tokenizer = word_tokenizer(tmp_path / "tokenizer", 5000)
    return config_of(tokenizer, dataset=str(data), dataloader=DataLoaderConfig(virtual_shards=2))


@pytest.mark.parametrize("restart_after", [3, 4, 5, 9])
def test_the_others_come_once_and_in_order_also_after_a_restart(config, restart_after):
    (plain,), (first,), (joiner,) = (loaders_of(config) for _ in range(3))
    batches = take(plain, 40)
    first.skips = joiner.skips = [DataSkip((2, 2), (6,)), DataSkip((2, 2), (3,)), DataSkip((4, 4), (2,))]

    before = take(first, restart_after)
    commit([first])
    joiner.load_state_dict(first.state_dict())

    expected = [*batches[:4], *batches[14:18], *batches[20:26]]
    assert inputs_of([*before, *take(joiner, 14 - restart_after)]) == inputs_of(expected)
    assert inputs_of(take(first.open_stand_in(0), 2)) == inputs_of(expected[restart_after:][:2])
    assert joiner.positions().samples == 14


def test_a_long_skip_counts_as_a_wait_for_data_and_not_as_a_hang(config, monkeypatch):
    class Monitor(read_monitor.ReadMonitor):
        def wait_for_remote(self, source):
            awaited.append(source)
            noticed.set()
            return super().wait_for_remote(source)

    def slow_skip(samples, maxlen):
        # With a thread that reads ahead, the rank must learn of the wait before that ends.
        assert noticed.wait(30)
        return deque(samples, maxlen)

    awaited, noticed, (reader,) = [], threading.Event(), loaders_of(config)
    monkeypatch.setattr(read_monitor, "_installed", Monitor())
    monkeypatch.setattr(loader, "deque", slow_skip)
    reader.skips = [DataSkip((0, 0), (6,))]
    take(reader, 1)
    assert awaited[0].endswith("to be read past the skipped part")


def test_each_shard_skips_a_whole_sample_however_few_are_to_be_skipped():
    assert skips_of_shard([DataSkip((5,) * 2048, (320,))], row=2047, source=0, shards=2048) == {5: 1}


def test_a_source_that_was_added_later_skips_nothing():
    assert skips_of_shard([DataSkip((2, 2), (6,))], row=2, source=1, shards=2) == {}


@given(st.recursive(st.none() | st.integers(-1, 9) | st.text(max_size=2), lambda inner: st.lists(inner, max_size=3)))
def test_fuzz_an_origin_gives_skips_or_is_refused(value):
    try:
        skips = skips_in({SKIPS: value})
    except ConfigError:
        return
    assert skips_in({SKIPS: json.loads(json.dumps(skips))}) == skips
