"""What a ``--resume`` argument names: its run, and the checkpoints on the way that led there.

A resumed run's history has its own checkpoints, the one that it began from, and those before that one. It lacks the
checkpoints that the earlier run wrote later: a run that went back has abandoned them.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from elastic_train.events import read_records
from elastic_train.orchestrator.run_folder import RunFolder, holds_run
from elastic_train.orchestrator.store_runs import continuations
from elastic_train.replica.checkpoint.manifest_file import MANIFEST
from elastic_train.replica.checkpoint.storage import (
    CONFIG_FILE,
    RUN_FILES,
    Checkpoint,
    StepFolder,
    checkpoints_in,
    is_resumable,
    step_folders,
    step_in_name,
    step_of,
)
from elastic_train.run_state.job_record import runs_of
from elastic_train.run_state.lineage import owner_of, owning_run, run_beside, stored_settings
from elastic_train.storage.optional_file import read_or_empty
from elastic_train.storage.store_path import Location, StorePath, StoreRefused, is_url, location

_LISTED = 20
"""How many steps a message lists."""


@dataclass(frozen=True, kw_only=True)
class RunStart:
    """How a run began, as far as its log says."""

    name: str = ""
    t: float = 0.0
    checkpoint: Location | None = None
    step: int = 0
    """That of the checkpoint."""


def is_checkpoint(resume: Location) -> bool:
    """Return whether the path names one checkpoint, which may be missing or damaged."""
    is_run = isinstance(resume, Path) and holds_run(resume)
    return (resume / MANIFEST).exists() or (step_in_name(resume) is not None and not is_run)


def whole_run(resume: Location) -> Location:
    """Return the newest run of the job whose first folder is ``resume``; any other argument as it is."""
    return runs_of(resume)[0] if isinstance(resume, Path) else resume


def resumed_run(resume: Location) -> Location | None:
    """Return the folder whose ``config.toml`` belongs to a ``--resume`` argument; None if there is none.

    The argument is a run, a folder of runs with ``latest``, a checkpoint or a folder of checkpoints. A checkpoint
    whose run cannot be found is that folder itself, as it has a copy of the config.

    On a store the result is a folder ``RUN_FILES``, which as an argument names that run. The URL of a folder of
    checkpoints names the newest run that went on from it.
    """
    if isinstance(resume, StorePath):
        if is_checkpoint(resume):
            candidates: list[Location] = [resume.parent / RUN_FILES, resume]
        else:
            runs = [resume] if resume.name == RUN_FILES else [folder / RUN_FILES for folder in continuations(resume)]
            candidates = [*runs, *step_folders(resume)]
        return next((folder for folder in candidates if (folder / CONFIG_FILE).is_file()), None)
    resume = resume.resolve()
    checkpoints = [resume] if is_checkpoint(resume) else [resume / path.name for path in step_folders(resume)]
    enclosing_runs = filter(holds_run, resume.parents) if checkpoints else [(resume / "latest").resolve()]
    own_runs = [] if is_checkpoint(resume) else [resume]
    if checkpoints and (owner := owning_run(checkpoints[0].parent)) is not None:
        own_runs.append(owner)
    return next(
        (folder for folder in (*own_runs, *enclosing_runs, *checkpoints) if (folder / CONFIG_FILE).is_file()), None
    )


def checkpoint_folder(run_dir: Location, default_name: str) -> Location:
    """Return the folder of a run's checkpoints: the one in its config if it exists, else ``default_name`` below it."""
    if isinstance(run_dir, StorePath):
        return run_dir.parent
    stored = stored_settings(run_dir, "checkpoint").get("folder")
    # A URL that the run's config does not have is that of other runs.
    if isinstance(stored, str) and (is_url(stored) or is_url(default_name) or (run_dir / stored).is_dir()):
        return location(stored, run_dir)
    return run_dir / default_name


def reachable(folder: Location) -> Location:
    """Return the folder, or raise StoreRefused if its store is away. Any other request would wait for the store."""
    if isinstance(folder, StorePath):
        folder.require()
    return folder


def history(resume: Location, folder_name: str) -> Iterator[StepFolder]:
    """Yield the steps and folders of the checkpoints in the history of a ``--resume`` argument, newest first.

    None of them is verified.

    Args:
        folder_name: ``checkpoint.folder``, for a run whose config does not say.
    """
    # Resolve links now: ``latest`` points to the new run by the time the checkpoint is read.
    resume = resume.resolve()
    run = resumed_run(resume)
    if is_checkpoint(resume):
        yield from checkpoints_in(resume.parent)
    elif isinstance(resume, StorePath):
        yield from checkpoints_in(resume if run is None else run.parent)
    else:
        yield from checkpoints_in(resume) or checkpoints_in(checkpoint_folder(run or resume, folder_name))
    # An earlier run's folder may be closed to this user.
    with contextlib.suppress(OSError):
        yield from _inherited_checkpoints(run)


