"""Whole runs, started as a person starts them."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from elastic_train.orchestrator.fork_supervisor import ForkSupervisor
from elastic_train.replica.rank_proxy import SERVER_VARIABLE
from scripts.testbed.launched_run import LaunchedRun
from tests.support.waiting import wait_until

# So that an assertion there says as much as one in a test.
pytest.register_assert_rewrite("tests.process.logs")

Launch = Callable[..., LaunchedRun]

LEISURELY = ("--diloco.sync_every", "3", "--debug.min_step_s", "0.4")
"""For runs that train while a test waits for something else: frequent syncs, and little use of the cores."""


@pytest.fixture(scope="session")
def fork_server(session_surroundings: Path) -> Iterator[psutil.Process]:
    """One for all runs of this test process, ready."""
    with ForkSupervisor({"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}, accelerators=False):
        socket = os.environ.pop(SERVER_VARIABLE)
        wait_until(Path(socket).exists, within_s=240)
        yield next(
            child
            for child in psutil.Process().children()
            if child.status() != psutil.STATUS_ZOMBIE and socket in child.cmdline()
        )


@pytest.fixture
def launch(tmp_path: Path, fork_server: psutil.Process) -> Iterator[Launch]:
    """Starts runs; at the end of the test none may have left a process.

    Their ranks are forks of the tests' server, unless a run is to have its ``own_server``, as a user's has.
    Without ``standby`` no time goes into processes that most tests never need.
    """
    runs: list[LaunchedRun] = []
    socket = next(word for word in fork_server.cmdline() if word.endswith(".sock"))

    def start(
        config: str, *flags: str, name: str = "run", own_server: bool = False, standby: bool = False
    ) -> LaunchedRun:
        shared = ("env", f"{SERVER_VARIABLE}={socket}")
        run = LaunchedRun(
            config,
            tmp_path / name,
            ["--recovery.standby", str(standby).lower(), *flags],
            prefix=() if own_server else shared,
        )
        runs.append(run)
        return run

    yield start
    leaks = [process for run in runs for process in run.end()]
    assert not leaks, f"runs that had ended left processes: {leaks}"
