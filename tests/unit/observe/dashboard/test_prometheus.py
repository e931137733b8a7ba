"""The metrics that the alert rules read follow the log."""

import math
from pathlib import Path

import pytest

from elastic_train.events import Record
from elastic_train.storage.line_file import LineFile
from tests.support import walkthrough
from tests.support.scraped_run import RESOURCES, live_run, scrape


def append(path: Path, *records: Record) -> None:
    lines = LineFile(path)
    for record in records:
        lines.append(record)
    lines.close()


def test_host_figures_last_until_the_replica_is_down(tmp_path: Path) -> None:
    live_run(tmp_path)
    append(tmp_path / "metrics.jsonl", walkthrough.metrics(12.0, 1, 42, 6.0))
    samples = scrape(tmp_path)
    assert samples["replica_host,node-2,2"] == 1
    assert {name: samples[f"replica_{name},node-1,1"] for name in RESOURCES} == RESOURCES
    assert samples["replica_retired,1"] == 0

    retired = walkthrough.event(12.0, "replica_retired", 1, cause="signal")
    append(tmp_path / "events.jsonl", *walkthrough.states(12.0, 1, 0, "RUNNING", "FAILED"), retired)
    samples = scrape(tmp_path)
    assert "replica_host_memory_used_bytes,node-1,1" not in samples
    assert samples["replica_retired,1"] == 1


def test_sync_age_and_unsaved_steps_follow_commits_and_checkpoints(tmp_path: Path) -> None:
    live_run(tmp_path)
    samples = scrape(tmp_path, after=100.0)
    assert samples["sync_age_seconds"] == pytest.approx(90.0)
    assert (samples["unsaved_steps"], samples["checkpoint_interval_steps"]) == (40, 20)

    append(tmp_path / "events.jsonl", walkthrough.event(12.0, "checkpoint_saved", outer_step=1, path="step-20"))
    assert scrape(tmp_path)["unsaved_steps"] == 20
    restored = walkthrough.event(12.0, "run_restored", outer_step=1, inner_step=20, path="step-20")
    append(tmp_path / "events.jsonl", restored)
    assert scrape(tmp_path)["unsaved_steps"] == 0


def test_a_resumed_run_counts_from_its_checkpoint(tmp_path: Path) -> None:
    restored = walkthrough.event(1.0, "run_restored", outer_step=5, inner_step=100, path="step-100")
    append(tmp_path / "events.jsonl", walkthrough.events()[0], restored, walkthrough.sync(7.0, 0, 6, [0], 0.1))
    samples = scrape(tmp_path)
    assert samples["unsaved_steps"] == 20
    assert "checkpoint_interval_steps" not in samples


def test_a_loss_that_is_not_finite_is_nan(tmp_path: Path) -> None:
    live_run(tmp_path)
    append(tmp_path / "metrics.jsonl", walkthrough.metrics(12.0, 1, 42, math.inf))
    assert math.isnan(scrape(tmp_path)["loss"])
