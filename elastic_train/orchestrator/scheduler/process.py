"""Hosts that are processes of this machine: what a config of several hosts does can be seen on one.

Each is served by the same program as another machine would be, and can be lost as one is.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.orchestrator.scheduler.hosts import HostShare
from elastic_train.orchestrator.scheduler.worker_command import worker_command
from elastic_train.orchestrator.scheduler.worker_scheduler import WorkerScheduler


class ProcessScheduler(WorkerScheduler):
    """As many hosts as are asked for. The position of each is its own among all that share this machine."""

    program = "its process"

    def __init__(self, config: RunConfig, logs: Path, note: Callable[[str], object]) -> None:
        super().__init__(config, logs, note)
        self._made = 0
        self._taken: set[int] = set()

    async def _take(self) -> tuple[HostShare, ...]:
        return tuple(self._new() for _ in range(self._config.orchestrator.hosts_per_replica))

    async def _give_back(self, part: HostShare, *, failed: bool) -> None:
        self._taken.discard(part.position)

    async def _address(self, part: HostShare) -> str:
        return self._config.orchestrator.advertise_host

    def _command(self, part: HostShare, address: str) -> list[str]:
        return worker_command(self._config, "--address", address, position=part.position)

    def _new(self) -> HostShare:
        position = next(number for number in range(len(self._taken) + 1) if number not in self._taken)
        self._taken.add(position)
        self._made += 1
        return HostShare(host=f"process_{self._made}", position=position)
