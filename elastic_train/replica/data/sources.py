"""Finds and checks the dataset and the tokenizer that a config names.

The files of a folder are listed once each, in the same order on every machine. The command line runs these checks
before it starts a process, so nothing heavy is imported here.
"""

from __future__ import annotations

import difflib
import os
import re
import stat
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import repeat
from pathlib import Path
from typing import Literal, NamedTuple

import xxhash

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.flavors import SHAPES
from elastic_train.replica.data.text_files import TEXT_COLUMN, read_json, read_text
from elastic_train.replica.weights.tokenizer import Tokenizer

_SAMPLE = 4096
# Opening a file of a network file system is mostly waiting.
_READERS = 16
_AT_A_TIME = 256

Identity = tuple[int, int]

Kind = Literal["stdlib", "torchtitan", "hub", "text", "json", "parquet"]

STDLIB = "stdlib"
# torchtitan's registry, repeated because importing it takes seconds: names, and the folders that they need.
TITAN_DATASETS = {"c4": "", "c4_test": "tests/assets/c4_test", "c4_validation": ""}

SUFFIXES: dict[str, Kind] = {
    ".txt": "text",
    ".md": "text",
    ".py": "text",
    ".jsonl": "json",
    ".json": "json",
    ".parquet": "parquet",
}
_HUB_NAME = re.compile(r"\w[\w.-]*/[\w.-]+")


class DataFile(NamedTuple):
    """A file of a dataset."""

    name: str
    """Its path below the dataset's, with slashes; empty if the dataset is this one file."""
    size: int
    modified_ns: int
    sample: str = ""
    """xxh3 of its beginning, middle and end, which shows a changed file without reading all of it; empty: not read."""

    def place(self, path: Path | str) -> str:
        """Return where the file is, with the dataset at ``path``."""
        return os.path.join(path, self.name) if self.name else str(path)

    def is_like(self, other: DataFile) -> bool:
        """Return whether both have the same content, wherever they are and whenever they were written."""
        return (self.size, self.sample) == (other.size, other.sample)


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

    files: tuple[DataFile, ...] = ()
    """Of the kinds text, json and parquet, in the order in which they are read."""

    left_out: Mapping[str, int] = field(default_factory=dict)
    """How many files the folder has of each suffix that is not read."""

    key: str = ""
    """Identifies the dataset's documents, once a run has settled on them; see ``run_data``."""

    @property
    def is_local(self) -> bool:
        """Return whether the dataset is made of files of the user's."""
        return self.kind in ("text", "json", "parquet")

    def brief(self) -> Source:
        """Return the dataset without the list of its files."""
        return replace(self, files=())


def find_source(dataset: str, dataset_path: str) -> Source:
    """Find the dataset that ``training.dataset`` names; looks at names, not into files.

    Raises:
        EnvironmentProblem: nothing is there that can be read.
    """
    if dataset.lower() in TITAN_DATASETS:
        return _find_titan(dataset, dataset_path)
    if dataset_path:
        raise EnvironmentProblem(
            f'training.dataset_path "{dataset_path}" is another place for {_listed(TITAN_DATASETS)}, and '
            f'training.dataset is "{dataset}": write the path into training.dataset'
        )
    if dataset == STDLIB:
        return Source(kind="stdlib", name=dataset)
    path = Path(dataset).expanduser()
    if dataset and path.exists():
        return _find_files(dataset, path.absolute())
    if _may_be_on_hub(dataset):
        return Source(kind="hub", name=dataset)
    raise EnvironmentProblem(_unknown(dataset))


def check_inputs(config: RunConfig) -> None:
    """Run the quick checks of training data, validation data and tokenizer.

    Raises:
        EnvironmentProblem: one of them cannot be used.
    """
    check_dataset(config.training.dataset, config.training.dataset_path)
    if config.validation.enable:
        try:
            check_dataset(config.validation.dataset, config.validation.dataset_path)
        except EnvironmentProblem as problem:
            raise EnvironmentProblem(str(problem).replace("training.dataset", "validation.dataset")) from problem
    check_tokenizer(config.model.hf_assets_path, config.model.flavor)


def check_dataset(dataset: str, dataset_path: str) -> None:
    """Find the dataset and check its first record. The hub is not contacted.

    Raises:
        EnvironmentProblem: nothing is there that can be read, or it has no text.
    """
    source = find_source(dataset, dataset_path)
    if not source.files:
        return
    first = next((Path(source.path, file.name) for file in source.files if file.size), None)
    if first is None:
        raise EnvironmentProblem(f'training.dataset "{dataset}" holds nothing: its files are empty')
    try:
        _check_first_record(source.kind, first)
    except OSError as error:
        raise EnvironmentProblem(f"{first} cannot be read: {error.strerror or error}") from error


