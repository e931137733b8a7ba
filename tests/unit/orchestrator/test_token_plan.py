"""What a run trains if no replica fails, and what a resumed one begins with."""

from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import OrchestratorConfig, ParallelismConfig, RunConfig, TrainingConfig, load_config
from elastic_train.config.derived import tokens_of_step
from elastic_train.orchestrator.run_end import TokenPlan, token_plan
from elastic_train.replica.checkpoint.storage import check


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
def test_a_step(procs: int, training: dict[str, Any], degrees: dict[str, Any], tokens: int) -> None:
    config = RunConfig(
        training=TrainingConfig(local_batch_size=2, seq_len=64, steps=10, **training),
        parallelism=ParallelismConfig(**degrees),
        orchestrator=OrchestratorConfig(replicas=3, procs_per_replica=procs),
    )
    assert tokens_of_step(config) == tokens
    assert token_plan(config, None) == TokenPlan(whole=3 * 10 * tokens)


def test_a_resumed_run_counts_what_was_trained_before(stored_run: Path) -> None:
    """340 steps of two replicas with 128 tokens each, of which one was away for 9 of 17 outer steps."""
    checkpoint = check(stored_run / "checkpoint" / "step-340")

    def planned(**flags: str) -> TokenPlan:
        overrides = {f"orchestrator.{name}": value for name, value in flags.items()}
        return token_plan(
            load_config(stored_run / "config.toml", {"faults.at": "[]", **overrides}, {}).config, checkpoint
        )

    assert planned() == TokenPlan(whole=4000 * 2 * 128, before=63488)
    assert planned(replicas="4") == TokenPlan(whole=4000 * 4 * 128, before=63488)
    # More had been trained until then than one replica could have.
    assert planned(replicas="1") == TokenPlan(whole=63488 + 3660 * 128, before=63488)

    (stored_run / "events.jsonl").write_text('{"t": 1.0, "event": "sync_committed"}\n')
    assert planned() == TokenPlan(whole=None)
    (stored_run / "events.jsonl").unlink()
    assert planned() == TokenPlan(whole=None)


def test_a_log_that_ends_before_the_snapshot_does_not_count(stored_run: Path) -> None:
    log = stored_run / "events.jsonl"
    log.write_text("\n".join(log.read_text().splitlines()[:40]) + "\n")
    config = load_config(stored_run / "config.toml", {}, {}).config

    assert token_plan(config, check(stored_run / "checkpoint" / "step-340")) == TokenPlan(whole=None)
