"""Finds the checkpoint that a run resumes from, and checks that config and data match it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.replica.checkpoint.storage import Checkpoint, differences, valid_checkpoints
from elastic_train.replica.data.run_data import (
    DATA_FILE,
    RunData,
    as_first_release,
    data_of,
    selection_changes,
    with_files,
)
from elastic_train.replica.data.sources import DataFile
from elastic_train.replica.weights.tokenizer import FOLDER as TOKENIZER

_NAMED = 3
"""How many files a message names."""


def find_checkpoint(config: RunConfig, run_dir: Path) -> tuple[Checkpoint, list[str]]:
    """Return the newest valid checkpoint below ``run_dir`` that fits the config, and why newer ones were skipped.

    Reads every byte of it.

    Raises:
        ConfigError: the checkpoint does not match this config or its schedule.
        EnvironmentProblem: there is none.
    """
    if not run_dir.is_dir():
        raise EnvironmentProblem(f"{run_dir}: there is no such run folder to resume from")
    # Resolve links now: ``latest`` points to the new run by the time the checkpoint is read.
    folder = run_dir.resolve() / config.checkpoint.folder
    if config.diloco.engine != "elastic":
        raise ConfigError(f'--resume needs diloco.engine = "elastic", not "{config.diloco.engine}"')
    settings = config.diloco
    schedule = OuterSchedule(steps=config.training.steps, sync_every=settings.sync_every, fragments=settings.fragments)
    passed: list[str] = []
    misplaced: list[str] = []
    for checkpoint in valid_checkpoints(folder, passed):
        _check_origin(checkpoint, config)
        facts = checkpoint.facts
        if facts.step >= config.training.steps:
            raise ConfigError(
                f"the checkpoint {checkpoint.path} is of step {facts.step} and training.steps is "
                f"{config.training.steps}: raise training.steps"
            )
        start = schedule.start(facts.outer_step)
        if start == facts.step:
            return checkpoint, passed
        # The end of training.steps may have cut its last interval short; the one before is then of a whole interval.
        place = f"is of step {facts.step} after {facts.outer_step} outer steps, which are {start} steps here"
        passed.append(f"the checkpoint {checkpoint.path.name} was passed over: it {place}")
        misplaced.append(f"the checkpoint {checkpoint.path} {place}")
    if misplaced:
        raise ConfigError(
            f"{misplaced[0]}, and no older one fits: diloco.sync_every and diloco.fragments must stay what they were, "
            "and no run goes on with more training.steps from an interval that their end cut short"
        )
    why = f" ({'; '.join(passed)})" if passed else ""
    raise EnvironmentProblem(
        f"{folder} holds no checkpoint to resume from{why}: name the folder of a run (not of a checkpoint) that "
        "had checkpoint.enable = true and came to a step that is a multiple of checkpoint.interval, or leave --resume "
        "out; the last state of a run holds all of it only with checkpoint.last_save_model_only = false"
    )


def continued(data: RunData, checkpoint: Checkpoint) -> tuple[RunData, list[str]]:
    """Return the data of a resumed run, and remarks. It has only the files that the checkpoint's positions count.

    The files' location and modification time do not matter. A checkpoint of the first release has no file list. Its
    data is identified by the path, which ``find_checkpoint`` compares.

    Raises:
        ConfigError: the checkpoint is of a run with other data or another tokenizer.
    """
    stored = data_of(checkpoint.path)
    if stored is None:
        return as_first_release(data), []
    before, now = stored.training, data.training
    refusal = f"the checkpoint {checkpoint.path} is of a run with"
    if stored.tokenizer is not None and data.tokenizer is not None and stored.tokenizer.digest != data.tokenizer.digest:
        raise ConfigError(
            f"{refusal} another tokenizer than {data.tokenizer.folder or 'the embedded one'}: set model.hf_assets_path "
            f"to the one that it had; the folder of that run has a copy in {TOKENIZER}/"
        )
    if before.kind == now.kind and (keys := selection_changes(before, now)):
        raise ConfigError(f"{refusal} other data: {', '.join(keys)}; give it the same data")
    if not (before.is_local and before.kind == now.kind):
        if (before.kind, before.name, before.path) != (now.kind, now.name, now.path):
            names = [" at ".join(filter(None, (source.name, source.path))) for source in (before, now)]
            raise ConfigError(f"{refusal} training.dataset = {names[0]}, not {names[1]}: give it the same data")
        if now.kind == "hub":
            if before.key in ("", now.key):
                return data, []
            note = f"{now.name} on the hub has another revision by now: the run goes on with {before.key}"
            return replace(data, training=replace(now, key=before.key)), [note]
        if before.key != now.key:
            raise ConfigError(
                f"{refusal} the corpus {before.key}, and here is {now.key}: use the same version of Python"
            )
        return data, []
    found = {file.name: file for file in now.files}
    differing = [_how_it_differs(file, found.get(file.name)) for file in before.files]
    if changes := [
        f"{file.name or before.path} {how}" for file, how in zip(before.files, differing, strict=True) if how
    ]:
        more = f" and {len(changes) - _NAMED} more" if len(changes) > _NAMED else ""
        raise ConfigError(
            f"{refusal} other data than {now.path} has now: {', '.join(changes[:_NAMED])}{more}. Put the files back as "
            f"{checkpoint.path / DATA_FILE} lists them, or begin a new run from the weights alone "
            "(checkpoint.initial_load_path)"
        )
    kept = with_files(now, [found.pop(file.name) for file in before.files])
    notes = []
    if found:
        some = ", ".join(list(found)[:_NAMED]) + (", ..." if len(found) > _NAMED else "")
        notes.append(
            f"not read: {len(found)} file{'s' * (len(found) > 1)} that came to {now.path} after the run had begun, as "
            f"its positions count the others: {some}"
        )
    return replace(data, training=kept), notes


def _how_it_differs(before: DataFile, now: DataFile | None) -> str:
    if now is None:
        return "is gone"
    if before.size != now.size:
        return f"had {before.size} bytes and has {now.size}"
    return "" if before.is_like(now) else "has another content"


def _check_origin(checkpoint: Checkpoint, config: RunConfig) -> None:
    """
    Raises:
        ConfigError: the checkpoint was written with an incompatible config.
    """
    origin = checkpoint.facts.origin
    if origin.get("diloco.engine") != "elastic":
        raise ConfigError(
            f'the checkpoint {checkpoint.path} was written with diloco.engine = "{origin.get("diloco.engine")}": it '
            'lacks the outer momentum, so no run can go on from it; use diloco.engine = "elastic" from the start'
        )
    differing = differences(origin, config, by_content=(checkpoint.path / DATA_FILE).is_file())
    if differing:
        raise ConfigError(
            f"the checkpoint {checkpoint.path} is of a run with another config ({'; '.join(differing)}): give these "
            "keys the values that they had"
        )
