"""Files in memory that outlive the ranks which use them: a rank's next incarnation may find its own state there.

The ReplicaActor creates them as anonymous files and keeps them open. Ranks open them through ``/proc``, which needs the
same user on the same host. The memory is freed with the ReplicaActor at the latest, and no file system's limit applies.
"""

from __future__ import annotations

import logging
import mmap
import os

from elastic_train.config import RunConfig
from elastic_train.system_calls import memfd_create, small_memory_file

logger = logging.getLogger(__name__)


def keeps_memory(config: RunConfig) -> bool:
    """Return whether the ranks use such files. The torchft engine keeps no snapshot on the host."""
    return config.peer_ckpt.shared_memory and config.diloco.traits.serves_snapshots


class MemoryFiles:
    """One file per rank, for all its incarnations on this host."""

    def __init__(self, *, for_states: bool = False) -> None:
        """States never go to /dev/shm: they would take the room of the collectives."""
        self._create = memfd_create if for_states else small_memory_file
        self._descriptors: list[int] = []

    def paths(self, ranks: int) -> tuple[str, ...]:
        """Return the paths by rank, creating the files on the first call. Empty if that fails."""
        try:
            for rank in range(len(self._descriptors), ranks):
                self._descriptors.append(self._create(f"elastic_train rank {rank}"))
        except OSError as error:
            logger.warning("no shared memory for the ranks of this replica: %s", error)
            self.close()
        return tuple(f"/proc/{os.getpid()}/fd/{descriptor}" for descriptor in self._descriptors)

    def forget(self) -> None:
        """Invalidate the stored states by zeroing the index, but keep the pages."""
        for descriptor in self._descriptors:
            os.pwrite(descriptor, bytes(mmap.PAGESIZE), 0)

    def close(self) -> None:
        """Free the memory."""
        while self._descriptors:
            os.close(self._descriptors.pop())
