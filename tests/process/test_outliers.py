"""Finite garbage in one rank stays out of the shared model, and a spike of the loss is reported."""

import shlex
import sys
from pathlib import Path

import pytest

from elastic_train.events import read_all
from elastic_train.replica.fault_injection import GARBAGE
from scripts.testbed.process_tree import MarkedProcess
from tests.process.conftest import Launch
from tests.support.event_logs import check_invariants, named

pytestmark = pytest.mark.slow


def test_garbage_in_one_rank_is_fenced_and_its_replica_heals(launch: Launch) -> None:
    run = launch(
        "llama3_tiny.toml", "--orchestrator.replicas", "2", "--orchestrator.procs_per_replica", "2",
        "--training.steps", "100", "--diloco.sync_every", "5", "--faults.at", '["0.1@8:garbage"]',
    )  # fmt: skip
    assert run.wait(280) == 0, run.tail()

    check_invariants(run)
    (fenced,) = named(run, "fenced", "failure_detected", "loss_spiked")
    assert (fenced["replica"], fenced["cause"], fenced["outer_step"]) == (0, "outlier", 1)
    assert fenced["usual_norm"] < 1 < 0.9 * GARBAGE < fenced["norm"]
    participants = {event["outer_step"]: event["participants"] for event in named(run, "sync_committed")}
    assert (participants[2], participants[20]) == ([1], [0, 1])


def test_a_lone_replica_whose_loss_is_not_finite_goes_on_from_its_last_commit(launch: Launch) -> None:
    run = launch(
        "llama3_tiny.toml", "--orchestrator.replicas", "1", "--training.steps", "20", "--diloco.sync_every", "5",
        "--metrics.log_freq", "1", "--checkpoint.enable", "false", "--faults.at", '["0.0@12:nan"]',
    )  # fmt: skip
    assert run.wait(280) == 0, run.tail()

    check_invariants(run)
    failure, restored = named(run, "failure_detected", "run_restored")
    assert (failure["cause"], restored["inner_step"]) == ("non_finite", 10)
    assert [event["outer_step"] for event in named(run, "sync_committed")] == [1, 2, 3, 4]
    losses = [(step["step"], step["loss"] is None) for step in run.metrics() if step["step"] == 15]
    assert losses == [(15, True), (15, False)]


@pytest.mark.timeout(600)
@pytest.mark.extended
def test_a_spike_in_the_first_sync_of_a_resume_names_its_checkpoint(launch: Launch, tmp_path: Path) -> None:
    flags = [
        *("--orchestrator.replicas", "1", "--diloco.sync_every", "4", "--debug.min_step_s", "0"),
        *("--validation.enable", "false", "--checkpoint.last_save_model_only", "false"),
    ]
    first = launch("llama3_tiny.toml", *flags, "--training.steps", "20", name="first")
    assert first.wait(120) == 0, first.tail()
    second = launch(
        "llama3_tiny.toml", *flags, "--training.steps", "60", "--optimizer.lr", "3", "--resume", str(first.run_dir),
        name="second",
    )  # fmt: skip
    assert second.wait(120) == 0, second.tail()

    (spike,) = named(second, "loss_spiked")
    assert (spike["inner_step"], spike["checkpoint"]) == (24, str(first.run_dir / "checkpoint" / "step-20"))
    # The first run's own config has no step left to train.
    words = [str(second.run_dir / "config.toml"), "--resume", spike["checkpoint"]]
    assert f"elastic-train run {shlex.join(words)}" in second.tail()
    third = tmp_path / "third"
    command = [sys.executable, "-m", "elastic_train", "run", *words, "--run_dir", str(third)]
    with MarkedProcess(command, tmp_path / "third.console") as process:
        assert process.wait(120) == 0, process.tail()
    started, restored = (e for e in read_all(third / "events.jsonl") if e["event"] in ("run_started", "run_restored"))
    assert (started["name"], started["steps"], restored["path"]) == ("llama3_tiny", 60, spike["checkpoint"])
