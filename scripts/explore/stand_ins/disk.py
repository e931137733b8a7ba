"""The run folder's disk: a real folder whose calls may stall, and whose writes may find it full."""

from __future__ import annotations

import errno
import io
import os
import pickle
from collections.abc import Iterator, Mapping
from pathlib import PosixPath
from typing import IO, Any

from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.checkpoint.manifest_file import Digest
from elastic_train.replica.checkpoint.proof import PROOF
from elastic_train.replica.checkpoint.storage import NotWritten, step_in_name
from elastic_train.replica.checkpoint.unfinished import Staging
from elastic_train.replica.checkpoint.write_progress import WriteProgress
from scripts.explore.kernel import KERNEL
from scripts.explore.stand_ins.collectives import DISTRIBUTED, RankGroup
from scripts.explore.threads import sleep

_WRITE_S = 0.3
"""The longest time that a rank takes for its part of a checkpoint."""


class Disk:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.stalled_until = self.full_until = 0.0
        self.spoils_next = False
        """Whether the next checkpoint loses a file's end, once its writer has seen it complete."""
        self.hides_next = False
        """Whether the next host that is asked for a proof has a disk of its own in place of this one."""
        self.unshared_hosts: set[str] = set()

    @property
    def takes_writes(self) -> bool:
        return KERNEL.now >= max(self.stalled_until, self.full_until)

    def access(self) -> None:
        while KERNEL.now < self.stalled_until:
            sleep(self.stalled_until - KERNEL.now)

    def require_room(self, path: DiskPath) -> None:
        if KERNEL.now < self.full_until:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


DISK = Disk()


class DiskPath(PosixPath):
    """The calls that the product makes first on a path. Those that follow never block."""

    def stat(self, **options: Any) -> os.stat_result:
        DISK.access()
        return super().stat(**options)

    def open(self, mode: str = "r", *arguments: Any, **options: Any) -> IO[Any]:
        DISK.access()
        if self.name.startswith(PROOF) and (DISK.hides_next or KERNEL.process.host in DISK.unshared_hosts):
            DISK.hides_next = False
            DISK.unshared_hosts.add(KERNEL.process.host)
            return io.BytesIO()
        file = super().open(mode, *arguments, **options)
        if "r" not in mode and KERNEL.now < DISK.full_until:
            # A full disk still makes an empty file.
            file.close()
            DISK.require_room(self)
        return file

    def iterdir(self) -> Iterator[DiskPath]:
        DISK.access()
        return iter(sorted(super().iterdir()))

    def mkdir(self, *arguments: Any, **options: Any) -> None:
        DISK.access()
        super().mkdir(*arguments, **options)

    def rename(self, target: Any) -> DiskPath:
        DISK.access()
        renamed = super().rename(target)
        if DISK.spoils_next and step_in_name(renamed) is not None:
            DISK.spoils_next = False
            os.truncate(renamed / _file_of(0), 1)
        return renamed

    def unlink(self, missing_ok: bool = False) -> None:
        DISK.access()
        super().unlink(missing_ok)


class TensorFiles:
    """As ``checkpoint.tensor_files.TensorFiles``, with one file for each rank."""

    def __init__(self, staging: Staging, progress: WriteProgress, copies: HostCopies) -> None:
        self.written: dict[str, Any] = {}
        self.copies = copies
        self._folder = staging.folder
        self._progress = progress

    def enclose(self, name: str, content: bytes) -> None:
        with self._progress.in_storage():
            (self._folder / name).write_bytes(content)
        (digest := Digest()).update(content)
        self.written[name] = digest.entry()


def save(entries: Mapping[str, Any], *, storage_writer: TensorFiles, process_group: RankGroup, no_dist: bool) -> None:
    """As ``torch.distributed.checkpoint.save``: it fails on all ranks or on none."""
    sleep(_WRITE_S * KERNEL.chance.random())
    outcome: Mapping[str, Any] | Exception = storage_writer.written
    try:
        if "moments" in entries:
            read = storage_writer.copies.read
            entries = {**entries, "moments": {name: read(each).numpy() for name, each in entries["moments"].items()}}
        storage_writer.enclose(_file_of(DISTRIBUTED.get_rank()), pickle.dumps(entries))
        storage_writer.copies.finish()
    except (OSError, NotWritten) as error:
        outcome = error
    for other in process_group.start("save", outcome)():
        if isinstance(other, Exception):
            raise other
        storage_writer.written = {**storage_writer.written, **other}


def load(checkpoint: Any, rank: int) -> dict[str, Any]:
    return dict(pickle.loads((checkpoint / _file_of(rank)).read_bytes()))


def _file_of(rank: int) -> str:
    return f"__{rank}_0.distcp"
