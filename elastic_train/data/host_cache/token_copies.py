"""Copies the token files of an object store into a host's cache, since a memory map needs a disk.

Each file is an entry of its own. So an interruption loses only the files under way, and datasets share their copies.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import xxhash

from elastic_train.data.files.folder_listing import DataFile, size_of_all, size_text
from elastic_train.data.files.ranges import ReadAt, file_exists, location_of, map_in_parallel, open_ranges
from elastic_train.data.files.token_formats import companions_of
from elastic_train.data.host_cache.arrow_conversion import ThrottledProgress, check_files
from elastic_train.data.host_cache.folder import Progress, cache_folder, create_once
from elastic_train.data.sources import Source
from elastic_train.storage.atomic_file import flush
from elastic_train.storage.store_path import Location

_PIECE = 16 << 20
_FILES, _PIECES = 4, 4
"""At a time: files, and pieces of each."""


def copies_folder() -> Path:
    """Return the folder of all copies."""
    return cache_folder() / "tokens" / "copies"


def ensure_copies(source: Source, progress: Progress) -> list[str]:
    """Return this host's copy of each file of a pinned dataset, below ``copies_folder``. Its index lies beside it.

    Raises:
        EnvironmentProblem: a file has changed since the run began, or the cache cannot be written.
    """
    check_files(source)
    throttled, total = ThrottledProgress(progress), size_of_all(source.files)
    done: dict[str, int] = {}

    def copy(file: DataFile) -> str:
        url, pieces = file.path_in(source.path), list[int]()

        def count(size: int) -> None:
            pieces.append(size)
            done[url] = min(file.size, sum(pieces))
            throttled.report(
                f"data: {size_text(sum(list(done.values())))} of {size_text(total)} in {source.name} copied"
            )

        def fill(folder: Path) -> None:
            folder.mkdir()
            origin = location_of(url)
            for location in (origin, *filter(file_exists, map(location_of, companions_of(url)))):
                _download(location, folder / location.name, count)
            # It may have been replaced between two pieces.
            check_files(replace(source, files=(file,)))

        name = location_of(url).name
        entry = xxhash.xxh3_128_hexdigest(json.dumps([name, file.size, file.modified_ns, file.sample]).encode())
        create_once(copies_folder() / entry, fill, throttled.report)
        done[url] = file.size
        return f"{entry}/{name}"

    return map_in_parallel(copy, source.files, on_store=True, threads=_FILES)


def _download(origin: Location, target: Path, count: Callable[[int], None]) -> None:
    def download_piece(read: ReadAt, offset: int) -> None:
        # A thread may outlast another one's error, so they share no descriptor.
        with target.open("r+b") as file:
            file.seek(offset)
            count(file.write(read(_PIECE, offset)))

    target.touch()
    with open_ranges(origin) as (read, size, _):
        map_in_parallel(partial(download_piece, read), range(0, size, _PIECE), on_store=True, threads=_PIECES)
    flush(target)
