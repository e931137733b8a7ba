"""Checkpoint folders: written atomically, and verified by checksums.

A checkpoint's manifest, with sizes and checksums, comes last. On a disk the staging folder is then renamed; on a store
the manifest itself makes the checkpoint count. It also has the config keys that a resume must match. This module does
not interpret the files.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from elastic_train.config import RunConfig
from elastic_train.config.keys import value_of
from elastic_train.config.model.schema import SIZE_KEYS, shape_in, shape_of
from elastic_train.config.optimizer_checks import optimizer_identity
from elastic_train.config.path_keys import is_same_value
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
from elastic_train.replica.checkpoint.unfinished import clear_stagings, pulses, remove_folder
from elastic_train.storage.atomic_file import flush, write_atomically
from elastic_train.storage.store_path import Location, StorePath, StoreRefused, is_same_location, location

logger = logging.getLogger(__name__)

CONFIG_FILE = "config.toml"
"""The run's config. Checkpoints enclose it, so that one can be resumed away from its run's folder."""
WANDB_FILE = "wandb.json"
"""Identifies the run at Weights & Biases. Checkpoints enclose it, so that a resumed run continues there."""
RUN_FILES = "run_files"
"""On a store: the folder beside the checkpoints that stands in for the run's folder."""

_STEP_FOLDER = re.compile(r"step-([0-9]+)")
_SPARED = "before_spike.json"
_RECOVERED = 1.05
"""A loss of up to this multiple of that before a spike has recovered from it."""

# A data position is valid only for the same dataset, tokenizer and sequence length.
_PATHS = ("model.hf_assets_path", "training.dataset", "training.dataset_path")
_MODEL = ("model.name", "model.flavor")
_KEYS = (
    "diloco.engine",
    *_MODEL,
    *_PATHS,
    "training.seq_len",
    "training.dataloader.virtual_shards",
)
# The released checkpoints lack these, so ``orchestrator.resume`` compares them.
_INTERVAL = ("diloco.sync_every", "diloco.fragments")


class NotWritten(RuntimeError):
    """A checkpoint could not be written; the message has the reason. The replica still holds the state."""


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A complete checkpoint."""

    path: Location
    info: CheckpointInfo


def checkpoint_path(folder: Location, step: int) -> Location:
    """Return the path of a step's checkpoint below ``folder``."""
    return folder / f"step-{step}"


def run_files(run_dir: Path, folder_name: str) -> Location:
    """Return where every host finds a run's config, data list and tokenizer, given its ``checkpoint.folder``.

    With a store the hosts need share no folder, so the controller puts a copy beside the checkpoints.
    """
    folder = location(folder_name, run_dir)
    return folder / RUN_FILES if isinstance(folder, StorePath) else run_dir


def writes_under_way(folder: Location) -> tuple[tuple[str, bytes], ...] | None:
    """Return a value that changes every ``PULSE_S`` while a write into ``folder`` is alive, on whatever host.

    It stays the same once all writers are dead. None: there is no unfinished write.
    """
    return tuple(sorted(pulses(folder).items())) or None