def check_tokenizer(hf_assets_path: str, flavor: str = "") -> None:
    """Check the tokenizer in the folder; an empty path stands for the embedded one.

    Raises:
        EnvironmentProblem: the folder has none that can be read, it names no token that ends a document, or it has more
            tokens than the model of that flavor.
    """
    if not hf_assets_path:
        return
    tokenizer = Tokenizer.read(hf_assets_path)
    if flavor and tokenizer.size > SHAPES[flavor].vocabulary:
        raise EnvironmentProblem(
            f'the tokenizer in model.hf_assets_path "{hf_assets_path}" has {tokenizer.size} tokens, and the model '
            f"{flavor} has room for {SHAPES[flavor].vocabulary}: set model.hf_assets_path or model.flavor to a pair "
            "that fits"
        )


def _find_titan(dataset: str, dataset_path: str) -> Source:
    place = dataset_path or TITAN_DATASETS[dataset.lower()]
    if place and not Path(place).expanduser().exists() and not (dataset_path and _may_be_on_hub(place)):
        raise EnvironmentProblem(
            f'training.dataset "{dataset}" is read from "{place}", which does not exist: '
            "set training.dataset_path to where it is, "
            f'or training.dataset = "{STDLIB}" for the embedded corpus'
        )
    return Source(kind="torchtitan", name=dataset.lower(), path=dataset_path)


def _find_files(dataset: str, path: Path) -> Source:
    supported = ", ".join(SUFFIXES)
    try:
        if not path.is_dir():
            if path.suffix.lower() not in SUFFIXES:
                raise EnvironmentProblem(
                    f'training.dataset "{dataset}" has a suffix that is not read: use a file in {supported}'
                )
            found = path.stat()
            files = (DataFile("", found.st_size, found.st_mtime_ns),)
            return Source(kind=SUFFIXES[path.suffix.lower()], name=dataset, path=str(path), files=files)
        folder = list_folder(path, SUFFIXES)
    except OSError as error:
        raise EnvironmentProblem(
            f'training.dataset "{dataset}": {error.filename} cannot be read ({error.strerror}): repair or remove it'
        ) from error
    left_out = f" ({describe_left_out(folder.left_out)})" if folder.left_out else ""
    if not folder.files:
        raise EnvironmentProblem(
            f'training.dataset "{dataset}" is a folder without documents{left_out}: put files in {supported} there'
        )
    kinds = {SUFFIXES[Path(file.name).suffix.lower()]: None for file in folder.files}
    if len(kinds) > 1:
        raise EnvironmentProblem(
            f'training.dataset "{dataset}" holds {_listed(kinds)} files: keep one kind in the folder, '
            "or name a folder or a file in it"
        )
    return Source(kind=next(iter(kinds)), name=dataset, path=str(path), files=folder.files, left_out=folder.left_out)


def describe_left_out(left_out: Mapping[str, int]) -> str:
    """Return one line about the files of a data folder that are not read."""
    count = sum(left_out.values())
    suffixes = _listed(sorted(suffix or "no suffix" for suffix in left_out))
    return f"not read: {count} file{'s' if count > 1 else ''} ({suffixes})"


def _may_be_on_hub(name: str) -> bool:
    return _HUB_NAME.fullmatch(name) is not None and Path(name).suffix.lower() not in SUFFIXES


def _unknown(dataset: str) -> str:
    if "/" in dataset or Path(dataset).suffix.lower() in SUFFIXES:
        return f'training.dataset "{dataset}" does not exist: check the path (relative to {Path.cwd()})'
    known = [STDLIB, *TITAN_DATASETS]
    near = difflib.get_close_matches(dataset, known, n=1)
    hint = f' (did you mean "{near[0]}"?)' if near else ""
    return (
        f'training.dataset "{dataset}" is neither a dataset nor a path{hint}: use {_listed(known)}, a path to a '
        'file or a folder, or a name on the Hugging Face hub like "org/name"'
    )


def _check_first_record(kind: Kind, path: Path) -> None:
    if kind == "text":
        next(read_text(path), None)
    elif kind == "json":
        next(read_json(path), None)
    else:
        _check_parquet(path)


def _check_parquet(path: Path) -> None:
    # The import takes a quarter of a second, so do it only for Parquet files.
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        metadata = pq.read_metadata(path)
    except pa.ArrowException as error:
        raise EnvironmentProblem(f"{path} is not a parquet file that can be read: replace it") from error
    schema = metadata.schema.to_arrow_schema()
    if TEXT_COLUMN not in schema.names:
        raise EnvironmentProblem(
            f'{path} has no "{TEXT_COLUMN}" column but {_listed(schema.names)}: rename the one with the text'
        )
    if not _is_text(schema.field(TEXT_COLUMN).type):
        raise EnvironmentProblem(
            f'{path}: the "{TEXT_COLUMN}" column is not a string but {schema.field(TEXT_COLUMN).type}'
        )
    if not metadata.num_rows:
        raise EnvironmentProblem(f"{path} holds no rows: remove it or fill it")


