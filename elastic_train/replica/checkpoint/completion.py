"""Turns written files into a checkpoint, atomically.

The manifest, with sizes and checksums, comes last. On a disk the staging folder is then renamed; on a store the
manifest itself makes the checkpoint count.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from elastic_train.replica.checkpoint.manifest_file import (
    MANIFEST,
    TORCH_INDEX,
    CheckpointInfo,
    CorruptCheckpoint,
    Files,
    index_name,
    manifest_bytes,
    measure,
    read_manifest,
    require_sizes,
)
from elastic_train.replica.checkpoint.retention import prune, remove_abandoned
from elastic_train.replica.checkpoint.storage import (
    Checkpoint,
    check,
    checkpoint_path,
)
from elastic_train.storage.atomic_file import flush
from elastic_train.storage.store_path import Location, StorePath


def finish(
    staging: Location,
    info: CheckpointInfo,
    *,
    keep: int | None,
    earlier: Sequence[Location] = (),
    written: Files | None = None,
    on_progress: Callable[[], None] = lambda: None,
) -> Checkpoint:
    """Write the manifest and commit the checkpoint. Keep an existing valid one of the same step instead.

    A replica that was cut off may write after the run has gone back without it. Then the later history counts.

    Args:
        staging: the folder of the files; see ``unfinished.Staging``.
        keep: number of resumable checkpoints to keep, newest first; 0: all; None: prune nothing.
        earlier: the checkpoint folders of the job's earlier runs, newest first. ``keep`` counts over them as well.
        written: the files, as their writers have measured them; None: read all that are in ``staging``.
        on_progress: called at each sign of progress.

    Raises:
        OSError: the disk is full, or fails.
        CorruptCheckpoint: a file is not as it was written.
        NotWritten: the run has abandoned this history.
    """
    if written is None:
        written = measure(staging, [path.name for path in staging.iterdir()], on_progress)
    require_sizes(staging, written)
    on_progress()
    target = checkpoint_path(staging.parent, info.step)
    if isinstance(staging, StorePath):
        _commit_by_manifest(staging, info, written, on_progress)
    else:
        assert isinstance(target, Path)
        _commit_by_renaming(staging, target, info, written, on_progress)
    on_progress()
    remove_abandoned(target, info)
    if keep is not None:
        prune(target.parent, earlier, keep, [end.step for end in info.stage_ends])
    return Checkpoint(path=target, info=info)


def _commit_by_renaming(
    staging: Path, target: Path, info: CheckpointInfo, files: Files, on_progress: Callable[[], None]
) -> None:
    with (staging / MANIFEST).open("wb") as file:
        file.write(manifest_bytes(info, files))
        file.flush()
        os.fsync(file.fileno())
    on_progress()
    flush(staging)
    on_progress()
    while True:
        try:
            staging.rename(target)
            break
        except OSError:
            if not target.is_dir():
                raise
        if _is_valid_and_current(info, target, on_progress):
            shutil.rmtree(staging)
            break
        # Another writer of this step may be replacing it as well.
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(target.rename(staging.with_name(f"{staging.name}.damaged")))
    flush(target.parent)


def _commit_by_manifest(target: StorePath, info: CheckpointInfo, files: Files, on_progress: Callable[[], None]) -> None:
    """Of the writers of one step, the first to create the manifest wins. The others remove their files."""
    manifest = manifest_bytes(info, files)
    if not (target / MANIFEST).create(manifest):
        if _is_valid_and_current(info, target, on_progress):
            for name in files.keys() - read_manifest(target).files.keys():
                (target / name).unlink(missing_ok=True)
            return
        (target / MANIFEST).write_bytes(manifest)
    # For torch's own tools, which know no manifest.
    (target / TORCH_INDEX).write_bytes((target / index_name(files)).read_bytes())


def _is_valid_and_current(info: CheckpointInfo, path: Location, on_progress: Callable[[], None]) -> bool:
    """Return whether the checkpoint that is there is valid, and not of an earlier history."""
    try:
        stored = check(path, on_progress).info
    except CorruptCheckpoint:
        return False
    # With fragments, a run's last step has several outer steps.
    return (stored.restores, stored.outer_step) >= (info.restores, info.outer_step)