def finish(
    staging: Location,
    info: CheckpointInfo,
    *,
    keep: int,
    earlier: Sequence[Location] = (),
    written: Files | None = None,
    on_progress: Callable[[], None] = lambda: None,
) -> Checkpoint:
    """Write the manifest and commit the checkpoint. Keep an existing valid one of the same step instead.

    A replica that was cut off may write after the run has gone back without it. Then the later history counts.

    Args:
        staging: the folder of the files; see ``unfinished.Staging``.
        keep: number of resumable checkpoints to keep, newest first; 0: all.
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
    _remove_abandoned(target, info)
    if keep:
        _prune(target.parent, earlier, keep)
    return Checkpoint(path=target, info=info)


def check(path: Location, on_progress: Callable[[], None] = lambda: None) -> Checkpoint:
    """Verify every byte of a checkpoint, and return it. ``on_progress`` is called after each piece.

    Raises:
        CorruptCheckpoint: a file is missing or has changed.
    """
    info, files = read_manifest(path)
    require_sizes(path, files)
    try:
        measured = measure(path, files, on_progress)
    except OSError as error:
        raise CorruptCheckpoint(f"{error.filename or path} cannot be read: {error.strerror}") from error
    for name, entry in files.items():
        if measured[name] != entry:
            raise CorruptCheckpoint(f"{path / name} has a wrong checksum")
    return Checkpoint(path=path, info=info)


def valid_checkpoints(folder: Location, skip_reasons: list[str], *, full: bool = True) -> Iterator[Checkpoint]:
    """Yield the valid checkpoints below ``folder``, newest first. Each is verified lazily.

    Args:
        skip_reasons: receives the reason for each skipped checkpoint.
        full: yield only resumable checkpoints.
    """
    for path in step_folders(folder):
        try:
            checkpoint = check(path)
        except CorruptCheckpoint as error:
            skip_reasons.append(f"the checkpoint {path.name} was passed over: {error}")
            continue
        if checkpoint.info.full or not full:
            yield checkpoint
        else:
            skip_reasons.append(f"the checkpoint {path.name} was passed over: it holds the parameters alone")


def has_resumable(folder: Location) -> bool:
    """Return whether ``folder`` has a resumable checkpoint. Only the manifests are read."""
    return any(map(is_resumable, step_folders(folder)))


def spare(folder: Location, checkpoint: Location, loss: float, *, earlier: Sequence[Location] = ()) -> None:
    """Exempt the last good checkpoint before a spike from the pruning of ``folder``.

    Of those before earlier spikes, the best stays exempt if the loss has not recovered since.

    Args:
        loss: the training loss before the spike.
        earlier: as for ``finish``.

    Raises:
        OSError: the disk is full, or fails.
    """
    better = sorted(
        (old_loss, name) for name, old_loss in _read_spared([folder, *earlier]).items() if old_loss * _RECOVERED < loss
    )
    losses = {checkpoint.name: loss} | {name: old_loss for old_loss, name in better[:1]}
    folder.mkdir(parents=True, exist_ok=True)
    _write_spared(folder, losses)
    # A later run may fail to reach this folder, and still prune the earlier ones.
    for other in earlier:
        with contextlib.suppress(OSError, StoreRefused):
            _write_spared(other, losses)


def is_resumable(path: Location) -> bool:
    """Return whether a checkpoint holds the full state. Only its manifest is read."""
    try:
        return read_manifest(path).info.full
    except CorruptCheckpoint:
        return False


def restores_of(path: Location) -> int | None:
    """Return a checkpoint's ``CheckpointInfo.restores``; None if its manifest is missing or damaged."""
    try:
        return read_manifest(path).info.restores
    except CorruptCheckpoint:
        return None


def step_folders(folder: Location) -> list[Location]:
    """Return the checkpoint folders in ``folder``, newest first."""
    return [path for _, path in checkpoints_in(folder)]


def checkpoints_in(folder: Location) -> list[tuple[int, Location]]:
    """Return the steps and folders of the checkpoints in ``folder``, newest first."""
    checkpoints = _by_step(folder)
    if isinstance(folder, StorePath):
        # There a step's folder is also where its files are staged.
        objects = folder.sizes() if checkpoints else {}
        return [(step, path) for step, path in checkpoints if path / MANIFEST in objects]
    return checkpoints


def step_in_name(path: Location) -> int | None:
    """Return the step in the name of a checkpoint's folder; None for any other name."""
    match = _STEP_FOLDER.fullmatch(path.name)
    return int(match[1]) if match else None


def step_of(path: Location) -> int | None:
    """Return a checkpoint's step by its manifest, or by its name if that is damaged; None if neither tells."""
    try:
        return read_manifest(path).info.step
    except CorruptCheckpoint:
        return step_in_name(path) if path.is_dir() else None


def training_identity(config: RunConfig) -> dict[str, Any]:
    """Return the config values that must not change when a run resumes from a checkpoint."""
    sizes = {f"model.{key}": size for key in SIZE_KEYS if (size := getattr(config.model, key)) is not None}
    return {key: value_of(config, key) for key in (*_KEYS, *_INTERVAL)} | sizes | optimizer_identity(config)


def differences(origin: Mapping[str, Any], config: RunConfig, *, by_content: bool = False) -> list[str]:
    """Return the keys that differ between ``origin`` and ``config``, each with both values.

    With ``by_content``, ignore the paths of data and tokenizer. The caller compares their recorded content instead.
    """
    return _model_differences(origin, config) + [
        f"{key} was {origin.get(key)!r} and is {value_of(config, key)!r}"
        for key in _KEYS
        if (key not in origin or not is_same_value(config, key, origin[key]))
        and key not in _MODEL
        and not (by_content and key in _PATHS)
    ]


