"""Finds and checks the datasets and the tokenizer that a config names.

The command line runs these checks before it starts a process, so nothing heavy is imported here.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Literal

from elastic_train.config import EnvironmentProblem, RunConfig, TrainingConfig, ValidationConfig
from elastic_train.config.model_schema import ModelConfig, shape_of
from elastic_train.config.validation_checks import names_held_out_data
from elastic_train.data.csv_files import read_csv
from elastic_train.data.file_formats import SUFFIXES, TABLES, FileKind, check_encodings, kind_of
from elastic_train.data.folder_layout import choose_files
from elastic_train.data.folder_listing import DataFile as DataFile  # noqa: PLC0414
from elastic_train.data.folder_listing import list_folder
from elastic_train.data.holdout import Holdout, choose
from elastic_train.data.selection import EVERYTHING, Selection, listed
from elastic_train.data.text_files import Record, read_json, read_text
from elastic_train.data.tokenizer import Tokenizer
from elastic_train.data.tokenizer_trial import refuse_bare_vocabulary, try_tokenizer

Kind = Literal["stdlib", "torchtitan", "hub"] | FileKind

STDLIB = "stdlib"
# torchtitan's registry, repeated because importing it takes seconds: names, and the folders that they need.
TITAN_DATASETS = {"c4": "", "c4_test": "tests/assets/c4_test", "c4_validation": ""}

_HUB_NAME = re.compile(r"\w[\w.-]*/[\w.-]+")
_CHECKED_FILES = 32
"""The quick check opens this many files, spread over the dataset. The conversion reads all."""
_TRIAL_FILES = 4
_TRIAL_RECORDS = 16
_TRIAL_CHARS = 500
"""Of each record."""
_PREVIEW_BYTES = 1 << 25
_PREVIEW_CHARS = 1 << 28
"""Compressed files hold more text than their size says."""
_PREVIEW_ROWS = 256
_NAMED_FILES = 3
_ENGLISH = "The quick brown fox jumps over the lazy dog, and then it reads 3 books about the history of the world."


class DataError(Exception):
    """Reading failed: a record has no text, the dataset changed, or its source does not respond."""


@dataclass(frozen=True, kw_only=True)
class Source:
    """A dataset that was found. ``kind`` says how it is read."""

    kind: Kind
    name: str
    """As the user wrote it."""

    path: str = ""
    """Where local files are, as an absolute path; or another place for one of torchtitan's datasets, empty: its own."""

    selection: Selection = EVERYTHING

    files: tuple[DataFile, ...] = ()
    """Of local data, in the order in which they are read."""

    split: str = ""
    """The split that these files are, if any."""

    left_out: str = ""
    """Describes the folder's other files."""

    key: str = ""
    """Identifies the dataset's documents, once a run has settled on them; see ``run_data``."""

    is_chat: bool = False
    """Whether its documents are conversations. Each is stored as the JSON text of its messages."""

    chat_template: str = ""
    """Of conversations, once a run has settled on them: the template's source."""

    always_begins: bool = False
    """Whether each text gets the begin token even if prompts do not, as in the runs of earlier releases."""

    holdout: float = 0.0
    """Of training data: the share of its documents that is held out."""

    weights: tuple[tuple[int, float], ...] = ((0, 1.0),)
    """Of training data: inner steps, ascending from 0, each with the weight in the mixture from then on."""

    seed: int | None = None
    """Of training data: what shuffles it. None: it has the order of earlier releases."""

    shards: int = 0
    """Of training data: its virtual shards, once a run has settled on them."""

    @property
    def is_streamed(self) -> bool:
        """Return whether the dataset is read while it is used, as a rule over the network."""
        return self.kind in ("hub", "torchtitan")

    @property
    def is_local(self) -> bool:
        """Return whether the dataset is made of files of the user's."""
        return self.kind in SUFFIXES.values()

    @property
    def subject(self) -> str:
        """Return key and value, with which an error begins."""
        return f'{self.selection.key} "{self.name}"'

    def brief(self) -> Source:
        """Return the dataset without the list of its files."""
        return replace(self, files=())


