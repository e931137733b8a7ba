"""Starts Python programs as forks of processes that have done their imports. Those would be most of a seed's time."""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Self

import psutil

from elastic_train.replica.startup.fork_folder import SERVER_VARIABLE
from elastic_train.replica.startup.fork_supervisor import SCRIPT_MODULES, ForkSupervisor

COMMAND_LINE = Path(__file__).with_name("warm_launch.py")

_ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "HF_HUB_OFFLINE": "1",
    # pyarrow's allocator starts a thread, about which each fork would warn.
    "PYTHONWARNINGS": "ignore:This process:DeprecationWarning",
}
_OF_CONTROLLERS = ("elastic_train.cli", "elastic_train.orchestrator.run", "unittest.mock", "numpy")
_OF_PLAIN_LOOPS = ("torch._dynamo",)
_READY_S, _POLL_S = 300.0, 0.05
_LAST_LINES = 4


class Program:
    """A running program. Leaving the context kills what is left of it."""

    def __init__(self, connection: socket.socket, output: Path) -> None:
        self._connection = connection
        self._replies = connection.makefile("rb", buffering=0)
        self._output = output
        self._code: int | None = None
        self._process: psutil.Process | None = None
        with suppress(psutil.NoSuchProcess):
            self._process = psutil.Process(int(self._replies.readline()))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process is not None and self.exit_code() is None:
            with suppress(psutil.NoSuchProcess):
                for process in (self._process, *self._process.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
        self._replies.close()
        self._connection.close()

    def exit_code(self, within_s: float = 0.0) -> int | None:
        """Return None if it has not ended within that time."""
        if self._code is None and select.select([self._connection], [], [], within_s)[0]:
            self._code = int(self._replies.readline())
        return self._code

    def terminate(self) -> None:
        if self._process is not None:
            with suppress(psutil.NoSuchProcess):
                self._process.terminate()

    def last_lines(self) -> list[str]:
        return self._output.read_text(errors="replace").splitlines()[-_LAST_LINES:]


class WarmServer:
    """A process of ``warm_server``. Leaving the context ends it."""

    def __init__(
        self, address: Path, modules: Sequence[str], *, banned: Sequence[str] = (), environment: Mapping[str, str] = {}
    ) -> None:
        """Start it. Its programs cannot import the ``banned`` packages."""
        self._address = address
        self._process = subprocess.Popen(
            [sys.executable, "-P", Path(__file__).with_name("warm_server.py"), address, ",".join(banned), *modules],
            stdin=subprocess.PIPE,
            env={**os.environ, **_ENVIRONMENT, **environment},
            start_new_session=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def start(self, command: Sequence[object], folder: Path, output: Path) -> Program:
        """Run a file with its arguments in a folder. What it prints goes to ``output``."""
        _wait_until_listening(self._address)
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(self._address))
        request = {"command": list(map(str, command)), "folder": str(folder), "output": str(output)}
        connection.sendall(json.dumps(request).encode() + b"\n")
        return Program(connection, output)


class Servers(NamedTuple):
    """For the two sides of the comparison."""

    plain: WarmServer
    commands: WarmServer


@contextmanager
def plain_server(libraries: Sequence[str] = ()) -> Iterator[WarmServer]:
    """Run the server for plain loops, in which an import of this project raises."""
    with (
        tempfile.TemporaryDirectory(prefix="check_loops-") as folder,
        WarmServer(
            Path(folder, "plain"), (*_OF_PLAIN_LOOPS, *libraries), banned=("elastic_train", "scripts")
        ) as server,
    ):
        yield server


@contextmanager
def run_servers(libraries: Sequence[str]) -> Iterator[Servers]:
    """Run both servers, and one fork server for the ranks of all runs. Scripts find the ``libraries`` imported."""
    with ExitStack() as stack:
        plain = stack.enter_context(plain_server(libraries))
        stack.enter_context(ForkSupervisor(_ENVIRONMENT, accelerators=False, modules=(*SCRIPT_MODULES, *libraries)))
        of_ranks = os.environ.pop(SERVER_VARIABLE)
        address = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="check_loops-")), "commands")
        commands = stack.enter_context(WarmServer(address, _OF_CONTROLLERS, environment={SERVER_VARIABLE: of_ranks}))
        _wait_until_listening(Path(of_ranks))
        yield Servers(plain, commands)


def _wait_until_listening(address: Path) -> None:
    deadline = time.monotonic() + _READY_S
    while not address.exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"no server listens at {address} after {_READY_S:g} s")
        time.sleep(_POLL_S)
