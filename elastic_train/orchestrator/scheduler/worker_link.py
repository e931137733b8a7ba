"""The controller's end of the conversation with a host's worker, whatever carries it.

A line goes to the worker all the time, so that it knows that the controller is there; when its input ends, everything
on the host does. From the worker come where it listens and, in the end, that nothing is left.

Where the workers call that a batch system has started: they know the controller's address, and it not theirs.

The connection that a worker makes is kept: it is how the controller hears of the host's loss, and how the host learns
that it is not wanted any more. The first line names the job and the host's part in it, and shows the run's secret.

Monarch's view of a host that serves it processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hmac
import ipaddress
import logging
import secrets
from dataclasses import dataclass
from typing import Any

from monarch.actor import attach_to_workers

from elastic_train.orchestrator.addresses import bracketed
from elastic_train.orchestrator.scheduler.host_worker import CALL, ENDED, LISTENING, STRIKE

logger = logging.getLogger(__name__)

_BEAT_S = 1.0
"""From one line of input to the next, which say that the controller is there."""
_END_S = 10.0
"""How long a host may take to end what runs there."""

_HELLO_S = 10.0
_HELLO_BYTES = 1024
_TOKEN_BYTES = 16


class WorkerLink:
    """One worker, as long as its connection lasts."""

    def __init__(self, host: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Begins to talk.

        Args:
            host: what to call it in the log.
        """
        self._host = host
        self._writer = writer
        self._port: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._over = asyncio.Event()
        self._reading = asyncio.ensure_future(self._read(reader))
        self._beating = asyncio.ensure_future(self._beat())
        self.has_ended = False
        """Whether the host has said that nothing is left on it."""

    @property
    def is_over(self) -> bool:
        """Whether the connection has ended."""
        return self._over.is_set()

    async def port(self) -> int | None:
        """The port at which the worker listens, once it does; None: the connection has ended before."""
        over = asyncio.ensure_future(self._over.wait())
        ends: set[asyncio.Future[Any]] = {self._port, over}
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            over.cancel()
        return self._port.result() if self._port.done() else None

    async def over(self) -> None:
        """Returns when the connection has ended."""
        await self._over.wait()

    async def end(self) -> bool:
        """End everything on the host; whether it has said that it is done."""
        self._beating.cancel()
        with contextlib.suppress(OSError):
            self._writer.write_eof()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._over.wait(), _END_S)
        self.close()
        return self.has_ended

    def close(self) -> None:
        """Stop talking, at once."""
        self._beating.cancel()
        self._reading.cancel()
        self._writer.close()

    def strike(self) -> None:
        """Let the host end everything at once, and say nothing."""
        self._writer.write(f"{STRIKE}\n".encode())

    async def _beat(self) -> None:
        while not self._writer.is_closing():
            self._writer.write(b"\n")
            await asyncio.sleep(_BEAT_S)

    async def _read(self, reader: asyncio.StreamReader) -> None:
        try:
            async for line in reader:
                match line.decode(errors="replace").split():
                    case [word, port] if word == LISTENING and port.isdecimal() and not self._port.done():
                        self._port.set_result(int(port))
                    case [word] if word == ENDED:
                        self.has_ended = True
                    case _:
                        logger.info("%s says: %r", self._host, line)
        except OSError as error:
            logger.info("the connection to %s broke: %s", self._host, error)
        except ValueError:
            logger.exception("%s says what is no line", self._host)
        finally:
            self._over.set()


@dataclass(frozen=True, kw_only=True, eq=False)
class ConnectedWorker:
    """A worker that has called."""

    host: str
    """Name of its host, as the batch system has it."""
    address: str
    """At which it reached the controller from: where others reach it."""
    link: WorkerLink


class JobWorkers:
    """The workers of one job, as they come."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._callers: dict[int, ConnectedWorker] = {}
        self._complete = asyncio.Event()

    @property
    def callers(self) -> list[ConnectedWorker]:
        """Those that have called, by their part."""
        return [self._callers[part] for part in sorted(self._callers)]

    async def complete(self) -> list[ConnectedWorker]:
        """All of them, by their part, once the last has called."""
        await self._complete.wait()
        return self.callers

    def wants(self, part: int) -> bool:
        """Whether that one is still to come."""
        return 0 <= part < self._size and part not in self._callers

    def add(self, part: int, caller: ConnectedWorker) -> None:
        """It has come."""
        self._callers[part] = caller
        if len(self._callers) == self._size:
            self._complete.set()


class WorkerRendezvous:
    """Listens for the workers of all jobs of a run."""

    def __init__(self) -> None:
        self.token = secrets.token_hex(_TOKEN_BYTES)
        """What a worker has to show."""
        self.port = 0
        self._parties: dict[str, JobWorkers] = {}
        self._server: asyncio.Server | None = None

    async def open(self, address: str, port: int) -> None:
        """Listen, at the address under which others reach this machine or, if it has none of that name, at all.

        Raises:
            OSError: the port is taken.
        """
        try:
            self._server = await asyncio.start_server(self._receive, address, port, limit=_HELLO_BYTES)
        except OSError as error:
            # asyncio has no number for it since Python 3.12.
            if error.errno not in (errno.EADDRNOTAVAIL, None):
                raise
            # One family: with both, a port that is left open is another one for each.
            everywhere = "::" if ":" in address else "0.0.0.0"
            self._server = await asyncio.start_server(self._receive, everywhere, port, limit=_HELLO_BYTES)
        self.port = int(self._server.sockets[0].getsockname()[1])

    def expect(self, job: str, size: int) -> JobWorkers:
        """The workers of a job are going to call."""
        party = self._parties[job] = JobWorkers(size)
        return party

    def forget(self, job: str) -> None:
        """Whoever calls for that job from now on comes in vain."""
        self._parties.pop(job, None)

    def close(self) -> None:
        """Listen no more."""
        if self._server is not None:
            self._server.close()

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = writer.get_extra_info("peername")
        try:
            hello = await asyncio.wait_for(reader.readline(), _HELLO_S)
        except (OSError, TimeoutError, ValueError) as error:
            logger.warning("a caller from %s said nothing: %s", peer, str(error) or type(error).__name__)
            writer.close()
            return
        match hello.decode(errors="replace").split():
            case [word, token, job, part, address, host] if word == CALL and part.isdecimal() and _is_address(address):
                party = self._parties.get(job)
                if hmac.compare_digest(token.encode(), self.token.encode()) and party and party.wants(int(part)):
                    logger.info("%s (%s) calls for %s", host, address, job)
                    party.add(
                        int(part), ConnectedWorker(host=host, address=address, link=WorkerLink(host, reader, writer))
                    )
                    return
        logger.warning("a caller from %s was turned away: it is not expected, or does not know the run's secret", peer)
        writer.close()


def reached_at(address: str, port: int) -> str:
    """How a worker is told where to call."""
    return f"{bracketed(address)}:{port}"


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def mesh_at(name: str, address: str, port: int) -> Any:
    """The HostMesh of the one worker that listens there."""
    return attach_to_workers(name=name, ca="trust_all_connections", workers=[f"tcp://{bracketed(address)}:{port}"])
