"""Checkpoint folders: written atomically, and verified by checksums.

A checkpoint is written into a staging folder. Its manifest, with sizes and checksums, comes last; then the folder is
renamed. The manifest also has the config keys that a resume must match. This module does not interpret the files.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import math
import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import xxhash

from elastic_train.atomic_file import flush, write_atomically
from elastic_train.config import RunConfig
from elastic_train.config.keys import value_of
from elastic_train.config.model_schema import SIZE_KEYS, shape_in, shape_of
from elastic_train.config.optimizer_checks import optimizer_identity
from elastic_train.config.path_keys import is_same_value

logger = logging.getLogger(__name__)

MANIFEST = "MANIFEST.json"
MANIFEST_LIMIT = 8 << 20
"""In bytes. A file takes under 100, and each rank writes one file."""
CONFIG_FILE = "config.toml"
"""The run's config. Checkpoints enclose it, so that one can be resumed away from its run's folder."""
WANDB_FILE = "wandb.json"
"""Identifies the run at Weights & Biases. Checkpoints enclose it, so that a resumed run continues there."""

_STEP_FOLDER = re.compile(r"step-([0-9]+)")
_FILE_NAME = re.compile(r"[^/\x00-\x1f\x7f-\x9f\ud800-\udfff]{1,255}")
_FACTS = {"step": int, "outer_step": int, "state_hash": str, "whole": bool, "origin": dict}
_STAGING = ".writing-replica_"
_SPARED = "before_spike.json"
_RECOVERED = 1.05
"""A loss of up to this multiple of that before a spike has recovered from it."""
_PIECE = 1 << 24
_READERS = 4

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


class CorruptCheckpoint(ValueError):
    """A checkpoint has a missing or changed file, which the message names."""


class NotWritten(RuntimeError):
    """A checkpoint could not be written; the message has the reason. The replica still holds the state."""


@dataclass(frozen=True, kw_only=True)
class CheckpointInfo:
    """The metadata of a checkpoint, available without reading its tensors."""

    step: int
    """Nominal inner step."""
    outer_step: int
    state_hash: str
    """Hash of the outer state over all ranks of the writing replica, as in ``sync_committed``."""
    whole: bool
    """Whether a run can resume from it; otherwise it holds only the parameters."""
    origin: Mapping[str, Any]
    """The ``training_identity`` of the run that wrote it."""
    tokens: int | None = None
    """Tokens in the model, from step 0 on; None if the checkpoint does not say."""
    losses: tuple[float, ...] = ()
    """The training losses of the last syncs, by which a resumed run notices a spike."""


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A complete checkpoint on disk."""

    path: Path
    facts: CheckpointInfo


def staging_folder(folder: Path, slot: int, incarnation: int) -> Path:
    """Return the staging folder below ``folder`` that only this incarnation writes to."""
    return folder / f"{_staging_prefix(slot)}{incarnation}"


def checkpoint_path(folder: Path, step: int) -> Path:
    """Return the path of a step's checkpoint below ``folder``."""
    return folder / f"step-{step}"


def clear_stagings(folder: Path, slot: int) -> None:
    """Remove the staging folders of all incarnations of a slot."""
    for path in folder.glob(f"{_staging_prefix(slot)}*"):
        shutil.rmtree(path, ignore_errors=True)


def finish(staging: Path, facts: CheckpointInfo, *, keep: int, earlier: Sequence[Path] = ()) -> Checkpoint:
    """Write the manifest and rename ``staging``. Keep an existing valid checkpoint of the same step instead.

    Args:
        keep: number of resumable checkpoints to keep, newest first; 0: all.
        earlier: the checkpoint folders of the job's earlier runs, newest first. ``keep`` counts over them as well.

    Raises:
        OSError: the disk is full, or fails.
    """
    files = sorted(path.name for path in staging.iterdir())
    content = {"facts": dataclasses.asdict(facts), "files": _measured(staging, files)}
    with (staging / MANIFEST).open("w", encoding="utf-8") as file:
        json.dump({**content, "checksum": _checksum_of(content)}, file, indent=1)
        file.flush()
        os.fsync(file.fileno())
    flush(staging)
    target = checkpoint_path(staging.parent, facts.step)
    try:
        staging.rename(target)
    except OSError:
        if not target.is_dir():
            raise
        if _is_valid(target):
            shutil.rmtree(staging)
        else:
            damaged = target.rename(staging.with_name(f"{staging.name}.damaged"))
            staging.rename(target)
            shutil.rmtree(damaged)
    flush(target.parent)
    if keep:
        _prune(target.parent, earlier, keep)
    return Checkpoint(path=target, facts=facts)


