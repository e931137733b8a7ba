"""How long a resume waits for the replicas of a dead controller."""

import dataclasses
import math
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_train.config import RunConfig
from elastic_train.events import EventLog
from elastic_train.orchestrator.orphan_wait import await_orphans
from elastic_train.replica.orphan_mark import PulseWatch, orphan_mark, watch_orphans
from tests.support.clocks import ManualClock
from tests.support.skipping import skip_outside_ci

LOCAL = RunConfig()
REMOTE = dataclasses.replace(LOCAL, scheduler=dataclasses.replace(LOCAL.scheduler, kind="slurm"))


def waited_s(folder: Path, config: RunConfig, *, finished=False, marked=(math.inf, math.inf), removes=True) -> float:
    clock, mark = ManualClock(), orphan_mark(folder / "checkpoint", 0).path
    mark.parent.mkdir()
    if not removes:
        mark.write_text("of processes that were killed")
    (folder / "config.toml").touch()
    log = EventLog(folder / "events.jsonl", clock)
    log.emit("run_started", name="run", replicas=1, steps=100)
    log.emit("sync_committed", replica=0, incarnation=0, outer_step=1, inner_step=10, participants=[0])
    if finished:
        log.emit("run_finished", status="failed")
    log.close()

    def sleep(seconds: float) -> None:
        clock.advance(seconds)
        if marked[0] <= clock.monotonic() < marked[1]:
            mark.write_text(str(clock.monotonic()))
        elif removes:
            mark.unlink(missing_ok=True)

    messages = []
    await_orphans(config, folder, messages.append, clock, sleep)
    assert len(messages) == (clock.monotonic() > 0)
    return clock.monotonic()


def test_stale_orphan_mark_does_not_shorten_the_wait(tmp_path: Path) -> None:
    assert waited_s(tmp_path, REMOTE, removes=False) == 28


@pytest.mark.parametrize("living", [1, "of an earlier release"])
def test_each_slot_has_its_own_mark_and_any_that_changes_counts(tmp_path: Path, living: int | str) -> None:
    clock, marks = ManualClock(), {slot: orphan_mark(tmp_path, slot).path for slot in range(3)}
    marks["of an earlier release"] = tmp_path / ".orphans.alive"
    for mark in marks.values():
        mark.write_text("dead")
    watch, looks = watch_orphans(tmp_path, clock), []
    for content in ("1", "2", "3", "3"):
        marks[living].write_text(content)
        clock.advance(60)
        looks.append(watch.poll_alive())

    assert (len(set(marks.values())), looks) == (4, [True, True, True, False])


def test_storage_stall_or_error_is_not_taken_for_the_end_of_the_orphans() -> None:
    clock, answers = ManualClock(), [(0, b"1"), (600, b"1"), (0, OSError()), (0, b"2")]

    def read() -> bytes:
        seconds, answer = answers.pop(0)
        clock.advance(seconds)
        if isinstance(answer, OSError):
            raise answer
        return answer

    watch = PulseWatch(read, clock)
    assert [watch.poll_alive() for _ in range(4)] == [True] * 4


@pytest.mark.parametrize("left", [None, b"1"])
def test_storage_that_is_always_slow_keeps_no_dead_writer_alive(left) -> None:
    clock = ManualClock()

    def read() -> bytes | None:
        clock.advance(2.5)
        return left

    watch = PulseWatch(read, clock, absent_s=3.0)
    looks = [watch.poll_alive() for _ in range(20)]
    assert (looks[0], looks[-1]) == (True, False)


def test_a_run_that_has_ended_is_not_waited_for(tmp_path: Path) -> None:
    assert waited_s(tmp_path, REMOTE, finished=True) == 0


@pytest.mark.parametrize(("config", "seconds"), [(LOCAL, 3), (REMOTE, 28)])
def test_resume_waits_until_replicas_can_have_noticed_the_dead_controller(
    tmp_path: Path, config: RunConfig, seconds: float
) -> None:
    assert waited_s(tmp_path, config) == seconds


@pytest.mark.parametrize(
    ("marked", "removes", "seconds"),
    [((1, 5), True, 8), pytest.param((25, 900), True, 903, marks=pytest.mark.slow), ((1, 5), False, 12.5)],
)
def test_resume_waits_as_long_as_the_orphan_mark_changes(tmp_path: Path, marked, removes, seconds) -> None:
    assert waited_s(tmp_path, REMOTE, marked=marked, removes=removes) == seconds


@pytest.fixture
def full_disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "checkpoint"
    folder.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k", "none", folder], check=False).returncode:
        skip_outside_ci("no file system can be mounted here")
    (folder / "filling").write_bytes(b"x" * 4096)
    yield folder
    subprocess.run(["umount", folder], check=True)


def test_orphan_mark_works_on_a_full_disk_and_the_user_is_told(tmp_path: Path, full_disk: Path) -> None:
    clock, mark, messages = ManualClock(), orphan_mark(full_disk, 0), []
    (tmp_path / "config.toml").touch()

    def sleep(seconds: float) -> None:
        clock.advance(seconds)
        if clock.monotonic() < 60:
            mark._change()

    mark._change()
    await_orphans(LOCAL, tmp_path, messages.append, clock, sleep)

    assert clock.monotonic() > 60
    assert [f"the disk of {full_disk} is full" in text for text in messages] == [True]
