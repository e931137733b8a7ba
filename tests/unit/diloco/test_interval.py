import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.schedule import OuterSchedule
from tests.support.replica_groups import on_each_rank, together

SCHEDULE = OuterSchedule(steps=20, sync_every=8, fragments=2)
STEP = Trained(tokens=10, seconds=0.5)


@pytest.fixture
def interval() -> Interval:
    return Interval(SCHEDULE)


def train(interval: Interval, steps: int) -> None:
    for _ in range(steps):
        interval.add(STEP)


def test_a_whole_run_walks_through_every_step() -> None:
    interval, walked, fragments = Interval(SCHEDULE), [], []
    while interval.outer_step < SCHEDULE.outer_steps:
        while not interval.full:
            walked.append(interval.next_step)
            interval.add(STEP)
        fragments.append(interval.fragment)
        interval.begin(interval.outer_step + 1)

    assert walked == list(range(1, 21))
    assert fragments == [0, 1, 0, 1, 0, 1]


def test_a_run_that_goes_on_from_a_snapshot_begins_there() -> None:
    interval = Interval(OuterSchedule(steps=20, sync_every=8, fragments=2, first=3, first_step=12))

    assert (interval.outer_step, interval.fragment, interval.next_step, interval.quota) == (3, 1, 13, 4)


def test_an_interval_is_full_at_its_quota(interval: Interval) -> None:
    assert (interval.done, interval.quota, interval.full) == (0, 4, False)
    train(interval, 3)
    assert (interval.next_step, interval.full) == (4, False)
    train(interval, 1)
    assert (interval.done, interval.full) == (4, True)

    interval.begin(1)

    assert (interval.done, interval.quota, interval.full, interval.next_step) == (0, 4, False, 5)


@pytest.mark.parametrize(("steps", "at_least", "left"), [(0, 1, 4), (1, 1, 3), (9, 1, 1), (9, 3, 3), (9, 6, 4)])
def test_leaving_out_steps_lowers_the_quota_down_to_a_minimum(
    interval: Interval, steps: int, at_least: int, left: int
) -> None:
    interval.leave_out(steps, at_least)

    assert interval.quota == left
    train(interval, left)
    assert interval.full


def test_after_the_last_outer_step_there_is_nothing_to_leave_out() -> None:
    interval = Interval(SCHEDULE)
    interval.begin(SCHEDULE.outer_steps)
    interval.leave_out(1)

    assert interval.quota == 0


def test_a_smaller_quota_skips_nominal_steps_for_one_interval(interval: Interval) -> None:
    interval.begin(1)
    interval.end_after(2)

    walked = []
    while not interval.full:
        walked.append(interval.next_step)
        interval.add(STEP)

    assert walked == [6, 8]
    interval.begin(2)
    assert interval.quota == 4


def test_at_the_end_of_the_run_there_is_nothing_to_train(interval: Interval) -> None:
    interval.begin(5)

    assert (interval.quota, interval.full) == (0, True)
    assert interval.next_step == 20


@pytest.mark.parametrize("steps", [0, 1])
def test_an_interval_can_end_early(interval: Interval, steps: int) -> None:
    train(interval, 2)

    interval.end_after(steps)

    assert interval.quota == 2 + steps
    train(interval, steps)
    assert interval.full


def means(interval: Interval) -> tuple[float, float | None, float | None]:
    return interval.step_s, interval.loss, interval.grad_norm


def test_means_are_those_since_the_last_outer_step(interval: Interval) -> None:
    assert means(interval) == (0.0, None, None)
    interval.add(Trained(tokens=30, seconds=1.0, loss=torch.tensor(2.0), grad_norm=0.5))
    interval.add(Trained(tokens=10, seconds=4.0, loss=torch.tensor(6.0)))
    interval.add(Trained(tokens=5, seconds=4.0))

    # The incarnation's first step is not timed.
    assert means(interval) == (4.0, (30 * 2.0 + 10 * 6.0) / 40, 0.5)

    interval.begin(1)

    assert means(interval) == (0.0, None, None)


