"""A rank frees reference cycles of any age."""

import gc
import weakref
from collections.abc import Iterator

import pytest

from elastic_train.replica.titan.garbage import GarbageCollection, GarbageCollector


class _Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def collector() -> Iterator[GarbageCollector]:
    yield GarbageCollector(GarbageCollection(gc_freq=5))
    gc.enable()


@pytest.mark.parametrize(("used_for", "freed_in"), [(0, 5), (5, 100)])
def test_a_cycle_is_freed_also_if_it_has_survived_a_collection(
    collector: GarbageCollector, used_for: int, freed_in: int
) -> None:
    cycle = _Cycle()
    left = weakref.ref(cycle)

    for step in range(freed_in):
        if step == used_for:
            del cycle
        assert left() is not None
        collector.collect_if_due()

    assert left() is None
