"""Hosts are added to a live run and removed. The scheduler is real; its remote shell is a script."""

import asyncio
import shlex
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.config import OrchestratorConfig, RecoveryConfig, RunConfig, SchedulerConfig
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator import host_changes
from elastic_train.orchestrator.host_changes import HostChanges
from elastic_train.orchestrator.scheduler import Allocation, worker_scheduler
from elastic_train.orchestrator.scheduler.ssh import SshScheduler

A, B, C, D = (f"127.0.0.{number}" for number in range(11, 15))
WORKER = shlex.join(["sh", "-c", "echo listening 1; cat > /dev/null; echo ended"])


@pytest.fixture(autouse=True)
def without_monarch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_scheduler.RemoteWorker, "attach", lambda *_: None)
    monkeypatch.setattr(worker_scheduler, "authority_of", lambda _: None)
    monkeypatch.setattr(host_changes, "_POLL_S", 0.0)


class Slot:
    def __init__(self, slot: int) -> None:
        self.slot, self.state = slot, ReplicaState.RUNNING

    async def drain(self, within_s: float) -> None:
        self.state = ReplicaState.DRAINING


class Scene:
    """Two replicas, and room for one on each host."""

    def __init__(self, folder: Path, *hosts: str, hosts_per_replica: int = 1) -> None:
        config = RunConfig(
            orchestrator=OrchestratorConfig(advertise_host="127.0.0.1", hosts_per_replica=hosts_per_replica),
            scheduler=SchedulerConfig(kind="ssh", hosts=hosts, replicas_per_host=1, ssh_command=WORKER),
        )
        self.notes: list[str] = []
        self.scheduler = SshScheduler(config, folder, self.notes.append)
        self.slots: list[Any] = [Slot(0), Slot(1)]
        self.held: dict[int, Allocation] = {}
        self._readers: list[Callable[[dict[str, Any]], None]] = []
        run: Any = SimpleNamespace(
            config=config,
            scheduler=self.scheduler,
            draining=False,
            run_attempt=SimpleNamespace(holders={0, 1}),
            log=SimpleNamespace(subscribe=self._readers.append, emit=lambda *_, **__: None),
        )
        self.changes = HostChanges(run, self.slots)

    async def __aenter__(self) -> "Scene":
        for slot in (0, 1):
            await self.allocate(slot)
        self._emptying = asyncio.ensure_future(self.changes.keep_emptying())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._emptying.cancel()
        for slot in list(self.held):
            await self.release(slot)

    async def allocate(self, slot: int) -> list[str]:
        self.held[slot] = allocation = await self.scheduler.allocate(f"replica_{slot}")
        self._readers[0]({"event": "allocation_granted", "replica": slot, "hosts": allocation.host_names})
        return allocation.host_names

    async def release(self, slot: int) -> None:
        await self.scheduler.release(self.held.pop(slot))
        self._readers[0]({"event": "allocation_requested", "replica": slot})

    async def ask(self, add: str = "", remove: str = "") -> dict[str, Any]:
        return await self.changes.answer({"add": add.split(), "remove": remove.split()})

    async def draining(self) -> list[int]:
        for _ in range(5):
            await asyncio.sleep(0)
        return [slot.slot for slot in self.slots if slot.state is ReplicaState.DRAINING]


def test_a_replica_of_a_removed_host_waits_until_one_is_added(tmp_path: Path) -> None:
    async def play() -> None:
        async with Scene(tmp_path, f"me@{A}", B) as scene:
            reply = await scene.ask(remove=A)
            assert reply["text"] == f"removed me@{A}; replica 0 will leave me@{A}"
            assert [(row["state"], row["replicas"]) for row in reply["hosts"]] == [("used", [1]), ("leaving", [0])]
            assert await scene.draining() == [0]
            await scene.release(0)
            waiting = asyncio.ensure_future(scene.allocate(0))
            await scene.draining()
            assert scene.notes[0].startswith("replica_0 waits for a free host")
            reply = await scene.ask()
            assert ([row["host"] for row in reply["hosts"]], reply["waiting"]) == ([B], [0])
            await scene.ask(add="127.0.0.13-14")
            assert await waiting == [C]
            assert (await scene.ask())["hosts"][-1] == {"host": D, "state": "free", "replicas": []}

    asyncio.run(play())


def test_the_last_holder_stays_until_another_has_the_state(tmp_path: Path) -> None:
    async def play() -> None:
        async with Scene(tmp_path, A, B) as scene:
            await scene.ask(add=C, remove=f"{A} {B}")
            assert await scene.draining() == [0]
            await scene.release(0)
            assert await scene.draining() == [0]
            await scene.allocate(0)
            scene.slots[0].state = ReplicaState.RUNNING
            assert await scene.draining() == [1]

    asyncio.run(play())


def test_the_last_holder_stays_if_the_run_could_not_be_restored(tmp_path: Path) -> None:
    scene = Scene(tmp_path, A, B)
    scene.slots[1].state = ReplicaState.FAILED
    assert scene.changes._may_leave(scene.slots[0])
    scene.changes._run.config = RunConfig(recovery=RecoveryConfig(restores=0))
    assert not scene.changes._may_leave(scene.slots[0])


def test_the_last_holder_leaves_if_it_has_the_hosts_that_another_needs(tmp_path: Path) -> None:
    async def play() -> None:
        async with Scene(tmp_path, A, B, C, D, hosts_per_replica=2) as scene:
            await scene.ask(remove=f"{A} {C}")
            assert await scene.draining() == [0]
            await scene.release(0)
            assert await scene.draining() == [0, 1]
            await scene.release(1)
            assert await scene.allocate(0) == [B, D]

    asyncio.run(play())


def test_a_host_that_is_removed_while_it_starts_is_not_granted(tmp_path: Path) -> None:
    async def play() -> None:
        async with Scene(tmp_path, A, B, C) as scene:
            await scene.release(0)
            starting = asyncio.ensure_future(scene.allocate(0))
            await asyncio.sleep(0)
            await scene.ask(remove=A)
            assert await starting == [C]

    asyncio.run(play())


def test_a_host_that_is_added_again_keeps_its_replicas_share(tmp_path: Path) -> None:
    async def play() -> None:
        async with Scene(tmp_path, A, B) as scene:
            await scene.ask(remove=A)
            assert "are the same host" in (await scene.ask(add=f"me@{A}"))["text"]
            assert (await scene.ask(add=A))["ok"]
            await scene.release(1)
            assert await scene.allocate(1) == [B]

    asyncio.run(play())


@pytest.mark.parametrize(
    ("add", "remove", "message"),
    [
        (f"{C} {A}", "", f"{A} is a host of this run already"),
        (f"me@{B}", A, f"{B} and me@{B} are the same host"),
        ("a..b", A, "does not know the way to a..b"),
        ("-oProxyCommand=x", "", '"-oProxyCommand=x" is not a host'),
        (C, D, f"{D} is not a host of this run"),
        ("", f"{A},{B}", "no replica would have hosts"),
    ],
)
def test_a_refused_request_changes_nothing(tmp_path: Path, add: str, remove: str, message: str) -> None:
    async def play() -> None:
        scene = Scene(tmp_path, A, B)
        reply = await scene.ask(add, remove)
        assert not reply["ok"]
        assert message in reply["text"]
        assert scene.scheduler.hosts == [A, B]

    asyncio.run(play())
