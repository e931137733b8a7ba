"""What a run trains if no replica fails, and what a resumed one begins with."""

import asyncio
import json
import shutil
import threading
import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import (
    CheckpointConfig,
    OrchestratorConfig,
    ParallelismConfig,
    RunConfig,
    TrainingConfig,
    ValidationConfig,
    load_config,
    to_toml,
)
from elastic_train.config.derived import tokens_of_step
from elastic_train.events import read_all
from elastic_train.observe import headline, messages
from elastic_train.observe.status import read_run_state
from elastic_train.orchestrator.resume import claim_checkpoint_folder
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.orchestrator.run_start import beginning, log_start
from elastic_train.release import full_version
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint, check
from elastic_train.run_state.learning import CURVE_CELLS
from elastic_train.run_state.state import RunState
from elastic_train.storage.line_file import LineFile
from tests.support.contexts import context_in
from tests.support.walkthrough import event


@pytest.mark.parametrize(
    ("procs", "training", "degrees", "tokens"),
    [
        (1, {}, {}, 2 * 64),
        (4, {}, {}, 4 * 2 * 64),
        (4, {}, {"tensor_parallel_degree": 2}, 2 * 2 * 64),
        (4, {}, {"data_parallel_replicate_degree": 2}, 4 * 2 * 64),
        (2, {"global_batch_size": 12}, {}, 12 * 64),
    ],
)
def test_planned_tokens_follow_batch_size_and_data_parallel_degree(
    procs: int, training: dict[str, Any], degrees: dict[str, Any], tokens: int
) -> None:
    config = RunConfig(
        training=TrainingConfig(local_batch_size=2, seq_len=64, steps=10, **training),
        parallelism=ParallelismConfig(**degrees),
        orchestrator=OrchestratorConfig(replicas=3, procs_per_replica=procs),
    )
    assert tokens_of_step(config) == tokens
    assert beginning(config, None).tokens == 3 * 10 * tokens


def test_a_resumed_run_counts_what_was_trained_before(stored_run: Path) -> None:
    """340 steps of two replicas with 128 tokens each, of which one was away for 9 of 17 outer steps."""
    checkpoint = check(stored_run / "checkpoint" / "step-340")

    def planned(checkpoint: Checkpoint = checkpoint, **flags: str) -> tuple[int | None, int | None]:
        overrides = {f"orchestrator.{name}": value for name, value in flags.items()}
        config = load_config(stored_run / "config.toml", {"faults.at": "[]", **overrides}, {}).config
        start = beginning(config, checkpoint)
        return start.tokens, start.tokens_before

    assert planned() == (4000 * 2 * 128, 63488)
    assert planned(replicas="4") == (340 * 2 * 128 + 3660 * 4 * 128, 63488)
    assert planned(replicas="1") == (340 * 2 * 128 + 3660 * 128, 63488)

    log = stored_run / "events.jsonl"
    for damaged in ("".join(log.read_text().splitlines(keepends=True)[:40]), '{"t": 1.0, "event": "sync_committed"}\n'):
        log.write_text(damaged)
        assert planned() == (None, None)
    log.unlink()
    assert planned() == (None, None)
    assert planned(replace(checkpoint, info=replace(checkpoint.info, tokens=500))) == (500 + 3660 * 2 * 128, 500)


def config_of(steps: int, replicas: int = 2, batch: int = 1) -> RunConfig:
    """A replica trains `batch` tokens in a step."""
    training = TrainingConfig(local_batch_size=batch, seq_len=1, steps=steps)
    return RunConfig(training=training, orchestrator=OrchestratorConfig(replicas=replicas, procs_per_replica=1))


