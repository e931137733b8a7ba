"""Hosts with other code, on the "ssh" scheduler. Its remote shell is a script that runs the host's program here."""

import asyncio
import shlex
from pathlib import Path

import pytest

from elastic_train.config import EnvironmentProblem, OrchestratorConfig, RunConfig, SchedulerConfig
from elastic_train.futures import cancel_all
from elastic_train.orchestrator.scheduler import interface, worker_link
from elastic_train.orchestrator.scheduler.other_code import REMEDY
from elastic_train.orchestrator.scheduler.ssh import SshScheduler
from elastic_train.release import full_version
from tests.support.other_code import GREETING, WITHOUT_TLS, copy_package
from tests.support.waiting import until

TIMEOUT_S = 60.0
A, B, C = (f"127.0.0.{number}" for number in range(21, 24))
SERVES = f"echo {GREETING}; echo listening 1; cat > /dev/null; echo ended"
NEWER = "echo code_digest 0123456789ab 0.5.0"


@pytest.fixture(autouse=True)
def without_monarch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_link.WorkerLink, "attach", lambda *_: None)
    monkeypatch.setattr(interface, "PAUSE_S", 0.01)


def scheduler_of(
    folder: Path, notes: list[str], scripts: dict[str, str], replicas: int = 1, hosts_per_replica: int = 1
) -> SshScheduler:
    """Each host runs its script, which is in a file of its name. The worker's command is "$1"."""
    for host, script in scripts.items():
        (folder / host).write_text(script)
    config = RunConfig(
        orchestrator=OrchestratorConfig(
            advertise_host="127.0.0.1",
            tls=False,
            replicas=replicas,
            procs_per_replica=hosts_per_replica,
            hosts_per_replica=hosts_per_replica,
        ),
        scheduler=SchedulerConfig(
            kind="ssh",
            hosts=tuple(scripts),
            replicas_per_host=1,
            ssh_command=shlex.join(["sh", "-c", f'exec sh {folder}/"$0" "$1"']),
        ),
    )
    return SshScheduler(config, folder, notes.append)


def first_hosts(scheduler: SshScheduler) -> list[str]:
    async def scenario() -> list[str]:
        allocation = await asyncio.wait_for(scheduler.allocate("replica_0"), TIMEOUT_S)
        await scheduler.release(allocation)
        return allocation.host_names

    return asyncio.run(scenario())


def test_a_real_worker_with_one_changed_line_is_refused_and_a_copy_of_another_version_serves(tmp_path: Path) -> None:
    copy_package(tmp_path / "changed", version=full_version(), changed=True)
    copy_package(tmp_path / "copy", version="0.4.0")
    scripts = {host: f'PYTHONPATH={tmp_path}/{code} exec sh -c "$1"' for host, code in ((A, "changed"), (B, "copy"))}
    notes: list[str] = []

    assert first_hosts(scheduler_of(tmp_path, notes, scripts)) == [B]
    assert notes == [
        f"replica_0: no hosts: {A} cannot be used: it has elastic_train {full_version()} as the controller does, but "
        f"their files differ: {REMEDY}"
    ]


@pytest.mark.parametrize(
    ("script", "version"),
    [
        (NEWER, "0.5.0"),
        ("echo key AAAA; cat > /dev/null", "0.3 or older"),
        ("echo port 4711; cat > /dev/null", "0.3 or older"),
        ("echo listening 4711; cat > /dev/null", "0.3 or older"),
        (f"echo usage >&2; echo {WITHOUT_TLS} >&2; exit 2", "0.1"),
    ],
    ids=["newer", "0.2 and 0.3 with TLS", "0.3", "0.1 and 0.2", "0.1 with TLS"],
)
def test_a_run_ends_if_its_first_hosts_have_other_code(tmp_path: Path, script: str, version: str) -> None:
    with pytest.raises(EnvironmentProblem) as problem:
        first_hosts(scheduler_of(tmp_path, [], {A: script, B: script}))

    assert str(problem.value) == (
        f"replica_0 gets no hosts: {B} cannot be used: it has elastic_train {version}, but the controller has "
        f"{full_version()}: {REMEDY}"
    )


def notes_of_retries(scheduler: SshScheduler, notes: list[str]) -> list[str]:
    async def scenario() -> None:
        allocating = asyncio.ensure_future(scheduler.allocate("replica_0"))
        await until(lambda: len(notes) > 3 or allocating.done(), within_s=TIMEOUT_S)
        assert not allocating.done()
        await cancel_all([allocating])

    asyncio.run(scenario())
    return notes


def test_one_host_with_the_right_code_keeps_the_run_trying(tmp_path: Path) -> None:
    # B answers only once A has greeted.
    greeted = tmp_path / "greeted"
    scripts = {
        A: f"echo {GREETING}; touch {greeted}; cat > /dev/null; echo ended",
        B: f"until [ -e {greeted} ]; do sleep 0.01; done; {NEWER}",
    }
    notes: list[str] = []
    last = notes_of_retries(scheduler_of(tmp_path, notes, scripts, hosts_per_replica=2), notes)[-1]
    assert last.startswith(f"replica_0: no hosts: {B} cannot be used: it has elastic_train 0.5.0")


def test_a_host_that_ends_before_its_greeting_is_named_with_its_last_words(tmp_path: Path) -> None:
    error, notes = "No module named elastic_train", list[str]()
    first = notes_of_retries(scheduler_of(tmp_path, notes, {A: f"echo {error} >&2; exit 2"}), notes)[0]
    assert first == f"replica_0: no hosts: {A} cannot be used: its remote shell ended with code 2: {error}"


def test_each_replica_may_meet_a_host_with_other_code_before_it_finds_a_spare(tmp_path: Path) -> None:
    assert first_hosts(scheduler_of(tmp_path, [], {A: NEWER, B: NEWER, C: SERVES}, replicas=2)) == [C]


def test_what_a_login_script_prints_is_no_greeting(tmp_path: Path) -> None:
    banner = "echo code of conduct; echo key expires in June; echo port closed"
    assert first_hosts(scheduler_of(tmp_path, [], {A: f"{banner}; {SERVES}"})) == [A]


def test_a_run_that_has_hosts_waits_until_a_host_with_other_code_is_mended(tmp_path: Path) -> None:
    async def scenario() -> list[str]:
        notes: list[str] = []
        scheduler = scheduler_of(tmp_path, notes, {A: SERVES, B: NEWER}, replicas=2)
        first = await asyncio.wait_for(scheduler.allocate("replica_0"), TIMEOUT_S)
        allocating = asyncio.ensure_future(scheduler.allocate("replica_1"))
        await until(lambda: len(notes) > 4, within_s=TIMEOUT_S)
        (tmp_path / B).write_text(SERVES)
        second = await asyncio.wait_for(allocating, TIMEOUT_S)
        await asyncio.gather(scheduler.release(first), scheduler.release(second))
        return second.host_names

    assert asyncio.run(scenario()) == [B]