def check(path: Path) -> Checkpoint:
    """Verify every byte of a checkpoint, and return it.

    Raises:
        CorruptCheckpoint: a file is missing or has changed.
    """
    facts, files = _manifest(path)
    for name, wanted in files.items():
        try:
            # Compare sizes first: that is far faster than checksums.
            status = (path / name).stat()
        except OSError as error:
            raise CorruptCheckpoint(f"{path / name} cannot be read: {error.strerror}") from error
        if not stat.S_ISREG(status.st_mode):
            # Reading a pipe or a device might never end.
            raise CorruptCheckpoint(f"{path / name} is not a regular file")
        if status.st_size != wanted["size"]:
            raise CorruptCheckpoint(f"{path / name} has {status.st_size} bytes, not {wanted['size']}")
    try:
        found = _measured(path, files)
    except OSError as error:
        raise CorruptCheckpoint(f"{error.filename or path} cannot be read: {error.strerror}") from error
    for name, wanted in files.items():
        if found[name] != wanted:
            raise CorruptCheckpoint(f"{path / name} has a wrong checksum")
    return Checkpoint(path=path, facts=facts)


def newest_valid(folder: Path) -> tuple[Checkpoint | None, list[str]]:
    """Return the newest valid, resumable checkpoint below ``folder``, and the reasons for skipping newer ones."""
    passed: list[str] = []
    return next(valid_checkpoints(folder, passed), None), passed


def valid_checkpoints(folder: Path, passed: list[str], *, whole: bool = True) -> Iterator[Checkpoint]:
    """Yield the valid checkpoints below ``folder``, newest first. Each is verified lazily.

    Args:
        passed: receives the reason for each skipped checkpoint.
        whole: yield only resumable checkpoints.
    """
    for path in step_folders(folder):
        try:
            found = check(path)
        except CorruptCheckpoint as damaged:
            passed.append(f"the checkpoint {path.name} was passed over: {damaged}")
            continue
        if found.facts.whole or not whole:
            yield found
        else:
            passed.append(f"the checkpoint {path.name} was passed over: it holds the parameters alone")


def has_resumable(folder: Path) -> bool:
    """Return whether ``folder`` has a resumable checkpoint. Only the manifests are read."""
    return any(map(is_resumable, step_folders(folder)))


def spare(folder: Path, checkpoint: Path, loss: float, *, earlier: Sequence[Path] = ()) -> None:
    """Exempt the last good checkpoint before a spike from the pruning of ``folder``.

    Of those before earlier spikes, the best stays exempt if the loss has not recovered since.

    Args:
        loss: the training loss before the spike.
        earlier: as for ``finish``.

    Raises:
        OSError: the disk is full, or fails.
    """
    better = sorted((was, name) for name, was in _spared([folder, *earlier]).items() if was * _RECOVERED < loss)
    losses = {checkpoint.name: loss} | {name: was for was, name in better[:1]}
    folder.mkdir(parents=True, exist_ok=True)
    _write_spared(folder, losses)
    # A later run may fail to reach this folder, and still prune the earlier ones.
    for other in earlier:
        with contextlib.suppress(OSError):
            _write_spared(other, losses)


def is_resumable(path: Path) -> bool:
    """Return whether a checkpoint holds the whole state. Only its manifest is read."""
    try:
        return _manifest(path)[0].whole
    except CorruptCheckpoint:
        return False


def step_folders(folder: Path) -> list[Path]:
    """Return the checkpoint folders in ``folder``, newest first."""
    return [path for _, path in checkpoints_in(folder)]


def checkpoints_in(folder: Path) -> list[tuple[int, Path]]:
    """Return the steps and folders of the checkpoints in ``folder``, newest first."""
    if not folder.is_dir():
        return []
    steps = {step: path for path in folder.iterdir() if (step := step_in_name(path)) is not None}
    return sorted(steps.items(), reverse=True)


def step_in_name(path: Path) -> int | None:
    """Return the step in the name of a checkpoint's folder; None for any other name."""
    match = _STEP_FOLDER.fullmatch(path.name)
    return int(match[1]) if match else None


def step_of(path: Path) -> int | None:
    """Return a checkpoint's step by its manifest, or by its name if that is damaged; None if neither tells."""
    try:
        return _manifest(path)[0].step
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


