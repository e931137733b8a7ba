"""The folder of a script's runs, on a file system that the script can stall."""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from scripts.testbed.stalling_disk import NoStallingDisk, StallingDisk, stalling_disk


class RunStorage:
    """Where runs have their folders."""

    def __init__(self, folder: Path, disk: StallingDisk | None = None) -> None:
        self.folder = folder
        """For the script's own files. It never stalls."""
        self.path = folder if disk is None else disk.path
        """For the runs."""
        self.behind = folder if disk is None else disk.behind
        """The files of ``path``, readable during a stall."""
        self.stalls: list[tuple[float, float]] = []
        """Beginning and end of those that are over, in unix seconds."""
        self._disk = disk
        self._stall: Future[None] | None = None
        self._cut_short = threading.Event()

    @property
    def is_stalled(self) -> bool:
        return self._stall is not None and not self._stall.done()

    def stall(self, seconds: float) -> None:
        """Begin a stall. A thread ends it, so also while the caller waits for a stalled process."""
        self.end_stall()
        self._cut_short.clear()
        thread = ThreadPoolExecutor(1, thread_name_prefix="stall")
        self._stall = thread.submit(self._hold, seconds)
        thread.shutdown(wait=False)

    def end_stall(self) -> None:
        """End the present stall, if there is one.

        Raises:
            NoStallingDisk: the last one did not come about.
        """
        self._cut_short.set()
        if self._stall is not None:
            self._stall.result()

    def _hold(self, seconds: float) -> None:
        assert self._disk is not None, "only a mounted storage stalls"
        with self._disk.stalled():
            began = time.time()
            self._cut_short.wait(seconds)
            self.stalls.append((began, time.time()))


@contextmanager
def run_storage(folder: Path, *, stalls: bool) -> Iterator[RunStorage]:
    """Yield the storage for runs that are in ``folder`` afterwards. With ``stalls`` it is mounted meanwhile.

    Raises:
        NoStallingDisk: it cannot be mounted.
    """
    if not stalls:
        yield RunStorage(folder)
        return
    storage = None
    try:
        with stalling_disk(folder, fuse=True) as disk:
            storage = RunStorage(folder, disk)
            try:
                yield storage
            finally:
                storage.end_stall()
    finally:
        if storage is not None:
            _move_out(storage)


def why_no_stalls() -> str | None:
    """Mount a file system on trial. Return why that failed, or None."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            with stalling_disk(Path(folder), fuse=True):
                return None
        except NoStallingDisk as error:
            return f"it needs root and bindfs ({error})"


def _move_out(storage: RunStorage) -> None:
    for entry in list(storage.behind.iterdir()):
        entry.rename(storage.folder / entry.name)
        # Logs and configs name the paths below the mount.
        (storage.path / entry.name).symlink_to(Path("..", entry.name))
    storage.behind.rmdir()
