import dataclasses
import itertools

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from elastic_train.diloco.schedule import OuterSchedule


@st.composite
def schedules(draw: st.DrawFn) -> OuterSchedule:
    fragments = draw(st.integers(1, 6))
    return OuterSchedule(
        steps=draw(st.integers(1, 300)),
        sync_every=fragments * draw(st.integers(1, 25)),
        fragments=fragments,
    )


@given(schedules())
def test_quotas_add_up_to_the_run(schedule: OuterSchedule) -> None:
    assert sum(schedule.quota(k) for k in range(schedule.outer_steps)) == schedule.steps
    assert schedule.start(0) == 0
    assert schedule.start(schedule.outer_steps) == schedule.steps
    assert schedule.quota(schedule.outer_steps) == 0


@given(schedules(), st.integers(1, 100))
def test_a_finished_run_goes_on_like_a_new_one(before: OuterSchedule, more: int) -> None:
    new = dataclasses.replace(before, steps=more)
    resumed = dataclasses.replace(before, steps=before.steps + more, first=before.outer_steps, first_step=before.steps)

    starts = [resumed.start(k) for k in range(resumed.first, resumed.outer_steps + 1)]
    assert starts == [before.steps + new.start(k) for k in range(new.outer_steps + 1)]
    # A restore within that run keeps its syncs where they are.
    for k in range(resumed.first, resumed.outer_steps):
        if resumed.start(k) < resumed.steps:
            restored = dataclasses.replace(resumed, first=k, first_step=resumed.start(k))
            assert (restored.outer_steps, restored.start(k + 1)) == (resumed.outer_steps, resumed.start(k + 1))


@given(schedules())
def test_only_the_last_interval_is_short(schedule: OuterSchedule) -> None:
    quotas = [schedule.quota(k) for k in range(schedule.outer_steps)]
    trained = [quota for quota in quotas if quota]

    assert quotas == trained + [0] * (schedule.fragments - 1)
    assert all(quota == schedule.interval for quota in trained[:-1])
    assert 1 <= trained[-1] <= schedule.interval


@given(schedules())
def test_every_fragment_syncs_with_all_that_was_trained(schedule: OuterSchedule) -> None:
    last_sync = {k % schedule.fragments: schedule.start(k + 1) for k in range(schedule.outer_steps)}

    assert last_sync == dict.fromkeys(range(schedule.fragments), schedule.steps)


@given(schedules())
def test_a_fragment_syncs_once_in_sync_every_steps(schedule: OuterSchedule) -> None:
    for outer_step in range(schedule.outer_steps - schedule.fragments):
        apart = schedule.start(outer_step + schedule.fragments) - schedule.start(outer_step)
        assert apart == min(schedule.sync_every, schedule.steps - schedule.start(outer_step))


@pytest.mark.parametrize(
    ("schedule", "starts"),
    [
        (OuterSchedule(steps=10, sync_every=4), [0, 4, 8, 10]),
        (OuterSchedule(steps=8, sync_every=4), [0, 4, 8]),
        (OuterSchedule(steps=3, sync_every=1), [0, 1, 2, 3]),
        (OuterSchedule(steps=3, sync_every=20), [0, 3]),
        (OuterSchedule(steps=10, sync_every=4, fragments=2), [0, 2, 4, 6, 8, 10, 10]),
        (OuterSchedule(steps=3, sync_every=4, fragments=4), [0, 1, 2, 3, 3, 3, 3]),
    ],
)
def test_syncs_fall_on_multiples_of_the_interval_and_on_the_last_step(
    schedule: OuterSchedule, starts: list[int]
) -> None:
    assert [schedule.start(k) for k in range(schedule.outer_steps + 1)] == starts


