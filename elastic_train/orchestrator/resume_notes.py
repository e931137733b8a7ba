"""What a resumed run tells its user: where it goes on, what its learning rate does, and which checkpoints stay."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator

from elastic_train.config import RunConfig
from elastic_train.config.learning_rate import learning_rate
from elastic_train.lineage import config_in
from elastic_train.orchestrator.checkpoint_history import (
    checkpoint_folder,
    history,
    is_copy,
    listed,
    resumed_run,
)
from elastic_train.replica.checkpoint.disk_space import megabytes
from elastic_train.replica.checkpoint.storage import Checkpoint, checkpoints_in, step_folders
from elastic_train.store_path import Location, StorePath

_NAMED = 3
"""How many folders get a note of their own."""


def resume_notes(
    config: RunConfig, resume: Location, checkpoint: Checkpoint, pruned: Collection[Location]
) -> list[str]:
    """Return the notes of a run that goes on from ``checkpoint``. ``resume.resumption`` has the arguments."""
    run = resumed_run(resume)
    its_folder = None if run is None else checkpoint_folder(run, config.checkpoint.folder)
    paths = (checkpoint.path, *(path for _, path in history(resume, config.checkpoint.folder)))
    one_of_each = {path.parent: path for path in paths}
    # What lies beside a copy is not this run's to comment on.
    folders = [folder for folder, path in one_of_each.items() if folder == its_folder or not is_copy(path)]
    own = {folder.resolve() for folder in pruned}
    return [
        f"the run goes on from {checkpoint.path} (step {checkpoint.info.step} of {config.training.steps})",
        *_schedule_notes(config, checkpoint),
        *_staying_notes([folder for folder in folders if folder.resolve() not in own and step_folders(folder)]),
    ]


def _schedule_notes(config: RunConfig, checkpoint: Checkpoint) -> Iterator[str]:
    folder = resumed_run(checkpoint.path)
    before = None if folder is None else config_in(folder)
    if folder is None:
        yield (
            "the checkpoint has no config.toml, so nothing is inherited: give CONFIG the diloco.outer_lr and "
            "diloco.outer_momentum of its run, unless those were the defaults"
        )
    if before is None:
        return
    step, steps = checkpoint.info.step, config.training.steps
    if (before.training.steps, before.lr_scheduler, before.optimizer.lr) == (
        steps,
        config.lr_scheduler,
        config.optimizer.lr,
    ):
        return
    was, now = learning_rate(before, step), learning_rate(config, step + 1)
    note = (
        f"the learning rate was {was:.3g} at step {step}. It follows this run's schedule: {now:.3g} at step {step + 1}"
        f", {learning_rate(config, steps):.3g} at step {steps}"
    )
    if now > was and step >= config.lr_scheduler.warmup_steps:
        note += ". The loss may rise at first; lower optimizer.lr for a smaller jump"
    yield note


def _staying_notes(folders: list[Location]) -> Iterator[str]:
    for folder in folders[:_NAMED]:
        steps = listed(step for step, _ in checkpoints_in(folder))
        # The folder itself may also hold those of later runs.
        yield (
            f"{folder} keeps its checkpoints (step {steps}; {megabytes(_size(folder))}): "
            f"checkpoint.keep_latest_k does not count them, so delete {folder / 'step-*'} once you no longer need them"
        )
    if others := folders[_NAMED:]:
        yield f"{len(others)} more of the earlier runs keep {megabytes(sum(map(_size, others)))} of checkpoints"


def _size(folder: Location) -> int:
    if isinstance(folder, StorePath):
        steps = set(step_folders(folder))
        return sum(size for file, size in folder.sizes().items() if file.parent in steps)
    size = 0
    for file in (file for path in step_folders(folder) for file in (folder / path.name).glob("*")):
        # The other run may be alive, and pruning.
        with contextlib.suppress(OSError):
            size += file.stat().st_size
    return size
