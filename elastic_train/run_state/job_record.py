"""``job.json``: marks a run's folder as one of a job, which is all runs that one repeated command has started.

A job's first run has the folder that the command names, and the later ones append -2, -3 and so on to that name. The
first folder stands for the whole job, and ``checkpoint.keep_latest_k`` holds across its runs.

A folder's name proves nothing: ``run-2`` may be another user's run. Only a folder with the job's id is shown or pruned.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from elastic_train.events import each_record
from elastic_train.run_state.lineage import owner_of
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.storage.store_path import Location, StorePath, location

JOB_FILE = "job.json"


@dataclass(frozen=True, kw_only=True)
class JobRecord:
    """The job that a run belongs to."""

    id: str
    earlier: Mapping[str, str]
    """The job's earlier runs that have checkpoints, newest first: the folder's name, and its ``checkpoint.folder``."""
    first: str = ""
    """The absolute path of the job's first run folder, by which it finds its runs on a store."""

    def write(self, run_dir: Path) -> None:
        """Store it in a run's folder."""
        write_atomically(run_dir / JOB_FILE, json.dumps(dataclasses.asdict(self), indent=1).encode())

    def checkpoint_folders(self, parent: Path) -> list[Location]:
        """Return those of the earlier runs below ``parent`` that still have the job's id."""
        runs = {parent / name: location(folder, parent / name) for name, folder in self.earlier.items()}
        return [folder for run, folder in runs.items() if self._owns(run, folder)]

    def _owns(self, run_dir: Path, folder: Location) -> bool:
        if (owner := owner_of(folder)) is not None:
            return owner.job == self.id
        if isinstance(folder, StorePath):
            return False
        record = job_of(run_dir)
        return record is not None and record.id == self.id and folder.resolve().is_relative_to(run_dir.resolve())


def job_of(run_dir: Location) -> JobRecord | None:
    """Return the record in a run's folder; None if there is no valid one."""
    try:
        content = json.loads((run_dir / JOB_FILE).read_bytes())
        earlier = {name: str(path) for name, path in content["earlier"].items()}
        return JobRecord(id=str(content["id"]), earlier=earlier, first=str(content.get("first", "")))
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None


def numbered(first: Path, number: int) -> Path:
    """Return the folder of a job's run with that number."""
    return first if number == 1 else first.with_name(f"{first.name}-{number}")


def numbered_folders(first: Path) -> dict[int, Path]:
    """Return the paths that are named like runs of that job, by number."""
    pattern = re.compile(rf"{re.escape(first.name)}-([2-9]|[1-9][0-9]+)")
    later = {int(match[1]): path for path in first.parent.iterdir() if (match := pattern.fullmatch(path.name))}
    return {1: first} | later


def runs_of(run_dir: Path) -> list[Path]:
    """Return the runs that a folder stands for, newest first: itself, and for a job's first all later ones."""
    if (job := job_of(run_dir)) is None:
        return [run_dir]
    try:
        folders = numbered_folders(run_dir)
    except PermissionError:
        return [run_dir]
    later = (folders[number] for number in sorted(folders, reverse=True)[:-1])
    return [*(path for path in later if (other := job_of(path)) and other.id == job.id and _has_begun(path)), run_dir]


def first_folder_of(run_dir: Path) -> Path | None:
    """Return the first folder of a job if ``run_dir`` is that of a later run."""
    name, _, number = run_dir.name.rpartition("-")
    if not (name and number.isdigit()) or (job := job_of(run_dir)) is None:
        return None
    first = run_dir.with_name(name)
    return first if (other := job_of(first)) is not None and other.id == job.id else None


def _has_begun(run_dir: Path) -> bool:
    return any(event["event"] == "run_started" for event in each_record(run_dir / "events.jsonl"))


def earlier_checkpoint_folders(run_dir: Path, files: Location | None = None) -> list[Location]:
    """Return the checkpoint folders of the earlier runs of this run's job, newest first.

    Args:
        files: the run's ``storage.run_files``, where they are not in its folder.
    """
    job = job_of(files or run_dir)
    return [] if job is None else job.checkpoint_folders(run_dir.parent)
