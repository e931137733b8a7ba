"""Hosts that the controller reaches by a program of its own: for each, one starts and serves while it is needed."""

from __future__ import annotations

import asyncio
import secrets
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.orchestrator.scheduler.attempts import attempts
from elastic_train.orchestrator.scheduler.hosts import HostShare
from elastic_train.orchestrator.scheduler.interface import Allocation, Host, HostFailed, Scheduler
from elastic_train.orchestrator.scheduler.remote_worker import RemoteWorker
from elastic_train.orchestrator.scheduler.worker_mesh import mesh_at

_PAUSE_MAX_S = 30.0
_MARK_BYTES = 4


@dataclass(frozen=True, kw_only=True, eq=False)
class WorkerHost(Host):
    """A part of a host, and what runs there."""

    part: HostShare
    worker: RemoteWorker

    async def lost(self) -> str:
        return await self.worker.lost()

    def strike(self) -> None:
        self.worker.strike()


class WorkerScheduler(Scheduler):
    """What is common to schedulers whose hosts are reached so; which hosts there are is for them to say."""

    program: str
    """What the program that reaches a host is called."""

    def __init__(self, config: RunConfig, logs: Path, note: Callable[[str], object]) -> None:
        """
        Args:
            logs: folder for what hosts print.
            note: told when a host cannot be used.
        """
        self._config = config
        self._logs = logs
        self._note = note
        self._given = 0
        self._mark = secrets.token_hex(_MARK_BYTES)
        """Sets what this run leaves on a host apart from what others have."""

    @abstractmethod
    async def _take(self) -> tuple[HostShare, ...]:
        """Parts of different hosts, for one replica; waits until there are."""

    @abstractmethod
    async def _give_back(self, part: HostShare, *, failed: bool) -> None:
        """Let others have it; after a failure, others are better for a while."""

    @abstractmethod
    async def _address(self, part: HostShare) -> str:
        """At which other hosts reach it.

        Raises:
            HostFailed: nobody knows.
        """

    @abstractmethod
    def _command(self, part: HostShare, address: str) -> list[str]:
        """The program that reaches the host, with its arguments."""

    @property
    def is_local(self) -> bool:
        return False

    async def allocate(self, name: str) -> Allocation:
        def say(failure: BaseException) -> None:
            self._note(f"{name}: no hosts: {failure}")

        return await attempts(HostFailed, say=say, pause_max_s=_PAUSE_MAX_S)(self._allocation, name)

    async def release(self, allocation: Allocation, *, failed: bool = False, within_s: float = 0.0) -> None:
        gone_by = _now() + within_s
        hosts = [host for host in allocation.hosts if isinstance(host, WorkerHost)]
        silent: list[WorkerHost] = []
        try:
            ended = await asyncio.gather(*(host.worker.end() for host in hosts))
            silent = [host for host, has_ended in zip(hosts, ended, strict=True) if not has_ended]
            if silent:
                await asyncio.sleep(gone_by - _now())
        finally:
            for host in hosts:
                # The others are as good as before.
                await self._give_back(host.part, failed=failed and (host in silent or not silent))

    async def _allocation(self, name: str) -> Allocation:
        parts = await self._take()
        starts = [asyncio.ensure_future(self._start(part)) for part in parts]
        try:
            return Allocation(name=name, hosts=tuple(await asyncio.gather(*starts)))
        except HostFailed:
            failed = await self._give_up(parts, starts)
            raise HostFailed("; ".join(f"{part.host} cannot be used: {why}" for part, why in failed)) from None
        except BaseException:
            await self._give_up(parts, starts)
            raise

    async def _give_up(
        self, parts: Sequence[HostShare], starts: Sequence[asyncio.Future[WorkerHost]]
    ) -> list[tuple[HostShare, HostFailed]]:
        """Give hosts back of which not all could be started; those that could not, and why."""
        for start in starts:
            start.cancel()
        failed = []
        for part, started in zip(parts, await asyncio.gather(*starts, return_exceptions=True), strict=True):
            if isinstance(started, WorkerHost):
                await started.worker.end()
            if isinstance(started, HostFailed):
                failed.append((part, started))
            await self._give_back(part, failed=isinstance(started, HostFailed))
        return failed

    async def _start(self, part: HostShare) -> WorkerHost:
        address = await self._address(part)
        self._given += 1
        mesh_name, place = f"host_{self._given}", f"{part.host}.{self._given}-{self._mark}"
        command = self._command(part, address)
        worker = RemoteWorker(part.host, command, self._logs / f"{place}.log", program=self.program)
        try:
            port = await worker.start(self._config.scheduler.start_timeout_s)
            mesh = mesh_at(mesh_name, address, port)
        except BaseException:
            await worker.end()
            raise
        return WorkerHost(name=part.host, mesh=mesh, address=address, place=place, part=part, worker=worker)


def _now() -> float:
    return asyncio.get_running_loop().time()
