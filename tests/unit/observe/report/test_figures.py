"""The figures of a report equal those of the run state, and pictures get no more points than they can show."""

import pytest

from elastic_train.observe.history import RunHistory
from elastic_train.observe.report.figures import (
    Figures,
    figures_of,
    participation,
    shares_of_time,
    training_span,
)
from elastic_train.observe.report.pictures import Loss, held_out_losses, interval_losses, lane, step_losses, thinned
from elastic_train.run_state.timeline import Stretch, TimeSpan
from tests.support import walkthrough
from tests.support.walkthrough import START, event


@pytest.fixture
def figures(history: RunHistory) -> Figures:
    return figures_of(history)


def test_report_figures_match_the_run_state(history: RunHistory, figures: Figures) -> None:
    run_state = history.run_state
    assert (figures.wall_s, figures.efficiency, figures.tokens) == (
        14.0,
        run_state.efficiency(),
        run_state.tokens_committed,
    )
    for bucket, seconds in figures.buckets.items():
        assert seconds == pytest.approx(sum(run_state.buckets(slot)[bucket] for slot in run_state.replicas))
    (recovery,) = run_state.recoveries
    assert figures.recovered.worst_s == pytest.approx(recovery.recovered_s)
    assert {name: spread.median_s for name, spread in figures.phases.items()} == pytest.approx(recovery.phases())


def test_the_times_of_each_replica_add_up_to_the_run(figures: Figures) -> None:
    assert figures.unaccounted_s == pytest.approx(0.0)
    assert sum(figures.buckets.values()) == pytest.approx(3 * figures.wall_s)
    assert figures.starting_s == pytest.approx(3 * 4.0)


def test_rates_are_measured_over_the_training_span(history: RunHistory, figures: Figures) -> None:
    assert training_span(history) == TimeSpan(START + 5.0, START + 13.5)
    assert figures.tokens_a_minute == pytest.approx(60 * 800 / 8.5)
    assert figures.participants_mean == pytest.approx((3 * 3.0 + 2 * 3.8 + 3 * 1.7) / 8.5)
    assert figures.participants_least == 2
    assert figures.sync_participants_mean == pytest.approx(8 / 3)
    assert figures.bytes_per_token == pytest.approx(8 * 4096 / 800)
    assert figures.survivor_wait_s == 1.5


def test_a_replica_that_starts_a_moment_later_was_not_away() -> None:
    history = RunHistory()
    for record in walkthrough.events():
        late = record["event"] == "replica_state" and record["replica"] == 2 and record["to"] == "RUNNING"
        history.apply(record | {"t": record["t"] + 0.1} if late else record)
    assert participation(history) == pytest.approx({2: 3.8 / 8.4, 3: 4.6 / 8.4})


def test_a_failed_attempt_counts_once_however_many_replicas_log_it(history: RunHistory) -> None:
    for replica in (1, 2):
        history.apply(event(13.1, "sync_retried", replica, outer_step=3, attempt=1, cause="comm_error"))
    history.apply(event(13.2, "sync_retried", 2, outer_step=3, attempt=2, cause="comm_error"))
    figures = figures_of(history)
    assert (figures.syncs_committed, figures.syncs_attempted, figures.committed_share) == (3, 5, 0.6)


def test_a_run_that_has_just_begun_has_no_figures_yet() -> None:
    history = RunHistory()
    history.apply(walkthrough.events()[0])
    figures = figures_of(history)
    assert (figures.wall_s, figures.trained_s, figures.failures) == (0.0, 0.0, 0)
    assert figures.participants_mean is figures.tokens_a_minute is figures.committed_share is figures.loss is None


def test_time_shares_count_only_the_span() -> None:
    counts = [(0.0, 1), (2.0, 2), (6.0, 1), (8.0, 2)]
    assert shares_of_time(counts, TimeSpan(2.0, 12.0)) == {1: 0.2, 2: 0.8}
    assert shares_of_time(counts, TimeSpan(-2.0, 2.0)) == {0: 0.5, 1: 0.5}
    assert shares_of_time([], TimeSpan(0.0, 0.0)) == {}


def test_the_loss_of_a_step_is_the_mean_of_the_replicas_that_logged_it(history: RunHistory) -> None:
    assert [loss.step for loss in step_losses(history)] == [1, 20, 40, 60]
    assert [loss.t for loss in step_losses(history)] == [START + after for after in (5.2, 7.0, 10.0, 13.0)]
    assert [loss.loss for loss in step_losses(history)] == pytest.approx([8.1, 7.0, 6.0, 5.2])


def test_the_loss_of_an_interval_stands_in_its_middle() -> None:
    history = RunHistory()
    for record in walkthrough.events():
        history.apply(record | {"loss": 7.5 - record["outer_step"]} if record["event"] == "sync_committed" else record)
    assert interval_losses(history) == [
        Loss(10, START + 6.0, 6.5),
        Loss(30, START + 8.5, 5.5),
        Loss(50, START + 11.5, 4.5),
    ]


def test_the_loss_on_held_out_data_is_that_of_the_last_evaluation(history: RunHistory, figures: Figures) -> None:
    assert figures.held_out_loss is None
    for after, outer_step, loss in ((7.5, 1, 7.5), (13.2, 3, 5.5), (13.3, 4, None)):
        history.apply(event(after, "validated", 1, outer_step=outer_step, inner_step=20 * outer_step, loss=loss))
    assert held_out_losses(history) == [Loss(20, START + 7.5, 7.5), Loss(60, START + 13.2, 5.5)]


def test_many_losses_become_the_means_of_neighbours() -> None:
    losses = [Loss(step, 2.0 * step, step % 2) for step in range(1000)]
    assert thinned(losses, 1000) == losses
    assert thinned(losses, 100)[:2] == [Loss(4.5, 9.0, 0.5), Loss(14.5, 29.0, 0.5)]
    assert len(thinned(losses, 300)) <= 300


def test_a_lane_has_as_many_stretches_as_columns_and_still_shows_each_absence() -> None:
    stretches = [Stretch("wait" if n % 4 else "train", n, n + 1.0) for n in range(4000)]
    stretches[2001:2002] = [Stretch("down", 2001, 2001.1), Stretch("train", 2001.1, 2002)]
    shown = lane(stretches, 0.0, 4000.0, columns=100)
    assert len(shown) <= 100
    assert [s for s in shown if s.bucket == "down"] == [Stretch("down", 2000.0, 2040.0)]
    assert sum(s.seconds for s in shown) == pytest.approx(4000.0)
    assert lane(stretches[:10], 0.0, 10.0, columns=100) == stretches[:10]
