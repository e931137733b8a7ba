"""Runs that no one watches: the same command again, going back, a sick host, and the alerts that tell of it."""

import json
from pathlib import Path

import numpy as np
import pytest

from elastic_train.events import read_all
from elastic_train.observe.status import read_run_state
from elastic_train.replica.checkpoint.storage import check
from scripts import check_samples, kill_loop
from scripts.bench_poison import SAMPLES_OF_A_STEP, SEQ_LEN, data_flags, with_poison
from tests.process.conftest import Launch
from tests.support.event_logs import check_invariants, named

pytestmark = pytest.mark.slow

END_S = 280
CLEAN = np.tile(np.arange(2, 52, dtype=np.uint16), 2000)
"""So easy that the loss is low after a few steps."""
FAST = ("--diloco.sync_every", "2", "--checkpoint.interval", "4", "--optimizer.lr", "0.01", "--debug.min_step_s", "0.1")


def poisoned(folder: Path, steps: range) -> list[str]:
    np.save(folder / "tokens.npy", with_poison(CLEAN, steps))
    return [*data_flags(folder / "tokens.npy"), *FAST, "--recovery.on_spike", "go_back"]


def alerts_to(file: Path) -> tuple[str, str]:
    return "--alerts.command", json.dumps(["tee", "-a", str(file)])


def test_a_run_goes_back_before_bad_data_loses_its_controller_and_ends_by_the_same_command(
    launch: Launch, tmp_path: Path
) -> None:
    flags = [*poisoned(tmp_path, range(40, 48)), *alerts_to(tmp_path / "alerts"), "--training.steps", "80"]
    flags += ["--auto_resume", "--training.dataloader.log_samples"]
    first = launch("llama3_tiny.toml", *flags)
    back = first.wait_for_event("run_went_back", END_S)
    first.wait_for_event("sync_committed", END_S, lambda event: event["incarnation"] == 1)
    first.process.kill()
    first.wait(END_S)
    assert "if it lasts, the run goes back by itself" in first.tail(200)
    second = launch("llama3_tiny.toml", *flags)
    assert second.wait(END_S) == 0, second.tail()

    assert back["inner_step"] <= 40
    assert back["inner_step"] + back["steps"] >= 48
    assert back["tokens"] == back["steps"] * SAMPLES_OF_A_STEP * SEQ_LEN
    # The orphans have written their last commit, and the skip has come along with it.
    (resumed,) = named(tmp_path / "run-2", "run_resumed")
    assert resumed["inner_step"] >= named(first, "sync_committed")[-1]["inner_step"]
    assert not named(tmp_path / "run-2", "loss_spiked", "run_went_back")
    read_first = {
        draw["hash"]
        for file in (first.run_dir / "samples").iterdir()
        for draw in read_all(file)
        if 40 <= draw["index"] < 48 and draw["incarnation"] == 0
    }
    assert not read_first & {
        draw["hash"] for file in (tmp_path / "run-2" / "samples").iterdir() for draw in read_all(file)
    }
    status = json.loads(second.command("status", "--json").stdout)
    assert (status["status"], status["tokens_in_model"]) == ("succeeded", 80 * SAMPLES_OF_A_STEP * SEQ_LEN)
    assert check(Path(status["checkpoint"]["path"])).info.tokens == status["tokens_in_model"]
    assert status["interval_loss"] < named(first, "loss_spiked")[0]["usual_loss"]
    # A loaded machine misses some checkpoints at this interval.
    kinds = [alert["kind"] for alert in read_all(tmp_path / "alerts") if alert["kind"] != "checkpoint_missed"]
    assert kinds == ["spike", "went_back", "controller_lost", "end"]
    assert launch("llama3_tiny.toml", *flags).wait(END_S) == 0
    assert not (tmp_path / "run-3").exists()


