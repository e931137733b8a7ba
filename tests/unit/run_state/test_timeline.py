"""Seconds are moved between buckets, and none is lost or counted twice."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.run_state.timeline import BUCKETS, PART_OF, Progress, SteadyTime, Stretch, Timeline


def test_sync_time_is_cut_from_the_end_of_the_preceding_training() -> None:
    line = Timeline(100.0, keep=True)
    line.switch(110.0, "train")
    line.move(130.0, 1.0, "sync")
    line.move(130.0, 4.0, "wait")
    assert line.stretches(140.0) == [
        Stretch("down", 100.0, 110.0),
        Stretch("train", 110.0, 125.0),
        Stretch("wait", 125.0, 129.0),
        Stretch("sync", 129.0, 130.0),
        Stretch("train", 130.0, 140.0),
    ]


def test_move_is_limited_to_the_time_since_the_last_switch() -> None:
    line = Timeline(0.0, keep=True)
    line.switch(10.0, "train")
    line.move(12.0, 5.0, "wait")
    assert line.stretches(12.0) == [Stretch("down", 0.0, 10.0), Stretch("wait", 10.0, 12.0)]


def test_stretches_raise_unless_they_were_kept() -> None:
    with pytest.raises(ValueError, match="only the sums were kept"):
        Timeline(0.0).stretches(1.0)


_CHANGES = st.lists(
    st.tuples(st.booleans(), st.integers(-2, 20), st.integers(0, 15), st.sampled_from((*BUCKETS, *PART_OF))),
    max_size=30,
)


@given(_CHANGES)
def test_stretches_follow_each_other_and_add_up_to_the_sums(changes: list[tuple[bool, int, int, str]]) -> None:
    line, t = Timeline(0.0, keep=True), 0
    for is_switch, later, seconds, bucket in changes:
        # Events of different processes arrive slightly out of order.
        t += later
        if is_switch:
            line.switch(t, bucket)
        else:
            line.move(t, seconds, bucket)
    end = max(0, t) + 5
    stretches = line.stretches(end)
    assert stretches[0].start == 0
    assert all(before.end == after.start and before.bucket != after.bucket for before, after in pairwise(stretches))
    sums = dict.fromkeys((*BUCKETS, *PART_OF), 0.0)
    for stretch in stretches:
        sums[stretch.bucket] += stretch.seconds
    assert sums == pytest.approx(line.totals(end))


def reached(*steps: tuple[float, int]) -> Progress:
    progress = Progress()
    for t, step in steps:
        progress.reach(t, step)
    return progress


def test_time_left_follows_the_pace_so_far() -> None:
    assert reached((10.0, 1)).seconds_left(101, 10.0) is None
    assert reached((10.0, 1), (20.0, 11)).seconds_left(101, 20.0) == 90.0
    assert reached((10.0, 1), (20.0, 11)).seconds_left(11, 20.0) == 0.0


def test_stall_increases_the_time_left() -> None:
    assert reached((10.0, 1), (20.0, 11)).seconds_left(101, 30.0) == 180.0


def test_the_pace_of_long_ago_does_not_count() -> None:
    slow = [(100.0 * step, step) for step in range(1, 200)]
    fast = [(19_900.0 + step, 199 + step) for step in range(1, 200)]
    assert reached(*slow, *fast).seconds_left(498, 20_099.0) == 100.0


def test_earlier_step_restarts_the_pace_measurement() -> None:
    assert reached((1.0, 100), (2.0, 200), (3.0, 100)).seconds_left(200, 3.0) is None


def test_a_late_record_does_not_shift_the_others() -> None:
    time = SteadyTime()
    assert [time.shift({"t": t}, "events")["t"] for t in (0, 500, 490, 100, 501, 900)] == [0, 500, 490, 500, 501, 900]
