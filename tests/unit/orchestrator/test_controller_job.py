"""The lives of a controller that is a job."""

import json
import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train import cli
from elastic_train.cli import train_commands
from elastic_train.config import RunConfig, SchedulerConfig
from elastic_train.config.slurm_schema import SlurmConfig
from elastic_train.orchestrator.scheduler import slurm_commands
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.submit import JobRun, TimeLimit, next_job_run, queue_again
from elastic_train.replica.checkpoint.storage import CheckpointInfo, finish

FACTS = CheckpointInfo(step=20, outer_step=1, state_hash="a", whole=True, origin={})


def lived(folder: Path) -> Path:
    folder.mkdir()
    (folder / "events.jsonl").touch()
    return folder


def saved(run_dir: Path, facts: CheckpointInfo = FACTS) -> None:
    staging = run_dir / "checkpoint" / "staging"
    staging.mkdir(parents=True)
    finish(staging, facts, keep=0)


def test_each_life_has_a_folder_and_goes_on_from_the_newest_snapshot(tmp_path: Path) -> None:
    first, given = tmp_path / "run", tmp_path / "given"
    # Made when it was submitted.
    (first / "logs").mkdir(parents=True)
    assert next_job_run(first, given, "checkpoint") == JobRun(run_dir=first, resume=given)
    (first / "events.jsonl").touch()
    assert next_job_run(first, given, "checkpoint") == JobRun(run_dir=tmp_path / "run-2", resume=given)
    assert next_job_run(first, None, "checkpoint") == JobRun(run_dir=tmp_path / "run-2", resume=None)
    saved(first)
    assert next_job_run(first, given, "checkpoint") == JobRun(run_dir=tmp_path / "run-2", resume=first)
    # One that ended before its first checkpoint, and one that left nothing but parameters.
    lived(tmp_path / "run-2")
    saved(lived(tmp_path / "run-3"), replace(FACTS, whole=False))
    assert next_job_run(first, given, "checkpoint") == JobRun(run_dir=tmp_path / "run-4", resume=first)


@pytest.fixture
def restored_signals():
    kept = {number: signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGTERM)}
    yield
    for number, handler in kept.items():
        signal.signal(number, handler)


def test_the_end_of_its_time_is_to_the_run_what_any_end_is(restored_signals, monkeypatch) -> None:
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    ended: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: ended.append(number))
    limit = TimeLimit()
    limit.listen()
    os.kill(os.getpid(), signal.SIGTERM)
    assert not limit.is_over()
    os.kill(os.getpid(), signal.SIGUSR1)
    assert limit.is_over()
    assert ended == [signal.SIGTERM, signal.SIGTERM]


def test_a_job_that_makes_room_for_another_comes_again(monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    answers: list[bool | Exception] = [True, False, QueueUnreachable("away")]

    def is_preempted(job: str) -> bool:
        assert job == "5"
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(slurm_commands, "is_preempted", is_preempted)
    assert [TimeLimit().is_over() for _ in range(3)] == [True, False, False]


def test_it_is_queued_again_only_if_it_can_go_on(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    queued: list[str] = []
    monkeypatch.setattr(slurm_commands, "requeue", queued.append)
    once = RunConfig(scheduler=SchedulerConfig(kind="slurm", slurm=SlurmConfig(controller_requeue=False)))
    life = JobRun(run_dir=lived(tmp_path / "run"), resume=None)
    assert "there is no checkpoint" in queue_again(RunConfig(), life)
    saved(life.run_dir)
    assert "controller_requeue = false" in queue_again(once, life)
    assert queued == []
    assert "is queued again" in queue_again(RunConfig(), life)
    assert "is queued again" in queue_again(RunConfig(), JobRun(run_dir=tmp_path / "run-2", resume=life.run_dir))
    assert queued == ["5", "5"]

    def refuse(job: str) -> None:
        raise JobRefused("Requested operation is presently disabled")

    monkeypatch.setattr(slurm_commands, "requeue", refuse)
    assert queue_again(RunConfig(), life) == "the job is not queued again: Requested operation is presently disabled"


@pytest.mark.parametrize(
    ("status", "step", "has_checkpoint", "trains"),
    [
        ("succeeded", 40, False, False),
        ("interrupted", 20, True, True),
        ("failed", 20, True, True),
        # Killed at the very end, after its last checkpoint or before it.
        (None, 40, True, False),
        (None, 40, False, True),
    ],
)
def test_a_finished_run_is_not_trained_again(
    tmp_path, monkeypatch, capsys, restored_signals, status, step, has_checkpoint, trains
) -> None:
    config = tmp_path / "mine.toml"
    config.write_text("[training]\nsteps = 40\n", encoding="utf-8")
    lived(tmp_path / "run-7")
    latest = lived(tmp_path / "run-7-2")
    events = [{"event": "sync_committed", "inner_step": step}]
    events += [{"event": "run_finished", "status": status}] if status else []
    lines = (json.dumps({"t": 1.0, "seq": seq} | event) + "\n" for seq, event in enumerate(events))
    (latest / "events.jsonl").write_text("".join(lines), encoding="utf-8")
    if has_checkpoint:
        saved(latest, replace(FACTS, step=step))
    trained = []
    monkeypatch.setattr(train_commands, "_train", lambda loaded, name, run_dir, resume: trained.append(run_dir) or 0)

    with pytest.raises(SystemExit) as ended:
        cli.main(["controller-job", str(config), "--run_dir", str(tmp_path / "run-7")])

    assert ended.value.code == 0
    assert trained == ([tmp_path / "run-7-3"] if trains else [])
    assert (f"{latest} has trained this config" in capsys.readouterr().out) != trains
