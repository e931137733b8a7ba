"""Finds the checkpoint that a run resumes from, checks that the config matches it, and writes notes for the user."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from elastic_train.clock import SystemClock
from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig, to_toml
from elastic_train.config.derived import global_step_tokens, learning_rate
from elastic_train.config.engines import recorded_traits, resumable_engines_text
from elastic_train.config.keys import value_text
from elastic_train.config.live import with_settings
from elastic_train.config.mixture import training_sources
from elastic_train.config.model.schema import continuing, model_in
from elastic_train.config.optimizer_checks import resumed_optimizer
from elastic_train.config.quantization import converters_of
from elastic_train.data.run_data import DATA_FILE
from elastic_train.orchestrator.resume_candidates import (
    checkpoint_folder,
    continuation_notes,
    format_steps,
    history,
    is_checkpoint,
    is_copy,
    resumed_run,
)
from elastic_train.orchestrator.store_runs import refuse_ambiguous, take_store_folder
from elastic_train.replica.checkpoint.disk_space import megabytes
from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import (
    CONFIG_FILE,
    Checkpoint,
    check,
    checkpoints_in,
    differences,
    is_resumable,
    step_folders,
    valid_checkpoints,
)
from elastic_train.replica.stage import is_concluded, last_step_after
from elastic_train.run_state.job_record import JobRecord
from elastic_train.run_state.lineage import FolderOwner, config_in, owner_of, stored_settings, take_folder
from elastic_train.storage.store_path import Location, StorePath, location

_FOLDERS_WITH_NOTES = 3
"""How many folders get a note of their own."""
_NEWEST = -1
"""The value of ``checkpoint.load_step`` that names no step."""


class Resumption(NamedTuple):
    """What a resumed run starts with."""

    config: RunConfig
    """With all that it inherits."""
    checkpoint: Checkpoint
    notes: list[str]


class CheckpointChoice(NamedTuple):
    """A checkpoint to resume from, and why newer ones were skipped."""

    checkpoint: Checkpoint
    notes: list[str]


def resumption(config: RunConfig, resume: Location, pruned: Collection[Location] = ()) -> Resumption:
    """Return the config of a run that resumes, with all that it inherits; its checkpoint; and notes for the user.

    Args:
        resume: the argument of ``--resume``.
        pruned: checkpoint folders that the run prunes: those of its job's earlier runs.

    Raises:
        ConfigError: the checkpoint does not match this config.
        EnvironmentProblem: there is none to go on from.
    """
    checkpoint, skip_notes = find_checkpoint(config, resume)
    config, remarks = resumed_optimizer(config, checkpoint.info.origin)
    model, model_notes = continuing(config.model, model_in(checkpoint.info.origin), config.training.seq_len)
    config = replace(config, model=model)
    notes = [*skip_notes, *resume_notes(config, resume, checkpoint, pruned), *remarks, *model_notes]
    return Resumption(config, checkpoint, notes)


def find_checkpoint(config: RunConfig, resume: Location) -> CheckpointChoice:
    """Return the checkpoint that ``--resume`` names, and why newer ones were skipped. Reads every byte of it.

    A checkpoint that is named by its folder or by ``checkpoint.load_step`` is not replaced by another if it is
    damaged. For a run it is the newest valid one in its history.

    Raises:
        ConfigError: the checkpoint does not match this config.
        EnvironmentProblem: there is none, the named one is damaged or holds only weights, or a URL is ambiguous.
    """
    if not resume.is_dir() and not (is_checkpoint(resume) and resume.parent.is_dir()):
        raise EnvironmentProblem(f"{resume}: there is no such run folder or checkpoint to resume from")
    if not config.diloco.traits.is_resumable:
        raise ConfigError(f'--resume needs diloco.engine = {resumable_engines_text()}, not "{config.diloco.engine}"')
    if isinstance(resume, StorePath) and not is_checkpoint(resume):
        refuse_ambiguous(resume)
    if not names_checkpoint(config, resume):
        return newest_checkpoint(config, resume, (path for _, path in history(resume, config.checkpoint.folder)))
    checkpoint = _named_checkpoint(config, resume)
    _check_fit(checkpoint, config)
    return CheckpointChoice(checkpoint, [])


def names_checkpoint(config: RunConfig, resume: Location) -> bool:
    """Return whether the user has chosen the checkpoint, by its folder or by its step."""
    return is_checkpoint(resume) or config.checkpoint.load_step != _NEWEST


def newest_checkpoint(config: RunConfig, run_dir: Location, paths: Iterable[Location]) -> CheckpointChoice:
    """Return the first of a run's checkpoints that is valid and resumable, and why others were skipped.

    Raises:
        ConfigError: it does not match this config.
        EnvironmentProblem: there is none.
    """
    skip_notes: list[str] = []
    weights: Location | None = None
    for checkpoint in valid_checkpoints(paths, skip_notes, full=False):
        if checkpoint.info.full:
            _check_fit(checkpoint, config)
            weights_notes = (
                [f"{_only_weights(weights)}; this run goes back to step {checkpoint.info.step}"] if weights else []
            )
            return CheckpointChoice(checkpoint, [*weights_notes, *skip_notes])
        weights = weights or checkpoint.path
    if weights is not None:
        raise EnvironmentProblem("\n".join([_only_weights(weights), *skip_notes]))
    if skip_notes:
        raise EnvironmentProblem(
            f"{run_dir} holds no valid checkpoint to resume from ({'; '.join(skip_notes)}): put back a sound copy, or "
            "begin a new run in another folder"
        )
    raise EnvironmentProblem(
        f"{run_dir} holds no checkpoint to resume from: a run writes one every checkpoint.interval steps, and when it "
        "is stopped or killed after its first sync"
    )


def _named_checkpoint(config: RunConfig, resume: Location) -> Checkpoint:
    step, checkpoints = config.checkpoint.load_step, list(history(resume, config.checkpoint.folder))
    if is_checkpoint(resume):
        path: Location | None = resume.resolve()
    else:
        path = next((candidate for candidate_step, candidate in checkpoints if candidate_step == step), None)
    if path is None or not path.exists():
        problem = f"{resume} has no checkpoint of step {step}" if path is None else f"there is no checkpoint {path}"
    else:
        try:
            checkpoint = check(path)
        except CorruptCheckpoint as damaged:
            problem = f"the checkpoint {path.name} is damaged: {damaged}"
        else:
            if step not in (_NEWEST, checkpoint.info.step):
                raise ConfigError(
                    f"the checkpoint {path} is of step {checkpoint.info.step}, and checkpoint.load_step is {step}: "
                    "name only one of them"
                )
            if checkpoint.info.full:
                return checkpoint
            problem = _only_weights(path)
    others = format_steps(
        candidate_step for candidate_step, candidate in checkpoints if candidate != path and is_resumable(candidate)
    )
    raise EnvironmentProblem(f"{problem}; steps to resume from: {others}")


def _only_weights(path: Location) -> str:
    folder = resumed_run(path)
    config = quote(str(folder / CONFIG_FILE)) if isinstance(folder, Path) else "its config"
    return (
        f"{path.name} holds only the weights (checkpoint.last_save_model_only): to train them further, run {config} "
        f"with --checkpoint.initial_load_path {quote(str(path))}"
    )


def refuse_step_without_run(config: RunConfig) -> None:
    """Call it for a run without ``--resume``.

    Raises:
        ConfigError: the config names the step of a checkpoint.
    """
    # torchtitan ignores the key with checkpoint.enable = false.
    if config.checkpoint.load_step != _NEWEST and config.checkpoint.enable:
        raise ConfigError(
            f"checkpoint.load_step = {config.checkpoint.load_step} needs the run that has this checkpoint: name its "
            "folder with --resume"
        )


def without_load_step(config: RunConfig) -> RunConfig:
    """Return the config for all that follows the start. The step must not take a later resume back again."""
    return replace(config, checkpoint=replace(config.checkpoint, load_step=_NEWEST))


def toml_without(config: RunConfig, keys: Collection[str]) -> str:
    """Return the config for a job, without the keys that its controller is to inherit from the resumed run."""
    section, lines = "", []
    for line in to_toml(config).split("\n"):
        if line.startswith("["):
            section = line.strip("[]")
        if f"{section}.{line.partition(' = ')[0]}" not in keys:
            lines.append(line)
    return "\n".join(lines)


def claim_checkpoint_folder(
    config: RunConfig,
    run_dir: Path,
    resume: Location | None,
    job: JobRecord | None = None,
    checkpoint: Checkpoint | None = None,
) -> tuple[RunConfig, list[str]]:
    """Take a ``checkpoint.folder`` that no other run has. Return the config with it, and a note if that is another one.

    Runs share a folder if its path is absolute, or a URL. One would prune the other's checkpoints, and restore them.

    Args:
        checkpoint: the one that the run resumes.
    """
    configured = location(config.checkpoint.folder)
    owner = FolderOwner(run_dir=str(run_dir.resolve()), job=job.id if job else "", job_dir=job.first if job else "")
    if isinstance(configured, StorePath):
        return take_store_folder(config, configured, owner, checkpoint, SystemClock())

    def try_to_claim(folder: Path) -> bool:
        is_private = not folder.is_absolute() and (run_dir / folder).resolve().is_relative_to(owner.run_dir)
        return not step_folders(run_dir / folder) and (is_private or take_folder(run_dir / folder, owner))

    if try_to_claim(configured):
        return config, []
    earlier = resumed_run(resume) if resume is not None else None
    # The folders of several resumes lie side by side. A user may have named the outermost after its run, too.
    above = (run_dir / configured).parent
    is_nested = earlier is not None and configured.name == earlier.name and (owner_of(above) or step_folders(above))
    parent = configured.parent if is_nested else configured
    names = (run_dir.name if number == 1 else f"{run_dir.name}-{number}" for number in count(1))
    own_folder = next(
        parent / name for name in names if not (run_dir / parent / name).exists() and try_to_claim(parent / name)
    )
    note = (
        f"{run_dir / configured} is the checkpoint folder of another run: "
        f"this run writes its own to {run_dir / own_folder}"
    )
    return replace(config, checkpoint=replace(config.checkpoint, folder=str(own_folder))), [note]


def _check_fit(checkpoint: Checkpoint, config: RunConfig) -> None:
    """
    Raises:
        ConfigError: the checkpoint was written with an incompatible config, or no step is left to train.
    """
    origin = checkpoint.info.origin
    traits = recorded_traits(origin, checkpoint.info.step)
    if traits is None or not traits.is_resumable:
        raise ConfigError(
            f'the checkpoint {checkpoint.path} was written with diloco.engine = "{origin.get("diloco.engine")}": it '
            "lacks the outer momentum, so no run can go on from it; "
            f"use diloco.engine = {resumable_engines_text()} from the start"
        )
    differing = min(
        (
            differences(origin, variant, by_content=(checkpoint.path / DATA_FILE).is_file())
            for variant in _by_source(config)
        ),
        key=len,
    )
    if differing:
        raise ConfigError(
            f"the checkpoint {checkpoint.path} is of a run with another config ({'; '.join(differing)}): give these "
            "keys the values that they had"
        )
    # The steps of a submitted job's epochs are not counted yet.
    # Of a script, the lines after the loop may be left.
    info = checkpoint.info
    is_beyond = info.step >= last_step_after(info, config) + bool(config.job.script)
    if config.training.epochs is None and is_beyond and not is_concluded(checkpoint):
        of_stage = f" of stage {len(info.stage_ends) + 1}" if info.stage_ends else ""
        raise ConfigError(
            f"the checkpoint {checkpoint.path} is of step {info.step - info.stage_first_step}{of_stage} and "
            f"training.steps is {config.training.steps}: raise training.steps or training.epochs, which count from "
            "step 0"
        )


def _by_source(config: RunConfig) -> Iterator[RunConfig]:
    """Yield the config with each of its sources as the only dataset. The first release recorded no more than that."""
    for source in training_sources(config).values():
        training = replace(config.training, dataset=source.dataset, dataset_path=source.dataset_path, sources=())
        yield replace(config, training=training)


def _interval_of(checkpoint: Checkpoint) -> float:
    """Return the inner steps between two outer steps of the run that wrote the checkpoint."""
    info = checkpoint.info
    stored = stored_settings(resumed_run(checkpoint.path), "diloco")
    every, fragments = (info.origin.get(f"diloco.{key}", stored.get(key)) for key in ("sync_every", "fragments"))
    if isinstance(every, int) and isinstance(fragments, int) and fragments > 0:
        return every // fragments
    return info.step / max(info.outer_step, 1)


def resume_notes(
    config: RunConfig, resume: Location, checkpoint: Checkpoint, pruned: Collection[Location]
) -> list[str]:
    """Return the notes of a run that goes on from ``checkpoint``. ``resumption`` has the arguments."""
    run = resumed_run(resume)
    run_checkpoints = None if run is None else checkpoint_folder(run, config.checkpoint.folder)
    paths = (checkpoint.path, *(path for _, path in history(resume, config.checkpoint.folder)))
    path_by_folder = {path.parent: path for path in paths}
    # What lies beside a copy is not this run's to comment on.
    folders = [folder for folder, path in path_by_folder.items() if folder == run_checkpoints or not is_copy(path)]
    pruned_folders = {folder.resolve() for folder in pruned}
    # A script may have further stages.
    of_last = "" if config.job.script else f" of {config.training.steps}"
    return [
        f"the run goes on from {checkpoint.path} (step {checkpoint.info.step}{of_last})",
        *([] if names_checkpoint(config, resume) else continuation_notes(checkpoint, resumes=True)),
        *_averaging_notes(config, checkpoint),
        *_interval_notes(config, checkpoint),
        *([] if config.job.script else _schedule_notes(config, checkpoint)),
        *_precision_notes(config, checkpoint),
        *_staying_notes(
            [folder for folder in folders if folder.resolve() not in pruned_folders and step_folders(folder)]
        ),
    ]


def _averaging_notes(config: RunConfig, checkpoint: Checkpoint) -> Iterator[str]:
    traits = recorded_traits(checkpoint.info.origin, checkpoint.info.step)
    did, does = (
        traits is not None and traits.averages_gradients,
        config.diloco.averages_gradients_after(checkpoint.info.step),
    )
    if did and not does:
        yield "the checkpoint is of averaged gradients: DiLoCo goes on from it with an outer momentum of 0"
    elif does and not did:
        yield "the checkpoint is of DiLoCo: this run averages gradients from its weights, and drops the outer momentum"
    elif not does and config.diloco.traits.averages_gradients:
        yield (
            f"diloco.gradient_steps = {config.diloco.gradient_steps} lies behind, so DiLoCo goes on: "
            f"--diloco.gradient_steps {config.training.steps} would average gradients to the end"
        )
    # A script has its batch in no config.
    folder = resumed_run(checkpoint.path) if does and not config.job.script else None
    if folder is not None and (old_config := config_in(folder)):
        yield from _batch_notes(config, old_config)


def _interval_notes(config: RunConfig, checkpoint: Checkpoint) -> Iterator[str]:
    diloco, step = config.diloco, checkpoint.info.step
    traits, sync_every = recorded_traits(checkpoint.info.origin, step), diloco.sync_every_at(step)
    old_interval, interval = _interval_of(checkpoint), sync_every // diloco.fragments
    if traits and traits.outer_state and not diloco.averages_gradients_after(step) and old_interval != interval:
        yield f"the replicas synced every {old_interval:g} steps, and from now on every {interval}"
    if sync_every != diloco.sync_every:
        yield f"diloco.sync_every_from_step has replaced diloco.sync_every = {diloco.sync_every} by {sync_every}"


def _batch_notes(config: RunConfig, old_config: RunConfig) -> Iterator[str]:
    old_batch, batch = (global_step_tokens(run) // run.training.seq_len for run in (old_config, config))
    if old_batch == batch:
        return
    replicas, ranks = config.orchestrator.replicas, config.data_parallel_degree
    text = f"a step had {old_batch} sequences over all replicas, and now has {batch}"
    if old_batch % (replicas * ranks):
        yield f"{text}: {replicas * ranks} data-parallel ranks cannot share {old_batch} evenly"
        return
    flags = f"--training.global_batch_size {old_batch // replicas}"
    local = math.gcd(old_batch // (replicas * ranks), config.training.local_batch_size)
    if local != config.training.local_batch_size:
        flags += f" --training.local_batch_size {local}"
    yield f"{text}: {flags} would keep the batch"


def _schedule_notes(config: RunConfig, checkpoint: Checkpoint) -> Iterator[str]:
    folder = resumed_run(checkpoint.path)
    old_config = None if folder is None else config_in(folder)
    if folder is None:
        yield (
            "the checkpoint has no config.toml, so nothing is inherited: set diloco.outer_lr, "
            "diloco.outer_momentum and diloco.isotropic_gain as in its run, unless those were the defaults"
        )
    if old_config is None:
        return
    old_config = with_settings(old_config, {key: values[-1] for key, values in checkpoint.info.history.changes.items()})
    step, steps = checkpoint.info.step, config.training.steps
    if (old_config.training.steps, old_config.lr_scheduler, old_config.optimizer.lr) == (
        steps,
        config.lr_scheduler,
        config.optimizer.lr,
    ):
        return
    old_lr, new_lr = learning_rate(old_config, step), learning_rate(config, step + 1)
    note = (
        f"the learning rate was {old_lr:.3g} at step {step}. It follows this run's schedule: "
        f"{new_lr:.3g} at step {step + 1}, {learning_rate(config, steps):.3g} at step {steps}"
    )
    if new_lr > old_lr and step >= config.lr_scheduler.warmup_steps:
        note += ". The loss may rise at first; lower optimizer.lr for a smaller jump"
    yield note


def _precision_notes(config: RunConfig, checkpoint: Checkpoint) -> Iterator[str]:
    """A checkpoint is the same with any converter, so a resume may change them."""
    folder = resumed_run(checkpoint.path)
    if folder is None or (old_config := config_in(folder)) is None:
        return
    if (old := converters_of(old_config)) != (new := converters_of(config)):
        yield f"model.converters was {value_text(old)}, and is {value_text(new)} from now on"


def _staying_notes(folders: list[Location]) -> Iterator[str]:
    for folder in folders[:_FOLDERS_WITH_NOTES]:
        steps = format_steps(step for step, _ in checkpoints_in(folder))
        # The folder itself may also hold those of later runs.
        yield (
            f"{folder} keeps its checkpoints (step {steps}; {megabytes(_size(folder))}): "
            f"checkpoint.keep_latest_k does not count them, so delete those of {folder / 'step-*'} that you no "
            "longer need"
        )
    if others := folders[_FOLDERS_WITH_NOTES:]:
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
