"""Lists the files of a data folder once each, in the same order on every machine, and samples their content."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import xxhash

from elastic_train.data.files.formats import kind_of
from elastic_train.data.files.ranges import file_exists, location_of, map_in_parallel, open_ranges
from elastic_train.data.files.token_formats import SUFFIXES as TOKEN_SUFFIXES
from elastic_train.data.files.token_formats import companions_of
from elastic_train.storage.store_path import Location, StorePath, Version

STRAY_SHARE = 0.1
"""Up to this share of a folder's bytes, files of another kind do not change what the folder is."""
_SAMPLE = 4096


_UNKNOWN, _TOKENS, _DOCUMENTS = range(3)


class _Identity(NamedTuple):
    """A file or folder, whatever name leads to it."""

    device: int
    inode: int
    priority: int
    """Of several names, the one with the highest is listed."""


class DataFile(NamedTuple):
    """A file of a dataset."""

    name: str
    """Its path below the dataset's, with slashes; empty if the dataset is this one file."""
    size: int
    modified_ns: int
    """On a store, whose times are coarse: a hash of the tags (ETags) of the object and of its index."""
    sample: str = ""
    """xxh3 of its beginning, middle and end, which shows a changed file without reading all of it; empty: not read."""

    def path_in(self, path: Location | str) -> str:
        """Return where the file is, with the dataset at ``path``."""
        return join_path(str(path), self.name)

    def is_like(self, other: DataFile) -> bool:
        """Return whether both have the same content, wherever they are and whenever they were written."""
        return (self.size, self.sample) == (other.size, other.sample)


def join_path(path: str, name: str) -> str:
    """Return where the file of this name is, with the dataset at ``path``."""
    # The name of an object may begin with a slash.
    return f"{path.removesuffix('/')}/{name}" if name else path


def single_file(path: Location) -> DataFile:
    """Return a file as it is now, without a name. Raises OSError."""
    if isinstance(path, Path):
        status = path.stat()
        return DataFile("", status.st_size, status.st_mtime_ns)
    companions = [StorePath(path.scheme, key) for key in companions_of(path.key)]
    return _stored_file("", [location.version() for location in (path, *filter(file_exists, companions))])


def list_folder(path: Location) -> list[DataFile]:
    """List the files, also behind links. Hidden files and READMEs are not looked at.

    A file or folder that can be reached by several names has the first one that leads over no link. But a name
    of an unknown format never hides one that is read.

    Raises:
        OSError: a folder or a link cannot be followed.
    """
    if isinstance(path, StorePath):
        return _list_prefix(path)
    walk = _Walk()
    walk.visit(path)
    if walk.met_link:
        walk = _Walk(elsewhere=frozenset(walk.seen))
        walk.visit(path)
    return [
        file
        for file, (device, inode, priority) in walk.files
        if not any((device, inode, higher) in walk.seen for higher in range(priority + 1, _DOCUMENTS + 1))
    ]


def is_token_file(name: str) -> bool:
    """Return whether the name is that of a file of token ids."""
    return name.lower().endswith(TOKEN_SUFFIXES)


def with_samples(path: Location, files: Sequence[DataFile]) -> tuple[DataFile, ...]:
    """Read a little of each file of a dataset, and return them with their samples.

    Raises:
        OSError: a file cannot be read.
    """
    return tuple(map_in_parallel(partial(_with_sample, path), files, on_store=isinstance(path, StorePath)))


def size_of_all(files: Iterable[DataFile]) -> int:
    """Return the bytes of these files."""
    return sum(file.size for file in files)


def size_text(count: int) -> str:
    """Return a number of bytes for people, in decimal units."""
    value, units = float(count), ["B", "kB", "MB", "GB", "TB"]
    while value >= 1000 and len(units) > 1:
        value, units = value / 1000, units[1:]
    return f"{value:.0f} B" if units[0] == "B" else f"{value:.1f} {units[0]}"


