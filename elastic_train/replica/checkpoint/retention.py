"""Deletes old checkpoints and those of an abandoned history, and spares those before a spike or after a stage."""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Collection, Mapping, Sequence
from itertools import islice

from elastic_train.replica.checkpoint.manifest_file import (
    CheckpointInfo,
)
from elastic_train.replica.checkpoint.storage import (
    NotWritten,
    folders_by_step,
    restores_of,
    resumable_info,
)
from elastic_train.replica.checkpoint.unfinished import clear_stagings, remove_folder
from elastic_train.run_state.usual_loss import UsualLoss
from elastic_train.storage.atomic_file import flush, write_atomically
from elastic_train.storage.store_path import Location, StorePath, StoreRefused, is_same_location

logger = logging.getLogger(__name__)

_SPARED = "before_spike.json"
_NEWEST = 3


def prune(folder: Location, earlier: Sequence[Location], keep: int, needed_steps: Collection[int] = ()) -> None:
    """Remove the checkpoints beyond ``keep`` (0: all stay), and what earlier runs left half written.

    Args:
        needed_steps: of those that stay in any case, and do not count.
    """
    paths, listed = folders_by_step(folder), [folder]
    for other in earlier:
        # An earlier run's folder must not fail the checkpoint that was just written.
        with contextlib.suppress(OSError, StoreRefused):
            if not is_same_location(folder, other):
                paths += folders_by_step(other)
                listed.append(other)
                clear_stagings(other)
    try:
        spared = _read_spared(listed)
        # Two earlier runs may share a folder.
        for path in _superfluous([path for step, path in dict.fromkeys(paths) if step not in needed_steps], keep):
            if path.name not in spared:
                remove_folder(path)
    except (OSError, StoreRefused) as error:
        # Any of them may be the one before a spike.
        logger.warning("the old checkpoints stay this time: %s", error)


def _superfluous(paths: Sequence[Location], keep: int) -> list[Location]:
    """Return those older than the newest ``keep`` sound resumable ones, and the interim ones that others replace.

    Interim checkpoints do not count, so they never push out one that the user expects. One stays while it is among the
    two newest: the newest may be damaged, or from after a spike.
    """
    # Each write prunes, so interim ones are among the newest. A run that keeps all need not read all their manifests.
    infos = {path: info for path in (paths if keep else paths[:_NEWEST]) if (info := resumable_info(path))}
    counted = [path for path, info in infos.items() if not info.is_interim]
    staying = {*counted, *islice(infos, 2)}
    older = paths[paths.index(counted[keep - 1]) + 1 :] if 0 < keep <= len(counted) else ()
    return [path for path in paths if path in older or (path in infos and path not in staying)]


def remove_abandoned(target: Location, info: CheckpointInfo) -> None:
    """Let no checkpoint stand above one of a later history: pruning and resuming go by the step.

    Both writers look after their commit, so at least one of them sees the other.
    """
    steps = folders_by_step(target.parent)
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


def spare(folder: Location, checkpoint: Location, loss: float, *, earlier: Sequence[Location] = ()) -> None:
    """Exempt the last good checkpoint before a spike from the pruning of ``folder``.

    Of those before earlier spikes, the best stays exempt if the loss has not recovered since.

    Args:
        loss: the training loss before the spike.
        earlier: the checkpoint folders of the job's earlier runs.

    Raises:
        OSError: the disk is full, or fails.
    """
    spared = _read_spared([folder, *earlier])
    better = sorted((old_loss, name) for name, old_loss in spared.items() if not UsualLoss.at(old_loss).is_usual(loss))
    losses = {checkpoint.name: loss} | {name: old_loss for old_loss, name in better[:1]}
    folder.mkdir(parents=True, exist_ok=True)
    _write_spared(folder, losses)
    # A later run may fail to reach this folder, and still prune the earlier ones.
    for other in earlier:
        with contextlib.suppress(OSError, StoreRefused):
            _write_spared(other, losses)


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