def check_inputs(config: RunConfig) -> list[str]:
    """Run the quick checks of training data, validation data and tokenizer, and return notes for the user.

    Raises:
        EnvironmentProblem: one of them cannot be used.
    """
    training = source_of(config.training)
    check_source(training)
    notes = list[str]()
    if names_held_out_data(config):
        check_source(validation := source_of(config.validation))
        notes += validation_warnings(config, training, validation)
    if config.validation.holdout:
        preview_holdout(config, training)
    assets = config.model.hf_assets_path
    return notes + (check_tokenizer(assets, config.model, trial_text(training)) if assets else [])


def sections_read(config: RunConfig) -> list[TrainingConfig | ValidationConfig]:
    """Return the sections of a config whose datasets are read."""
    return [config.training, config.validation] if names_held_out_data(config) else [config.training]


def preview_holdout(config: RunConfig, training: Source) -> Holdout:
    """Return what will be held out, without converting anything. Only small local data is counted out here.

    Raises:
        EnvironmentProblem: it has too few documents, or a file cannot be read.
    """
    share = config.validation.holdout
    if not training.is_local or sum(file.size for file in training.files) > _PREVIEW_BYTES:
        return Holdout(share=share)
    paths = _spread(training, len(training.files))
    with name_bad_encodings(training):
        holdout = choose(
            (text for path in paths for text in _texts(training, path, _PREVIEW_ROWS)), share, _PREVIEW_CHARS
        )
    holdout.check_readers(config.orchestrator.replicas * config.data_parallel_degree)
    return holdout


def validation_warnings(config: RunConfig, training: Source, validation: Source) -> list[str]:
    """Return what is surprising about evaluating on the dataset ``validation``."""
    notes, settings = list[str](), config.validation
    if settings.holdout:
        notes.append(
            f"evaluations read {validation.subject}, not what validation.holdout keeps out of training: set that "
            "to 0 to train on all documents"
        )
    remedy = "remove the validation.dataset keys" + ("" if settings.holdout else ", and set validation.holdout = 0.01")
    if shared := _shared(training, validation):
        notes.append(
            f"validation.dataset and training.dataset both read {shared}, so the loss is not of held-out data: {remedy}"
        )
    if validation.is_streamed and settings.steps == -1:
        notes.append(
            f"each evaluation streams all of {validation.subject}, every {settings.freq} inner steps: limit it with "
            "validation.steps"
            + ("" if settings.holdout else ", or evaluate on training data with validation.holdout = 0.01")
        )
    return notes


def _shared(training: Source, validation: Source) -> str:
    """Name what both datasets read; empty: nothing, as far as names show."""
    if training.is_local and validation.is_local:
        # Links share size and time, and resolving every path of a large dataset would be slow.
        stamps = {(file.size, file.modified_ns) for file in validation.files}
        ours, theirs = (
            {
                os.path.realpath(file.place(source.path))
                for file in source.files
                if (file.size, file.modified_ns) in stamps
            }
            for source in (training, validation)
        )
        return listed(map(os.path.basename, sorted(ours & theirs)), _NAMED_FILES)
    one, other = training.selection, validation.selection
    splits = {one.split or "train", other.split or "train"}
    same_part = (one.subset, one.files) == (other.subset, other.files) and (len(splits) == 1 or "all" in splits)
    return training.name if same_part and (training.name, training.path) == (validation.name, validation.path) else ""


def source_of(settings: TrainingConfig | ValidationConfig) -> Source:
    """Find the dataset of a config's section. Raises as ``find_source`` does."""
    return find_source(settings.dataset, settings.dataset_path, Selection.of(settings))


