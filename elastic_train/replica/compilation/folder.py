"""The folder on a host in which a replica's ranks compile, and their archives wait for the next incarnation.

It lies in the fork server's folder. That is private, on the host's own disk, and is removed when the run leaves the
host. The ReplicaActor passes the archives to the controller and back in pieces, so that heartbeats pass between them.
"""

from __future__ import annotations

import hashlib
import logging
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from elastic_train.replica.compilation.archive import stored_serial
from elastic_train.replica.startup.fork_folder import server_socket
from elastic_train.storage.atomic_file import write_atomically

logger = logging.getLogger(__name__)

PIECE_BYTES = 1 << 20


def compile_folder(run_dir: Path, slot: int) -> Path | None:
    """Return a replica's folder on this host; None if its scheduler has started no fork server here."""
    if (server := server_socket()) is None:
        return None
    # One server may serve several runs.
    run = hashlib.sha256(os.fsencode(run_dir)).hexdigest()[:8]
    return server.with_name(f"compile_{run}_{slot}")


class HostArchives:
    """The archives in one such folder. No method raises: without an archive, a rank only compiles."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._arriving = bytearray()

    def serials(self, names: Iterable[str], *, discard: bool) -> dict[str, int]:
        """Return the serial of each archive, or 0 if it is missing. With ``discard``, remove them all first."""
        if discard:
            shutil.rmtree(self._folder, ignore_errors=True)
        return {name: stored_serial(self._folder / name) for name in names}

    def read(self, name: str, offset: int) -> bytes:
        """Return a piece of an archive; empty: it has ended."""
        try:
            with (self._folder / name).open("rb") as file:
                return os.pread(file.fileno(), PIECE_BYTES, offset)
        except OSError as error:
            logger.warning("the compile archive %s cannot be read: %s", name, error)
            return b""

    def write(self, name: str, offset: int, piece: bytes, size: int) -> None:
        """Take the next piece of an archive of ``size`` bytes, and store it after its last."""
        self._arriving[offset:] = piece
        if len(self._arriving) < size:
            return
        content, self._arriving = bytes(self._arriving), bytearray()
        try:
            self._folder.mkdir(exist_ok=True)
            write_atomically(self._folder / name, content)
        except OSError as error:
            logger.warning("the compile archive %s cannot be stored: %s", name, error)
