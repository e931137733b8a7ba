import json
import math
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
from click.testing import CliRunner
from tokenizers import Tokenizer

from elastic_train.config import load_config
from elastic_train.config.derived import tokens_of_step
from elastic_train.config.model.parameter_count import total
from elastic_train.config.model.schema import shape_of
from elastic_train.data.run_data import pin_data
from scripts.bench_quality import best_rate, cell
from scripts.benchmarks import quality_trials
from scripts.benchmarks.long_runs import ARMS, long_runs
from scripts.benchmarks.quality_models import MODELS, SMALL, TINY, tokenizer_of
from scripts.benchmarks.quality_trials import METHODS, Results, Trial, TrialDiverged, TrialFailed, curve_of
from scripts.testbed.launched_run import config_path

TRIAL = Trial(method="ours", flavor="tiny", replicas=4, interval=20, steps=600, rate=0.006, seed=1)


def lowest_at(rate):
    return lambda trial: 4 + abs(math.log2(trial.rate / rate))


@pytest.mark.parametrize("method", METHODS)
def test_all_methods_but_one_replica_alone_train_the_same_tokens(method):
    config = load_config(config_path("llama3_tiny.toml"), replace(TRIAL, method=method).canonical().flags(), {}).config

    tokens = tokens_of_step(config) * config.orchestrator.replicas * config.training.steps
    assert tokens == 600 * 4 * 64 * (1 if method == "alone" else 4)
    assert (config.orchestrator.replicas == 1) == (method in ("alone", "data_parallel"))
    assert (config.diloco.outer_warmup > 0) == (method in ("ours", "not_isotropic"))
    assert (config.diloco.isotropic_gain > 0) == (method == "ours")


@pytest.mark.parametrize("rate", [0.0015, 0.006, 0.024])
def test_the_search_finds_the_best_rate_on_either_side(rate):
    assert best_rate(TRIAL, lowest_at(rate)) == rate


def test_no_rate_is_the_best_unless_both_neighbours_are_worse():
    assert best_rate(TRIAL, lowest_at(100)) is None
    assert best_rate(TRIAL, lambda trial: {0.006: 4.0, 0.012: 4.1}.get(trial.rate)) is None


def test_a_rate_that_diverges_is_worse_and_is_trained_once(tmp_path, monkeypatch):
    monkeypatch.setattr(
        quality_trials, "_train", lambda trial, tokens: {"loss": None if trial.rate > 0.012 else lowest_at(100)(trial)}
    )
    file = tmp_path / "results.jsonl"

    for run in (True, False):
        assert best_rate(TRIAL, partial(Results(file).loss, run=run)) == 0.012
    with pytest.raises(TrialDiverged):
        Results(file).loss(replace(TRIAL, rate=0.024), run=False)


def test_a_run_that_fails_for_another_reason_ends_the_search():
    def loss(trial):
        if trial.rate == 0.012:
            raise TrialFailed("a replica died")
        return lowest_at(0.024)(trial)

    with pytest.raises(TrialFailed):
        best_rate(TRIAL, loss)


def test_a_rate_at_which_one_seed_diverges_gets_no_figure():
    def loss(trial):
        if (trial.rate, trial.seed) == (0.012, 2):
            raise TrialDiverged("it diverged")
        return lowest_at(0.012)(trial)

    (ours,) = cell(TRIAL, ["ours"], [1, 2], loss, search=True)

    assert (ours["common"]["loss"], ours["best"]) == (5, None)


def test_methods_are_compared_on_the_seeds_that_both_have():
    def loss(trial):
        return {"data_parallel": {1: 4.0, 2: 8.0}, "ours": {1: 5.0}}[trial.method].get(trial.seed)

    _, ours = cell(TRIAL, ["data_parallel", "ours"], [1, 2], loss, search=False)

    assert ours["common"]["above_data_parallel_pct"] == 25


def test_a_key_that_is_set_replaces_only_that_one_of_the_chosen():
    trial = replace(TRIAL, overrides=(("optimizer.beta2", "0.95"),))
    config = load_config(config_path("llama3_tiny.toml"), trial.flags(), {}).config

    assert (config.optimizer.beta2, config.diloco.outer_momentum) == (0.95, 0.67)


def test_methods_are_compared_at_the_common_rate_and_each_at_its_best():
    def loss(trial):
        return lowest_at(0.012 if trial.method == "data_parallel" else 0.006)(trial) + trial.seed - 2

    parallel, ours = cell(TRIAL, ["data_parallel", "ours"], [1, 2, 3], loss, search=True)

    assert (parallel["common"]["loss"], parallel["best"]["loss"], parallel["best"]["rate"]) == (5, 4, 0.012)
    assert ours["common"]["losses"] == {1: 3, 2: 4, 3: 5}
    assert (ours["common"]["above_data_parallel_pct"], ours["best"]["above_data_parallel_pct"]) == (-20, 0)
    assert ours["common"]["above_averaging_pct"] is None