def _list_prefix(prefix: StorePath) -> list[DataFile]:
    """List the objects that a copy on a disk would show, in the same order."""
    versions = {path.key.removeprefix(f"{prefix.key}/"): version for path, version in prefix.versions().items()}
    files = []
    for folders, last, name in sorted((name.split("/")[:-1], name.rpartition("/")[2], name) for name in versions):
        if not last.startswith("README") and not any(part.startswith((".", "_")) for part in (*folders, last)):
            files.append(_stored_file(name, [versions[key] for key in (name, *companions_of(name)) if key in versions]))
    return files


def _stored_file(name: str, versions: Sequence[Version]) -> DataFile:
    """``versions``: of the object, and then of its companions."""
    return DataFile(
        name, versions[0].size, xxhash.xxh3_64_intdigest(" ".join(version.tag for version in versions).encode())
    )


class _Walk:
    """One pass over a folder, in the order of the names, a folder's own files before those of its subfolders."""

    def __init__(self, elsewhere: Collection[_Identity] | None = None) -> None:
        """``elsewhere``: entries reachable without a link, and so skipped behind one; None: do not follow links."""
        self.files: list[tuple[DataFile, _Identity]] = []
        self.seen: set[_Identity] = set()
        self.met_link = False
        self._elsewhere = elsewhere

    def visit(self, folder: Path | str, below: str = "", behind_link: bool = False) -> None:
        if not below:
            self._mark_seen(_identity(os.stat(folder), _DOCUMENTS), behind_link)
        folders = []
        for entry in _visible(folder):
            if entry.is_symlink() and self._elsewhere is None:
                self.met_link = True
                continue
            is_folder, is_behind = entry.is_dir(), behind_link or entry.is_symlink()
            if not is_folder and entry.name.startswith("README"):
                # A README describes the data and is not part of it.
                continue
            priority = _DOCUMENTS if is_folder else _priority(entry.name)
            if priority != _DOCUMENTS and entry.is_symlink() and not os.path.exists(entry.path):
                # A broken link is an error only if it is read. For a token file, the folder's other files decide that.
                if priority == _TOKENS:
                    self.files.append((DataFile(below + entry.name, 0, 0), _identity(os.lstat(entry), priority)))
                continue
            status = entry.stat()
            identity = _identity(status, priority)
            if not (is_folder or stat.S_ISREG(status.st_mode)) or not self._mark_seen(identity, is_behind):
                continue
            if is_folder:
                folders.append((entry, is_behind))
            else:
                self.files.append((DataFile(below + entry.name, status.st_size, status.st_mtime_ns), identity))
        for entry, is_behind in folders:
            self.visit(entry.path, f"{below}{entry.name}/", is_behind)

    def _mark_seen(self, identity: _Identity, behind_link: bool) -> bool:
        """Record an entry as seen, and return whether it is new."""
        if identity in self.seen or (behind_link and self._elsewhere and identity in self._elsewhere):
            return False
        self.seen.add(identity)
        return True


def _priority(name: str) -> int:
    return _DOCUMENTS if kind_of(name) else _TOKENS if is_token_file(name) else _UNKNOWN


def _identity(status: os.stat_result, priority: int) -> _Identity:
    return _Identity(status.st_dev, status.st_ino, priority)


def _visible(folder: Path | str) -> Iterator[os.DirEntry[str]]:
    with os.scandir(folder) as entries:
        yield from sorted((entry for entry in entries if entry.name[0] not in "._"), key=lambda entry: entry.name)


def _with_sample(path: Location, file: DataFile) -> DataFile:
    digest, size = xxhash.xxh3_64(), file.size
    with open_ranges(location_of(file.path_in(path)), size) as opened:
        for offset in sorted({0, max(0, (size - _SAMPLE) // 2), max(0, size - _SAMPLE)}):
            digest.update(opened.read(_SAMPLE, offset))
    return file._replace(sample=digest.hexdigest())