@st.composite
def trained_intervals(draw: st.DrawFn) -> tuple[OuterSchedule, int]:
    """A schedule, and an outer step after which there is something to train."""
    schedule = draw(schedules())
    return schedule, draw(st.integers(0, -(-schedule.steps // schedule.interval) - 1))


@given(trained_intervals())
def test_a_replica_at_the_nominal_pace_counts_one_by_one(interval: tuple[OuterSchedule, int]) -> None:
    schedule, outer_step = interval
    length = schedule.quota(outer_step)

    numbers = [schedule.number(outer_step, done, length) for done in range(1, length + 1)]

    assert numbers == list(range(schedule.start(outer_step) + 1, schedule.start(outer_step + 1) + 1))


@given(trained_intervals(), st.integers(1, 60))
def test_any_quota_spreads_its_steps_evenly_over_the_nominal_interval(
    interval: tuple[OuterSchedule, int], quota: int
) -> None:
    schedule, outer_step = interval
    length, start = schedule.quota(outer_step), schedule.start(outer_step)

    numbers = [schedule.number(outer_step, done, quota) for done in range(1, quota + 1)]

    assert numbers == sorted(numbers)
    assert start + 1 <= numbers[0] <= start + -(-length // quota)
    assert numbers[-1] == schedule.start(outer_step + 1)
    # No replica skips more nominal steps than its pace makes necessary, nor stands still for longer.
    apart = [after - before for before, after in itertools.pairwise(numbers)]
    assert all(length // quota <= gap <= -(-length // quota) for gap in apart)
    assert schedule.number(outer_step, quota + 3, quota) == numbers[-1]


@given(schedules(), st.integers(0, 5))
def test_after_the_end_every_step_is_the_last(schedule: OuterSchedule, done: int) -> None:
    assert schedule.number(schedule.outer_steps, done, 0) == schedule.steps


@pytest.mark.parametrize(
    ("quota", "numbers"), [(2, [6, 8]), (3, [6, 7, 8]), (4, [5, 6, 7, 8]), (6, [5, 6, 6, 7, 8, 8])]
)
def test_a_replica_with_its_own_quota_skips_or_repeats_nominal_steps(quota: int, numbers: list[int]) -> None:
    schedule = OuterSchedule(steps=10, sync_every=4)

    assert [schedule.number(1, done, quota) for done in range(1, quota + 1)] == numbers


def test_a_quota_of_zero_maps_to_the_last_step_of_the_interval() -> None:
    assert OuterSchedule(steps=10, sync_every=4).number(1, 1, 0) == 8


@given(schedules(), st.data())
def test_each_step_of_gradients_is_an_outer_step_and_diloco_counts_from_the_change(plain, data) -> None:
    gradient_steps, first_step = data.draw(st.integers(0, plain.steps)), data.draw(st.integers(0, plain.steps - 1))
    schedule = dataclasses.replace(plain, gradient_steps=gradient_steps).resumed_at(7, first_step)

    quotas = [schedule.quota(outer_step) for outer_step in range(7, schedule.outer_steps)]

    whole, rest = divmod(plain.steps - max(gradient_steps, first_step), plain.interval)
    of_diloco = [plain.interval] * whole + [rest] * (rest > 0)
    last_fragments = [0] * (plain.fragments - 1) if of_diloco else []
    assert quotas == [1] * (gradient_steps - first_step) + of_diloco + last_fragments
    assert schedule.start(7) == first_step


@st.composite
def changing_schedules(draw: st.DrawFn) -> OuterSchedule:
    """With later intervals, also beyond the end, and perhaps with gradients first or from a checkpoint."""
    plain = draw(schedules())
    later = draw(st.dictionaries(st.integers(1, plain.steps + 5), st.integers(1, 25), max_size=5))
    schedule = dataclasses.replace(
        plain,
        later_intervals=tuple((step, plain.fragments * length) for step, length in sorted(later.items())),
        gradient_steps=draw(st.just(0) | st.integers(0, plain.steps)),
    )
    return schedule.resumed_at(7, draw(st.integers(0, plain.steps - 1))) if draw(st.booleans()) else schedule


def walk(schedule: OuterSchedule) -> list[int]:
    """Return the step of each outer step from the first on, found by counting down each interval."""
    sync_every, later = schedule.sync_every, dict(schedule.later_intervals)
    starts, left = [schedule.first_step], 0
    for step in range(schedule.steps):
        sync_every = later.get(step, sync_every)
        if step < schedule.first_step:
            continue
        left = (left or (1 if step < schedule.gradient_steps else sync_every // schedule.fragments)) - 1
        if not left or step + 1 == schedule.steps:
            starts.append(step + 1)
    return starts + [schedule.steps] * (schedule.fragments - 1) * (schedule.gradient_steps < schedule.steps)


@given(changing_schedules())
@example(OuterSchedule(steps=30, sync_every=10, later_intervals=((3, 2), (5, 7), (10, 4), (30, 1))))
@example(OuterSchedule(steps=12, sync_every=10, later_intervals=((11, 1),)))
def test_later_intervals_give_the_syncs_of_a_walk_step_by_step(schedule: OuterSchedule) -> None:
    assert [schedule.start(k) for k in range(schedule.first, schedule.outer_steps + 1)] == walk(schedule)


@given(changing_schedules(), st.data())
def test_a_restore_keeps_the_syncs_of_later_intervals_where_they_are(schedule, data) -> None:
    starts = walk(schedule)
    done = data.draw(st.integers(0, starts.index(schedule.steps) - 1))

    restored = schedule.resumed_at(schedule.first + done, starts[done])

    assert [restored.start(k) for k in range(restored.first, restored.outer_steps + 1)] == starts[done:]


def test_an_interval_that_has_begun_keeps_its_length() -> None:
    schedule = OuterSchedule(steps=30, sync_every=10, later_intervals=((11, 4),))
    assert [schedule.start(k) for k in range(schedule.outer_steps + 1)] == [0, 10, 20, 24, 28, 30]


def test_averaged_gradients_are_compared_by_the_interval_of_their_step() -> None:
    schedule = OuterSchedule(steps=30, sync_every=4, later_intervals=((8, 10),), gradient_steps=30)
    assert [k for k in range(1, 31) if schedule.ends_interval(k)] == [4, 8, 10, 20, 30]


@pytest.mark.parametrize(
    ("schedule", "shares"),
    [
        (OuterSchedule(steps=40, sync_every=10, later_intervals=((15, 5), (30, 10))), [1, 1, 0.5, 1, 1]),
        (OuterSchedule(steps=30, sync_every=20, later_intervals=((20, 4),), fragments=2), [1, 1, 0.2, 0.2, 1, 1, 1, 1]),
        (OuterSchedule(steps=60, sync_every=5).resumed_at(2, 45, 20), [0.25, 1, 1]),
    ],
)
def test_each_fragments_momentum_shrinks_once_with_a_shorter_interval(schedule, shares) -> None:
    assert [schedule.momentum_share(k) for k in range(schedule.first, schedule.outer_steps)] == shares
