"""Commands to a live run: JSON requests over a Unix socket that only the run's owner can open."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import shutil
import socket
import struct
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import psutil

from elastic_train import runtime
from elastic_train.config import EnvironmentProblem
from elastic_train.events import records_after
from elastic_train.orchestrator.run_folder import RunFolder

logger = logging.getLogger(__name__)

Request = dict[str, Any]
Reply = dict[str, Any]
_ANSWER_S = 30.0
_POLL_S = 0.1
_STOPPING = "stopping"
_CREDENTIALS = struct.Struct("iII")
"""struct ucred: pid, uid and gid."""


class ControlServer:
    """Answers one JSON line per connection."""

    def __init__(self, answer: Callable[[Request], Awaitable[Reply]]) -> None:
        self._answer = answer
        # A Unix socket's path may have about 100 characters, a run folder's more; mkdtemp makes it private.
        self._folder = Path(tempfile.mkdtemp(prefix="elastic_train-"))
        self.socket = self._folder / "control.sock"
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self._server = await asyncio.start_unix_server(self._serve, self.socket)

    def mark_stopping(self) -> None:
        """Keep ``request_stop`` from sending a signal, which would now end the run without its last state."""
        with contextlib.suppress(OSError):
            self.socket.with_name(_STOPPING).touch()

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        reply = await self._reply(reader)
        writer.write(json.dumps(reply).encode() + b"\n")
        # `request_stop` connects without waiting for a reply.
        with contextlib.suppress(ConnectionError):
            await writer.drain()
        writer.close()

    async def _reply(self, reader: asyncio.StreamReader) -> Reply:
        try:
            return await self._answer(json.loads(await asyncio.wait_for(reader.readline(), _ANSWER_S)))
        except (ValueError, KeyError, TypeError, TimeoutError) as error:
            return {"ok": False, "text": f"the request cannot be understood: {error}"}
        except Exception as error:
            logger.exception("a request failed")
            return {"ok": False, "text": f"the request failed: {error}"}


def send_request(run_dir: Path, request: Request) -> Reply:
    """Send a request to the controller of the run in ``run_dir``.

    Returns:
        ``ok`` and a ``text`` for the user.

    Raises:
        EnvironmentProblem: the folder has no live run.
    """
    with _connect(run_dir) as (connection, _):
        connection.sendall(json.dumps(request).encode() + b"\n")
        with connection.makefile("rb") as replies:
            reply: Reply = json.loads(replies.readline())
            return reply


def follow_request(run_dir: Path, request: Request) -> Iterator[Reply]:
    """Send ``scale``, ``set`` or ``checkpoint``, and yield the reply. If that accepts it, then yield its end.

    The end is read from the log, which has it even if the run ends at that moment.

    Raises:
        EnvironmentProblem: the folder has no live run.
    """
    events, pause = RunFolder(run_dir).events, runtime.Event()
    with _connect(run_dir) as (_, address):
        controller, offset = psutil.Process(address["pid"]), events.stat().st_size
    yield (reply := send_request(run_dir, request))
    while reply["ok"]:
        has_ended = not _is_running(controller)
        for record, end in records_after(events, offset):
            offset = end
            if record is not None and (record["event"], record.get("number")) == ("request_ended", reply["number"]):
                yield record
                return
        if has_ended:
            yield {"ok": False, "text": "the controller has ended: a resume says whether its checkpoint has the change"}
            return
        pause.wait(_POLL_S)


def request_stop(run_dir: Path) -> psutil.Process:
    """Send SIGTERM to the controller of the run in ``run_dir``, unless it is stopping already. Return its process.

    The pid in the folder may be stale or reused. So the signal goes only to the process that listens on the socket.

    Raises:
        EnvironmentProblem: the folder has no live run on this machine.
    """
    with _connect(run_dir) as (connection, address):
        pid, _, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        if pid != address["pid"]:
            raise EnvironmentProblem(
                f"the controller of {run_dir} is not process {address['pid']} here: stop it from its own container"
            )
        process = psutil.Process(pid)
        # A second SIGTERM would end the run without its last state. The mark is removed with the socket's folder.
        with contextlib.suppress(FileExistsError):
            Path(address["socket"]).with_name(_STOPPING).touch(exist_ok=False)
            process.terminate()
        return process


def has_controller(run_dir: Path) -> bool:
    """Return whether the controller of the run in ``run_dir`` listens on this machine."""
    with contextlib.suppress(EnvironmentProblem), _connect(run_dir):
        return True
    return False


def wait_for_exit(process: psutil.Process) -> None:
    """Wait until the process has exited. psutil's own wait lasts until its parent has reaped it."""
    pause = runtime.Event()
    while _is_running(process):
        pause.wait(_POLL_S)


def _is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@contextlib.contextmanager
def _connect(run_dir: Path) -> Iterator[tuple[socket.socket, dict[str, Any]]]:
    """Yield a connection to the controller, and its address. Any failure becomes an EnvironmentProblem."""
    host = this_host = socket.gethostname()
    try:
        address = json.loads((run_dir / "controller.json").read_bytes())
        path, host = address["socket"], address.get("host") or this_host
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_ANSWER_S)
            connection.connect(path)
            yield connection, address
    except (PermissionError, psutil.AccessDenied) as error:
        raise EnvironmentProblem(f"the run in {run_dir} belongs to another user: act on it as that user") from error
    except TimeoutError as error:
        raise EnvironmentProblem(f"the controller of {run_dir} has not answered within {_ANSWER_S:g} s") from error
    except (OSError, ValueError, KeyError, TypeError, psutil.Error) as error:
        if host != this_host:
            raise EnvironmentProblem(
                f"the controller of {run_dir} runs on {host}, not on {this_host}: repeat the command there"
            ) from error
        raise EnvironmentProblem(
            f"no living run in {run_dir}: start one with `elastic-train run`, or name its folder"
        ) from error
