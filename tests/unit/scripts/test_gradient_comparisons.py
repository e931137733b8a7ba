"""The pure parts of the comparisons of averaged gradients: their plans and their figures."""

import sys
from dataclasses import replace

import pytest

from elastic_train.data.run_data import pin_data
from scripts.bench_goodput import bench_goodput
from scripts.benchmarks import step_time
from scripts.benchmarks.comparisons import pop_command, timed_target
from scripts.benchmarks.loss_under_kills import Trained, compare, make_targets, plan_kills, sample_problems
from scripts.benchmarks.quality_trials import Trial
from scripts.benchmarks.time_to_loss import arrival_at, best_interval

BEGAN = 100.0
ENDS = {step: BEGAN + step for step in range(1, 31)}


def evaluation(t, step, loss):
    return {"t": BEGAN + t, "inner_step": step, "loss": loss, "duration_s": 0.5}


def samples(*shards):
    return [(shard, 0, f"hash {shard}") for shard in shards]


ALONE = Trained(held_out_loss=4.0, losses={1: 7.0, 2: 6.0}, draws=[samples(0, 1, 2, 3)])
CALM = replace(ALONE, draws=[samples(0, 2), samples(1, 3)])
RUNS = {
    "one_process": ALONE,
    "without_kills": CALM,
    "with_kills": Trained(held_out_loss=4.004, losses={1: 7.0, 2: 5.75}, draws=[samples(0, 2, 3), samples(1, 3)]),
}


@pytest.mark.parametrize(
    ("words", "command", "left"),
    [(["step", "--json"], step_time.step_time, ["--json"]), (["--arms", "step"], bench_goodput, ["--arms", "step"])],
)
def test_only_the_first_word_chooses_a_comparison(monkeypatch, words, command, left):
    monkeypatch.setattr(sys, "argv", ["bench", *words])

    assert pop_command(bench_goodput, step_time.step_time) is command
    assert sys.argv[1:] == left


def test_flags_change_the_sizes_but_not_what_is_compared():
    flags = ["--training.seq_len", "32", "--diloco.averaging", "updates"]

    config = timed_target("llama3_tiny.toml", flags, {}, seed=3).resolved

    assert (config.training.seq_len, config.diloco.averaging) == (32, "gradients")
    assert (config.debug.min_step_s, config.debug.seed) == (0, 3)


def test_step_times_are_compared_over_the_rounds_that_both_arms_have():
    figures = step_time.summarize({"elastic": [1.0, 3.0, 9.0], "plain_hsdp": [2.0, 3.0], "torchft_hsdp": []})

    assert figures["ratios"] == {"elastic_to_plain_hsdp": {"mean": 0.8, "error": 0.25, "rounds": [0.5, 1]}}
    assert figures["step_s"].keys() == {"elastic", "plain_hsdp"}


def test_the_busiest_processes_count_as_ranks():
    before = step_time.Usage(10, {1: 50.0, 2: 5.0, 3: 5.0})
    after = step_time.Usage(20, {1: 50.4, 2: 10.0, 3: 9.0, 4: 0.1})
    assert step_time.cpu_of_step(before, after, ranks=2) == {"ranks": 0.9, "others": 0.05}


def test_the_step_of_a_loss_is_interpolated_and_later_costs_do_not_count():
    evaluations = [evaluation(-2, 0, 8.0), evaluation(10.5, 10, 6.0), evaluation(20.5, 20, 5.0)]

    arrival = arrival_at(5.75, evaluations, ENDS, [BEGAN + 5, BEGAN + 15], began=BEGAN)

    assert (arrival.step, arrival.seconds, arrival.kills, arrival.evaluation_s) == (12.5, 13.0, 1, 0.5)


def test_a_step_that_was_evaluated_again_is_in_the_curve_once():
    evaluations = [evaluation(10.5, 10, 6.0), evaluation(19, 10, 6.0), evaluation(29, 20, None)]

    arrival = arrival_at(5.0, evaluations, ENDS, [], began=BEGAN)

    assert (arrival.seconds, arrival.curve) == (None, [(10.5, 10, 6.0)])


@pytest.mark.parametrize(("save_s", "up_s", "steps"), [(0.2, 10.0, 4), (0.8, 10.0, 8), (0.2, -1.0, 1)])
def test_dearer_checkpoints_are_rarer(save_s, up_s, steps):
    assert best_interval(step_s=0.5, save_s=save_s, up_s=up_s) == steps


def test_every_replica_is_killed_at_every_point():
    kills = plan_kills(steps=17 * 60, every=60, replicas=4)

    assert kills[:2] == ["0.0@60:kill", "1.0@120/reduce:kill"]
    assert len(kills) == len({(kill[0], kill.partition("/")[2]) for kill in kills}) == 16


def test_one_process_has_the_batch_and_the_optimizer_of_all_replicas():
    trial = Trial(method="ours", flavor="tiny", replicas=4, interval=20, steps=600, rate=0.006, seed=1)

    alone, calm, struck = (
        t.resolved for t in make_targets(trial, plan_kills(steps=600, every=60, replicas=4)).values()
    )

    assert (alone.orchestrator.replicas, alone.training.local_batch_size) == (1, 4 * calm.training.local_batch_size)
    assert alone.optimizer == calm.optimizer == struck.optimizer
    assert [len(config.faults.at) for config in (alone, calm, struck)] == [0, 0, 9]
    assert {pin_data(config).training[0].shards for config in (alone, calm, struck)} == {64}


def test_samples_may_be_drawn_again_after_a_kill():
    assert sample_problems(RUNS, steps=2, batch=2) == []


@pytest.mark.parametrize(
    ("name", "draws", "problem"),
    [
        ("without_kills", [samples(2, 0), samples(1, 3)], "at step 1"),
        ("without_kills", [], "at step 1"),
        ("with_kills", [samples(0, 2), samples(1, 5)], "2 samples"),
    ],
)
def test_other_samples_or_another_order_are_reported(name, draws, problem):
    (reported,) = sample_problems({**RUNS, name: replace(CALM, draws=draws)}, steps=2, batch=2)

    assert problem in reported


def test_the_largest_difference_of_two_curves_has_its_step():
    figures = compare(RUNS)

    assert figures["ratios"]["with_kills_to_one_process"] == 1.001
    assert figures["largest_difference"]["with_kills_to_without_kills"] == {"loss": 0.25, "step": 2}
