"""The controller as a job of a batch system, which may be queued again: each of its lives is a run, with a folder of
its own, that goes on from where an earlier one has left a snapshot."""

from __future__ import annotations

import itertools
import logging
import os
import signal
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.orchestrator import runfolder
from elastic_train.orchestrator.scheduler import slurm_commands
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.sbatch import TIME_IS_UP
from elastic_train.replica.durable.folder import has_whole

logger = logging.getLogger(__name__)

_NUMBER = "SLURM_JOB_ID"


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
        if not runfolder.holds_run(folder):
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
