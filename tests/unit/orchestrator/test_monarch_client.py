"""A request to a lost host times out when the run is over. Monarch then fails an actor in the controller."""

import atexit
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from elastic_train import cli
from elastic_train.orchestrator import monarch_client
from elastic_train.orchestrator.addresses import ReservedPort
from tests.support.programs import run_program, running

WORKER = """
import sys
from monarch.actor import run_worker_loop_forever

run_worker_loop_forever(address=sys.argv[1], ca="trust_all_connections")
"""

# The command line, with a command that loses its host and returns 130.
CONTROLLER = """
import atexit, os, signal, sys, threading
import monarch.actor
from elastic_train import cli
from elastic_train.orchestrator import monarch_client

@cli.cli.command()
def lose():
    with monarch_client.log_faults():
        monarch.actor.enable_transport("tcp://127.0.0.1:0")
        host = monarch.actor.attach_to_workers(name="host", ca="trust_all_connections", workers=[sys.argv[1]])
        procs = host.spawn_procs({"replica": 1})
        procs.initialized.get()
        os.kill(int(sys.argv[2]), signal.SIGSTOP)
        try:
            procs.stop("lost").get(timeout=0.2)
        except TimeoutError:
            pass
    # Holds up the exit until Monarch ends the process.
    atexit.register(threading.Event().wait, 20)
    print("the summary", end="")
    return 130

cli.main(["lose"])
"""

ABORTS_AT_THE_END = """
import atexit, os, tempfile
from elastic_train import cli
from elastic_train.orchestrator import monarch_client

class Thread:
    def __del__(self, abort=os.abort):
        abort()

@cli.cli.command()
def use():
    global thread, folder
    with monarch_client.log_faults():
        thread, folder = Thread(), tempfile.TemporaryDirectory()
    atexit.register(print, folder.name, end="")
    return 130

cli.main(["use"])
"""


@pytest.fixture
def worker() -> Iterator[tuple[str, int]]:
    with closing(ReservedPort("127.0.0.1", 0)) as port:
        address = f"tcp://127.0.0.1:{port.number}"
        with running(WORKER, address) as process:
            yield address, process.pid


@pytest.mark.slow
def test_timeout_of_a_lost_host_changes_neither_output_nor_exit_code(worker: tuple[str, int]) -> None:
    done = run_program(CONTROLLER, *worker, environ={"HYPERACTOR_MESH_PROC_STOP_MAX_IDLE": "4s"})

    assert (done.returncode, done.stdout) == (130, "the summary"), done.stderr


def test_the_exit_handlers_run_but_not_the_finalization_in_which_a_thread_would_abort() -> None:
    done = run_program(ABORTS_AT_THE_END)

    assert done.returncode == 130, done.stderr
    assert not Path(done.stdout).exists()


def test_after_an_unexpected_error_the_client_stops_behind_the_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    at_exit = []
    monkeypatch.setattr(atexit, "register", lambda *call: at_exit.append(call))
    monkeypatch.setattr(cli, "prepare_streams", lambda: None)
    monkeypatch.setattr(cli.cli, "main", lambda *_, **__: 1 / 0)

    with pytest.raises(ZeroDivisionError):
        cli.main([])

    assert at_exit == [(monarch_client.stop_before_exit, 1)]