def test_a_result_is_kept_for_the_same_config_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(quality_trials, "_train", lambda trial, tokens: {"loss": trial.interval})
    file, parallel = tmp_path / "results.jsonl", replace(TRIAL, method="data_parallel")
    for trial in (TRIAL, parallel):
        Results(file).loss(trial, run=True)

    kept = Results(file)
    assert kept.loss(TRIAL, run=False) == 20
    assert kept.loss(replace(parallel, interval=5), run=False) == 600
    assert kept.loss(replace(TRIAL, interval=5), run=False) is None
    assert kept.loss(replace(TRIAL, seed=2), run=False) is None
    assert json.loads(file.read_text().splitlines()[0])["outer"] == [1.0, 0.67, 12]


@pytest.mark.parametrize("name", ARMS)
def test_each_long_run_trains_the_tokens_of_its_reference(name):
    def tokens(arm):
        config = load_config(config_path("llama3_tiny.toml"), arm.trial.canonical().flags(), {}).config
        return tokens_of_step(config) * config.orchestrator.replicas * config.training.steps

    assert tokens(ARMS[name]) == tokens(ARMS[ARMS[name].reference])


@pytest.mark.parametrize(("replicas", "steps", "shards"), [(4, 600, 512), (4, 100, 64), (3, 600, 462)])
def test_torchft_reads_the_shards_that_our_engine_chooses(replicas, steps, shards):
    for method in ("ours", "torchft"):
        flags = replace(TRIAL, method=method, replicas=replicas, steps=steps).flags()
        assert pin_data(load_config(config_path("llama3_tiny.toml"), flags, {}).config).training[0].shards == shards


def test_the_small_model_has_200_syncs_and_is_mostly_layers():
    config = load_config(config_path("llama3_tiny.toml"), ARMS["ours"].trial.flags(), {}).config
    shape = shape_of(config.model)

    assert config.training.steps // config.diloco.sync_every == 200
    assert total(shape) == total(MODELS[SMALL])
    assert 2 * shape.vocabulary * shape.dim < total(shape) / 3


def test_the_cut_tokenizer_loses_no_text():
    whole, cut = (Tokenizer.from_file(str(tokenizer_of(MODELS[name]) / "tokenizer.json")) for name in (TINY, SMALL))
    text = "def größe(self, value):\n    return isinstance(value, dict)\n"

    ids = cut.encode(text).ids

    assert cut.get_vocab_size() == 512
    assert cut.decode(ids) == text
    assert len(whole.encode(text).ids) < len(ids) < len(text)


def test_kills_take_turns_in_the_middle_of_an_interval():
    assert replace(TRIAL, steps=1100, kill_every=10).kills == [
        f"{replica}.0@{step}:kill" for replica, step in ((0, 210), (1, 410), (2, 610), (3, 810), (0, 1010))
    ]


def test_a_curve_is_the_mean_of_all_replicas_in_thirtieths_of_the_steps():
    metrics = [{"step": step, "loss": step + replica} for replica in (0, 1) for step in range(1, 61)]

    assert curve_of([*metrics, {"step": 3, "loss": None}], 60) == [2 + 2 * part for part in range(30)]


def test_long_runs_are_compared_with_their_own_reference_and_drawn(tmp_path, monkeypatch):
    def train(trial, tokens):
        loss = (2.0 if trial.flavor == SMALL else 4.0) + (trial.method != "data_parallel") * 0.02 * trial.seed
        return {"loss": loss, "tokens": tokens, "curve": [loss + 2, loss + 1, loss]}

    monkeypatch.setattr(quality_trials, "_train", train)
    monkeypatch.setattr("scripts.benchmarks.long_runs.ForkSupervisor", lambda *_, **__: nullcontext())
    words = ["--results", tmp_path / "results.jsonl", "--picture", tmp_path / "curves.png", "--json"]

    arms = json.loads(CliRunner().invoke(long_runs, words, catch_exceptions=False).stdout)["arms"]

    assert [arms[name]["above_pct"] for name in ("data_parallel", "ours", "tiny_kills")] == [0, 2, 1]
    assert arms["ours"]["curve"] == [4.04, 3.04, 2.04]
    assert (tmp_path / "curves.png").read_bytes().startswith(b"\x89PNG")


def test_the_flags_of_long_runs_reach_each_run_and_its_figures(tmp_path, monkeypatch):
    datasets = []

    def train(trial, tokens):
        datasets.append(trial.flags()["training.dataset"])
        return {"loss": 4.0, "tokens": tokens, "curve": [4.0]}

    monkeypatch.setattr(quality_trials, "_train", train)
    monkeypatch.setattr("scripts.benchmarks.long_runs.ForkSupervisor", lambda *_, **__: nullcontext())
    words = ["--results", tmp_path / "results.jsonl", "--arms", "tiny", "--shuffled", "--set", "optimizer.lr", "3e-3"]

    arms = json.loads(CliRunner().invoke(long_runs, [*words, "--json"], catch_exceptions=False).stdout)["arms"]

    assert [name.endswith("training.npy") for name in datasets] == [True] * 3
    assert arms["tiny"]["rate"] == 3e-3
