"""Whether an orphan writes, given what the checkpoint folder has and how it answers."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.config import RunConfig
from elastic_train.replica import orphan
from elastic_train.replica.checkpoint.storage import MANIFEST, CheckpointInfo, NotWritten, finish
from elastic_train.storage.store_path import StoreRefused
from tests.support.replica_groups import together

END_S = 20
STEP = 40


class Orphan:
    """The only rank of replica 0, stopped at ``STEP`` after one restore."""

    def __init__(self, folder: Path) -> None:
        self.saves, self.refusals, self.signs = 0, 0, threading.Semaphore(0)
        self._guard: Any = object.__new__(orphan.OrphanGuard)
        self._guard._folder, self._guard._trainer_in_use = folder, threading.Lock()
        self._guard._trainer = SimpleNamespace(
            rank=0,
            step=STEP,
            outer_step=4,
            has_stopped=True,
            device=SimpleNamespace(type="cpu"),
            schedule=SimpleNamespace(first=0, outer_steps=10),
            run_config=RunConfig(),
            incarnation=SimpleNamespace(slot=0, restores=1),
            heartbeat=SimpleNamespace(record_progress=lambda phase: self.signs.release()),
            replica_group=together(1)[0],
            save=self._save,
        )

    def writes(self) -> int:
        """Return the number of its attempts."""
        self._guard._write_in_turn()
        return self.saves

    def _save(self, *, whole: bool, wait: bool) -> None:
        self.saves += 1
        if self.saves <= self.refusals:
            raise NotWritten("the store refuses access")


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orphan, "POLL_S", 0.01)
    monkeypatch.setattr(orphan, "_RETRY_S", 0.0)


def store(folder: Path, step: int, *, restores: int = 1, whole: bool = True) -> Path:
    (folder / "staging").mkdir()
    info = CheckpointInfo(step=step, outer_step=step // 10, state_hash="", full=whole, origin={}, restores=restores)
    return finish(folder / "staging", info, keep=0).path


@pytest.mark.parametrize(
    ("step", "settings", "writes"),
    [
        (30, {}, 1),
        (STEP, {}, 0),
        (STEP, {"whole": False}, 1),
        (50, {}, 0),
        # The restore has passed it over, or a replica that was cut off has written it since.
        (STEP, {"restores": 0}, 1),
        (50, {"restores": 0}, 1),
        # The run has gone on without this replica.
        (30, {"restores": 2}, 0),
    ],
)
def test_it_writes_unless_its_commit_is_there_or_abandoned(tmp_path: Path, step, settings, writes) -> None:
    store(tmp_path, step, **settings)

    assert Orphan(tmp_path).writes() == writes


def test_a_damaged_later_checkpoint_does_not_count(tmp_path: Path) -> None:
    (store(tmp_path, 50) / MANIFEST).write_text("damaged")

    assert Orphan(tmp_path).writes() == 1


def test_it_retries_while_the_store_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path) -> None:
        raise StoreRefused("the store refuses access")

    rank = Orphan(tmp_path)
    rank.refusals = 2
    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", refuse)
        assert rank.writes() == 3


def test_a_look_at_a_stalled_folder_is_no_hang(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rank = Orphan(tmp_path)

    def stalled(folder: Path) -> list[object]:
        assert all(rank.signs.acquire(timeout=END_S) for _ in range(3)), "its watchdog sees no progress"
        return []

    monkeypatch.setattr(orphan, "checkpoints_in", stalled)
    assert rank.writes() == 1
