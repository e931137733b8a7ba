"""The figures of the benchmarks of changes to a live run."""

import click
import pytest
from click.testing import CliRunner

from scripts.bench_picture import bench_picture
from scripts.benchmarks.loss_at_changes import around
from scripts.benchmarks.resize import Span, gaps_of, lost_tokens, pauses_of, resize

TOKEN_S = 1 / 60
CALM = Span(0.0, 4.5)


def logged(replica, times, tokens, *, first_step=1, sync_every=2):
    """The records of one process, which has trained ``tokens`` in the step of each time."""
    return [
        {
            "replica": replica,
            "t": t,
            "step": first_step + index,
            "outer_step": (first_step + index - 1) // sync_every,
            "tokens": sum(tokens[: index + 1]),
        }
        for index, t in enumerate(times)
    ]


def pause(metrics, change, *, replicas=1, keeps_batch=False):
    return pauses_of(gaps_of(metrics, replicas, token_s=TOKEN_S, keeps_batch=keeps_batch), CALM, change).longest


def test_a_pause_is_the_excess_over_a_calm_step_or_sync():
    # A calm sync takes 0.2 s. The fifth gap is a step with a pause, and the sixth a sync with one.
    metrics = logged(0, [0.0, 1.0, 2.2, 3.2, 4.4, 5.7, 7.3], [60] * 7)
    assert pause(metrics, Span(4.5, 5.0)) == pytest.approx(0.3)
    assert pause(metrics, Span(4.5, 8.0)) == pytest.approx(0.4)


def test_consecutive_pauses_add_up_for_each_replica():
    metrics = [*logged(0, [0, 1, 2, 3, 4, 5.2, 6.5, 7], [60] * 8), *logged(1, [0, 1, 2, 3, 4, 5.4, 6.4, 7.4], [60] * 8)]
    gaps = gaps_of(metrics, 2, token_s=TOKEN_S, keeps_batch=True)
    assert pauses_of(gaps, CALM, Span(4.5, 8.0)) == pytest.approx((0.4, 0.5))


def test_only_the_replicas_that_stay_have_pauses():
    metrics = [*logged(0, range(8), [60] * 8), *logged(1, [0, 1, 2, 3, 4, 9], [60] * 6)]
    assert [pause(metrics, Span(4.5, 9.0), replicas=count) for count in (1, 2)] == pytest.approx([0, 4])


def test_with_averaged_gradients_a_step_lasts_as_long_as_its_largest_share():
    times = [0, 1, 2, 3, 4, 4.75, 5.25, 5.75]
    metrics = [*logged(0, times, [60] * 5 + [10] * 3), *logged(1, times, [60] * 5 + [30] * 3)]
    assert pause(metrics, Span(4.5, 7.0), keeps_batch=True) == pytest.approx(0.25)


def test_a_stop_and_resume_is_one_pause():
    metrics = [*logged(0, range(6), [60] * 6), *logged(0, [20, 21, 22], [60] * 3, first_step=7)]
    assert pause(metrics, Span(4.5, 22.0)) == pytest.approx(14)


@pytest.mark.parametrize(
    "during",
    [
        pytest.param([(15, 100), (20, 50), (25, 50), (30, 100)], id="fewer tokens"),
        pytest.param([(15, 100), (25, 100), (30, 100)], id="slower steps"),
    ],
)
def test_a_move_loses_what_the_calm_rate_promises_less_what_was_committed(during):
    commits = [{"t": t, "all_tokens": tokens} for t, tokens in [(0, 7), (5, 100), (10, 100), *during, (35, 7)]]
    assert lost_tokens(commits, Span(0, 10), Span(10, 30)) == pytest.approx(100)


def test_a_jump_shows_although_the_loss_is_lower_at_the_end_of_the_window():
    figures = around({0: 9.0, 150: 5.5, 200: 5.0, 205: 5.3, 300: 4.9, 305: 7.0}, 200)
    assert figures == {"loss": 5.0, "highest": 0.3, "end": -0.1, "curve": [(-50, 5.5), (0, 5.0), (5, 5.3), (100, 4.9)]}


def test_the_loss_between_two_evaluations_is_interpolated():
    figures = around({0: 6.0, 50: 5.0, 100: 4.5, 150: 4.0}, 10)
    assert (figures["loss"], figures["highest"], figures["end"]) == (5.8, -0.8, -1.4)


@pytest.mark.parametrize(
    ("command", "words", "message"),
    [
        (resize, ["--", "--debug.min_step_s", "0"], "a value above 0"),
        (bench_picture, ["--steps", "50", "--scale", "50", "3"], "an earlier step"),
    ],
)
def test_what_cannot_be_measured_is_refused_before_a_run(command, words, message):
    with pytest.raises(click.UsageError, match=message):
        CliRunner().invoke(command, words, standalone_mode=False, catch_exceptions=False)
