"""The real program of a host, started on this machine."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from elastic_train.orchestrator.addresses import ReservedPort
from elastic_train.orchestrator.scheduler.worker_scheduler import RemoteWorker
from elastic_train.release import code_digest, full_version
from elastic_train.replica.health.process_watch import ProcessId

TIMEOUT_S = 60.0


@pytest.mark.parametrize("trigger", ["input", "silence"])
def test_the_host_worker_ends_all_its_descendants(tmp_path: Path, trigger: str) -> None:
    isolation_s = "600" if trigger == "input" else "1"
    module = "elastic_train.orchestrator.scheduler.host_worker"
    command = [sys.executable, "-m", module, "--address", "127.0.0.1", "--isolation", isolation_s]

    async def scenario() -> tuple[bool, list[psutil.Process]]:
        worker = RemoteWorker("a", command, tmp_path / "a.log")
        await worker.start(TIMEOUT_S)
        assert worker._process is not None
        descendants = psutil.Process(worker._process.pid).children(recursive=True)
        assert descendants
        if trigger == "silence":
            worker.link._beating.cancel()
            await asyncio.wait_for(worker.lost(), TIMEOUT_S)
        return await worker.end(), descendants

    has_ended, descendants = asyncio.run(scenario())
    assert has_ended
    assert psutil.wait_procs(descendants, timeout=TIMEOUT_S)[1] == []


def test_no_worker_gets_the_port_of_an_earlier_one_at_its_address(tmp_path: Path) -> None:
    # The kernel's first offer is the same for both.
    program = """
import sys
from elastic_train.orchestrator.scheduler import host_worker
reserve, offers = host_worker.ReservedPort, iter((int(sys.argv[1]), 0))
host_worker.ReservedPort = lambda address, _: reserve(address, next(offers))
sys.exit(host_worker.main(["--address", sys.argv[2]]))
"""

    async def port_of_worker(offer: int, address: str) -> int:
        worker = RemoteWorker("a", [sys.executable, "-c", program, str(offer), address], tmp_path / "a.log")
        try:
            return await worker.start(TIMEOUT_S, address)
        finally:
            await worker.end()

    with contextlib.closing(ReservedPort("127.0.27.1", 0)) as offer:
        first, second = (asyncio.run(port_of_worker(offer.number, "127.0.27.1")) for _ in range(2))
    assert first == offer.number != second


@pytest.mark.parametrize(
    ("answer", "code", "questions", "last_words"),
    [
        pytest.param("end", 0, 1, "ended", marks=pytest.mark.slow),
        ("port", 1, 100, "have used all ports that this host offers at 127.0.0.1"),
        pytest.param(
            None, 1, 1, "this host got no port: the controller has closed the connection", marks=pytest.mark.slow
        ),
    ],
    ids=["released", "all are refused", "the controller is gone"],
)
def test_the_host_worker_exits_if_it_gets_no_port(answer, code, questions, last_words) -> None:
    command = [sys.executable, "-m", "elastic_train.orchestrator.scheduler.host_worker", "--address", "127.0.0.1"]
    ports, others = [], []
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as program:
        print("heartbeat", code_digest(), file=program.stdin, flush=True)
        for line in program.stdout:
            if not line.startswith("port "):
                others.append(line.strip())
                continue
            ports.append(line)
            if answer is None:
                program.stdin.close()
            else:
                print(answer, file=program.stdin, flush=True)

    assert (program.returncode, len(ports), len(set(ports))) == (code, questions, questions)
    assert others[-1].endswith(last_words)


def test_the_host_worker_ends_at_the_empty_heartbeat_of_an_earlier_release() -> None:
    command = [sys.executable, "-m", "elastic_train.orchestrator.scheduler.host_worker", "--address", "127.0.0.1"]

    done = subprocess.run(command, input="\n", capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    assert done.returncode == 1
    assert f"this host has elastic_train {full_version()}, and the controller has other code" in done.stderr


def test_the_host_worker_tells_its_version_although_a_later_release_passes_new_flags() -> None:
    command = [sys.executable, "-m", "elastic_train.orchestrator.scheduler.host_worker", "--address", "127.0.0.1"]

    done = subprocess.run(
        [*command, "--new", "1"], input="\n", capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )

    assert (done.returncode, done.stdout.split()[-1]) == (1, full_version())
    assert "ignoring unknown arguments: --new 1" in done.stderr


def test_the_host_worker_reports_deaths_unless_monarchs_worker_has_died(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "elastic_train.orchestrator.scheduler.host_worker", "--address", "127.0.0.1"]

    async def scenario(first: psutil.Process, second: psutil.Process) -> None:
        worker = RemoteWorker("a", command, tmp_path / "a.log")
        await worker.start(TIMEOUT_S)
        try:
            reported, unreported = (
                asyncio.ensure_future(worker.link.exit_status(ProcessId.of(p))) for p in (first, second)
            )
            first.terminate()
            assert await asyncio.wait_for(reported, TIMEOUT_S) == signal.SIGTERM
            # Another process has this pid now.
            assert await asyncio.wait_for(worker.link.exit_status(ProcessId(os.getpid(), 1.0)), TIMEOUT_S) is None
            for process in (*psutil.Process(worker._process.pid).children(), second):
                process.kill()
            await asyncio.wait_for(worker.lost(), TIMEOUT_S)
            assert not unreported.done()
        finally:
            await worker.end()

    with psutil.Popen(["cat"], stdin=subprocess.PIPE) as first, psutil.Popen(["cat"], stdin=subprocess.PIPE) as second:
        asyncio.run(scenario(first, second))
