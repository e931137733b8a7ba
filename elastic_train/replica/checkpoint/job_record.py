"""``job.json``: marks a run's folder as one of a job, so that ``checkpoint.keep_latest_k`` holds across its requeues.

A folder's name proves nothing: ``run-2`` may be another user's run. Only a folder with the job's id is ever pruned.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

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


def earlier_checkpoint_folders(run_dir: Path, files: Location | None = None) -> list[Location]:
    """Return the checkpoint folders of the earlier runs of this run's job, newest first.

    Args:
        files: the run's ``storage.run_files``, where they are not in its folder.
    """
    job = job_of(files or run_dir)
    return [] if job is None else job.checkpoint_folders(run_dir.parent)
