"""Chooses the files to read from a folder's listing: one subset, one split and one format.

The conventions are those of the Hugging Face hub. ``datasets`` has them too, but takes seconds to import and drops
files without a word. Here every file that is left out has a reason.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from elastic_train.config import EnvironmentProblem
from elastic_train.data.file_formats import SUFFIXES, FileKind, format_suffix, kind_of
from elastic_train.data.folder_listing import DataFile, size_text
from elastic_train.data.selection import VALIDATION, Selection, listed

_ALL = "all"
_SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
_HELD_OUT = ("validation", "test")
_WORD = re.compile(r"[^-._/ \d]+")
_SHARD = re.compile(r"(.+)-\d{5}-of-\d{5}")
_NO_SPLITS = (".py", ".md")
"""In source code and manuals, "test" and "dev" are topics."""
_METADATA = re.compile(
    r"(dataset_infos?|dataset_dict|state|meta|metadata|manifest|config|stats)\.(json|jsonl|csv)"
    r"|cache-[0-9a-f]{16}.*\.arrow|licen[cs]e(\.md|\.txt)?"
)
_FIRST_SUFFIXES = (".txt", ".md", ".py", ".jsonl", ".json", ".parquet")
_STRAY_SHARE = 0.1
"""Files of other formats are left out up to this share of the bytes. Above it, the user must choose."""
_EXAMPLES = 3

_Card = Mapping[str, Mapping[str, list[str]]]
"""The file patterns of each split of each subset. The default subset also has the name ""."""


@dataclass(frozen=True, kw_only=True)
class ChosenFiles:
    """The files of a folder that a run reads."""

    kind: FileKind
    files: tuple[DataFile, ...]
    split: str
    """Empty if the files are not of one split."""
    left_out: str
    """The other files, by reason; empty if there are none."""


def choose_files(path: Path, name: str, files: Sequence[DataFile], selection: Selection) -> ChosenFiles:
    """Choose among the files of the folder at ``path``, which the config calls ``name``.

    Raises:
        EnvironmentProblem: no file is left, the choice is ambiguous, or most of the data has an unknown format.
    """
    choice = _Choice(f'{selection.key} "{name}"', files, selection)
    split = ""
    if selection.as_first_release:
        choice.keep(lambda file: os.path.splitext(file.name)[1].lower() in _FIRST_SUFFIXES, "of another format")
    else:
        choice.by_pattern()
        choice.without_metadata()
        split = choice.by_split(choice.by_subset(_card(path)))
    kind = choice.by_format()
    return ChosenFiles(kind=kind, files=tuple(choice.files), split=split, left_out=choice.left_out())


class _Choice:
    """Narrows a list of files step by step, and records why each file went."""

    def __init__(self, subject: str, files: Sequence[DataFile], selection: Selection) -> None:
        self.files = list(files)
        self._subject = subject
        self._selection = selection
        self._reasons: defaultdict[str, list[DataFile]] = defaultdict(list)

    def keep(self, wanted: Callable[[DataFile], object], reason: str) -> None:
        kept: list[DataFile] = []
        for file in self.files:
            (kept if wanted(file) else self._reasons[reason]).append(file)
        self.files = kept

    def left_out(self) -> str:
        return "; ".join(_described(files, reason) for reason, files in self._reasons.items())

    def by_pattern(self) -> None:
        pattern, key = self._selection.files, f"{self._selection.key}_files"
        if not pattern:
            return
        names = [file.name for file in self.files]
        self.keep(lambda file: _matches(file.name, [pattern]), f"outside {key}")
        if not self.files:
            raise EnvironmentProblem(
                f'{self._subject} has no file that matches {key} = "{pattern}": it has {listed(names, 5) or "none"}'
            )

    def without_metadata(self) -> None:
        def is_data(file: DataFile) -> bool:
            return not _METADATA.fullmatch(os.path.basename(file.name).lower())

        if any(is_data(file) and kind_of(file.name) for file in self.files):
            self.keep(is_data, "of metadata")

    def by_subset(self, card: _Card) -> Mapping[str, list[str]]:
        """Keep one subset, and return the patterns of its splits if the card has them."""
        wanted, key = self._selection.subset, f"{self._selection.key}_subset"
        if self._selection.files and not wanted:
            return {}
        patterns = {subset: [each for split in splits.values() for each in split] for subset, splits in card.items()}
        # A download may have only some of the subsets.
        present = [subset for subset in card if any(_matches(file.name, patterns[subset]) for file in self.files)]
        if not wanted and len(present) > 1 and "" not in present:
            raise EnvironmentProblem(f"{self._subject} has the subsets {listed(present)}: set {key} to one")
        if present and (wanted in present or not wanted):
            subset = wanted if wanted in present else present[0]
            self.keep(lambda file: _matches(file.name, patterns[subset]), "outside the subset")
            return card[subset]
        if wanted:
            folders = {file.name.removeprefix("data/").rpartition("/")[0].partition("/")[0] for file in self.files}
            self.keep(lambda file: f"/{wanted.strip('/')}/" in f"/{file.name}", "outside the subset")
            if not self.files:
                others = listed(sorted({*(present or folders)} - {""}))
                remedy = f" but {others}: set {key} to one" if others else f": remove {key}"
                raise EnvironmentProblem(f'{self._subject} has no subset "{wanted}"{remedy}')
        return {}

    def by_split(self, declared: Mapping[str, list[str]]) -> str:
        """Keep one split, and return its name. Without a key, training also keeps the files of no split."""
        asked, key = self._selection.split, f"{self._selection.key}_split"
        if asked == _ALL:
            return ""
        splits = _splits_of(self.files, declared)
        present = sorted({splits[file.name] for file in self.files if kind_of(file.name)})
        wanted = asked if asked in present else _SPLITS.get(asked.lower(), asked)
        if asked and wanted not in present:
            # A name of the user's own, or one of several like train_sft and train_gen.
            named = re.compile(rf"(^|[-._/ ]){re.escape(asked)}[-._/ \d]")
            self.keep(lambda file: named.search(file.name), "of other splits")
            if not self.files:
                others = listed(filter(None, present))
                remedy = f" but {others}: set {key} to one" if others else f": remove {key}"
                raise EnvironmentProblem(f'{self._subject} has no split "{asked}"{remedy}')
            return asked
        if asked or len(present) < 2:
            kept = {wanted} if asked else {*present, ""}
        elif self._selection.section != VALIDATION:
            kept = {"train", ""}
        else:
            kept = {next((split for split in _HELD_OUT if split in present), "")}
        if present and kept.isdisjoint(present):
            raise EnvironmentProblem(f'{self._subject} has the splits {listed(present)}: set {key} to one, or "{_ALL}"')
        for split in sorted({*splits.values()} - kept):
            staying = {name for name, its in splits.items() if its != split}
            self.keep(_named(staying), f"of the split {split}" if split else "of no split")
        read = kept.intersection(present)
        return read.pop() if len(read) == 1 else ""

    def by_format(self) -> FileKind:
        """Keep the one format that the folder is made of."""
        key = f"{self._selection.key}_files"
        sizes: Counter[FileKind] = Counter()
        for file in self.files:
            if found := kind_of(file.name):
                sizes[found] += file.size
        if not sizes:
            others = f" (not read: {_described(self.files, 'of another format')})" if self.files else ""
            raise EnvironmentProblem(
                f"{self._subject} is a folder without documents{others}: put files in {', '.join(SUFFIXES)} there"
            )
        ((kind, size),) = sizes.most_common(1)
        example = next(os.path.basename(file.name) for file in self.files if kind_of(file.name) == kind)
        suffix = example[example.lower().rindex(format_suffix(example)) :]
        remedy = f'set {key} to a pattern such as "*{suffix}"'
        if sizes.total() - size > _STRAY_SHARE * sizes.total():
            raise EnvironmentProblem(f"{self._subject} holds {listed(sizes)} files: {remedy}, or keep one kind there")
        others_size = sum(file.size for file in self.files) - size
        self.keep(lambda file: kind_of(file.name) == kind, "of another format")
        if others_size > size and not self._selection.files and not self._selection.as_first_release:
            raise EnvironmentProblem(
                f"{self._subject} has {size_text(size)} that can be read, and {size_text(others_size)} in "
                f"{_described(self._reasons['of another format'], 'of another format')}: convert those, or {remedy} "
                "to go without them"
            )
        return kind


def _named(names: set[str]) -> Callable[[DataFile], bool]:
    return lambda file: file.name in names


def _described(files: Sequence[DataFile], reason: str) -> str:
    return f"{len(files)} file{'s' * (len(files) > 1)} {reason} ({listed((file.name for file in files), _EXAMPLES)})"


def _matches(name: str, patterns: Iterable[str]) -> bool:
    # A star also matches slashes.
    return any(fnmatchcase(name, pattern.removeprefix("./").replace("**/", "*")) for pattern in patterns)


def _splits_of(files: Sequence[DataFile], declared: Mapping[str, list[str]]) -> dict[str, str]:
    """Return the split of each file; empty if it has none."""
    splits = {file.name: _split_by_name(file.name) for file in files}
    shards = {name: found[1] for name in splits if (found := _SHARD.match(os.path.basename(name)))}
    if "train" in shards.values():
        # Beside train-00000-of-00002, unsupervised-00000-of-00001 is a split too.
        splits |= {name: split for name, split in shards.items() if not splits[name]}
    for split, patterns in declared.items():
        if split:
            splits |= {name: _SPLITS.get(split, split) for name in splits if _matches(name, patterns)}
    return splits


def _split_by_name(name: str) -> str:
    """A folder that is named just like a split decides. Otherwise the last such word in the path does."""
    if format_suffix(name) in _NO_SPLITS:
        return ""
    words = [*_WORD.findall(name.lower()), *name.lower().split("/")[:-1]]
    return next((_SPLITS[word] for word in reversed(words) if word in _SPLITS), "")


def _card(folder: Path) -> _Card:
    """Return the subsets that the header of the folder's README.md declares."""
    readme = folder / "README.md"
    try:
        with readme.open(encoding="utf-8-sig", errors="replace") as file:
            if file.readline(16).strip() != "---":
                return {}
            header = file.read(1 << 22).partition("\n---")[0]
    except OSError:
        return {}
    if not re.search("^configs:", header, re.MULTILINE):
        return {}
    import yaml

    try:
        configs = yaml.safe_load(header)["configs"]
        card = {str(config["config_name"]): _declared_splits(config) for config in configs if isinstance(config, dict)}
        defaults = [str(config["config_name"]) for config in configs if config.get("default")]
    except (yaml.YAMLError, KeyError, TypeError, RecursionError) as error:
        raise EnvironmentProblem(
            f'the "configs" in the header of {readme} cannot be read: repair them, or remove that file'
        ) from error
    default = next((name for name in (*defaults, "default") if name in card), None)
    return card if default is None else {"": card[default], **card}


def _declared_splits(config: Mapping[str, Any]) -> dict[str, list[str]]:
    prefix = f"{config['data_dir']}/" if config.get("data_dir") else ""
    entries = config.get("data_files") or "*"
    splits: defaultdict[str, list[str]] = defaultdict(list)
    for entry in [entries] if isinstance(entries, str) else entries:
        split, paths = ("", entry) if isinstance(entry, str) else (str(entry["split"]), entry["path"])
        splits[split] += [prefix + path for path in ([paths] if isinstance(paths, str) else paths)]
    return splits
