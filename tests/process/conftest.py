"""Whole runs, started as a person starts them."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from elastic_train.replica.startup.fork_folder import SERVER_VARIABLE
from elastic_train.replica.startup.fork_supervisor import ForkSupervisor
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.simulated_device.machine import SimulatedMachine
from tests.support.waiting import wait_until

Launch = Callable[..., LaunchedRun]
CustomizePython = Callable[[str], None]

_AFTER_IMPORT = """
import sys
from importlib.util import find_spec

class Finder:
    def find_spec(self, name, path=None, target=None):
        if name != {module!r}:
            return None
        sys.meta_path.remove(self)
        spec = find_spec(name)
        execute = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (execute(module), exec({code!r}, vars(module)))
        return spec

sys.meta_path.insert(0, Finder())
"""


def after_import(module: str, code: str) -> str:
    """Return code for ``customize_python`` that runs ``code`` as if it stood at the end of a module."""
    return _AFTER_IMPORT.format(module=module, code=code)


def server_prefix(fork_server: psutil.Process) -> tuple[str, ...]:
    """Return the words before a command that make its run use this fork server."""
    socket = next(word for word in fork_server.cmdline() if word.endswith(".sock"))
    return "env", f"{SERVER_VARIABLE}={socket}"


@contextmanager
def _ready_server(machine: SimulatedMachine | None) -> Iterator[psutil.Process]:
    environment = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"} | (machine.environment if machine else {})
    with ForkSupervisor(environment, accelerators=machine is not None):
        socket = os.environ.pop(SERVER_VARIABLE)
        wait_until(Path(socket).exists, within_s=240)
        yield next(
            child
            for child in psutil.Process().children()
            if child.status() != psutil.STATUS_ZOMBIE and socket in child.cmdline()
        )


@pytest.fixture(scope="session")
def fork_servers(session_surroundings: None) -> Iterator[Callable[[SimulatedMachine | None], psutil.Process]]:
    """Gives this test process's fork server for the CPU, or for the torch of a simulated machine."""
    servers: dict[object, psutil.Process] = {}

    def server_for(machine: SimulatedMachine | None) -> psutil.Process:
        # The other settings are read after the fork.
        build = machine and (machine.settings.rocm, machine.settings.nccl2, machine.settings.trace)
        if build not in servers:
            servers[build] = stack.enter_context(_ready_server(machine))
        return servers[build]

    with ExitStack() as stack:
        yield server_for


@pytest.fixture(scope="session")
def fork_server(fork_servers: Callable[[None], psutil.Process]) -> psutil.Process:
    """One for all runs of this test process on the CPU, ready."""
    return fork_servers(None)


@pytest.fixture
def customize_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CustomizePython:
    """Takes code that every later Python process of this test runs as it starts."""

    def customize(code: str) -> None:
        (site := tmp_path / "site").mkdir()
        (site / "sitecustomize.py").write_text(code)
        monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)

    return customize


@pytest.fixture
def launch(
    tmp_path: Path, fork_server: psutil.Process, fork_servers: Callable[[SimulatedMachine | None], psutil.Process]
) -> Iterator[Launch]:
    """Starts runs; at the end of the test none may have left a process.

    Their ranks are forks of the tests' server, unless a run is to have its ``own_server``, as a user's has.
    A ``new_server`` has the test's environment too, but has finished its imports before the run's timeouts begin.
    Without ``standby`` no time goes into processes that most tests never need.
    A ``machine`` of the fixture ``simulated`` gives the ranks accelerators.
    """
    runs: list[LaunchedRun] = []
    servers: dict[LaunchedRun, psutil.Process] = {}
    new_servers = ExitStack()

    def start(
        config: str,
        *flags: str,
        name: str = "run",
        own_server: bool = False,
        new_server: bool = False,
        standby: bool = False,
        machine: SimulatedMachine | None = None,
        arguments: Sequence[str] = (),
    ) -> LaunchedRun:
        prefix = machine.prefix if machine else ()
        if new_server:
            server = new_servers.enter_context(_ready_server(machine))
        else:
            server = None if own_server else fork_servers(machine)
        if server:
            prefix += server_prefix(server)
        run = LaunchedRun(
            config,
            tmp_path / name,
            ["--recovery.standby", str(standby).lower(), *flags],
            prefix=prefix,
            arguments=arguments,
        )
        runs.append(run)
        if server:
            servers[run] = server
        return run

    yield start
    cut_short = {server for run, server in servers.items() if run.process.poll() is None}
    leaks = [process for run in runs for process in run.end()]
    # Forks of the tests' server are no descendants of their run. As orphans they would first write its last commit.
    for fork in [fork for server in cut_short for fork in server.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            fork.kill()
    new_servers.close()
    assert not leaks, f"runs that had ended left processes: {leaks}"
