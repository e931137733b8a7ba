"""Reads from a real object store are in tests/clusters/test_data_on_store.py."""

import threading

import pytest

from elastic_train.data.files.ranges import map_in_parallel


def test_results_and_errors_come_in_the_order_of_the_items():
    second_failed = threading.Event()

    def fail(number):
        if number:
            second_failed.set()
        assert second_failed.wait(60)
        raise IndexError(number)

    assert map_in_parallel(str, range(1000), on_store=False) == list(map(str, range(1000)))
    with pytest.raises(IndexError, match="0"):
        map_in_parallel(fail, [0, 1], on_store=True)
