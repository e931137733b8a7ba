"""The data of one run, pinned at its start so that every incarnation reads the same.

The file list is stored with the run and in its checkpoints (``DATA_FILE``). A resumed run compares content, not paths.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import xxhash

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig
from elastic_train.config.validation_checks import names_held_out_data
from elastic_train.data.corpus import corpus_name, tokenizer_folder
from elastic_train.data.folder_listing import DataFile, sampled, size_text
from elastic_train.data.selection import TEXT_COLUMN, Selection
from elastic_train.data.sources import Source, find_source, source_of
from elastic_train.data.tokenizer import Tokenizer

DATA_FILE = "data.json"
"""In the folders of runs and checkpoints."""


@dataclass(frozen=True, kw_only=True)
class RunData:
    """A run's datasets and tokenizer. Every host gets them; ranks get them without the file lists (``brief``)."""

    training: Source
    validation: Source | None = None
    """None: the run evaluates nothing, or what is held out of ``training``."""
    tokenizer: Tokenizer | None = None
    """None: the one that the config names, unchecked."""

    @property
    def sources(self) -> tuple[Source, ...]:
        """Return all datasets that the run reads."""
        return (self.training,) if self.validation is None else (self.training, self.validation)

    def brief(self) -> RunData:
        """Return the data without the lists of files, which a prepared host has in its cache."""
        validation = None if self.validation is None else self.validation.brief()
        return replace(self, training=self.training.brief(), validation=validation)


def settle(config: RunConfig) -> RunData:
    """Find the data that a config names, and read a little of each file so that a change will show.

    Raises:
        EnvironmentProblem: there is none that can be read.
    """
    tokenizer = Tokenizer.read(tokenizer_folder(config.model.hf_assets_path))
    return RunData(
        training=replace(settled(source_of(config.training)), holdout=config.validation.holdout),
        validation=settled(source_of(config.validation)) if names_held_out_data(config) else None,
        tokenizer=tokenizer if config.model.hf_assets_path else replace(tokenizer, folder=""),
    )


def settled(source: Source) -> Source:
    """Return the dataset with the ``key`` that identifies its documents.

    Raises:
        EnvironmentProblem: a file cannot be read.
    """
    if source.kind == "stdlib":
        return replace(source, key=corpus_name())
    if source.kind == "hub":
        # The import takes a second, so do it only for hub datasets.
        from elastic_train.data.hub import revision_of

        return replace(source, key=revision_of(source.name, source.selection.key))
    if not source.is_local:
        return source
    try:
        return with_files(source, sampled(Path(source.path), source.files))
    except OSError as error:
        raise EnvironmentProblem(f"{error.filename} cannot be read ({error.strerror}): repair or remove it") from error


def with_files(source: Source, files: Sequence[DataFile]) -> Source:
    """Return a dataset of just these files.

    The first half of its key stands for their content, the second half for the times at which they were written. So
    a file that was edited is converted anew even where its sample is the same.
    """
    column = [] if source.selection.column == TEXT_COLUMN else [source.selection.column]
    listing = [(file.name, file.size, file.sample) for file in files]
    content = xxhash.xxh3_128(json.dumps([source.kind, listing, *column]).encode())
    times = xxhash.xxh3_64(json.dumps([file.modified_ns for file in files]).encode())
    return replace(source, files=tuple(files), key=f"{content.hexdigest()}-{times.hexdigest()}")


def selection_changes(before: Source, now: Source) -> list[str]:
    """Return the keys that select other documents than before, each with both values.

    Of local data only the column counts. The list of files shows the effect of the other keys.
    """
    old, new = before.selection.settings(), now.selection.settings()
    if now.kind == "hub":
        split = f"{now.selection.key}_split"
        old[split], new[split] = old[split] or "train", new[split] or "train"
    keys = [f"{now.selection.key}_column"] if now.is_local else list(new)
    changes = [f"{key} was {old[key]!r} and is {new[key]!r}" for key in keys if old[key] != new[key]]
    if before.holdout != now.holdout:
        changes.append(
            f"validation.holdout was {before.holdout:g} and is {now.holdout:g} (with another share, held-out documents "
            f"and trained ones would mix: pass --validation.holdout {before.holdout:g})"
        )
    return changes


def as_first_release(data: RunData) -> RunData:
    """Return the training data as the first release read it: every split, and only the formats that it knew.

    Raises:
        ConfigError: the config selects part of the data, which that release could not do.
        EnvironmentProblem: a file cannot be read.
    """
    now = data.training
    if changes := selection_changes(replace(now, selection=Selection(), holdout=0.0), now):
        raise ConfigError(f"the checkpoint is of a run with other data: {', '.join(changes)}; remove that setting")
    if not now.is_local:
        return data
    found = find_source(now.path, "", Selection(as_first_release=True))
    if [file.name for file in found.files] == [file.name for file in now.files]:
        return data
    return replace(data, training=settled(replace(found, name=now.name)))


def remarks(data: RunData) -> list[str]:
    """Return a line for each dataset of local files or on the hub: how much is read, or which revision."""
    roles = zip(("training", "validation"), data.sources, strict=False)
    return [
        f"{role}.dataset reads {extent(source)}" for role, source in roles if source.is_local or source.kind == "hub"
    ]


def extent(source: Source) -> str:
    """Describe a dataset: size and ignored files if it is local, the revision if it is on the hub."""
    if source.kind == "hub":
        revision = f"revision {source.key}" if source.key else "whatever revision the hub then has"
        return f"{source.name} at {revision}, split {source.selection.split or 'train'}"
    count, size = len(source.files), sum(file.size for file in source.files)
    split = f" of the split {source.split}" if source.split else ""
    left_out = f"; not read: {source.left_out}" if source.left_out else ""
    return f"{count} file{'s' * (count > 1)}{split}, {size_text(size)}{left_out}"


def to_json(data: RunData) -> str:
    """Return the content of ``DATA_FILE``: one line for each file."""
    datasets = []
    for source in data.sources:
        about = {key: value for key, value in asdict(source.brief()).items() if key != "files"}
        files = ",\n".join(map(json.dumps, source.files))
        datasets.append(f'{json.dumps(about)[:-1]}, "files": [\n{files}]}}')
    tokenizer = None if data.tokenizer is None else asdict(data.tokenizer)
    listed = ",\n".join(datasets)
    return f'{{"tokenizer": {json.dumps(tokenizer)},\n"datasets": [{listed}]}}\n'


def data_of(folder: Path) -> RunData | None:
    """Return the data of the run or checkpoint in a folder; None if it is of the first release, which kept no list.

    Raises:
        EnvironmentProblem: its list cannot be read.
    """
    try:
        return from_json((folder / DATA_FILE).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise EnvironmentProblem(
            f"{folder / DATA_FILE} cannot be read ({error}): restore the run's own file"
        ) from error


def from_json(content: str) -> RunData:
    """Parse the output of ``to_json``.

    Raises:
        ValueError: it is something else.
    """
    try:
        stored: dict[str, Any] = json.loads(content)
        tokenizer = None if stored["tokenizer"] is None else Tokenizer(**stored["tokenizer"])
        training, *rest = map(_stored_source, stored["datasets"])
        return RunData(training=training, validation=next(iter(rest), None), tokenizer=tokenizer)
    except (KeyError, TypeError) as error:
        raise ValueError(f"no list of data: {error}") from error


def _stored_source(stored: dict[str, Any]) -> Source:
    files = tuple(DataFile(*file) for file in stored["files"])
    return Source(**{**stored, "files": files, "selection": Selection(**stored.get("selection", {}))})
