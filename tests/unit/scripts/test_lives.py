"""What the scripts read from the folders of a run whose controllers were killed, and the disk below them."""

from pathlib import Path

import pytest

from elastic_train.events import Record
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.storage.line_file import encode_line
from scripts.benchmarks.goodput import goodput, goodput_of_whole_intervals
from scripts.faults.lives import complete_log, full_restarts, missing_from_storage
from scripts.faults.run_storage import run_storage, why_no_stalls
from tests.support.skipping import skip_outside_ci
from tests.support.walkthrough import event, sync

COMMITS = [sync(float(step), 0, step, [0], 0.0) for step in (1, 2)]


def write(path: Path, records: list[Record]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"".join(map(encode_line, records)))


def store(run_dir: Path, outer_step: int, *, full: bool = True, state_hash: str = "") -> Path:
    """Write a checkpoint, and return its one file."""
    staging = run_dir / "checkpoint" / "staging"
    staging.mkdir(parents=True)
    (staging / "tensors").write_text("1234")
    state_hash = state_hash or f"anchor-{outer_step}"
    info = CheckpointInfo(step=20 * outer_step, outer_step=outer_step, state_hash=state_hash, full=full, origin={})
    return Path(str(finish(staging, info, keep=0).path), "tensors")


def test_the_log_of_a_killed_controller_is_completed_from_the_segments(tmp_path: Path) -> None:
    merged = [event(0.0, "run_started", replicas=2, seq=1), COMMITS[0] | {"seq": 2}]
    before = event(1.5, "first_step", 1, inner_step=1)
    write(tmp_path / "events.jsonl", merged)
    write(tmp_path / "segments" / "replica_0.events.jsonl", COMMITS)
    write(tmp_path / "segments" / "host" / "replica_1.events.jsonl", [before])
    assert complete_log(tmp_path, was_killed=True) == [*merged, before, COMMITS[1]]
    assert complete_log(tmp_path, was_killed=False) == merged


def test_the_completed_log_has_each_report_once(tmp_path: Path) -> None:
    def report(after: float, replica: int, outer_step: int) -> Record:
        return event(after, "data_read", replica, outer_step=outer_step)

    merged = [report(1.0, 0, 9), event(2.0, "run_restored", outer_step=1), report(3.0, 0, 2)]
    write(tmp_path / "events.jsonl", merged)
    for slot in (0, 1):
        reports = [report(after + slot / 10, slot, step) for after, step in ((1.0, 9), (3.0, 2), (4.0, 3))]
        segment = [record | {"once": ["data", record["outer_step"]]} for record in reports]
        write(tmp_path / "segments" / f"replica_{slot}.events.jsonl", segment)
    assert complete_log(tmp_path, was_killed=True) == [*merged, report(4.0, 0, 3)]


def test_the_storage_decides_whether_the_last_commit_is_there(tmp_path: Path) -> None:
    first, second = tmp_path / "run", tmp_path / "run-2"
    log = [*COMMITS, event(3.0, "checkpoint_saved", 0, outer_step=2, path="p")]
    store(first, 1)
    (missing,) = missing_from_storage([log], [first], "checkpoint")
    assert missing == "the run ended with outer step 1 on storage, although outer step 2 was written"
    tensors = store(first, 2)
    assert missing_from_storage([log, []], [first, second], "checkpoint") == []
    tensors.write_text("4321")
    assert missing_from_storage([log], [first], "checkpoint") == [missing]


def test_the_last_checkpoint_must_have_the_state_that_was_committed(tmp_path: Path) -> None:
    store(tmp_path, 2, state_hash="other")
    assert missing_from_storage([COMMITS], [tmp_path], "checkpoint") == [
        "the checkpoint of outer step 2 has anchor other, its commit anchor-2"
    ]


@pytest.mark.parametrize(("status", "is_enough"), [("succeeded", True), ("interrupted", False)])
def test_weights_alone_are_enough_only_after_the_last_step(status: str, is_enough: bool, tmp_path: Path) -> None:
    store(tmp_path, 2, full=False)
    log = [*COMMITS, event(3.0, "run_finished", status=status)]
    assert (missing_from_storage([log], [tmp_path], "checkpoint") == []) == is_enough


def test_only_a_resume_from_the_last_commit_is_no_full_restart() -> None:
    at_one, at_two = (event(9.0, "run_restored", outer_step=step) for step in (1, 2))
    assert list(full_restarts([COMMITS, [at_two], [at_two]])) == []
    assert list(full_restarts([COMMITS, [at_one], [at_one]])) == [(2, 1)]
    assert list(full_restarts([[*COMMITS, at_two], [at_two, at_one]])) == [(2, 2), (2, 1)]


def test_the_time_without_a_controller_is_lost_time() -> None:
    first = [event(0.0, "first_step", 0), *COMMITS]
    second = [event(58.0, "run_restored", outer_step=2), event(58.0, "first_step", 0)]
    second += [sync(56.0 + step, 0, step, [0], 0.0) for step in (3, 4, 5)]
    assert goodput([*first, *second], 60.0).per_minute == 400


def test_runs_on_a_disk_that_stalls_are_in_their_folder_afterwards(tmp_path: Path) -> None:
    if reason := why_no_stalls():
        skip_outside_ci(reason)
    with run_storage(tmp_path, stalls=True) as storage:
        write(storage.path / "run" / "events.jsonl", COMMITS)
        storage.stall(3600.0)
        assert storage.is_stalled
        assert complete_log(storage.behind / "run", was_killed=False) == COMMITS
    assert len(storage.stalls) == 1
    assert (
        complete_log(tmp_path / "run", was_killed=False)
        == complete_log(storage.path / "run", was_killed=False)
        == COMMITS
    )


def test_the_healthy_rate_does_not_depend_on_where_its_time_cuts_an_interval() -> None:
    commits = [
        {"event": "sync_committed", "t": 5.0 + 10 * step, "outer_step": step, "tokens": 100} for step in (1, 2, 3)
    ]
    events = [{"event": "first_step", "t": 5.0}, *commits]

    assert [goodput_of_whole_intervals(events, seconds).per_minute for seconds in (9, 20, 29)] == [0, 600, 600]
