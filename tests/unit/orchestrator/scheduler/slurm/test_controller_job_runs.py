"""The successive runs of a controller's job: their folders, checkpoints and requeueing."""

import json
import os
import shutil
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train import cli
from elastic_train.cli import train_commands
from elastic_train.config import CheckpointConfig, RunConfig, SchedulerConfig, to_toml
from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.orchestrator.resume import claim_checkpoint_folder
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.slurm import commands
from elastic_train.orchestrator.scheduler.slurm.controller_job import TimeLimit, next_job_run, requeue
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.job_record import earlier_checkpoint_folders
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import step_folders, step_in_name
from elastic_train.replica.checkpoint.unfinished import staging_folder

FACTS = CheckpointInfo(step=20, outer_step=1, state_hash="a", full=True, origin={})


def create_run(folder: Path) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / "events.jsonl").touch()
    return folder


def save(run_dir: Path, info: CheckpointInfo = FACTS, keep: int = 0) -> None:
    staging = run_dir / "checkpoint" / "staging"
    staging.mkdir(parents=True)
    finish(staging, info, keep=keep, earlier=earlier_checkpoint_folders(run_dir))


def begin_run(first: Path, resume: Path | None = None) -> Path:
    """Begin the job's next run, as the controller does, and return its folder."""
    job_run = next_job_run(first, resume, "checkpoint")
    job_run.job.write(create_run(job_run.run_dir))
    return job_run.run_dir


def upcoming(first: Path, resume: Path | None) -> tuple[str, Path | None]:
    job_run = next_job_run(first, resume, "checkpoint")
    return job_run.run_dir.name, job_run.resume


def steps_below(folder: Path) -> dict[str, list[int]]:
    steps_by_run = {
        run.name: [step_in_name(path) for path in step_folders(run / "checkpoint")] for run in folder.iterdir()
    }
    return {name: sorted(steps) for name, steps in steps_by_run.items() if steps}


def test_each_run_of_a_job_has_a_folder_and_resumes_the_newest_checkpoint(tmp_path: Path) -> None:
    first, given = tmp_path / "run", tmp_path / "given"
    # Made when it was submitted.
    (first / "logs").mkdir(parents=True)
    assert upcoming(first, given) == ("run", given)
    begin_run(first)
    assert upcoming(first, given) == ("run-2", given)
    assert upcoming(first, None) == ("run-2", None)
    save(first)
    assert upcoming(first, given) == ("run-2", first)
    # One that ended before its first checkpoint, and one that left nothing but parameters.
    begin_run(first)
    save(begin_run(first), replace(FACTS, full=False))
    assert upcoming(first, given) == ("run-4", first)


def test_the_latest_k_stay_over_all_runs_of_the_job(tmp_path: Path) -> None:
    first, given = tmp_path / "run", create_run(tmp_path / "given")
    save(given, replace(FACTS, step=5))
    step = 0
    for count, left in [
        (3, {"run": [20, 30]}),
        (1, {"run": [30], "run-2": [40]}),
        (0, {"run": [30], "run-2": [40]}),
        (1, {"run-2": [40], "run-4": [50]}),
        (2, {"run-5": [60, 70]}),
    ]:
        run_dir = begin_run(first, given)
        for _ in range(count):
            step += 10
            save(run_dir, replace(FACTS, step=step), keep=2)
        assert steps_below(tmp_path) == {"given": [5], **left}
        # Killed while it wrote the next.
        staging_folder(run_dir / "checkpoint", 0, 0).mkdir(parents=True)
    assert [path.parts[-3] for path in tmp_path.glob("*/checkpoint/.writing*")] == ["run-5"]


def test_weights_alone_never_replace_the_only_resumable_checkpoint(tmp_path: Path) -> None:
    save(begin_run(tmp_path / "run"), keep=1)
    save(begin_run(tmp_path / "run"), replace(FACTS, step=40, full=False), keep=1)
    assert steps_below(tmp_path) == {"run": [20], "run-2": [40]}


def test_another_run_with_the_next_name_is_neither_resumed_nor_pruned(tmp_path: Path) -> None:
    first = tmp_path / "run"
    save(create_run(tmp_path / "run-2"), replace(FACTS, step=90))
    save(begin_run(tmp_path / "run-3"), replace(FACTS, step=80))
    save(begin_run(first), keep=1)
    assert upcoming(first, None) == ("run-4", first)
    save(begin_run(first), replace(FACTS, step=40), keep=1)
    assert steps_below(tmp_path) == {"run-2": [90], "run-3": [80], "run-4": [40]}


def begin_run_in(shared: Path, first: Path) -> tuple[Path, Path]:
    """Begin a job's next run with an absolute checkpoint.folder. Return its folder and that of its checkpoints."""
    job_run = next_job_run(first, None, str(shared))
    config = RunConfig(checkpoint=CheckpointConfig(folder=str(shared)))
    config, _ = claim_checkpoint_folder(config, create_run(job_run.run_dir), job_run.resume, job_run.job)
    job_run.job.write(job_run.run_dir)
    (job_run.run_dir / "config.toml").write_text(to_toml(config))
    return job_run.run_dir, Path(config.checkpoint.folder)