def _is_text(kind: object) -> bool:
    return str(kind) in {"string", "large_string", "string_view"}


def _listed(names: Iterable[str]) -> str:
    return ", ".join(names)


@dataclass(frozen=True)
class Folder:
    """The listing of a data folder."""

    files: tuple[DataFile, ...]
    left_out: Mapping[str, int]
    """How many files there are of each suffix that is not read."""


def list_folder(path: Path, suffixes: Collection[str]) -> Folder:
    """List the files with one of the suffixes, also behind links. Hidden files and READMEs are not looked at.

    A file or folder that can be reached by several names has the first one that leads over no link.

    Raises:
        OSError: a folder or a link cannot be followed.
    """
    walk = _Walk(suffixes)
    walk.visit(path)
    if walk.met_link:
        walk = _Walk(suffixes, elsewhere=frozenset(walk.seen))
        walk.visit(path)
    return Folder(files=tuple(walk.files), left_out=dict(walk.left_out))


def sampled(path: Path, files: Collection[DataFile]) -> tuple[DataFile, ...]:
    """Read a little of each file of a dataset, and return them with their samples.

    Raises:
        OSError: a file cannot be read.
    """
    with ThreadPoolExecutor(_READERS) as pool:
        batches = [list(files)[start : start + _AT_A_TIME] for start in range(0, len(files), _AT_A_TIME)]
        return tuple(file for batch in pool.map(_with_samples, repeat(path), batches) for file in batch)


def size_text(count: int) -> str:
    """Return a number of bytes for people, in decimal units."""
    value, units = float(count), ["B", "kB", "MB", "GB", "TB"]
    while value >= 1000 and len(units) > 1:
        value, units = value / 1000, units[1:]
    return f"{value:.0f} B" if units[0] == "B" else f"{value:.1f} {units[0]}"


class _Walk:
    """One pass over a folder, in the order of the names, a folder's own files before those of its subfolders."""

    def __init__(self, suffixes: Collection[str], elsewhere: Collection[Identity] | None = None) -> None:
        """``elsewhere``: entries reachable without a link, and so skipped behind one; None: do not follow links."""
        self.files: list[DataFile] = []
        self.left_out: Counter[str] = Counter()
        self.seen: set[Identity] = set()
        self.met_link = False
        self._suffixes = suffixes
        self._elsewhere = elsewhere

    def visit(self, folder: Path | str, below: str = "", behind_link: bool = False) -> None:
        if not below:
            self._is_new(os.stat(folder), behind_link)
        folders = []
        for entry in _visible(folder):
            if entry.is_symlink() and self._elsewhere is None:
                self.met_link = True
                continue
            is_folder, is_behind = entry.is_dir(), behind_link or entry.is_symlink()
            if not is_folder and entry.name.startswith("README"):
                # A README describes the data and is not part of it.
                continue
            suffix = os.path.splitext(entry.name)[1].lower()
            if not is_folder and suffix not in self._suffixes:
                self.left_out[suffix] += 1
                continue
            found = entry.stat()
            if not (is_folder or stat.S_ISREG(found.st_mode)) or not self._is_new(found, is_behind):
                continue
            if is_folder:
                folders.append((entry, is_behind))
            else:
                self.files.append(DataFile(below + entry.name, found.st_size, found.st_mtime_ns))
        for entry, is_behind in folders:
            self.visit(entry.path, f"{below}{entry.name}/", is_behind)

    def _is_new(self, found: os.stat_result, behind_link: bool) -> bool:
        identity = (found.st_dev, found.st_ino)
        if identity in self.seen or (behind_link and self._elsewhere and identity in self._elsewhere):
            return False
        self.seen.add(identity)
        return True


def _visible(folder: Path | str) -> Iterator[os.DirEntry[str]]:
    with os.scandir(folder) as entries:
        yield from sorted((entry for entry in entries if entry.name[0] not in "._"), key=lambda entry: entry.name)


def _with_samples(path: Path, files: list[DataFile]) -> list[DataFile]:
    return [file._replace(sample=_sample(file.place(path), file.size)) for file in files]


def _sample(path: str, size: int) -> str:
    digest = xxhash.xxh3_64()
    descriptor = os.open(path, os.O_RDONLY)
    try:
        for offset in sorted({0, max(0, (size - _SAMPLE) // 2), max(0, size - _SAMPLE)}):
            digest.update(os.pread(descriptor, _SAMPLE, offset))
    finally:
        os.close(descriptor)
    return digest.hexdigest()
