"""Whether an orphan writes, given what the checkpoint folder has and how it answers."""

import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_train.config import CheckpointConfig, RunConfig
from elastic_train.replica import orphan
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import MANIFEST, CheckpointInfo
from elastic_train.replica.checkpoint.storage import NotWritten
from elastic_train.storage.store_path import StoreRefused
from tests.support.ranks import make_incarnation, make_rank_context

END_S = 20
STEP = 40


class Orphan:
    """The only rank of replica 0, stopped at ``STEP`` after one restore."""

    def __init__(self, folder: Path) -> None:
        self.saves, self.refusals, self.signs = 0, 0, threading.Semaphore(0)
        config = RunConfig(checkpoint=CheckpointConfig(folder=str(folder)))
        context = make_rank_context(
            make_incarnation(config=config, restores=1),
            heartbeat=SimpleNamespace(record_progress=lambda phase: self.signs.release()),
        )
        self._writer = orphan.LastCommitWriter(context, 4, STEP, self._save)

    def count_writes(self) -> int:
        """Return the number of its attempts."""
        self._writer.write_in_turn()
        return self.saves

    def _save(self, full: bool) -> None:
        self.saves += 1
        if self.saves <= self.refusals:
            raise NotWritten("the store refuses access")


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orphan, "POLL_S", 0.01)
    monkeypatch.setattr(orphan, "_RETRY_S", 0.0)


def store(folder: Path, step: int, *, restores: int = 1, full: bool = True) -> Path:
    (folder / "staging").mkdir()
    info = CheckpointInfo(step=step, outer_step=step // 10, state_hash="", full=full, origin={}, restores=restores)
    return finish(folder / "staging", info, keep=0).path


@pytest.mark.parametrize(
    ("step", "settings", "writes"),
    [
        (30, {}, 1),
        (STEP, {}, 0),
        (STEP, {"full": False}, 1),
        (50, {}, 0),
        # The restore has passed it over, or a replica that was cut off has written it since.
        (STEP, {"restores": 0}, 1),
        (50, {"restores": 0}, 1),
        # The run has gone on without this replica.
        (30, {"restores": 2}, 0),
    ],
)
def test_orphan_writes_unless_its_commit_is_stored_or_abandoned(tmp_path: Path, step, settings, writes) -> None:
    store(tmp_path, step, **settings)

    assert Orphan(tmp_path).count_writes() == writes


def test_a_damaged_later_checkpoint_does_not_count(tmp_path: Path) -> None:
    (store(tmp_path, 50) / MANIFEST).write_text("damaged")

    assert Orphan(tmp_path).count_writes() == 1


def test_orphan_retries_while_the_store_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path) -> None:
        raise StoreRefused("the store refuses access")

    rank = Orphan(tmp_path)
    rank.refusals = 2
    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", refuse)
        assert rank.count_writes() == 3


def test_an_orphan_reports_progress_while_listing_a_stalled_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = Orphan(tmp_path)

    def stalled(folder: Path) -> list[object]:
        assert all(rank.signs.acquire(timeout=END_S) for _ in range(3)), "its watchdog sees no progress"
        return []

    monkeypatch.setattr(orphan, "checkpoints_in", stalled)
    assert rank.count_writes() == 1
