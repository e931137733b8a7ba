import shlex
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig, SchedulerConfig, load_config
from elastic_train.config.scheduler.slurm_schema import SlurmConfig
from elastic_train.config.torchtitan_schema import JobConfig
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.slurm import commands, controller_job


@pytest.fixture
def config(tmp_path: Path) -> RunConfig:
    return RunConfig(job=JobConfig(dump_folder=str(tmp_path / "out")), scheduler=SchedulerConfig(kind="slurm"))


@pytest.fixture
def scripts(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What was submitted."""
    submitted: list[str] = []

    def sbatch(script: str, environment: object) -> str:
        submitted.append(script)
        return "5"

    monkeypatch.setattr(commands, "check", lambda: None)
    monkeypatch.setattr(commands, "sbatch", sbatch)
    return submitted


def test_what_the_store_lacks_is_told_at_once(config, scripts, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(controller_job, "require_store", lambda config, writes: ["no parts"] * writes)
    assert controller_job.submit(config, name="a", run_dir=tmp_path / "run", resume=None).notes == ["no parts"]


def test_the_folder_of_a_submitted_run_has_its_config_and_its_script(
    config: RunConfig, scripts: list[str], tmp_path: Path
) -> None:
    job, folder, _ = controller_job.submit(config, name="my run", run_dir=None, resume=tmp_path / "old")
    assert job == "5"
    assert folder.parent == tmp_path / "out"
    assert (folder / "logs").is_dir()
    assert load_config(folder / "my run.toml", {}, {}).config == config
    assert scripts == [(folder / "submit.sh").read_text()]
    words = shlex.split(scripts[0].splitlines()[-1])
    assert words[:6] == ["exec", sys.executable, "-P", "-m", "elastic_train", "controller-job"]
    assert words[6:] == [f"{folder}/my run.toml", "--run_dir", str(folder), "--resume", f"{tmp_path}/old"]
    assert "#SBATCH --job-name=elastic-train-my-run\n" in scripts[0]
    # 60 s to drain, and a minute for the end of the run.
    assert "#SBATCH --signal=B:USR1@120\n" in scripts[0]


def test_describe_returns_the_script_and_writes_nothing(config: RunConfig, scripts: list[str], tmp_path: Path) -> None:
    shown = controller_job.describe(config, name="a", run_dir=tmp_path / "run", resume=None)
    assert shown.startswith("#!/bin/bash\n#SBATCH ")
    assert scripts == []
    assert not (tmp_path / "run").exists()
    controller_job.submit(config, name="a", run_dir=tmp_path / "run", resume=None)
    assert scripts == [shown]


def test_the_job_runs_the_interpreter_of_the_hosts(config: RunConfig, tmp_path: Path) -> None:
    elsewhere = replace(config, scheduler=replace(config.scheduler, python="/opt/env/bin/python"))
    shown = controller_job.describe(elsewhere, name="a", run_dir=tmp_path, resume=None)
    assert "\nexec /opt/env/bin/python -P -m elastic_train controller-job " in shown


def test_the_job_runs_outside_the_replicas_container(config: RunConfig, tmp_path: Path) -> None:
    scheduler = replace(config.scheduler, python="/in/image", slurm=SlurmConfig(container_image="a.sif"))
    shown = controller_job.describe(replace(config, scheduler=scheduler), name="a", run_dir=tmp_path, resume=None)
    assert f"\nexec {sys.executable} -P " in shown


def test_a_folder_that_holds_a_run_is_refused_before_it_is_submitted(
    config: RunConfig, scripts: list[str], tmp_path: Path
) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "events.jsonl").touch()
    with pytest.raises(EnvironmentProblem, match="holds a run already"):
        controller_job.submit(config, name="a", run_dir=tmp_path / "run", resume=None)
    assert scripts == []


def fail_with(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(script: str, environment: object) -> str:
        raise error

    monkeypatch.setattr(commands, "sbatch", fail)


def test_a_refused_job_raises_and_leaves_no_folder(
    config: RunConfig, scripts: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with monkeypatch.context() as refusing:
        fail_with(JobRefused("Invalid account"), refusing)
        with pytest.raises(EnvironmentProblem, match="SLURM does not take the controller's job: Invalid account"):
            controller_job.submit(config, name="a", run_dir=tmp_path / "run", resume=None)
    assert not (tmp_path / "run").exists()
    controller_job.submit(config, name="a", run_dir=tmp_path / "run", resume=None)
    assert len(scripts) == 1


def test_a_job_that_may_have_been_taken_keeps_its_folder(
    config: RunConfig, scripts: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    fail_with(QueueUnreachable("Socket timed out"), monkeypatch)
    unknown = r"it is unknown whether SLURM has taken .*: Socket timed out; look with"
    with pytest.raises(EnvironmentProblem, match=unknown):
        controller_job.submit(config, name="a", run_dir=tmp_path / "run", resume=None)
    assert (tmp_path / "run" / "submit.sh").exists()


def test_submit_refuses_other_schedulers() -> None:
    for act in (controller_job.describe, controller_job.submit):
        with pytest.raises(ConfigError, match=r'needs scheduler\.kind = "slurm", not "local": use elastic-train run'):
            act(RunConfig(), name="a", run_dir=None, resume=None)