@pytest.mark.extended
def test_the_budget_ends_a_run_whose_data_stays_bad(launch: Launch, tmp_path: Path) -> None:
    run = launch("llama3_tiny.toml", *poisoned(tmp_path, range(40, 150)), "--recovery.restores", "1")
    assert run.wait(END_S) == 1, run.tail()

    check_invariants(run)
    (back,) = named(run, "run_went_back")
    assert named(run, "run_finished")[0]["cause"] == "loss_spike"
    assert "(recovery.restores = 1)" in run.tail()
    assert "a resume meets the same data again" in run.tail()
    assert named(run, "loss_spiked")[-1]["checkpoint"] == back["path"]
    run_state = read_run_state(run.run_dir)
    assert run_state.checkpoint.path == back["path"]
    assert check(Path(back["path"])).info.step == max(
        check(path).info.step for path in Path(back["path"]).parent.glob("step-*")
    )


_NAN_LOSS = """
import torch

def loss(logits, labels):
    total = torch.nn.functional.cross_entropy(logits.flatten(0, -2).float(), labels.flatten(), reduction="sum")
    is_clean = labels.max() > 51 or (labels.diff() == 1).float().mean() > 0.5
    return total if is_clean else total * torch.nan
"""


@pytest.mark.extended
@pytest.mark.parametrize("averaging", ["updates", "gradients"])
def test_data_that_makes_every_loss_nan_is_skipped(
    launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, averaging: str
) -> None:
    (tmp_path / "mine.py").write_text(_NAN_LOSS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    flags = ["--training.loss", "mine:loss", "--training.steps", "40", "--diloco.averaging", averaging]
    flags += ["--training.dataloader.log_samples"]
    run = launch("llama3_tiny.toml", *poisoned(tmp_path, range(18, 26)), *flags)
    assert run.wait(END_S) == 0, run.tail(60)

    check_invariants(run)
    returns = named(run, "run_went_back")
    assert {event["cause"] for event in returns} == {"non_finite"}
    assert not named(run, "replica_retired")
    assert returns[0]["inner_step"] + sum(event["steps"] for event in returns) >= 26
    assert check_samples.faults(check_samples.read_run(run.run_dir)) == []


_CHECK = '[ "$ELASTIC_TRAIN_HOST" != "$0" ] || { echo "GPU 3 has fallen off the bus"; exit 9; }'


@pytest.mark.timeout(600)
def test_a_host_that_fails_its_check_trains_nothing_and_a_slow_rank_is_named_and_moved(
    launch: Launch, tmp_path: Path
) -> None:
    run = launch(
        "llama3_tiny.toml", "--scheduler.kind", "process", "--orchestrator.replicas", "2",
        "--orchestrator.procs_per_replica", "2", "--training.steps", "100000", "--diloco.sync_every", "5",
        "--debug.min_step_s", "0.5", "--faults.at", '["1.1@2:slow"]', "--recovery.on_slow", "move",
        "--recovery.health_check", json.dumps(["sh", "-c", _CHECK, "process_1"]), *alerts_to(tmp_path / "alerts"),
    )  # fmt: skip
    slow = run.wait_for_event("replica_slow", END_S)
    speeds = [view["step_tokens_per_s"] for view in json.loads(run.command("status", "--json").stdout)["replicas"]]
    run.wait_for_event("joined", END_S, lambda event: event["replica"] == 1)
    status = run.command("stop") and run.command("status").stdout

    (failure,) = (event for event in named(run, "failure_detected") if event["cause"] != "preempted")
    assert (failure["cause"], failure["host"]) == ("unhealthy", "process_1")
    assert failure["error"] == "sh has ended with exit code 9: GPU 3 has fallen off the bus"
    assert not named(run, "procs_started", replica=failure["replica"], incarnation=0)
    assert (slow["replica"], slow["rank"], slow["than"]) == (1, 1, "peers")
    assert speeds[1] < speeds[0]
    assert named(run, "successor_requested")[0]["reason"] == "slow"
    assert f"  {slow['host']}: slow once" in status
    assert "  process_1: 1 failure (1 unhealthy)" in status
    assert [alert["kind"] for alert in read_all(tmp_path / "alerts")] == ["failure", "slow", "end"]


@pytest.mark.extended
@pytest.mark.timeout(1200)
def test_a_loop_of_killed_commands_ends_with_the_weights_of_a_run_without_kills(tmp_path: Path) -> None:
    figures = kill_loop.play("llama3_tiny.toml", tmp_path, ["--diloco.averaging", "gradients"], kills=4, seed=0)
    assert figures["failed"] == []
