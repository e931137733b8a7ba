"""A run whose controller is a job itself: what is written and handed to the batch system.

The controller as a job of a batch system, which may be queued again: each of its lives is a run, with a folder of
its own, that goes on from where an earlier one has left a snapshot.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import re
import signal
import sys
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig, to_toml
from elastic_train.orchestrator import run_folder
from elastic_train.orchestrator.scheduler import check_scheduler, slurm_commands
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.slurm import TIME_IS_UP, controller_script, job_environment
from elastic_train.replica.checkpoint.storage import has_whole

logger = logging.getLogger(__name__)

_LOG = "controller-job.log"
_SCRIPT = "submit.sh"
_NOT_IN_A_NAME = re.compile(r"[^A-Za-z0-9-]+")
_MARGIN_S = 60.0
"""For the end of a run beside its drain: the last state is written, and the hosts are given back."""

_NUMBER = "SLURM_JOB_ID"


def describe(config: RunConfig, *, name: str, run_dir: Path | None, resume: Path | None) -> str:
    """The script that :func:`submit` would hand over. Nothing is written.

    Raises:
        ConfigError: this config's hosts come from nothing that takes jobs.
    """
    _require_slurm(config)
    return _script(config, name, run_folder.proposed(config, name, run_dir), resume)


def submit(config: RunConfig, *, name: str, run_dir: Path | None, resume: Path | None) -> tuple[str, Path]:
    """Submit the controller; the number of its job, and the folder of its run.

    The folder gets the config as it is now, and the script.

    Raises:
        ConfigError: this config's hosts come from nothing that takes jobs.
        EnvironmentProblem: the folder cannot be written, or the job is not taken.
    """
    _require_slurm(config)
    check_scheduler(config)
    folder = run_folder.reserve(config, name, run_dir)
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


@dataclass(frozen=True, kw_only=True)
class JobRun:
    """One run of the job."""

    run_dir: Path
    resume: Path | None
    """Folder of the run that it goes on from."""


def next_job_run(run_dir: Path, resume: Path | None, checkpoint_folder: str) -> JobRun:
    """The first life that has not begun.

    Args:
        run_dir: folder of the first; those of others have a number behind its name.
        resume: what to go on from if no life has left a snapshot.
        checkpoint_folder: where snapshots are, in the folder of a run.
    """
    earlier: list[Path] = []
    for number in itertools.count(1):
        folder = run_dir if number == 1 else run_dir.with_name(f"{run_dir.name}-{number}")
        if not run_folder.holds_run(folder):
            found = next((life for life in reversed(earlier) if has_whole(life / checkpoint_folder)), resume)
            return JobRun(run_dir=folder, resume=found)
        earlier.append(folder)
    raise AssertionError("numbers do not end")


class TimeLimit:
    """Whether the job's time is over, which ends the run in order."""

    def __init__(self) -> None:
        self._is_over = False

    def listen(self) -> None:
        """Take the signal by which the batch system announces it; called in the main thread."""
        signal.signal(signal.Signals[f"SIG{TIME_IS_UP}"], self._hear)

    def is_over(self) -> bool:
        """Also if the job is about to be taken away for another."""
        if self._is_over or _NUMBER not in os.environ:
            return self._is_over
        try:
            return slurm_commands.is_preempted(os.environ[_NUMBER])
        except QueueUnreachable as error:
            logger.warning("whether this job was preempted is not known: %s", error)
            return False

    def _hear(self, number: int, frame: object) -> None:
        self._is_over = True
        # For the run it is what any request to end is.
        signal.raise_signal(signal.SIGTERM)


def queue_again(config: RunConfig, life: JobRun) -> str:
    """Queue the job again, if there is something to go on from; what came of it, for people."""
    if not config.scheduler.slurm.controller_requeue:
        return "the job is not queued again: scheduler.slurm.controller_requeue = false"
    if life.resume is None and not has_whole(life.run_dir / config.checkpoint.folder):
        return "the job is not queued again: there is no snapshot to go on from, which takes checkpoint.enable = true"
    try:
        slurm_commands.requeue(os.environ[_NUMBER])
    except (JobRefused, QueueUnreachable) as error:
        return f"the job is not queued again: {error}"
    return "the job is queued again, and goes on from its newest snapshot"
