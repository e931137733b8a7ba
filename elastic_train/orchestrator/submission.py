"""A run whose controller is a job itself: what is written and handed to the batch system."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from pathlib import Path

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig, to_toml
from elastic_train.orchestrator import runfolder
from elastic_train.orchestrator.scheduler import check_scheduler, slurm_commands
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.sbatch import controller_script, job_environment

_LOG = "controller-job.log"
_SCRIPT = "submit.sh"
_NOT_IN_A_NAME = re.compile(r"[^A-Za-z0-9-]+")
_MARGIN_S = 60.0
"""For the end of a run beside its drain: the last state is written, and the hosts are given back."""


def describe(config: RunConfig, *, name: str, run_dir: Path | None, resume: Path | None) -> str:
    """The script that :func:`submit` would hand over. Nothing is written.

    Raises:
        ConfigError: this config's hosts come from nothing that takes jobs.
    """
    _require_slurm(config)
    return _script(config, name, runfolder.proposed(config, name, run_dir), resume)


def submit(config: RunConfig, *, name: str, run_dir: Path | None, resume: Path | None) -> tuple[str, Path]:
    """Submit the controller; the number of its job, and the folder of its run.

    The folder gets the config as it is now, and the script.

    Raises:
        ConfigError: this config's hosts come from nothing that takes jobs.
        EnvironmentProblem: the folder cannot be written, or the job is not taken.
    """
    _require_slurm(config)
    check_scheduler(config)
    folder = runfolder.reserve(config, name, run_dir)
    script = _script(config, name, folder, resume)
    try:
        with (folder / _SCRIPT).open("x") as file:
            file.write(script)
    except FileExistsError as error:
        raise EnvironmentProblem(
            f"{folder} is the folder of a run that was submitted already: choose another --run_dir"
        ) from error
    _config_file(folder, name).write_text(to_toml(config))
    try:
        return slurm_commands.sbatch(script, job_environment(os.environ, {})), folder
    except JobRefused as refusal:
        _forget(folder, name)
        raise EnvironmentProblem(f"SLURM does not take the controller's job: {refusal}") from refusal
    except QueueUnreachable as error:
        raise EnvironmentProblem(
            f"nobody knows whether SLURM has taken the controller's job: {error}; look with squeue, and if it has not, "
            f"submit again with another --run_dir than {folder}"
        ) from error


def _forget(folder: Path, name: str) -> None:
    """Take back what was written for a job that there will not be; what somebody else has there stays."""
    (folder / _SCRIPT).unlink()
    _config_file(folder, name).unlink()
    with contextlib.suppress(OSError):
        (folder / "logs").rmdir()
        folder.rmdir()


def _script(config: RunConfig, name: str, folder: Path, resume: Path | None) -> str:
    command = [
        *(config.scheduler.python or sys.executable, "-P", "-m", "elastic_train", "controller-job"),
        str(_config_file(folder, name)),
        *("--run_dir", str(folder)),
        *(("--resume", str(resume.absolute())) if resume else ()),
    ]
    return controller_script(
        f"elastic-train-{_NOT_IN_A_NAME.sub('-', name)}",
        command,
        config.scheduler.slurm,
        output=folder / "logs" / _LOG,
        drain_s=config.orchestrator.drain_timeout_s + _MARGIN_S,
    )


def _config_file(folder: Path, name: str) -> Path:
    """Its name is that of the run."""
    return folder / f"{name}.toml"


def _require_slurm(config: RunConfig) -> None:
    if config.scheduler.kind != "slurm":
        raise ConfigError(
            f'elastic-train submit needs scheduler.kind = "slurm", not "{config.scheduler.kind}": use elastic-train run'
        )
