"""The interval of a replica that is slow or has loaded a state, with ``diloco.grace_s``."""

import math
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.config import DilocoConfig
from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.interval_length import EmptyInterval, IntervalTiming, steps_in_time
from tests.support.reports import REPORT

CONFIG = DilocoConfig(sync_every=20, grace_s=2.0)


def make_timing(config: DilocoConfig = CONFIG) -> tuple[IntervalTiming, Interval]:
    """Return those of slot 0, in a run of five intervals."""
    interval = Interval(OuterSchedule(steps=100, sync_every=config.sync_every))
    connections: Any = SimpleNamespace(config=config, settings=SimpleNamespace(slot=0))
    return IntervalTiming(connections, interval), interval


def train(interval: Interval, *seconds: float) -> None:
    for step_s in seconds:
        interval.add(Trained(tokens=1, seconds=step_s))


def commit(timing: IntervalTiming, *step_s: float) -> None:
    timing.begin(1, [replace(REPORT, slot=slot, step_us=round(each * 1e6)) for slot, each in enumerate(step_s)])


@pytest.mark.parametrize(
    ("step_s", "overlap", "steps"),
    [
        ((1, 1, 1, 5), 0, 4),
        ((1, 1, 1, 5), 2, 3),
        ((1, 1, 1, 30), 0, 0),
        ((1, 1, 1, 1.04), 0, None),
        ((1, 1, 5, 5), 0, 4),
        ((1, 5), 0, 4),
        ((5, 1), 0, None),
        ((1, 5, 5), 0, None),
        ((1, 1, 1, 0), 0, None),
        ((0, 1, 1, 5), 0, 4),
    ],
)
def test_a_slow_members_steps_are_limited_by_the_grace_window(
    step_s: tuple[float, ...], overlap: int, steps: int | None
) -> None:
    assert steps_in_time(step_s, [20] * len(step_s), len(step_s) - 1, overlap=overlap, grace_s=2.0) == steps


@pytest.mark.parametrize(
    ("step_s", "grace_s", "quota"), [((5, 1), 2.0, 4), ((1, 5), 2.0, 20), ((5, 1), 200.0, 20), ((5, 1), None, 20)]
)
def test_the_slow_one_of_two_replicas_shortens_its_interval_if_it_would_be_late(
    step_s: tuple[float, float], grace_s: float | None, quota: int
) -> None:
    timing, interval = make_timing(replace(CONFIG, grace_s=grace_s))

    commit(timing, *step_s)

    assert (interval.quota, interval.is_shortened) == (quota, quota < 20)


@pytest.mark.parametrize(("pending_steps", "quota"), [(0, 1), (1, 0)])
def test_a_step_that_outlasts_an_interval_begins_only_when_the_last_one_is_averaged(
    pending_steps: int, quota: int
) -> None:
    timing, interval = make_timing()
    train(interval, *[30.0] * pending_steps)

    commit(timing, 30.0, 1.0)

    assert interval.quota == quota


def test_a_slow_first_step_does_not_shorten_the_next_interval() -> None:
    timing, interval = make_timing()
    train(interval, 8.0, 1.0)

    commit(timing, interval.step_s, 1.0)

    assert interval.quota == 20


def test_no_step_overlaps_with_the_sync_of_a_shortened_interval_or_the_last() -> None:
    timing, interval = make_timing(replace(CONFIG, overlap_steps=2))
    interval.shorten_to(interval.quota)
    assert timing.overlap == 0

    commit(timing, 1.0, 1.0)
    assert timing.overlap == 2

    interval.begin(4)
    assert timing.overlap == 0


@pytest.mark.parametrize(
    ("seconds", "is_shortened", "early_s"),
    [([9.0, 2.0, 2.0], True, 34.0), ([9.0], True, math.inf), ([9.0] * 20, True, 0.0), ([9.0, 2.0, 2.0], False, 0.0)],
    ids=["skipped steps", "unknown pace", "whole", "on schedule"],
)
def test_a_replica_is_early_by_at_most_the_steps_that_it_has_skipped(
    seconds: list[float], is_shortened: bool, early_s: float
) -> None:
    timing, interval = make_timing()
    if is_shortened:
        interval.shorten_to(interval.quota)

    train(interval, *seconds)

    assert timing.early_s == early_s


def test_an_interval_is_empty_only_if_it_was_shortened_and_no_participant_has_trained() -> None:
    timing, interval = make_timing()
    idle, peer = replace(REPORT, tokens=0), replace(REPORT, slot=1)
    timing.check_trained([idle], has_data=True)
    interval.shorten_to(0)
    timing.check_trained([idle, peer], has_data=True)

    with pytest.raises(EmptyInterval):
        timing.check_trained([idle, replace(peer, outer_step=0)], has_data=True)
