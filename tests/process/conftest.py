"""Whole runs, started as a person starts them."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from elastic_train.replica.startup.fork_supervisor import ForkSupervisor
from elastic_train.replica.startup.rank_proxy import SERVER_VARIABLE
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.simulated_device.machine import SimulatedMachine
from tests.support.waiting import wait_until

# So that an assertion there says as much as one in a test.
pytest.register_assert_rewrite("tests.process.logs")

Launch = Callable[..., LaunchedRun]

LEISURELY = ("--diloco.sync_every", "3", "--debug.min_step_s", "0.4")
"""For runs that train while a test waits for something else: frequent syncs, and little use of the cores."""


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
def fork_servers(session_surroundings: Path) -> Iterator[Callable[[SimulatedMachine | None], psutil.Process]]:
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
def launch(
    tmp_path: Path, fork_server: psutil.Process, fork_servers: Callable[[SimulatedMachine | None], psutil.Process]
) -> Iterator[Launch]:
    """Starts runs; at the end of the test none may have left a process.

    Their ranks are forks of the tests' server, unless a run is to have its ``own_server``, as a user's has.
    Without ``standby`` no time goes into processes that most tests never need.
    A ``machine`` of the fixture ``simulated`` gives the ranks accelerators.
    """
    runs: list[LaunchedRun] = []
    servers: dict[LaunchedRun, psutil.Process] = {}

    def start(
        config: str,
        *flags: str,
        name: str = "run",
        own_server: bool = False,
        standby: bool = False,
        machine: SimulatedMachine | None = None,
    ) -> LaunchedRun:
        prefix = machine.prefix if machine else ()
        server = None if own_server else fork_servers(machine)
        if server:
            socket = next(word for word in server.cmdline() if word.endswith(".sock"))
            prefix += ("env", f"{SERVER_VARIABLE}={socket}")
        run = LaunchedRun(
            config,
            tmp_path / name,
            ["--recovery.standby", str(standby).lower(), *flags],
            prefix=prefix,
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
    assert not leaks, f"runs that had ended left processes: {leaks}"
