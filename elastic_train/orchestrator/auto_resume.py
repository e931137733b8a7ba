"""The same command again: it starts a job, goes on from the job's newest state, or finds that the job is finished.

A *job* is all runs of one ``run --auto_resume``, ``submit`` or ``manifests`` (``run_state/job_record.py``). Each run
has its own folder. A controller may be killed at any moment, so nothing here relies on what one does at its end.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.length import STEPS
from elastic_train.config.live import ConfigHistory
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.data.run_data import data_of
from elastic_train.events import EventLog
from elastic_train.orchestrator.control_socket import has_controller
from elastic_train.orchestrator.job_lock import RENEW_S, LockHeld, job_lock
from elastic_train.orchestrator.orphan_wait import await_orphans
from elastic_train.orchestrator.resume_candidates import checkpoint_folder, resumed_run, start_of, whole_run
from elastic_train.orchestrator.run_folder import RunFolder, holds_run
from elastic_train.orchestrator.store_runs import find_job_on_store
from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint, read_manifest
from elastic_train.replica.checkpoint.storage import (
    RUN_FILES,
    Checkpoint,
    inspect,
    step_folders,
    valid_checkpoints,
)
from elastic_train.run_state.controller import read_controller
from elastic_train.run_state.job_record import JOB_FILE, JobRecord, job_of, numbered, numbered_folders
from elastic_train.run_state.lineage import owner_of, stored_settings
from elastic_train.run_state.run_log import read_events_state
from elastic_train.run_state.state import RunState
from elastic_train.storage.store_path import Location, StorePath, location


class BeingTrained(EnvironmentProblem):
    """Another controller works on the job, or may do so."""


@dataclass(frozen=True, kw_only=True)
class JobRun:
    """The next run of a job."""

    run_dir: Path
    resume: Location | None
    """The run or checkpoint that it resumes."""
    resumes_own: bool
    """Whether that is a run of this job."""
    job: JobRecord
    earlier: tuple[Location, ...]
    """The job's runs so far, newest first. One whose folder is on another machine is its ``RUN_FILES`` on the store."""
    finished: Location | None = None
    """The run that has trained the last step. Then there is no next one."""
    lost: Path | None = None
    """The previous run, if its controller has died."""

    @property
    def previous(self) -> Location | None:
        return self.earlier[0] if self.earlier else None


@contextmanager
def take_job(
    config: RunConfig,
    run_dir: Path,
    resume: Location | None,
    *,
    is_scheduled: bool,
    say: Callable[[str], None],
    on_lost: Callable[[], None],
) -> Iterator[JobRun]:
    """Be the only controller of a job during the block, and yield its next run.

    Args:
        run_dir: the folder of the job's first run.
        resume: what to resume while no run of the job has left a checkpoint.
        is_scheduled: whether a scheduler has started this controller. It then waits for another to end: a scheduler
            may start the next one early, and would take a refusal for the job's end.
        say: gets each reason of a wait once.
        on_lost: as for ``job_lock``.

    Raises:
        BeingTrained: another controller works on the job.
    """
    say = cache(say)
    with ExitStack() as stack:
        while True:
            try:
                stack.enter_context(job_lock(_lock_folder(config, run_dir), on_wait=say, on_lost=on_lost))
                break
            except LockHeld as holder:
                if not is_scheduled:
                    raise BeingTrained(
                        f"{run_dir} is being trained already, by {holder}: stop that first, or name another --run_dir"
                    ) from None
                say(f"{run_dir} is still being trained by {holder}: waiting for its end")
                _pause(RENEW_S)
        job_run = next_job_run(run_dir, resume, config.checkpoint.folder, is_scheduled=is_scheduled)
        if isinstance(job_run.previous, Path):
            _refuse_without_lock(job_run.previous, is_scheduled=is_scheduled)
        if not is_scheduled and holds_run(run_dir) and job_of(run_dir) is None:
            replace(job_run.job, earlier={}).write(run_dir)
        if (latest := job_run.previous or job_run.resume) is not None:
            await_orphans(config, latest, say, SystemClock(), _pause, is_requeue=job_run.previous is not None)
        job_run = plan_job_run(config, run_dir, resume, is_scheduled=is_scheduled)
        if isinstance(job_run.finished, Path):
            _complete_log(job_run.finished, config)
        yield job_run


def _refuse_without_lock(run_dir: Path, *, is_scheduled: bool) -> None:
    """Raise BeingTrained for a live run that was started without --auto_resume, and so holds no lock."""
    if has_controller(run_dir):
        raise BeingTrained(f"{run_dir} is being trained already: stop that run first")
    if is_scheduled or job_of(run_dir) is not None or (controller := read_controller(run_dir)) is None:
        return
    # Even on this machine its socket may be out of reach, as under systemd's PrivateTmp.
    if not controller.is_gone and read_events_state(run_dir, RunState).ended_t is None:
        raise BeingTrained(
            f"{run_dir} was started on {controller.host} without --auto_resume, and may still be training: give this "
            f"command there once it has ended; or, if it has died, add --resume {run_dir} and name another --run_dir"
        )


