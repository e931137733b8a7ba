"""Processes that serve a run leave SIGTERM alone, unless their parent means them."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

END_S = 60
# Stands in for Monarch: answers each line.
PROGRAM = """
import runpy, sys
from elastic_train.orchestrator import serving_process

def serve(*arguments, **others):
    for line in sys.stdin:
        print(line, end="", flush=True)

runpy.run_module = serve
serving_process.main()
"""
KERNEL = "import os; names = os.uname(); os.uname = lambda: os.uname_result((*names[:2], {!r}, *names[3:]))"
# Stands in for Monarch's worker: it starts a process whose lease expires.
WORKER = """
import subprocess, sys
subprocess.run([sys.executable, "-c", sys.argv[1]])
"""
FENCED = """
import runpy
from elastic_train.orchestrator import serving_process
from elastic_train.replica.lease import kill_host_processes

runpy.run_module = lambda *arguments, **others: kill_host_processes()
serving_process.main()
"""

kernels = pytest.mark.parametrize("kernel", ["5.15.0", "6.15.0"])

Server = subprocess.Popen[str]


@pytest.fixture
def server(kernel: str) -> Iterator[Server]:
    command = [sys.executable, "-c", KERNEL.format(kernel) + PROGRAM]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert answers(process)
        yield process
        process.kill()


def answers(server: Server) -> bool:
    assert server.stdin is not None
    assert server.stdout is not None
    server.stdin.write("there?\n")
    server.stdin.flush()
    return server.stdout.readline() == "there?\n"


@kernels
def test_serving_process_survives_sigterm_from_another_process(server: Server) -> None:
    subprocess.run(["kill", "-TERM", str(server.pid)], check=True, timeout=END_S)
    assert answers(server)
    assert answers(server)


@kernels
def test_serving_process_ends_on_sigterm_from_its_parent(server: Server) -> None:
    os.kill(server.pid, signal.SIGTERM)
    assert server.wait(END_S) == -signal.SIGTERM


@kernels
def test_an_expired_lease_ends_monarchs_worker(kernel: str) -> None:
    command = [sys.executable, "-c", WORKER, KERNEL.format(kernel) + FENCED]
    assert subprocess.run(command, timeout=END_S, check=False).returncode == -signal.SIGKILL