def checkpoint_of(run_dir: Path, step: int) -> Checkpoint:
    info = CheckpointInfo(step=step, outer_step=step // 10, state_hash="", full=True, origin={})
    return Checkpoint(path=run_dir / "checkpoint" / f"step-{step}", info=info)


def train(run_dir: Path, config: RunConfig, resume: tuple[Path, int] | None = None, until: int = 0) -> RunState:
    """Log a run with one failure. It syncs and evaluates every 10 steps, and its loss is 1000 / (100 + step)."""
    checkpoint = None if resume is None else checkpoint_of(*resume)
    run = context_in(run_dir, config=config, run_attempt=RunAttempt(barrier=StartBarrier(2), checkpoint=checkpoint))
    asyncio.run(log_start(run, "tiny"))
    tokens = 10 * tokens_of_step(config) * config.orchestrator.replicas
    for step in range(0 if resume is None else resume[1] + 10, (until or config.training.steps) + 1, 10):
        at = {"replica": 0, "outer_step": step // 10, "inner_step": step, "loss": 1000 / (100 + step)}
        if step:
            run.log.emit("sync_committed", participants=[0], all_tokens=tokens, **at)
        run.log.emit("validated", **at)
    run.log.emit("failure_detected", replica=0, cause="hang")
    run.log.close()
    run.metrics.close()
    return read_run_state(run_dir)


def test_the_log_says_which_version_wrote_it(tmp_path: Path) -> None:
    train(tmp_path, RunConfig(training=TrainingConfig(steps=10)))

    assert read_all(tmp_path / "events.jsonl")[0]["version"] == full_version()


def test_a_chain_with_other_batches_replicas_and_lengths_needs_only_its_last_folder(tmp_path: Path) -> None:
    train(tmp_path / "a", config_of(100), until=60)
    halfway = train(tmp_path / "b", config_of(200, replicas=4), (tmp_path / "a", 40), until=100)
    shutil.rmtree(tmp_path / "a")
    last = train(tmp_path / "c", config_of(150, replicas=1, batch=3), (tmp_path / "b", 70))

    assert messages.tokens_trained(halfway) == (
        "trained on 320 of 320 tokens planned up to step 100 (100 %); the whole run plans 720"
    )
    assert last.tokens_in_model == last.tokens_planned == 40 * 2 + 30 * 4 + 80 * 3
    assert headline.held_out(last) == "held-out loss fell from 10.0000 at the start to 4.0000 at step 150"
    assert "begun from random weights" in headline.subject(last)
    assert messages.incidents(last, 1) == ["before the run was resumed: 2 failures"]
    curves = last.learning.full_history(last.tokens_before)
    tokens = [0, 20, 40, 60, 80, 120, 160, 200, *range(230, 441, 30)]
    assert [(point.inner_step, point.tokens) for point in curves.evaluations] == list(
        zip(range(0, 151, 10), tokens, strict=True)
    )
    assert [point.tokens for point in curves.intervals] == tokens[1:]


def test_the_losses_are_found_from_an_absolute_checkpoint_folder(tmp_path: Path) -> None:
    config = replace(config_of(100), checkpoint=CheckpointConfig(folder=str(tmp_path / "scratch")))
    claim_checkpoint_folder(config, tmp_path / "a", None)
    train(tmp_path / "a", config)
    (tmp_path / "a" / "config.toml").write_text(to_toml(config))

    start = beginning(config, replace(checkpoint_of(tmp_path / "a", 40), path=tmp_path / "scratch" / "step-40"))

    assert [point.inner_step for point in start.earlier.evaluations] == [0, 10, 20, 30, 40]


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"enable": True}, "1 % of the documents"),
        ({"enable": True, "dataset": "c4_test"}, "c4_test"),
        ({"enable": False}, ""),
    ],
)
def test_the_held_out_data_is_that_which_evaluations_read(tmp_path: Path, settings: dict[str, Any], named: str) -> None:
    config = replace(config_of(10), validation=ValidationConfig(holdout=0.01, **settings))

    subject = train(tmp_path / "a", config).learning.subject

    assert (subject.held_out_data, bool(subject.held_out_key)) == (named, bool(named))


