"""What a run goes on from: the newest sound snapshot of another, if the config goes on where it ends."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.replica.checkpoint.storage import Checkpoint, differences, valid_checkpoints
from elastic_train.replica.data.run_data import DATA_FILE, RunData, data_of, with_files
from elastic_train.replica.data.sources import DataFile
from elastic_train.replica.weights.tokenizer import FOLDER as TOKENIZER

_NAMED = 3
"""How many files a message names."""


def find_snapshot(config: RunConfig, run_dir: Path) -> tuple[Checkpoint, list[str]]:
    """The newest sound snapshot below ``run_dir`` that this config can go on from, and why newer ones were passed over.

    Reads every byte of it.

    Raises:
        ConfigError: this config has another place for it, or another meaning.
        EnvironmentProblem: there is none.
    """
    if not run_dir.is_dir():
        raise EnvironmentProblem(f"{run_dir}: there is no such run folder to resume from")
    # The new run will be the latest one, so a link of that name leads elsewhere by the time the snapshot is read.
    folder = run_dir.resolve() / config.checkpoint.folder
    if config.diloco.engine != "elastic":
        raise ConfigError(f'--resume needs diloco.engine = "elastic", not "{config.diloco.engine}"')
    settings = config.diloco
    schedule = OuterSchedule(steps=config.training.steps, sync_every=settings.sync_every, fragments=settings.fragments)
    passed: list[str] = []
    misplaced: list[str] = []
    for snapshot in valid_checkpoints(folder, passed):
        _check_origin(snapshot, config)
        facts = snapshot.facts
        if facts.step >= config.training.steps:
            raise ConfigError(
                f"the snapshot {snapshot.path} is of step {facts.step} and training.steps is "
                f"{config.training.steps}: raise training.steps"
            )
        start = schedule.start(facts.outer_step)
        if start == facts.step:
            return snapshot, passed
        # The end of training.steps may have cut its last interval short; the one before is then of a whole interval.
        place = f"is of step {facts.step} after {facts.outer_step} outer steps, which are {start} steps here"
        passed.append(f"the snapshot {snapshot.path.name} was passed over: it {place}")
        misplaced.append(f"the snapshot {snapshot.path} {place}")
    if misplaced:
        raise ConfigError(
            f"{misplaced[0]}, and no older one fits: diloco.sync_every and diloco.fragments must stay what they were, "
            "and no run goes on with more training.steps from an interval that their end cut short"
        )
    why = f" ({'; '.join(passed)})" if passed else ""
    raise EnvironmentProblem(
        f"{folder} holds no snapshot that a run can go on from{why}: name the folder of a run (not of a snapshot) that "
        "had checkpoint.enable = true and came to a step that is a multiple of checkpoint.interval, or leave --resume "
        "out; the last state of a run holds all of it only with checkpoint.last_save_model_only = false"
    )


def continued(data: RunData, snapshot: Checkpoint) -> tuple[RunData, list[str]]:
    """Return the data of a run that goes on from a snapshot, and remarks: just the files that its positions count.

    Where the files are does not matter, nor when they were written. A snapshot of the first release has no list of
    them. Its data is told by its path, which ``find_snapshot`` compares.

    Raises:
        ConfigError: the snapshot is of a run with other data or another tokenizer.
    """
    told = data_of(snapshot.path)
    if told is None:
        return data, []
    before, now = told.training, data.training
    refusal = f"the snapshot {snapshot.path} is of a run with"
    if told.tokenizer is not None and data.tokenizer is not None and told.tokenizer.digest != data.tokenizer.digest:
        raise ConfigError(
            f"{refusal} another tokenizer than {data.tokenizer.folder or 'the embedded one'}: set model.hf_assets_path "
            f"to the one that it had; the folder of that run has a copy in {TOKENIZER}/"
        )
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
            f"{snapshot.path / DATA_FILE} lists them, or begin a new run from the weights alone "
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


def _check_origin(snapshot: Checkpoint, config: RunConfig) -> None:
    """
    Raises:
        ConfigError: its numbers mean something else here.
    """
    origin = snapshot.facts.origin
    if origin.get("diloco.engine") != "elastic":
        raise ConfigError(
            f'the snapshot {snapshot.path} was written with diloco.engine = "{origin.get("diloco.engine")}": it lacks '
            'the outer momentum, so no run can go on from it; use diloco.engine = "elastic" from the start'
        )
    differing = differences(origin, config, by_content=(snapshot.path / DATA_FILE).is_file())
    if differing:
        raise ConfigError(
            f"the snapshot {snapshot.path} is of a run with another config ({'; '.join(differing)}): give these keys "
            "the values that they had"
        )
