"""Finds the datasets that a config names, and reads their first records.

The command line does so before it starts a process, so nothing heavy is imported here.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Literal

from elastic_train.config import EnvironmentProblem, RunConfig, TrainingConfig, ValidationConfig
from elastic_train.config.mixture import training_sources
from elastic_train.config.source_schema import SourceConfig
from elastic_train.data.csv_files import read_csv
from elastic_train.data.file_formats import SUFFIXES, TABLES, FileKind, check_encodings, kind_of
from elastic_train.data.folder_layout import choose_files
from elastic_train.data.folder_listing import DataFile as DataFile  # noqa: PLC0414
from elastic_train.data.folder_listing import list_folder
from elastic_train.data.selection import EVERYTHING, Selection, listed
from elastic_train.data.text_files import Record, read_json, read_text

Kind = Literal["stdlib", "torchtitan", "hub"] | FileKind

STDLIB = "stdlib"
# torchtitan's registry, repeated because importing it takes seconds: names, and the folders that they need.
TITAN_DATASETS = {"c4": "", "c4_test": "tests/assets/c4_test", "c4_validation": ""}

_HUB_NAME = re.compile(r"\w[\w.-]*/[\w.-]+")
_CHECKED_FILES = 32
"""The quick check opens this many files, spread over the dataset. The conversion reads all."""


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

    begins_as_prompts: bool = False
    """Whether a text gets a begin token only if prompts do. In the runs of earlier releases each text gets one."""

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


def training_sources_found(config: RunConfig) -> list[Source]:
    """Find each source of the training data, with its weights. Raises as ``find_source`` does."""
    return [
        replace(source_of(settings, section), weights=settings.weights)
        for section, settings in training_sources(config).items()
    ]


def source_of(settings: TrainingConfig | SourceConfig | ValidationConfig, section: str = "") -> Source:
    """Find the dataset of a config's section; see ``Selection.of``. Raises as ``find_source`` does."""
    return find_source(settings.dataset, settings.dataset_path, Selection.of(settings, section))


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
    paths = spread_files(source, _CHECKED_FILES)
    with name_bad_encodings(source):
        found = [first_texts(source, path, 1) for path in paths]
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


def spread_files(source: Source, count: int) -> list[Path]:
    """Return up to ``count`` files that are not empty, from the first to the last."""
    files = [file for file in source.files if file.size]
    if len(files) > count:
        files = [files[number * (len(files) - 1) // (count - 1)] for number in range(count)]
    return [Path(file.place(source.path)) for file in files]


def first_texts(source: Source, path: Path, count: int) -> list[str]:
    """Return the first documents of a file."""
    return list(islice(texts_in(source, path, count), count))


def texts_in(source: Source, path: Path, rows: int) -> Iterator[str]:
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
