"""A full disk is named as such, and too little room is named early."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import CheckpointConfig, RunConfig, TrainingConfig
from elastic_train.replica.checkpoint import disk_space
from elastic_train.replica.checkpoint.disk_space import free_bytes, lack_of_room, room_warning

MB = 1_000_000
TORCHS_WORDS = RuntimeError("[enforce fail at inline_container.cc:672] . unexpected pos 704 vs 598")


@pytest.mark.parametrize(
    ("number", "words"), [(errno.ENOSPC, "the disk of {} is full"), (errno.EDQUOT, "the disk quota of {} is used up")]
)
def test_a_full_disk_or_quota_is_found_behind_torchs_error(
    number: int, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    staging = tmp_path / "staging"
    staging.mkdir()
    (staging / "part").write_bytes(bytes(MB))
    assert lack_of_room(TORCHS_WORDS, staging, 31 * MB) is None

    monkeypatch.setattr(os, "fsync", refuse)

    assert lack_of_room(TORCHS_WORDS, staging, 31 * MB) == f"{words.format(tmp_path)}, about 30 MB are missing"
    assert lack_of_room(PermissionError(errno.EACCES, "denied"), staging, 31 * MB) is None
    assert [path.name for path in staging.iterdir()] == ["part"]


@pytest.mark.parametrize(
    ("settings", "first_step", "needed"),
    [
        ({}, 0, 20),
        ({"enable": True, "interval": 10, "keep_latest_k": 2}, 0, 300),
        ({"enable": True, "interval": 10, "keep_latest_k": 0}, 0, 920),
        ({"enable": True, "interval": 10, "keep_latest_k": 0}, 80, 120),
        ({"enable": True, "interval": 100}, 0, 20),
    ],
)
def test_a_run_is_warned_exactly_if_its_checkpoints_do_not_fit(
    settings: dict[str, Any], first_step: int, needed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = RunConfig(checkpoint=CheckpointConfig(**settings), training=TrainingConfig(steps=100))

    def warning(free: int) -> str | None:
        monkeypatch.setattr(disk_space, "free_bytes", lambda path: free)
        return room_warning(config, tmp_path, first_step=first_step, full=100 * MB, last=20 * MB)

    assert warning(needed * MB) is None
    assert f"{tmp_path} has {needed - 1} MB free, and the run needs about {needed} MB" in str(
        warning((needed - 1) * MB)
    )


def test_a_folder_that_does_not_exist_yet_has_the_room_of_its_parent(tmp_path: Path) -> None:
    assert free_bytes(tmp_path / "run" / "checkpoint")
