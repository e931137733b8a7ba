"""Settings that change while a run trains: by the Python handle, by a plan in the config, and at a resume."""

from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import psutil
import pytest

import elastic_train
from elastic_train.events import Record
from scripts.check_samples import differences, faults, read_run
from tests.process.conftest import server_prefix
from tests.process.resizing import first_change
from tests.support.event_logs import check_invariants, named
from tests.support.loaders import write_records

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

FIRST_STEPS, STEPS = 5000, 10_000
OLD_LR, NEW_LR = 2e-3, 5e-4
EVERY = 8
"""Steps between checkpoints and between evaluations, once they are set."""


def wait_for(handle: elastic_train.RunHandle, name: str, where: Callable[[Record], bool]) -> Record:
    return next(event for event in handle.events(follow=True) if event["event"] == name and where(event))


def tokens_by_source(event: Record) -> dict[str, int]:
    return {source["name"]: source["tokens"] for source in event["sources"]}


def sync_steps(run_dir: Path) -> list[int]:
    return sorted({commit["inner_step"] for commit in named(run_dir, "sync_committed")})


def test_the_handle_changes_a_run_and_a_resume_inherits_the_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fork_server: psutil.Process
) -> None:
    monkeypatch.setenv(*server_prefix(fork_server)[1].split("=", 1))
    texts = [f"def f{number}(x):\n    return x + {number}\n" * 4 for number in range(400)]
    config = {
        "model.flavor": "tiny",
        "training": {"steps": FIRST_STEPS, "seq_len": 64, "local_batch_size": 2},
        "training.sources": [{"dataset": write_records(tmp_path / name, texts)} for name in ("a.jsonl", "b.jsonl")],
        "training.dataloader.log_samples": True,
        "optimizer.lr": OLD_LR,
        "lr_scheduler": {"warmup_steps": 0, "decay_ratio": 0.1},
        "validation": {"holdout": 0.05, "steps": 1, "freq": FIRST_STEPS},
        "diloco": {"sync_every": 3, "sync_every_from_step": {"5": 2, "10": 4}},
        "metrics.log_freq": 1,
        "debug.min_step_s": 0.2,
        "recovery.standby": False,
    }
    settings = {
        "optimizer.lr": NEW_LR,
        "training.steps": STEPS,
        "validation.freq": EVERY,
        "checkpoint": {"enable": True, "interval": EVERY},
        "diloco.grace_s": 100,
    }
    with elastic_train.start(config, run_dir=tmp_path / "first", quiet=True) as first:
        wait_for(first, "sync_committed", lambda commit: commit["inner_step"] >= 14)
        requested = first.checkpoint()
        assert [saved["path"] for saved in named(first.events(), "checkpoint_saved")] == [requested]
        assert (Path(requested) / "MANIFEST.json").exists()

        with pytest.raises(elastic_train.ChangeRefused, match=r"training\.seq_len cannot change"):
            first.set({"optimizer.lr": 1.0, "training.seq_len": 128})
        assert f"learning rate is {NEW_LR:g} instead of {OLD_LR:g}" in first.set(settings, weights={"a.jsonl": 0})
        changed = first_change(list(first.events()), "optimizer.lr")
        step = changed["inner_step"]
        for name in ("checkpoint_saved", "validated"):
            wait_for(first, name, lambda event: event["inner_step"] > step + EVERY)
        stopped = first.stop()

    assert (stopped.status, stopped.steps, stopped.failures) == ("interrupted", STEPS, ())
    assert changed["settings"]["diloco.grace_s"] == 100
    # The interval that has begun before step 5 keeps its length.
    assert sync_steps(first.run_dir) == [3, 6, 8, *range(10, stopped.step + 1, 4)]
    assert {(record["step"] > step, record["lr"]) for record in first.metrics()} == {(False, OLD_LR), (True, NEW_LR)}
    due = {after for before, after in pairwise(range(step, stopped.step + 1, 4)) if after // EVERY > before // EVERY}
    for name in ("checkpoint_saved", "validated"):
        steps = {event["inner_step"] for event in named(first.run_dir, name)}
        assert {at for at in steps if step < at < stopped.step} <= due, name
    at_change = tokens_by_source(named(first.run_dir, "data_read", outer_step=changed["outer_step"])[-1])
    assert min(at_change.values()) > 0

    # The config is still the one from before the changes.
    with elastic_train.start(config, resume=first.run_dir, run_dir=tmp_path / "second", quiet=True) as second:
        for name in ("checkpoint_saved", "validated"):
            wait_for(second, name, lambda event: event["inner_step"] > stopped.step)
        assert second.status().steps == STEPS
        second.set({"diloco.grace_s": "off", "diloco.sync_every": 2})
        second.stop()

    assert {record["lr"] for record in second.metrics()} == {NEW_LR}
    assert sync_steps(second.run_dir)[0] == stopped.step + 4
    at_end = tokens_by_source(named(second.run_dir, "data_read")[-1])
    assert (at_end["a.jsonl"], at_end["b.jsonl"] > at_change["b.jsonl"]) == (at_change["a.jsonl"], True)
    runs = [read_run(handle.run_dir) for handle in (first, second)]
    assert [*faults(runs[0]), *faults(runs[1]), *differences(*runs)] == []
    for handle in (first, second):
        check_invariants(handle.run_dir)
