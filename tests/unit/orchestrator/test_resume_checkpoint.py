"""What a run goes on from, and what it refuses to go on from."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import (
    CheckpointConfig,
    ConfigError,
    DilocoConfig,
    EnvironmentProblem,
    RunConfig,
    TrainingConfig,
    to_toml,
)
from elastic_train.orchestrator.resume import find_checkpoint, resume_notes
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import check, training_identity
from elastic_train.replica.checkpoint.unfinished import staging_folder
from elastic_train.replica.stage import mark_concluded


def left_by_a_run(
    run_dir: Path, *, step: int, outer_step: int, full: bool = True, origin: dict[str, Any] | None = None
) -> Path:
    staging = staging_folder(run_dir / "ckpt", 0, 0)
    staging.mkdir(parents=True)
    (staging / "__0_0.distcp").write_text("tensors")
    identity = {**training_identity(config()), **(origin or {})}
    info = CheckpointInfo(
        step=step,
        outer_step=outer_step,
        state_hash="00ff",
        full=full,
        origin={key: value for key, value in identity.items() if key not in (origin or {}) or value is not None},
    )
    return finish(staging, info, keep=0).path


def config(steps: int = 100, **diloco: Any) -> RunConfig:
    return RunConfig(
        checkpoint=CheckpointConfig(folder="ckpt"),
        training=TrainingConfig(steps=steps),
        diloco=DilocoConfig(**{"sync_every": 20, **diloco}),
    )


def test_a_run_resumes_from_the_newest_valid_checkpoint(tmp_path: Path) -> None:
    sound = left_by_a_run(tmp_path, step=40, outer_step=2)
    (left_by_a_run(tmp_path, step=60, outer_step=3) / "__0_0.distcp").write_text("tensor")

    checkpoint, skip_reasons = find_checkpoint(config(), tmp_path)

    assert (checkpoint.path, checkpoint.info.outer_step) == (sound, 2)
    assert len(skip_reasons) == 1
    assert "step-60/__0_0.distcp has 6 bytes, not 7" in skip_reasons[0]


def test_a_resume_without_a_checkpoint_says_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(EnvironmentProblem, match=r"holds no checkpoint .* checkpoint\.interval"):
        find_checkpoint(config(), tmp_path)
    with pytest.raises(EnvironmentProblem, match="no_such_run: there is no such run folder or checkpoint to resume"):
        find_checkpoint(config(), tmp_path / "no_such_run")


def test_a_checkpoint_of_weights_alone_is_refused_or_skipped_with_advice(tmp_path: Path) -> None:
    weights = left_by_a_run(tmp_path, step=40, outer_step=2, full=False)
    way_on = f"run its config with --checkpoint.initial_load_path {weights}"

    for named in (tmp_path, weights):
        with pytest.raises(EnvironmentProblem, match=re.escape(way_on)) as refusal:
            find_checkpoint(config(), named)
        assert len(str(refusal.value).replace(str(tmp_path), "")) < 200

    full = left_by_a_run(tmp_path, step=20, outer_step=1)
    checkpoint, (note,) = find_checkpoint(config(), tmp_path)
    assert checkpoint.path == full
    assert note.endswith(f"{way_on}; this run goes back to step 20")

    (weights / "config.toml").write_text("")
    with pytest.raises(EnvironmentProblem, match=re.escape(f"run {weights}/config.toml with --checkpoint.")):
        find_checkpoint(config(), weights)


@pytest.mark.parametrize(
    ("other", "words"),
    [
        (config(steps=40), "is of step 40 and training.steps is 40: raise training.steps"),
        (config(engine="torchft"), '--resume needs diloco.engine = "elastic", not "torchft"'),
    ],
)
def test_a_config_that_cannot_continue_from_the_checkpoint_is_refused(
    other: RunConfig, words: str, tmp_path: Path
) -> None:
    left_by_a_run(tmp_path, step=40, outer_step=2)

    with pytest.raises(ConfigError, match=words):
        find_checkpoint(other, tmp_path)


def test_a_script_goes_on_from_a_concluded_stage_that_was_longer_than_training_steps(tmp_path: Path) -> None:
    script = replace(config(steps=30), job=replace(config().job, script=("train.py",)))
    last = left_by_a_run(tmp_path, step=40, outer_step=2)
    with pytest.raises(ConfigError, match=r"is of step 40 and training\.steps is 30"):
        find_checkpoint(script, tmp_path)

    mark_concluded(check(last))

    assert find_checkpoint(script, tmp_path)[0].path == last


def interval_notes(resuming: RunConfig, run_dir: Path) -> list[str]:
    checkpoint, _ = find_checkpoint(resuming, run_dir)
    return [note for note in resume_notes(resuming, run_dir, checkpoint, ()) if "every" in note]


@pytest.mark.parametrize(
    ("diloco", "notes"),
    [
        ({"sync_every": 10}, ["the replicas synced every 20 steps, and from now on every 10"]),
        ({"sync_every_from_step": {"41": 10}}, []),
        (
            {"sync_every_from_step": {"40": 10}},
            [
                "the replicas synced every 20 steps, and from now on every 10",
                "diloco.sync_every_from_step has replaced diloco.sync_every = 20 by 10",
            ],
        ),
    ],
)
def test_another_interval_is_accepted_with_a_note(tmp_path: Path, diloco: dict[str, Any], notes: list[str]) -> None:
    left_by_a_run(tmp_path, step=40, outer_step=2)

    assert interval_notes(config(**diloco), tmp_path) == notes


@pytest.mark.parametrize("is_released", [False, True])
def test_a_checkpoint_after_a_short_last_interval_is_accepted(tmp_path: Path, is_released: bool) -> None:
    """The checkpoints of the releases do not record the interval. Their run's config has it."""
    origin = {"diloco.sync_every": 30}
    if is_released:
        origin = {"diloco.sync_every": None, "diloco.fragments": None}
        (tmp_path / "events.jsonl").touch()
        (tmp_path / "config.toml").write_text(to_toml(config(sync_every=30)))
    left_by_a_run(tmp_path, step=90, outer_step=3, origin=origin)
    last = left_by_a_run(tmp_path, step=100, outer_step=4, origin=origin)

    checkpoint, skip_reasons = find_checkpoint(config(steps=200, sync_every=30), tmp_path)

    assert (checkpoint.path, skip_reasons) == (last, [])
    assert interval_notes(config(steps=200, sync_every=30), tmp_path) == []
    assert interval_notes(config(steps=200, sync_every=25), tmp_path) == [
        "the replicas synced every 30 steps, and from now on every 25"
    ]


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("training.dataset", "other.txt"),
        ("training.dataset_path", "/elsewhere"),
        ("training.seq_len", 17),
        ("training.dataloader.virtual_shards", 3),
        ("model.hf_assets_path", "/tokenizer"),
        ("model.flavor", "8B"),
    ],
)
def test_a_resume_with_another_training_identity_names_the_changed_keys(key: str, value: Any, tmp_path: Path) -> None:
    left_by_a_run(tmp_path, step=40, outer_step=2, origin={key: value})

    with pytest.raises(ConfigError, match=re.escape(f"of a run with another config ({key} was {value!r} and is ")):
        find_checkpoint(config(), tmp_path)


def test_a_checkpoint_without_the_outer_momentum_is_refused(tmp_path: Path) -> None:
    left_by_a_run(tmp_path, step=40, outer_step=2, origin={"diloco.engine": "torchft"})

    with pytest.raises(ConfigError, match=r'with diloco\.engine = "torchft": it lacks the outer momentum'):
        find_checkpoint(config(), tmp_path)


def test_a_run_folder_may_be_relative_or_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = left_by_a_run(tmp_path / "run", step=40, outer_step=2)
    (tmp_path / "latest").symlink_to("run")
    monkeypatch.chdir(tmp_path)

    assert find_checkpoint(config(), Path("run"))[0].path == path
    assert find_checkpoint(config(), Path("latest"))[0].path == path
