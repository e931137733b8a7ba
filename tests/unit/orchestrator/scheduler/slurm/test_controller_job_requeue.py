"""When the controller's job queues itself again."""

import os
import signal
from pathlib import Path

import pytest

from elastic_train.config import RunConfig, SchedulerConfig
from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.auto_resume import next_job_run
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.slurm import commands
from elastic_train.orchestrator.scheduler.slurm.controller_job import TimeLimit, requeue
from tests.unit.orchestrator.test_auto_resume import create_run, save


@pytest.fixture
def restored_signals():
    kept = {number: signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGTERM)}
    yield
    for number, handler in kept.items():
        signal.signal(number, handler)


def test_the_time_limit_signal_raises_sigterm(restored_signals, monkeypatch) -> None:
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


def test_preemption_counts_as_the_time_limit(monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    answers: list[bool | Exception] = [True, False, QueueUnreachable("away")]

    def is_preempted(job: str) -> bool:
        assert job == "5"
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(commands, "is_preempted", is_preempted)
    assert [TimeLimit().is_over() for _ in range(3)] == [True, False, False]


def test_a_job_is_requeued_only_with_a_checkpoint(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    queued: list[str] = []
    monkeypatch.setattr(commands, "requeue", queued.append)
    once = RunConfig(scheduler=SchedulerConfig(kind="slurm", slurm=SlurmConfig(controller_requeue=False)))
    job_run = next_job_run(tmp_path / "run", None, "checkpoint")
    create_run(job_run.run_dir)
    assert "there is no checkpoint" in requeue(RunConfig(), job_run)
    save(job_run.run_dir)
    assert "controller_requeue = false" in requeue(once, job_run)
    assert queued == []
    assert "is queued again" in requeue(RunConfig(), job_run)
    assert "is queued again" in requeue(RunConfig(), next_job_run(job_run.run_dir, None, "checkpoint"))
    assert queued == ["5", "5"]

    def refuse(job: str) -> None:
        raise JobRefused("Requested operation is presently disabled")

    monkeypatch.setattr(commands, "requeue", refuse)
    assert requeue(RunConfig(), job_run) == "the job is not queued again: Requested operation is presently disabled"