def _model_differences(origin: Mapping[str, Any], config: RunConfig) -> list[str]:
    """Compare by shape: a flavor and its sizes written out are the same model."""
    names = [
        f"{key} was {origin.get(key)!r} and is {value_of(config, key)!r}"
        for key in _MODEL
        if origin.get(key) != value_of(config, key)
    ]
    try:
        before, now = shape_in(origin), shape_of(config.model)
    except (KeyError, ValueError):
        return names or ["its sizes of [model] are not valid"]
    if before == now:
        return []
    # Another family or flavor explains the sizes that neither of the two sets.
    return names + [
        f"model.{key} was {getattr(before, size)!r} and is {getattr(now, size)!r}"
        for key, size in SIZE_KEYS.items()
        if getattr(before, size) != getattr(now, size)
        and (not names or f"model.{key}" in origin or getattr(config.model, key) is not None)
    ]


def _by_step(folder: Location) -> list[tuple[int, Location]]:
    if not folder.is_dir():
        return []
    steps = {step: path for path in folder.iterdir() if (step := step_in_name(path)) is not None}
    return [(step, steps[step]) for step in sorted(steps, reverse=True)]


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


def _remove_abandoned(target: Location, info: CheckpointInfo) -> None:
    """Let no checkpoint stand above one of a later history: pruning and resuming go by the step.

    Both writers look after their commit, so at least one of them sees the other.
    """
    steps = _by_step(target.parent)
    below = (restores_of(path) for step, path in steps if step < info.step)
    if next((restores for restores in below if restores is not None), 0) > info.restores:
        # Its own step may have been taken by the later history.
        if restores_of(target) == info.restores:
            remove_folder(target)
        raise NotWritten("the run has gone back to an earlier checkpoint, and has trained on from there")
    for step, path in steps:
        if step > info.step and restores_of(path) in range(info.restores):
            logger.warning("%s is removed: the run has gone back to a checkpoint before it", path)
            # The next checkpoint tries again.
            with contextlib.suppress(StoreRefused):
                remove_folder(path)


def _prune(folder: Location, earlier: Sequence[Location], keep: int) -> None:
    """Remove all checkpoints older than the newest ``keep`` resumable ones, and what earlier runs left half written."""
    paths, listed = _by_step(folder), [folder]
    for other in earlier:
        # An earlier run's folder must not fail the checkpoint that was just written.
        with contextlib.suppress(OSError, StoreRefused):
            if not is_same_location(folder, other):
                paths += _by_step(other)
                listed.append(other)
                clear_stagings(other)
    try:
        spared = _read_spared(listed)
        # Two earlier runs may share a folder.
        for _, path in dict.fromkeys(paths):
            if keep > 0:
                keep -= is_resumable(path)
            elif path.name not in spared:
                remove_folder(path)
    except (OSError, StoreRefused) as error:
        # Any of them may be the one before a spike.
        logger.warning("the old checkpoints stay this time: %s", error)


def _write_spared(folder: Location, losses: Mapping[str, float]) -> None:
    content = json.dumps(losses, indent=1).encode()
    if isinstance(folder, StorePath):
        (folder / _SPARED).write_bytes(content)
        return
    write_atomically(folder / _SPARED, content)
    flush(folder / _SPARED)
    flush(folder)


def _read_spared(folders: Sequence[Location]) -> dict[str, float]:
    """Return the losses by checkpoint name that ``spare`` has left in the first of these folders.

    Raises:
        OSError: the file may be there, but cannot be read now.
    """
    for folder in folders:
        try:
            return {name: float(loss) for name, loss in json.loads((folder / _SPARED).read_bytes()).items()}
        except (FileNotFoundError, NotADirectoryError):
            continue
        except (ValueError, TypeError, AttributeError, RecursionError) as error:
            # It will not mend itself, and without pruning the disk would fill.
            logger.warning("%s is damaged, and keeps no checkpoint: %s", folder / _SPARED, error)
    return {}


def _is_valid_and_current(info: CheckpointInfo, path: Location, on_progress: Callable[[], None]) -> bool:
    """Return whether the checkpoint that is there is valid, and not of an earlier history."""
    try:
        return check(path, on_progress).info.restores >= info.restores
    except CorruptCheckpoint:
        return False