def test_before_its_first_step_a_resumed_run_stands_at_its_checkpoint(tmp_path: Path) -> None:
    train(tmp_path / "a", config_of(100))
    begun = train(tmp_path / "b", config_of(100), (tmp_path / "a", 40), until=40)

    assert (begun.inner_step, begun.outer_step, begun.tokens_in_model, begun.time_left_s()) == (40, 4, 80, None)
    assert headline.held_out(begun).endswith("to 7.1429 at step 40")


def test_the_time_left_follows_the_pace_since_the_replicas_were_ready() -> None:
    at = {"outer_step": 4, "inner_step": 40}
    log = [event(0.0, "run_started", replicas=1, steps=100), event(0.0, "run_resumed", **at)]
    log += [event(500.0, "run_restored", **at), event(510.0, "first_step", 0, inner_step=50)]
    assert RunState.of(log).time_left_s() == 50


def test_a_checkpoint_without_its_log_says_from_which_step_the_loss_is(tmp_path: Path) -> None:
    resumed = train(tmp_path / "b", config_of(100), (tmp_path / "gone", 40))

    assert headline.held_out(resumed) == (
        "held-out loss fell from 6.6667 at step 50 to 5.0000 at step 100; that of the starting weights is not known"
    )
    assert "weights" not in headline.subject(resumed)


def test_inherited_curve_and_the_memory_to_read_a_log_are_bounded(tmp_path: Path) -> None:
    train(tmp_path / "0", config_of(5000))
    log = LineFile(tmp_path / "0" / "events.jsonl")
    for _ in range(300):
        log.append(event(0.0, "note", text="x" * 100_000))
    log.close()
    tracemalloc.start()
    beginning(config_of(9000), checkpoint_of(tmp_path / "0", 5000))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 10 << 20

    for part in (1, 2, 3):
        last = train(tmp_path / str(part), config_of(5000 * (part + 1)), (tmp_path / str(part - 1), 5000 * part))
    assert last.learning.earlier is not None
    steps = [point.inner_step for point in last.learning.earlier.evaluations]
    assert (steps[0], steps[-1]) == (0, 15000)
    assert CURVE_CELLS / 2 <= len(steps) <= CURVE_CELLS + 3


def test_a_run_of_the_first_release_lends_its_curve_and_its_failure(stored_run: Path) -> None:
    config = load_config(stored_run / "config.toml", {}, {}).config
    start = beginning(config, check(stored_run / "checkpoint" / "step-340"))

    assert start.earlier is not None
    assert (start.earlier.failures, start.subject.weights) == (1, "random")
    assert [(point.inner_step, point.tokens) for point in start.earlier.intervals][::16] == [(20, 5120), (340, 63488)]


def test_the_logs_of_the_second_release_are_followed_from_folder_to_folder(tmp_path: Path) -> None:
    train(tmp_path / "a", config_of(100), until=60)
    train(tmp_path / "b", config_of(100, replicas=1), (tmp_path / "a", 40))
    for name, config in (("a", config_of(100)), ("b", config_of(100, replicas=1))):
        (tmp_path / name / "config.toml").write_text(to_toml(config), encoding="utf-8")
        log = read_all(tmp_path / name / "events.jsonl")
        for record in log:
            record["event"] = record["event"].replace("run_resumed", "run_restored")
        older = [{k: v for k, v in record.items() if k not in ("step_tokens", "model", "weights")} for record in log]
        (tmp_path / name / "events.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in older))

    last = train(tmp_path / "c", config_of(150, replicas=3), (tmp_path / "b", 70))

    assert last.tokens_in_model == last.tokens_planned == 40 * 2 + 30 + 80 * 3
    assert headline.held_out(last) == "held-out loss fell from 10.0000 at the start to 4.0000 at step 150"
    assert last.learning.subject.weights == "random"


def test_the_earlier_log_is_read_in_a_thread_that_nothing_else_waits_for(tmp_path: Path, monkeypatch) -> None:
    threads = []
    monkeypatch.setattr(
        "elastic_train.run_state.lineage.read_state_beside", lambda *_: threads.append(threading.current_thread())
    )

    train(tmp_path / "b", config_of(20), resume=(tmp_path / "a", 10))

    assert threads[0].daemon
