import dataclasses
import math

import pytest

from elastic_train.observe.history import RunHistory
from elastic_train.tools.sweep.results import IntervalFigures, Trial, figures_of, read_trial, trial_of
from tests.support import walkthrough


def history_with(*more, loss=(7.0, 6.0, 5.0), upto=100.0):
    """The history of the walkthrough, with what its outer steps learned, and further events."""
    history = RunHistory()
    for event in sorted([*walkthrough.events(), *more], key=lambda event: event["t"]):
        if event["t"] <= walkthrough.START + upto:
            learned = {"loss": loss[event["outer_step"] - 1]} if loss and event["event"] == "sync_committed" else {}
            history.apply(event | learned)
    for record in walkthrough.metrics_records():
        history.apply_metrics(record)
    return history


def make_trial(*intervals, **changes):
    default = Trial(
        intervals=tuple(IntervalFigures(tokens=t, loss=loss, seconds=s) for t, loss, s in intervals),
        validation_loss=None,
        bytes=1000,
        shares={"train": 0.7, "wait": 0.1, "sync": 0.1, "heal": 0.0, "down": 0.1},
        failures=0,
        wall_s=100.0,
    )
    return dataclasses.replace(default, **changes)


def test_trial_has_the_tokens_losses_and_bytes_of_its_log():
    trial = trial_of(history_with())
    assert trial is not None
    # Three replicas give 100 tokens each, but for the second outer step, at which one is away.
    assert [interval.tokens for interval in trial.intervals] == [300, 500, 800]
    assert [interval.loss for interval in trial.intervals] == [7.0, 6.0, 5.0]
    assert trial.seconds == pytest.approx(7.8)
    assert trial.bytes == 8 * 4096
    assert trial.failures == 1
    assert trial.wall_s == pytest.approx(14.0)
    assert trial.validation_loss is None


def test_shares_are_of_the_time_between_first_step_and_last_sync():
    trial = trial_of(history_with())
    assert trial is not None
    assert sum(trial.shares.values()) == pytest.approx(1.0)
    total_s = 3 * 7.8
    assert trial.shares["sync"] == pytest.approx(8 * 0.1 / total_s, abs=0.005)
    # Replica 0 is away from its death to its trainers' being built; nothing of the start of the run is in it.
    assert trial.shares["down"] == pytest.approx(3.0 / total_s, abs=0.005)


def test_logged_steps_give_the_loss_if_commits_have_none():
    trial = trial_of(history_with(loss=None))
    assert trial is not None
    assert [interval.loss for interval in trial.intervals] == pytest.approx([(8.1 + 7.0) / 2, 6.0, 5.2])


def test_the_last_loss_on_held_out_data_is_taken_if_all_runs_have_it():
    evaluated = [
        walkthrough.event(13.1, "validated", 1, outer_step=outer_step, inner_step=20 * outer_step, loss=loss)
        for outer_step, loss in ((2, 6.5), (3, 5.5))
    ]
    trial = trial_of(history_with(*evaluated))
    assert trial is not None
    assert trial.validation_loss == 5.5
    assert figures_of([trial])[0].loss == 5.5
    assert figures_of([trial, make_trial((10, 5.0, 1.0))])[0].loss != 5.5


def test_a_run_is_read_from_its_folder(tmp_path):
    assert read_trial(walkthrough.write(tmp_path)) == trial_of(history_with(loss=None))


def test_outer_steps_superseded_by_a_restore_do_not_count():
    trial = trial_of(history_with(walkthrough.event(10.5, "run_restored", outer_step=1, inner_step=20, path="p")))
    assert trial is not None
    assert [interval.tokens for interval in trial.intervals] == [300, 600]


def test_a_run_without_an_outer_step_has_no_figures():
    assert trial_of(history_with(upto=6.0)) is None
    assert trial_of(RunHistory()) is None


def test_the_mean_loss_weighs_by_tokens():
    run = make_trial((100, 8.0, 1.0), (200, 6.0, 2.0), (400, 5.0, 4.0))
    assert run.training_loss(0.5, 1.0) == 5.0
    assert run.training_loss(0.25, 1.0) == pytest.approx((100 * 6 + 200 * 5) / 300)
    assert run.longest_interval == 0.5


def test_runs_are_compared_over_the_same_part_of_their_tokens():
    long = make_trial((400, 8.0, 4.0), (800, 6.0, 8.0))
    short = make_trial(*((100 * n, 9.0 - n / 2, float(n)) for n in range(1, 9)))
    figures = figures_of([long, short])
    assert [run.loss for run in figures] == [6.0, pytest.approx((6.5 + 6.0 + 5.5 + 5.0) / 4)]
    # On its own, the short one is averaged over no more than its last interval.
    assert figures_of([short])[0].loss == 5.0


def test_figures_are_per_token_and_per_second():
    (figures,) = figures_of([make_trial((400, 8.0, 4.0), (800, 6.0, 8.0))])
    assert (figures.tokens_per_s, figures.bytes_per_token) == (100.0, 1.25)
    assert (figures.waiting, figures.efficiency) == (0.2, 0.7)


def test_an_unreported_loss_stays_unknown():
    assert math.isnan(figures_of([make_trial((400, math.nan, 4.0))])[0].loss)