def plan_job_run(config: RunConfig, run_dir: Path, resume: Location | None, *, is_scheduled: bool) -> JobRun:
    """Return what ``take_job`` would yield now. Nothing is written, and nothing waited for."""
    job_run = next_job_run(run_dir, resume, config.checkpoint.folder, is_scheduled=is_scheduled)
    # A run that was killed before its first checkpoint has left nothing.
    for run in job_run.earlier:
        run_state = read_events_state(run, RunState) if isinstance(run, Path) else RunState()
        checkpoints = step_folders(checkpoint_folder(run, config.checkpoint.folder))
        if run == job_run.previous and isinstance(run, Path) and run_state.ended_t is None:
            job_run = replace(job_run, lost=run)
        if run_state.status == "succeeded" and not any(map(_is_damaged, checkpoints[:1])):
            if _last_step(config, run, checkpoints[:1]) <= (run_state.steps or math.inf):
                return replace(job_run, finished=run)
            # It is to be longer now. If it has left only weights, the resume says so, and does not begin anew.
            return job_run if job_run.resumes_own else replace(job_run, resume=run, resumes_own=True)
        if checkpoints:
            # A script has more to do after its last checkpoint.
            is_open = config.job.script or _final_checkpoint(config, run) is None
            return job_run if is_open else replace(job_run, finished=run)
    _refuse_new_beginning(job_run, config)
    return job_run


def _is_damaged(checkpoint: Location) -> bool:
    try:
        inspect(checkpoint)
    except CorruptCheckpoint:
        return True
    return False


def _refuse_new_beginning(job_run: JobRun, config: RunConfig) -> None:
    """Raise EnvironmentProblem if a job that has shown no checkpoint has written one, as on a disk that is away."""
    for run in job_run.earlier:
        if isinstance(run, Path) and (saved := read_events_state(run, RunState).checkpoint) is not None:
            raise EnvironmentProblem(
                f"{run} has written {saved.path}, which is not found any more: bring it back, or name another "
                "--run_dir to begin anew"
            )
    folder = location(config.checkpoint.folder, job_run.run_dir)
    if isinstance(folder, Path) and folder.is_relative_to(job_run.run_dir) and (paths := step_folders(folder)):
        raise EnvironmentProblem(
            f"{RunFolder(job_run.run_dir).events} is missing: to go on, give --resume {paths[0]} and another --run_dir"
        )


def next_job_run(run_dir: Path, resume: Location | None, folder_name: str, *, is_scheduled: bool = True) -> JobRun:
    """Return the job's next run, even if it is finished. ``folder_name`` is ``checkpoint.folder``."""
    job_id, local = _runs_of_job(run_dir, resume, is_scheduled)
    numbers = itertools.count(max(local, default=0) + 1)
    upcoming = next(path for number in numbers if not holds_run(path := numbered(run_dir, number)))
    runs = [local[number] for number in sorted(local, reverse=True)]
    folders: dict[Location, Location] = {run: checkpoint_folder(run, folder_name) for run in runs}
    if (stored := find_job_on_store(folder_name, run_dir)) is not None and (not local or stored.id == job_id):
        # Some runs may have been on other machines, so only the store knows them all, and their order.
        here = {folder: run for run, folder in folders.items()}
        on_store = {here.get(folder, folder / RUN_FILES): folder for folder in stored.folders}
        job_id, folders = stored.id, {**on_store, **folders}
    earlier = tuple(folders)
    # The user may have deleted a folder, and another run have taken its path.
    folders = {run: folder for run, folder in folders.items() if _is_own(folder, run, job_id)}
    to_prune = {
        run.name if isinstance(run, Path) else run.parent.key: str(folder).removeprefix(f"{run}/")
        for run, folder in folders.items()
        if folder.is_dir() and any(folder.iterdir())
    }
    # Any checkpoint counts. If it is damaged, the resume names it, and takes an older one or is refused.
    resumable_run = next((run for run, folder in folders.items() if step_folders(folder)), None)
    # The first run may have been started with a --resume that this command lacks.
    given = whole_run(resume) if resume is not None else start_of(local.get(1)).checkpoint
    return JobRun(
        run_dir=upcoming,
        resume=resumable_run or given,
        resumes_own=resumable_run is not None,
        job=JobRecord(id=job_id, earlier=to_prune, first=str(run_dir.resolve())),
        earlier=earlier,
    )