def leading_to(checkpoint: Checkpoint) -> tuple[StepFolder, ...]:
    """Return the steps and folders of a checkpoint and of those that led to it, newest first."""
    path, step = checkpoint.path, checkpoint.info.step
    others = () if is_copy(path) else history(path, path.parent.name)
    return (StepFolder(step, path), *(other for other in others if other.step < step))


def is_copy(checkpoint: Location) -> bool:
    """Return whether a checkpoint lies in a folder that no run owns. Its neighbors may then be of any run."""
    return owner_of(checkpoint.parent) is None and resumed_run(checkpoint) in (None, checkpoint.resolve())


def _inherited_checkpoints(run_dir: Location | None) -> Iterator[StepFolder]:
    """Yield the checkpoint that a run began from, and those that led to it."""
    start, seen = start_of(run_dir), set[Location]()
    while start.checkpoint is not None and start.checkpoint not in seen:
        seen.add(start.checkpoint)
        earlier = start_of(resumed_run(start.checkpoint))
        if earlier.t > start.t:
            # The earlier run was deleted, and a newer one has its path.
            return
        # A copy such as "best" may have been replaced since.
        if step_of(start.checkpoint) == start.step:
            yield StepFolder(start.step, start.checkpoint)
        if not is_copy(start.checkpoint):
            yield from (other for other in checkpoints_in(start.checkpoint.parent) if other.step < start.step)
        start = earlier


def record_continuation(checkpoint: Location, run_dir: Path) -> None:
    """Note in the folder of a checkpoint's run that the run in ``run_dir`` goes on from it."""
    if (earlier := run_beside(checkpoint)) is not None:
        # That folder may be another user's.
        with contextlib.suppress(OSError), RunFolder(earlier).continuations.open("a", encoding="utf-8") as file:
            file.write(f"{json.dumps(str(run_dir))}\n")


def continuation_notes(checkpoint: Checkpoint, *, resumes: bool = False) -> list[str]:
    """Return a note if a run that went on from this checkpoint's run has got further. A resume cannot use weights."""
    if (run := run_beside(checkpoint.path)) is None:
        return []
    steps: dict[Path, int] = {}
    waiting = [run.resolve()]
    while waiting:
        for later in set(_continuations_of(waiting.pop())) - steps.keys():
            waiting.append(later)
            steps[later] = 0
            with contextlib.suppress(OSError, StoreRefused):
                found = checkpoints_in(reachable(checkpoint_folder(later, "")))
                steps[later] = next((step for step, path in found if not resumes or is_resumable(path)), 0)
    furthest = max(steps, key=steps.__getitem__, default=None)
    if furthest is None or steps[furthest] <= checkpoint.info.step:
        return []
    return [
        f"this is step {checkpoint.info.step}, but {run} was continued in {furthest}, which has step "
        f"{steps[furthest]}: name that folder for the newer state"
    ]


def _continuations_of(run_dir: Path) -> Iterator[Path]:
    for line in read_or_empty(RunFolder(run_dir).continuations).splitlines():
        with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
            later = Path(json.loads(line)).resolve()
            # It may have been deleted, and another run have its path.
            began_from = start_of(later).checkpoint
            if began_from is not None and (earlier := run_beside(began_from)) and earlier.resolve() == run_dir:
                yield later


def format_steps(steps: Iterable[int]) -> str:
    """Return the steps of checkpoints for a message, oldest first."""
    words = [str(step) for step in sorted(set(steps))]
    if len(words) > _LISTED:
        words[1 : 1 - _LISTED] = ["..."]
    return ", ".join(words) or "none"


def start_of(run_dir: Location | None) -> RunStart:
    """Read a run's log up to its first outer step. On a store, the owner of its folder tells."""
    if isinstance(run_dir, StorePath):
        if (owner := owner_of(run_dir.parent)) is None:
            return RunStart()
        began_from = location(owner.began_from) if owner.began_from else None
        return RunStart(name=location(owner.base).name, t=owner.t, checkpoint=began_from, step=owner.began_step)
    name, t, offset = "", 0.0, 0
    while run_dir is not None:
        records, next_offset = read_records(RunFolder(run_dir).events, offset)
        for event in records:
            if event["event"] == "run_started":
                name, t = event.get("name", ""), event["t"]
            # A run that is stopped while it starts has only the first of these, and one of a release only the second.
            elif event["event"] in ("run_resumed", "run_restored") and "path" in event:
                return RunStart(name=name, t=t, checkpoint=location(event["path"]), step=event.get("inner_step", 0))
            elif event["event"] == "sync_committed":
                return RunStart(name=name, t=t)
        if next_offset == offset:
            break
        offset = next_offset
    return RunStart(name=name, t=t)
