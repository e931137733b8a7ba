"""The job that stops and reads a checkpoint, against cases added up by hand."""

import math

import pytest

from elastic_train.tools.simulation.comparison import best_interval_s, stop_and_reload
from elastic_train.tools.simulation.failure_rates import SimulatedFailure
from elastic_train.tools.simulation.outcome import Outcome
from tests.support.simulated import config, inputs


def job(*failures: SimulatedFailure, every_s: float = 100.0, most_s: float = 1010.0, slowest_s: float = 0.0) -> Outcome:
    return stop_and_reload(
        config(), inputs(), iter(failures), slowest_s=slowest_s, every_s=every_s, seed=0, most_s=most_s
    )


def test_without_failures_only_start_and_checkpoints_cost_anything():
    # 10 s of start, then nine times 100 s and a checkpoint of 5 s, and 55 s of the tenth.
    run = job()
    assert run.commits == 9
    assert run.steps == 955
    assert run.spent == pytest.approx({"train": 4 * 955, "wait": 4 * 45, "sync": 0, "heal": 0, "down": 4 * 10})
    assert run.useful == run.efficiency == pytest.approx(955 / 1010)


def test_failure_stops_all_replicas_and_loses_the_work_since_the_checkpoint():
    # Two checkpoints by then, and 40 s more; back 1 + 20 + 5 s later, for another 724 s.
    run = job(SimulatedFailure(t=250, replica=2, kind="kill"))
    again = 1000 - 250 - 26
    kept = 200 + 6 * 100 + (again - 6 * 105)
    assert run.steps == kept
    assert run.spent["train"] == pytest.approx(4 * (kept + 40))
    assert run.spent["down"] == pytest.approx(4 * (10 + 26))
    assert run.participants == [(10, 4), (260, 0), (286, 4)]
    assert (run.fewest, run.most, run.failures) == (0, 4, 1)


def test_a_lost_host_must_be_replaced_first():
    run = job(SimulatedFailure(t=250, replica=2, kind="host"))
    assert run.spent["down"] == pytest.approx(4 * (10 + 10 + 50 + 20 + 5))


def test_only_a_spontaneous_failure_hits_a_restarting_job():
    first = SimulatedFailure(t=250, replica=2, kind="kill")
    worn, injected = (SimulatedFailure(t=260, replica=0, kind="kill", is_injected=purpose) for purpose in (False, True))
    assert job(first, worn).spent["down"] == pytest.approx(4 * (10 + 10 + 26))
    assert job(first, injected) == job(first)


def test_failure_without_checkpoints_loses_all_work():
    run = job(SimulatedFailure(t=999, replica=0, kind="kill"), every_s=math.inf)
    assert (run.useful_s, run.steps, run.commits) == (0, 0, 0)


def test_all_wait_for_the_slowest_at_each_step():
    run = job(every_s=math.inf, slowest_s=0.25)
    assert run.steps == 800
    assert run.shares["wait"] == pytest.approx(200 / 1010)


def test_youngs_interval_loses_the_least():
    failures = [SimulatedFailure(t=t, replica=0, kind="kill") for t in range(977, 100_000, 1013)]
    best = best_interval_s(5.0, 1000.0)
    assert best == 100
    kept = {every_s: job(*failures, every_s=every_s, most_s=100_000).steps for every_s in (best / 4, best, 4 * best)}
    assert max(kept, key=lambda every_s: kept[every_s]) == best