class _LocalRuns(NamedTuple):
    job_id: str
    run_dirs: dict[int, Path]
    """By the run's number. The user may have deleted some."""


def _runs_of_job(first: Path, resume: Location | None, is_scheduled: bool) -> _LocalRuns:
    if not holds_run(first):
        return _LocalRuns(runtime.token_hex(8), {})
    folders = {number: path for number, path in numbered_folders(first).items() if holds_run(path)}
    records = {number: job_of(path) for number, path in folders.items()}
    for number, path in folders.items():
        if records[number] is None and os.access(path / JOB_FILE, os.R_OK):
            raise EnvironmentProblem(
                f"{path / JOB_FILE} is damaged, so the job's runs are not known: replace it by that of another run of "
                f"the job, or give --resume {folders[max(folders)]} and another --run_dir"
            )
    if records[1] is None and not is_scheduled:
        # It was started without --auto_resume, or killed as it began. A folder with the next name is another run.
        return _LocalRuns(runtime.token_hex(8), {1: first})
    job_id = first.name if records[1] is None else records[1].id
    resumed = None if resume is None else resumed_run(resume)

    def belongs(path: Path, record: JobRecord | None) -> bool:
        # A job that began with an earlier release has no records. Its runs are resumed, but never pruned.
        return record.id == job_id if record is not None else records[1] is None and path.resolve() != resumed

    return _LocalRuns(job_id, {number: path for number, path in folders.items() if belongs(path, records[number])})


def _pause(seconds: float) -> None:
    runtime.Event().wait(seconds)


def _is_own(folder: Location, run: Location, job_id: str) -> bool:
    """Return whether the checkpoints in a folder are those of that run of the job."""
    owner = owner_of(folder)
    return owner is None or owner.job == job_id or (not owner.job and owner.run_dir == str(run.resolve()))


def _lock_folder(config: RunConfig, run_dir: Path) -> Location:
    """With a store, the controllers of a job may share nothing else."""
    if isinstance(folder := location(config.checkpoint.folder), StorePath):
        owner = owner_of(folder)
        # A run's stored config names the run's own folder, below the URL of the job.
        base = folder.parent if owner is not None and owner.base == str(folder.parent) else folder
        return base / f".lock-{hashlib.blake2b(os.fsencode(run_dir.resolve()), digest_size=8).hexdigest()}"
    return RunFolder(run_dir).lock


def _last_step(config: RunConfig, run: Location, checkpoints: list[Location]) -> float:
    """Return the step up to which a command wants that run trained. A checkpoint knows of changes to the live run."""
    steps: float = config.training.steps
    if steps == OPEN_LENGTH:
        # Only the script knows, and it has come to its end.
        return 0
    if (epochs := config.training.epochs) is not None:
        data = data_of(run)
        has_more = data is not None and epochs > (data.epochs or math.inf)
        steps = math.inf if has_more else stored_settings(run, "training").get("steps", math.inf)
    history, first_step = ConfigHistory(), 0
    for path in checkpoints:
        with suppress(CorruptCheckpoint):
            info = read_manifest(path).info
            history, first_step = info.history, info.stage_first_step
    # As in ``ConfigHistory.for_resume``, a length that the run has had is no wish to go back to it.
    return float(history.latest(STEPS, steps)) if steps in history.changes.get(STEPS, ()) else first_step + steps


def _final_checkpoint(config: RunConfig, run: Location) -> Checkpoint | None:
    """Return a run's valid checkpoint of the last step. Its controller may have died before it could log the end."""
    for path in step_folders(checkpoint_folder(run, config.checkpoint.folder))[:1]:
        with suppress(CorruptCheckpoint):
            # Verifying reads every byte, which the resume does anyway.
            if read_manifest(path).info.step >= _last_step(config, run, [path]):
                return next(valid_checkpoints([path], [], full=False), None)
    return None


def _complete_log(run_dir: Path, config: RunConfig) -> None:
    """Log the end of a finished run whose controller was killed, so that no view shows it as unfinished."""
    if (run_state := read_events_state(run_dir, RunState)).ended_t is not None:
        return
    path = step_folders(checkpoint_folder(run_dir, config.checkpoint.folder))[0]
    # This command may merely ask for fewer steps than the run has.
    if (info := read_manifest(path).info).step < (run_state.steps or 0):
        return
    log = EventLog(RunFolder(run_dir).events, SystemClock())
    last_t = RunFolder(run_dir).events.stat().st_mtime
    steps = {"outer_step": info.outer_step, "inner_step": info.step}
    log.emit("checkpoint_found", last_t, **steps, path=str(path), resumable=info.full)
    log.emit("run_finished", last_t, status="succeeded", **steps)
    log.close()
