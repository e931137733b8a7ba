"""The "ssh" scheduler, for a list of hosts, and the "process" scheduler, which simulates hosts on this machine.

Each allocated host runs a Monarch worker. It listens on its own port and connects to the controller, so all hosts must
reach each other. A simulated host runs the same program and can fail in the same way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.orchestrator.addresses import address_of
from elastic_train.orchestrator.scheduler.interface import HostFailed
from elastic_train.orchestrator.scheduler.worker_command import remote_words, worker_command
from elastic_train.orchestrator.scheduler.worker_scheduler import Hosts, HostShare, WorkerScheduler


class SshScheduler(WorkerScheduler):
    """Allocates shares of the hosts in ``scheduler.hosts``."""

    program = "its remote shell"

    def __init__(self, config: RunConfig, logs: Path, note: Callable[[str], object]) -> None:
        super().__init__(config, logs, note)
        settings = config.scheduler
        self._hosts = Hosts(
            settings.hosts, replicas_per_host=config.replicas_per_host, cool_down_s=settings.cool_down_s
        )
        self._returned = asyncio.Condition()

    async def _take(self) -> tuple[HostShare, ...]:
        async with self._returned:
            while not (parts := self._hosts.take(_now(), self._config.orchestrator.hosts_per_replica)):
                await self._returned.wait()
            return parts

    async def _give_back(self, part: HostShare, *, failed: bool) -> None:
        async with self._returned:
            self._hosts.give_back(part, failed=failed, now=_now())
            self._returned.notify_all()

    async def _address(self, part: HostShare) -> str:
        try:
            return await asyncio.to_thread(address_of, part.host)
        except OSError as error:
            raise HostFailed(f"its address is not known ({error.strerror}): name it by its address") from error

    def _command(self, part: HostShare, address: str) -> list[str]:
        return remote_words(self._config, part.host, address, position=part.position)


class ProcessScheduler(WorkerScheduler):
    """Simulates any number of hosts as local processes. Each gets a unique position on this machine."""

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


def _now() -> float:
    return asyncio.get_running_loop().time()