def find_source(dataset: str, dataset_path: str, selection: Selection = EVERYTHING) -> Source:
    """Find a dataset; looks at names, not into data files.

    Raises:
        EnvironmentProblem: nothing is there that can be read, or the selection does not apply to it.
    """
    key, path = selection.key, Path(dataset).expanduser()
    if dataset.lower() in TITAN_DATASETS:
        source = _find_titan(dataset, dataset_path, selection)
    elif dataset_path:
        raise EnvironmentProblem(
            f'{key}_path "{dataset_path}" is another place for {listed(TITAN_DATASETS)}, and {key} is "{dataset}": '
            f"write the path into {key}"
        )
    elif dataset == STDLIB:
        source = Source(kind="stdlib", name=dataset, selection=selection)
    elif dataset and path.exists():
        source = _find_files(dataset, path.absolute(), selection)
    elif _may_be_on_hub(dataset):
        source = Source(kind="hub", name=dataset, selection=selection)
    else:
        raise EnvironmentProblem(_unknown(dataset, key))
    _check_selection(source)
    return source


def check_dataset(dataset: str, dataset_path: str, selection: Selection = EVERYTHING) -> None:
    """Find a dataset and check it. Raises as ``find_source`` and ``check_source`` do."""
    check_source(find_source(dataset, dataset_path, selection))


def check_source(source: Source) -> None:
    """Read the first record of some of a dataset's files. The hub is not contacted.

    Raises:
        EnvironmentProblem: one cannot be read, or the dataset has no text.
    """
    if not source.is_local:
        return
    paths = _spread(source, _CHECKED_FILES)
    with name_bad_encodings(source):
        found = [_first_texts(source, path, 1) for path in paths]
    if not any(found) and len(paths) < _CHECKED_FILES:
        raise EnvironmentProblem(f"{source.subject} holds nothing: its files are empty")


def check_all_encodings(source: Source, at_least: int = 1) -> None:
    """Raise ``EnvironmentProblem`` if ``at_least`` files of a dataset are not Unicode text, and list them."""
    if source.kind not in TABLES:
        check_encodings([Path(file.place(source.path)) for file in source.files], at_least)


@contextmanager
def name_bad_encodings(source: Source) -> Iterator[None]:
    """After an error in one file, list all files of a wrong encoding. The user then needs only one more start."""
    try:
        yield
    except EnvironmentProblem:
        if len(source.files) > 1:
            check_all_encodings(source, at_least=2)
        raise


def read_records(path: Path, kind: str, selection: Selection) -> Iterator[Record]:
    """Yield the documents of a text, JSON or CSV file."""
    if kind == "text":
        return read_text(path)
    return read_json(path, selection) if kind == "json" else read_csv(path, selection)


def trial_text(source: Source) -> str:
    """Return some text like the dataset's, to try a tokenizer on; empty for a hub dataset, which may be anything.

    Raises:
        EnvironmentProblem: a file cannot be read.
    """
    if not source.is_local:
        return "" if source.kind == "hub" else _ENGLISH
    texts = (text for path in _spread(source, _TRIAL_FILES) for text in _first_texts(source, path, _TRIAL_RECORDS))
    return "\n".join(text[:_TRIAL_CHARS] for text in texts).encode(errors="ignore").decode()


def check_tokenizer(hf_assets_path: str, model: ModelConfig | None = None, text: str = "") -> list[str]:
    """Check the tokenizer in the folder, and return notes. An empty path stands for the embedded one.

    Args:
        text: a sample of the data.

    Raises:
        EnvironmentProblem: the folder has none that can be read, it names no token that ends a document, it has more
            tokens than the model, or it loses much of the text.
    """
    if not hf_assets_path:
        return []
    refuse_bare_vocabulary(Path(hf_assets_path).expanduser())
    tokenizer = Tokenizer.read(hf_assets_path)
    if model is not None and tokenizer.size > (room := shape_of(model).vocabulary):
        raise EnvironmentProblem(
            f'the tokenizer in model.hf_assets_path "{hf_assets_path}" has {tokenizer.size} tokens, and the model '
            f"has room for {room}: set model.vocab_size to {tokenizer.size} or more"
        )
    return try_tokenizer(Path(tokenizer.folder), text)