def save_in(run_dir: Path, folder: Path, step: int) -> None:
    (folder / "staging").mkdir(parents=True)
    finish(folder / "staging", replace(FACTS, step=step), keep=1, earlier=earlier_checkpoint_folders(run_dir))


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_job_prunes_no_other_run_with_its_absolute_folder(tmp_path: Path, is_deleted: bool) -> None:
    shared = tmp_path / "ckpt"
    (shared / "lost+found").mkdir(parents=True)
    first = begin_run_in(shared, tmp_path / "a")
    save_in(*first, 10)
    second = begin_run_in(shared, tmp_path / "a")
    save_in(*second, 20)
    assert (first[1], step_folders(shared)) == (shared, [])
    if is_deleted:
        shutil.rmtree(shared)
    other = begin_run_in(shared, tmp_path / "b")
    save_in(*other, 5)

    save_in(*second, 30)

    assert step_folders(other[1]) == [other[1] / "step-5"]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_job_without_a_checkpoint_resumes_no_other_run(tmp_path: Path, is_deleted: bool) -> None:
    shared = tmp_path / "ckpt"
    begin_run_in(shared, tmp_path / "a")
    if is_deleted:
        shutil.rmtree(shared, ignore_errors=True)
    save_in(*begin_run_in(shared, tmp_path / "b"), 5)

    assert next_job_run(tmp_path / "a", None, str(shared)).resume is None


def test_a_job_that_an_earlier_release_began_goes_on_from_its_absolute_folder(tmp_path: Path) -> None:
    shared, first = tmp_path / "ckpt", create_run(tmp_path / "a")
    save_in(first, shared, 10)

    assert next_job_run(first, None, str(shared)).resume == first
    save_in(*begin_run_in(shared, first), 20)
    assert step_folders(shared) == [shared / "step-10"]


def test_the_user_may_delete_an_earlier_run_and_reuse_its_name(tmp_path: Path) -> None:
    first = tmp_path / "run"
    begin_run(first)
    save(begin_run(first))
    third = begin_run(first)
    shutil.rmtree(tmp_path / "run-2")
    save(third, replace(FACTS, step=40), keep=1)
    assert upcoming(first, None) == ("run-4", third)
    save(create_run(tmp_path / "run-2"))
    save(third, replace(FACTS, step=60), keep=1)
    assert steps_below(tmp_path) == {"run-2": [20], "run-3": [60]}


def test_a_job_that_an_earlier_release_began_goes_on_and_keeps_those_checkpoints(tmp_path: Path) -> None:
    first = create_run(tmp_path / "run")
    save(create_run(tmp_path / "run-2"))
    assert upcoming(first, None) == ("run-3", tmp_path / "run-2")
    for step in (40, 60):
        save(begin_run(first), replace(FACTS, step=step), keep=1)
    assert steps_below(tmp_path) == {"run-2": [20], "run-4": [60]}


def test_the_named_step_holds_until_the_job_has_a_checkpoint(tmp_path, monkeypatch, restored_signals) -> None:
    config, given = tmp_path / "mine.toml", create_run(tmp_path / "given")
    config.write_text("[checkpoint]\nload_step = 10\n", encoding="utf-8")
    (given / "config.toml").write_text("[diloco]\nouter_lr = 0.321\n", encoding="utf-8")
    began = []

    def train(loaded, history, name, run_dir, resume, job, verbose):
        began.append((resume.name, loaded.config.checkpoint.load_step, loaded.config.diloco.outer_lr))
        assert "as in the resumed run: diloco.outer_lr = 0.321" in "".join(loaded.notes)
        job.write(create_run(run_dir))
        (run_dir / "config.toml").write_text(to_toml(loaded.config), encoding="utf-8")
        if len(began) == 2:
            save(run_dir)
        return 0

    monkeypatch.setattr(train_commands, "_train", train)
    for _ in range(3):
        with pytest.raises(SystemExit):
            cli.main(["controller-job", str(config), "--run_dir", str(tmp_path / "run"), "--resume", str(given)])

    assert began == [("given", 10, 0.321), ("given", 10, 0.321), ("run-2", -1, 0.321)]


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
    create_run(tmp_path / "run-7")
    latest = create_run(tmp_path / "run-7-2")
    events = [{"event": "sync_committed", "inner_step": step}]
    events += [{"event": "run_finished", "status": status}] if status else []
    lines = (json.dumps({"t": 1.0, "seq": seq} | event) + "\n" for seq, event in enumerate(events))
    (latest / "events.jsonl").write_text("".join(lines), encoding="utf-8")
    if has_checkpoint:
        save(latest, replace(FACTS, step=step))
    trained = []
    monkeypatch.setattr(
        train_commands, "_train", lambda loaded, history, name, run_dir, *_, verbose: trained.append(run_dir) or 0
    )

    with pytest.raises(SystemExit) as ended:
        cli.main(["controller-job", str(config), "--run_dir", str(tmp_path / "run-7")])

    assert ended.value.code == 0
    assert trained == ([tmp_path / "run-7-3"] if trains else [])
    assert (f"{latest} has trained this config" in capsys.readouterr().out) != trains
