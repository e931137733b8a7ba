"""Hosts that the controller reaches by a program of its own: for each, one starts and serves while it is needed.

Which hosts are given next: those that are free, evenly, and one that has failed only if there is no other.

A host's worker that the controller starts by a program of its own here, such as a remote shell.

What that program is given as input reaches the worker, and what the worker says comes out of it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
from abc import abstractmethod
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.orchestrator.scheduler.interface import Allocation, Host, HostFailed, Scheduler, attempts
from elastic_train.orchestrator.scheduler.worker_link import WorkerLink, mesh_at

_LAST_WORDS = 400
"""Bytes of what the program has printed that may explain its end."""

_PAUSE_MAX_S = 30.0
_MARK_BYTES = 4


@dataclass(frozen=True, kw_only=True)
class HostShare:
    """A part of a host that one replica has."""

    host: str
    position: int
    """Among the parts of the host, from 0."""


class Hosts:
    """What is taken of a list of hosts. Times are seconds of one clock."""

    def __init__(self, hosts: Sequence[str], *, replicas_per_host: int, cool_down_s: float) -> None:
        """
        Args:
            cool_down_s: how long a host that has failed is left alone, if another is free.
        """
        self._cool_down_s = cool_down_s
        self._free: dict[str, list[int]] = {host: list(range(replicas_per_host)) for host in hosts}
        self._failed_at: dict[str, float] = {}

    def take(self, now: float, count: int = 1) -> tuple[HostShare, ...]:
        """Parts of so many hosts, those that have the most left; empty: there are not as many.

        Of those that have failed lately, the ones whose failure is the longest ago.
        """
        evenly = sorted(self._free, key=lambda host: -len(self._free[host]))
        best = sorted(evenly, key=lambda host: (not self._free[host], self._failure(host, now)))[:count]
        if self._rooms(count) - self._rooms(count, without=best) > 1:
            # Too much of what is left would be on too few hosts.
            best = evenly[:count]
        if not all(self._free[host] for host in best):
            return ()
        return tuple(self._take(host) for host in best)

    def give_back(self, place: HostShare, *, failed: bool, now: float) -> None:
        """Let others have it."""
        self._free[place.host].append(place.position)
        if failed:
            self._failed_at[place.host] = now

    def _take(self, host: str) -> HostShare:
        position = min(self._free[host])
        self._free[host].remove(position)
        return HostShare(host=host, position=position)

    def _rooms(self, count: int, without: Collection[str] = ()) -> int:
        """How many more times ``count`` different hosts can be taken, after a part of each of ``without`` is."""
        free = [len(positions) - (host in without) for host, positions in self._free.items()]
        rooms = 0
        while sum(min(parts, rooms + 1) for parts in free) >= (rooms + 1) * count:
            rooms += 1
        return rooms

    def _failure(self, host: str, now: float) -> float:
        """When it failed, if that counts; else a time before any."""
        failed_at = self._failed_at.get(host, -float("inf"))
        return failed_at if now - failed_at < self._cool_down_s else -float("inf")


class RemoteWorker:
    """One worker, from the start of its program on."""

    def __init__(self, host: str, words: Sequence[str], log: Path, program: str = "its remote shell") -> None:
        """
        Args:
            words: the program and its arguments.
            log: gets what the host prints.
            program: what to call it.
        """
        self._host = host
        self._words = words
        self._log = log
        self._program = program
        self._process: asyncio.subprocess.Process | None = None
        self._link: WorkerLink | None = None

    async def start(self, timeout_s: float) -> int:
        """Start it; the port at which it listens.

        Raises:
            HostFailed: it does not start.
        """
        self._log.parent.mkdir(parents=True, exist_ok=True)
        try:
            with self._log.open("ab") as log:
                began = log.tell()
                self._process = process = await asyncio.create_subprocess_exec(
                    *self._words,
                    stdin=asyncio.subprocess.PIPE,
                    stdout=asyncio.subprocess.PIPE,
                    stderr=log,
                    # Ctrl-C is meant for the controller.
                    start_new_session=True,
                )
        except OSError as error:
            raise HostFailed(f"{self._program} {self._words[0]} cannot be started ({error.strerror})") from error
        assert process.stdout is not None
        assert process.stdin is not None
        self._link = WorkerLink(self._host, process.stdout, process.stdin)
        try:
            port = await asyncio.wait_for(self._link.port(), timeout_s)
        except TimeoutError as error:
            raise HostFailed(f"it did not start a worker within scheduler.start_timeout_s = {timeout_s:g} s") from error
        if port is None:
            raise HostFailed(f"{await self.lost()}{self._last_words(began)}")
        return port

    async def lost(self) -> str:
        """Returns when the program has ended, and how."""
        assert self._process is not None
        assert self._link is not None
        await self._link.over()
        code = await self._process.wait()
        return f"{self._program} ended by signal {-code}" if code < 0 else f"{self._program} ended with code {code}"

    async def end(self) -> bool:
        """End everything on the host; whether the host has said that it is done."""
        process, link = self._process, self._link
        if process is None or link is None:
            return True
        await link.end()
        # With whatever it has started here: a remote shell may be a script.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        return link.has_ended

    def strike(self) -> None:
        """Let the host end everything at once, and say nothing."""
        assert self._link is not None
        self._link.strike()

    def _last_words(self, began: int) -> str:
        with self._log.open("rb") as log:
            log.seek(max(began, os.fstat(log.fileno()).st_size - _LAST_WORDS))
            lines = log.read().decode(errors="replace").strip().splitlines()
        return f": {lines[-1]}" if lines else ""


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