def _spread(source: Source, count: int) -> list[Path]:
    """Return up to ``count`` files that are not empty, from the first to the last."""
    files = [file for file in source.files if file.size]
    if len(files) > count:
        files = [files[number * (len(files) - 1) // (count - 1)] for number in range(count)]
    return [Path(file.place(source.path)) for file in files]


def _first_texts(source: Source, path: Path, count: int) -> list[str]:
    return list(islice(_texts(source, path, count), count))


def _texts(source: Source, path: Path, rows: int) -> Iterator[str]:
    """Yield the documents of a file. A table is read ``rows`` at a time."""
    try:
        if source.kind not in TABLES:
            yield from (text for _, text in read_records(path, source.kind, source.selection))
            return
        # The import takes a quarter of a second, so do it only for tables.
        from elastic_train.data.table_files import read_table

        for texts, _ in read_table(path, source.kind, source.selection, rows):
            yield from texts.to_pylist()
    except OSError as error:
        raise EnvironmentProblem(f"{path} cannot be read: {error.strerror or error}") from error


def _check_selection(source: Source) -> None:
    """Refuse a key that would have no effect on this dataset."""
    selection = source.selection
    is_folder = source.is_local and bool(source.files[0].name)
    defaults = Selection(section=selection.section).settings()
    for key, value in selection.settings().items():
        applies = source.is_local and source.kind != "text" if key.endswith("_column") else is_folder
        if value != defaults[key] and not applies and source.kind != "hub":
            what = "plain text" if key.endswith("_column") else "a single file"
            raise EnvironmentProblem(
                f'{key} = "{value}" does not apply to {source.subject}, which is '
                f"{what if source.is_local else 'built in'}: remove that key"
            )


def _find_titan(dataset: str, dataset_path: str, selection: Selection) -> Source:
    place, key = dataset_path or TITAN_DATASETS[dataset.lower()], selection.key
    if place and not Path(place).expanduser().exists() and not (dataset_path and _may_be_on_hub(place)):
        raise EnvironmentProblem(
            f'{key} "{dataset}" is read from "{place}", which does not exist: set {key}_path to where it is, '
            f'or {key} = "{STDLIB}" for the embedded corpus'
        )
    return Source(kind="torchtitan", name=dataset.lower(), path=dataset_path, selection=selection)


def _find_files(dataset: str, path: Path, selection: Selection) -> Source:
    subject = f'{selection.key} "{dataset}"'
    try:
        if not path.is_dir():
            if (kind := kind_of(path.name)) is None:
                raise EnvironmentProblem(
                    f"{subject} has a suffix that is not read: use a file in {', '.join(SUFFIXES)}; text, JSON and CSV "
                    "may be compressed as .gz, .zst, .bz2 or .xz"
                )
            found = path.stat()
            files = (DataFile("", found.st_size, found.st_mtime_ns),)
            return Source(kind=kind, name=dataset, path=str(path), selection=selection, files=files)
        chosen = choose_files(path, dataset, list_folder(path), selection)
    except OSError as error:
        raise EnvironmentProblem(
            f"{subject}: {error.filename} cannot be read ({error.strerror}): repair or remove it"
        ) from error
    return Source(
        kind=chosen.kind,
        name=dataset,
        path=str(path),
        selection=selection,
        files=chosen.files,
        split=chosen.split,
        left_out=chosen.left_out,
    )


def _may_be_on_hub(name: str) -> bool:
    return _HUB_NAME.fullmatch(name) is not None and kind_of(name) is None


def _unknown(dataset: str, key: str) -> str:
    if "*" in dataset:
        return f'{key} "{dataset}" does not exist: set it to the folder, and {key}_files to the pattern'
    if "/" in dataset or kind_of(dataset):
        return f'{key} "{dataset}" does not exist: check the path (relative to {Path.cwd()})'
    known = [STDLIB, *TITAN_DATASETS]
    near = difflib.get_close_matches(dataset, known, n=1)
    hint = f' (did you mean "{near[0]}"?)' if near else ""
    return (
        f'{key} "{dataset}" is neither a dataset nor a path{hint}: use {listed(known)}, a path to a '
        'file or a folder, or a name on the Hugging Face hub like "org/name"'
    )
