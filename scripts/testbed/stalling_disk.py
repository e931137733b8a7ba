"""A real file system that can be stalled, as NFS or Lustre is at a failover. It needs root.

    with stalling_disk(scratch) as disk:
        ...  # a run with its folder below disk.path
        with disk.stalled():
            ...

With ``bindfs`` installed it is a FUSE mount whose server is stopped: every call waits, and a waiting process can be
killed. Otherwise it is a frozen ext4: only writers wait, and SIGKILL does not end them.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

_MOUNT_S = 20.0
_IMAGE_BYTES = 4 << 30


class NoStallingDisk(RuntimeError):
    """No file system can be mounted here."""


@dataclass(frozen=True, kw_only=True)
class StallingDisk:
    """A mounted file system."""

    path: Path
    behind: Path
    """The same files, readable during a stall."""
    stall: str
    resume: str
    """Shell commands, in which ``$0`` is the path."""

    @contextmanager
    def stalled(self) -> Iterator[None]:
        """Stall it within the block. The stall also ends if this process is killed."""
        words = ["sh", "-c", f"{self.stall} && echo stalled && read -r _; {self.resume}", str(self.path)]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as guard:
            assert guard.stdout is not None
            if not guard.stdout.readline():
                raise NoStallingDisk(f"{self.path} cannot be stalled")
            yield


@contextmanager
def stalling_disk(folder: Path, *, fuse: bool | None = None) -> Iterator[StallingDisk]:
    """Mount a new file system at ``folder/disk``, stored in ``folder``. ``fuse`` chooses its kind; None: the better.

    Raises:
        NoStallingDisk: it cannot be mounted.
    """
    path = folder.absolute() / "disk"
    path.mkdir(parents=True)
    is_fuse = bool(shutil.which("bindfs")) if fuse is None else fuse
    with ExitStack() as undo:
        try:
            disk = _mount_fuse(path, undo) if is_fuse else _mount_ext4(path, undo)
        except (OSError, subprocess.SubprocessError) as error:
            raise NoStallingDisk(f"no file system can be mounted at {path}: {error}") from error
        undo.callback(_run, "umount", "--lazy", path)
        yield disk


def _mount_fuse(path: Path, undo: ExitStack) -> StallingDisk:
    behind = path.with_name("behind")
    behind.mkdir()
    # Without caches, as for a client whose entries have expired.
    options = "attr_timeout=0,entry_timeout=0"
    words: list[str | Path] = ["bindfs", "-f", "--no-allow-other", "-o", options, behind, path]
    # Ctrl-C must not unmount it under the processes that are still ending.
    server = undo.enter_context(subprocess.Popen(words, start_new_session=True))
    undo.callback(server.kill)
    deadline = time.monotonic() + _MOUNT_S
    while not os.path.ismount(path):
        if server.poll() is not None or time.monotonic() > deadline:
            raise OSError("bindfs has not mounted it")
        time.sleep(0.02)
    return StallingDisk(path=path, behind=behind, stall=f"kill -STOP {server.pid}", resume=f"kill -CONT {server.pid}")


def _mount_ext4(path: Path, undo: ExitStack) -> StallingDisk:
    image = path.with_name("disk.img")
    with image.open("xb") as file:
        file.truncate(_IMAGE_BYTES)
    undo.callback(image.unlink)
    _run("mkfs.ext4", "-q", image)
    _run("mount", "-o", "loop,noatime", image, path)
    return StallingDisk(path=path, behind=path, stall='fsfreeze --freeze "$0"', resume='fsfreeze --unfreeze "$0"')


def _run(*words: str | Path) -> None:
    subprocess.run(words, check=True, capture_output=True, timeout=_MOUNT_S)
