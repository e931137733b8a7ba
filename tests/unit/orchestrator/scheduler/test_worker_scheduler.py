"""One worker by a remote shell: here a shell of this machine."""

import asyncio
import shlex
import sys
from pathlib import Path

import pytest

from elastic_train.orchestrator.scheduler import worker_link, worker_scheduler
from elastic_train.orchestrator.scheduler.interface import HostFailed
from elastic_train.orchestrator.scheduler.worker_scheduler import RemoteWorker
from tests.support.other_code import GREETING

TIMEOUT_S = 60.0


def worker_of(script: str, log: Path, shell: str = "sh") -> RemoteWorker:
    return RemoteWorker("a", [shell, "-c", f"echo {GREETING}; {script}"], log)


def test_a_worker_reports_its_port_and_ends_with_its_input(tmp_path: Path) -> None:
    async def scenario() -> tuple[int, bool]:
        worker = worker_of("echo listening 4711; cat > /dev/null; echo ended", tmp_path / "a.log")
        return await worker.start(TIMEOUT_S), await worker.end()

    assert asyncio.run(scenario()) == (4711, True)


@pytest.mark.parametrize("confirms", [True, False])
@pytest.mark.parametrize(
    ("logout", "limit_s", "description"),
    [(shlex.join([sys.executable, "-c", "pass"]), TIMEOUT_S, "with code 0"), ("tail -f /dev/null", 0.1, "by signal 9")],
    ids=["slow", "never"],
)
def test_the_shell_gets_a_limited_time_to_log_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, confirms: bool, logout: str, limit_s: float, description: str
) -> None:
    monkeypatch.setattr(worker_scheduler, "_LOGOUT_S", limit_s)
    # Like ssh, it closes its output before it is done.
    script = f"echo listening 1; cat > /dev/null; {'echo ended;' if confirms else ''} exec > /dev/null; {logout}"

    async def scenario() -> tuple[bool, str]:
        worker = worker_of(script, tmp_path / "a.log")
        await worker.start(TIMEOUT_S)
        return await worker.end(), await worker.lost()

    assert asyncio.run(scenario()) == (confirms, f"its remote shell ended {description}")


def test_a_shell_that_hangs_in_its_logout_is_killed_when_the_wait_is_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_scheduler, "_LOGOUT_S", 2 * TIMEOUT_S)

    async def scenario() -> str:
        worker = worker_of(f"echo listening 1; cat > /dev/null; exec sleep {TIMEOUT_S:g} >&-", tmp_path / "a.log")
        await worker.start(TIMEOUT_S)
        ending = asyncio.ensure_future(worker.end())
        close = worker.link.close
        # The wait for the logout is the next after this call.
        monkeypatch.setattr(worker.link, "close", lambda: (close(), ending.cancel()))
        with pytest.raises(asyncio.CancelledError):
            await ending
        return await worker.lost()

    assert asyncio.run(scenario()) == "its remote shell ended by signal 9"


def test_a_worker_gets_repeated_heartbeats(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_link, "_HEARTBEAT_S", 0.01)

    async def scenario() -> str:
        worker = worker_of("echo listening 1; read first; read second; exit 7", tmp_path / "a.log")
        await worker.start(TIMEOUT_S)
        description = await asyncio.wait_for(worker.lost(), TIMEOUT_S)
        assert not await worker.end()
        return description

    assert asyncio.run(scenario()) == "its remote shell ended with code 7"


def test_a_struck_host_does_not_confirm_its_end(tmp_path: Path) -> None:
    script = 'echo listening 1; while read line; do [ "$line" = strike ] && kill -9 $$; done'

    async def scenario() -> tuple[str, bool]:
        worker = worker_of(script, tmp_path / "a.log")
        await worker.start(TIMEOUT_S)
        worker.link.strike()
        return await asyncio.wait_for(worker.lost(), TIMEOUT_S), await worker.end()

    assert asyncio.run(scenario()) == ("its remote shell ended by signal 9", False)


@pytest.mark.parametrize(
    ("script", "shell", "text"),
    [
        ("echo no such user >&2; exit 255", "sh", "its remote shell ended with code 255: no such user"),
        ("exit 255", "sh", "its remote shell ended with code 255"),
        ("true", "/no/such/shell", "its remote shell /no/such/shell cannot be started (No such file or directory)"),
    ],
)
def test_a_failed_start_raises_with_its_reason(tmp_path: Path, script: str, shell: str, text: str) -> None:
    (tmp_path / "a.log").write_text("the last words of an earlier attempt\n")

    async def scenario() -> str:
        worker = worker_of(script, tmp_path / "a.log", shell)
        with pytest.raises(HostFailed) as failed:
            await worker.start(TIMEOUT_S)
        await worker.end()
        return str(failed.value)

    assert asyncio.run(scenario()) == text


def test_a_silent_worker_hits_the_start_timeout(tmp_path: Path) -> None:
    async def scenario() -> str:
        worker = worker_of("cat > /dev/null", tmp_path / "a.log")
        with pytest.raises(HostFailed) as failed:
            await worker.start(0.2)
        await worker.end()
        return str(failed.value)

    assert "scheduler.start_timeout_s = 0.2" in asyncio.run(scenario())