def _prune(folder: Path, earlier: Sequence[Path], keep: int) -> None:
    """Remove all checkpoints older than the newest ``keep`` resumable ones, and what earlier runs left half written."""
    paths, listed = step_folders(folder), [folder]
    for other in earlier:
        # An earlier run's folder must not fail the checkpoint that was just written.
        with contextlib.suppress(OSError):
            if not other.samefile(folder):
                paths += step_folders(other)
                listed.append(other)
                for staging in other.glob(f"{_STAGING}*"):
                    shutil.rmtree(staging, ignore_errors=True)
    try:
        spared = _spared(listed)
    except OSError as error:
        logger.warning("no old checkpoint is removed this time, since any may be the one before a spike: %s", error)
        return
    # Two earlier runs may share a folder.
    for path in dict.fromkeys(paths):
        if keep > 0:
            keep -= is_resumable(path)
        elif path.name not in spared:
            shutil.rmtree(path, ignore_errors=True)


def _write_spared(folder: Path, losses: Mapping[str, float]) -> None:
    write_atomically(folder / _SPARED, json.dumps(losses, indent=1).encode())
    flush(folder / _SPARED)
    flush(folder)


def _spared(folders: Sequence[Path]) -> dict[str, float]:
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


def _is_valid(path: Path) -> bool:
    try:
        check(path)
    except CorruptCheckpoint:
        return False
    return True


def _manifest(path: Path) -> tuple[CheckpointInfo, dict[str, dict[str, Any]]]:
    """Return a checkpoint's metadata and file list.

    Raises:
        CorruptCheckpoint: the manifest is unreadable or has changed.
    """
    manifest = path / MANIFEST
    try:
        status = manifest.stat()
        if not stat.S_ISREG(status.st_mode):
            raise ValueError("it is not a regular file")
        if status.st_size > MANIFEST_LIMIT:
            raise ValueError(f"it has {status.st_size} bytes, and the limit is {MANIFEST_LIMIT}")
        content = json.loads(manifest.read_bytes())
        _require_fields("it", content, {"facts": dict, "files": dict, "checksum": str})
        intact = content.pop("checksum") == _checksum_of(content)
        if intact:
            _require_fields('"facts"', content["facts"], _FACTS)
            if content["facts"].get("tokens") is not None:
                _require_fields('"facts"', content["facts"], {"tokens": int})
            losses = content["facts"].get("losses", [])
            if type(losses) is not list or not all(type(loss) is float and math.isfinite(loss) for loss in losses):
                raise ValueError('"losses" is not a list of losses')
            for name, entry in content["files"].items():
                if not _FILE_NAME.fullmatch(name):
                    raise ValueError(f"{name[:80]!r} is not the name of a file in this folder")
                _require_fields(f"the entry of {name}", entry, {"size": int, "xxh3": str})
    except (OSError, ValueError) as error:
        raise CorruptCheckpoint(f"{manifest} cannot be read: {error}") from error
    except RecursionError as error:
        raise CorruptCheckpoint(f"{manifest} cannot be read: it is nested too deeply") from error
    if not intact:
        raise CorruptCheckpoint(f"{manifest} has a wrong checksum")
    facts = {name: content["facts"].get(name) for name in (*_FACTS, "tokens")}
    return CheckpointInfo(**facts, losses=tuple(losses)), content["files"]


def _require_fields(what: str, content: object, fields: Mapping[str, type]) -> None:
    """Raise ValueError unless ``content`` has these fields with these types. Integers must be counts."""
    if not isinstance(content, dict):
        raise ValueError(f"{what} is not a JSON object")
    for name, kind in fields.items():
        value = content.get(name)
        if type(value) is not kind or (isinstance(value, int) and not 0 <= value < 2**63):
            raise ValueError(f'{what} has no valid "{name}"')


def _staging_prefix(slot: int) -> str:
    return f"{_STAGING}{slot}-"


def _measured(folder: Path, names: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Compute sizes and checksums of files in parallel."""
    with ThreadPoolExecutor(_READERS) as pool:
        return dict(zip(names, pool.map(lambda name: _measure(folder / name), names), strict=True))


def _measure(path: Path) -> dict[str, Any]:
    digest, size = xxhash.xxh3_64(), 0
    with path.open("rb") as file:
        while piece := file.read(_PIECE):
            digest.update(piece)
            size += len(piece)
    return {"size": size, "xxh3": digest.hexdigest()}


def _checksum_of(content: Any) -> str:
    return xxhash.xxh3_64(json.dumps(content, sort_keys=True).encode()).hexdigest()
