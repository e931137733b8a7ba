"""Files in memory that outlive the ranks which use them: a rank's next incarnation may find its own state there.

The ReplicaActor makes them, without names, and holds them open; ranks open them by their place under ``/proc``, which
needs the same user on the same host. So nothing is ever left behind: the memory goes when the ReplicaActor does, at the
latest, and no limit of a mounted file system applies.
"""

from __future__ import annotations

import logging
import mmap
import os

from elastic_train.config import RunConfig

logger = logging.getLogger(__name__)


def keeps_memory(config: RunConfig) -> bool:
    """Whether ranks of a run have any use for such files: stock DiLoCo keeps no snapshot on the host."""
    return config.peer_ckpt.shared_memory and config.diloco.engine == "elastic"


class MemoryFiles:
    """One file per rank, for all its incarnations on this host."""

    def __init__(self) -> None:
        self._files: list[int] = []

    def paths(self, ranks: int) -> tuple[str, ...]:
        """Return the files by rank, which the first call makes. Empty if there can be none."""
        try:
            for rank in range(len(self._files), ranks):
                self._files.append(os.memfd_create(f"elastic_train rank {rank}", os.MFD_CLOEXEC))
        except OSError as error:
            logger.warning("no shared memory for the ranks of this replica: %s", error)
            self.close()
        return tuple(f"/proc/{os.getpid()}/fd/{file}" for file in self._files)

    def forget(self) -> None:
        """Keep the pages, but let no incarnation find a state in them: an index of zeros names none."""
        for file in self._files:
            os.pwrite(file, bytes(mmap.PAGESIZE), 0)

    def close(self) -> None:
        """Give the memory back."""
        while self._files:
            os.close(self._files.pop())