def test_each_fragment_has_its_own_pending_tokens(interval: Interval) -> None:
    train(interval, 4)
    assert (interval.pending_tokens, interval.pending_tokens_of(0), interval.pending_tokens_of(1)) == (40, 40, 40)

    interval.mark_averaged(0, interval.tokens)
    interval.begin(1)
    train(interval, 4)

    assert interval.pending_tokens == 40
    assert (interval.pending_tokens_of(0), interval.pending_tokens_of(1)) == (40, 80)

    interval.mark_averaged(1, interval.tokens)

    assert interval.pending_tokens == 0
    assert (interval.pending_tokens_of(0), interval.pending_tokens_of(1)) == (40, 0)


def test_tokens_trained_during_a_sync_stay_pending(interval: Interval) -> None:
    train(interval, 3)
    captured = interval.tokens
    train(interval, 1)

    interval.mark_averaged(0, captured)
    interval.begin(1)

    assert (interval.tokens, interval.pending_tokens, interval.pending_tokens_of(0), interval.pending_tokens_of(1)) == (
        40,
        10,
        10,
        40,
    )


def test_ranks_sum_their_labels_and_weight_each_steps_loss_by_the_sum() -> None:
    groups = together(3)
    # By step and rank. The last rank has another rank's batch.
    labels = [(3, 0, 0), (0, 0, 0), (2, 7, 0)]

    def count(rank: int) -> tuple[int, float | None]:
        interval = Interval(SCHEDULE)
        for shares, loss in zip(labels, (2.0, float("nan"), 6.0), strict=True):
            interval.add(Trained(tokens=20, labels=shares[rank], seconds=1.0, loss=torch.tensor(loss)))
            # Again after each step, as after a cancelled attempt.
            interval.sum_labels(groups[rank].gather)
        return interval.labels_in(interval.pending_tokens), interval.loss

    assert on_each_rank(3, count) == [(12, (3 * 2.0 + 9 * 6.0) / 12)] * 3


def test_labels_stay_pending_as_long_as_their_tokens(interval: Interval) -> None:
    def pending() -> list[int]:
        interval.sum_labels(lambda own: [own, own])
        return [interval.labels_in(interval.pending_tokens_of(fragment)) for fragment in (0, 1)]

    interval.add(Trained(tokens=10, labels=1, seconds=1.0))
    captured = interval.tokens
    assert pending() == [2, 2]
    interval.add(Trained(tokens=10, labels=2, seconds=1.0))
    # A catch-up begins an interval, and settles nothing.
    interval.begin(2)
    interval.add(Trained(tokens=10, labels=4, seconds=1.0))
    assert pending() == [14, 14]

    interval.mark_averaged(0, captured)
    assert pending() == [12, 14]
    interval.mark_averaged(1, interval.tokens)
    assert pending() == [12, 0]
    interval.add(Trained(tokens=10, labels=5, seconds=1.0))
    interval.clear_pending()
    assert pending() == [0, 0]


def test_clearing_leaves_no_fragment_with_pending_tokens(interval: Interval) -> None:
    train(interval, 3)

    interval.clear_pending()

    assert (interval.tokens, interval.pending_tokens) == (30, 0)
    assert (interval.pending_tokens_of(0), interval.pending_tokens_of(1)) == (0, 0)


@given(st.lists(st.tuples(st.integers(0, 5), st.sampled_from(["commit", "retry", "abandon"])), max_size=12))
def test_every_token_is_averaged_once_or_lost_or_pending(intervals: list[tuple[int, str]]) -> None:
    interval, averaged, gone = Interval(SCHEDULE), 0, 0
    for steps, end in intervals:
        train(interval, steps)
        if end == "commit":
            averaged += interval.pending_tokens
            interval.mark_averaged(interval.fragment, interval.tokens)
            interval.begin(interval.outer_step + 1)
        elif end == "abandon":
            gone += interval.pending_tokens
            interval.clear_pending()
            interval.begin(interval.outer_step)
        assert averaged + gone + interval.pending_tokens == interval.tokens
        assert all(interval.pending_tokens_of(fragment) >= interval.pending_tokens for fragment in (0, 1))
