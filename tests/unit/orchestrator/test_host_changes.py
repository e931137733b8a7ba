"""Hosts are added to a live run and removed. The scheduler is real; its remote shell is a script."""

import asyncio
import shlex
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import OrchestratorConfig, RecoveryConfig, RunConfig, SchedulerConfig
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator import moves
from elastic_train.orchestrator.host_changes import HostChanges
from elastic_train.orchestrator.moves import Moves
from elastic_train.orchestrator.scheduler import worker_link, worker_scheduler
from elastic_train.orchestrator.scheduler.ssh import SshScheduler
from tests.support.other_code import GREETING
from tests.support.scene import FakeSlot, Scene, play
from tests.support.waiting import let_tasks_run

A, B, C, D = (f"127.0.0.{number}" for number in range(11, 15))
WORKER = shlex.join(["sh", "-c", f"echo {GREETING}; echo listening 1; cat > /dev/null; echo ended"])


@pytest.fixture(autouse=True)
def without_monarch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_link.WorkerLink, "attach", lambda *_: None)
    monkeypatch.setattr(worker_scheduler, "authority_of", lambda _: None)
    monkeypatch.setattr(moves, "_POLL_S", 0.0)


class HostsScene(Scene):
    """Two replicas that leave without a successor, and room for one on each host."""

    def __init__(self, folder: Path, *hosts: str, hosts_per_replica: int = 1) -> None:
        config = RunConfig(
            orchestrator=OrchestratorConfig(
                advertise_host="127.0.0.1", hosts_per_replica=hosts_per_replica, successor_timeout_s=0.0
            ),
            scheduler=SchedulerConfig(kind="ssh", hosts=hosts, replicas_per_host=1, ssh_command=WORKER),
        )
        self.scheduler = SshScheduler(config, folder, lambda text: self.run.log.emit("note", text=text))
        super().__init__(folder, 0, 0, config=config, scheduler=self.scheduler)
        self.run.run_attempt.holders.update({0, 1})
        for slot in self.slots:
            slot.is_slow = True
        self.moves = Moves(self.run, self.slots)
        self.changes = HostChanges(self.run, self.slots)

    async def __aenter__(self) -> "HostsScene":
        for slot in (0, 1):
            await self.allocate(slot)
        self._emptying = asyncio.ensure_future(self.moves.keep_moving())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._emptying.cancel()
        for slot in self.slots:
            if slot.allocation is not None:
                await self.release(slot.slot)

    async def allocate(self, slot: int) -> list[str]:
        self.slots[slot].allocation = allocation = await self.scheduler.allocate(f"replica_{slot}")
        return allocation.host_names

    async def release(self, slot: int) -> None:
        await self.scheduler.release(self.slots[slot].allocation)
        self.slots[slot].allocation = None

    async def ask(self, add: str = "", remove: str = "") -> dict[str, Any]:
        return await self.changes.answer({"add": add.split(), "remove": remove.split()})

    async def draining(self) -> list[int]:
        await let_tasks_run()
        return [slot.slot for slot in self.slots if slot.state is ReplicaState.DRAINING]


def test_a_replica_of_a_removed_host_waits_until_one_is_added(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, f"me@{A}", B) as scene:
            reply = await scene.ask(remove=A)
            assert reply["text"] == f"removed me@{A}; replica 0 will leave me@{A}"
            assert [(host["state"], host["replicas"]) for host in reply["hosts"]] == [("used", [1]), ("leaving", [0])]
            assert await scene.draining() == [0]
            await scene.release(0)
            waiting = asyncio.ensure_future(scene.allocate(0))
            await scene.draining()
            assert scene.events("note")[1]["text"].startswith("replica_0 waits for a free host")
            reply = await scene.ask()
            assert ([host["host"] for host in reply["hosts"]], reply["waiting"]) == ([B], [0])
            await scene.ask(add="127.0.0.13-14")
            assert await waiting == [C]
            assert (await scene.ask())["hosts"][-1] == {"host": D, "state": "free", "replicas": []}

    play(scenario)


def test_the_last_holder_stays_until_another_has_the_state(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, A, B) as scene:
            await scene.ask(add=C, remove=f"{A} {B}")
            assert await scene.draining() == [0]
            await scene.release(0)
            assert await scene.draining() == [0]
            await scene.allocate(0)
            scene.slots[0].state = ReplicaState.RUNNING
            assert await scene.draining() == [1]

    play(scenario)


def test_the_last_holder_stays_if_the_run_could_not_be_restored(tmp_path: Path) -> None:
    scene = HostsScene(tmp_path, A, B)
    scene.slots[1].state = ReplicaState.FAILED
    assert scene.moves._may_leave(scene.slots[0])
    scene.run.config = RunConfig(recovery=RecoveryConfig(restores=0))
    assert not scene.moves._may_leave(scene.slots[0])


def test_the_last_holder_leaves_if_it_has_the_hosts_that_another_needs(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, A, B, C, D, hosts_per_replica=2) as scene:
            await scene.ask(remove=f"{A} {C}")
            assert await scene.draining() == [0]
            await scene.release(0)
            assert await scene.draining() == [0, 1]
            await scene.release(1)
            assert await scene.allocate(0) == [B, D]

    play(scenario)


def test_a_host_that_is_removed_while_it_starts_is_not_granted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, A, B, C) as scene:
            await scene.release(0)
            starting = asyncio.ensure_future(scene.allocate(0))
            await asyncio.sleep(0)
            await scene.ask(remove=A)
            assert await starting == [C]

    play(scenario)


def test_a_host_that_is_added_again_keeps_its_replicas_share(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, A, B) as scene:
            await scene.ask(remove=A)
            assert "are the same host" in (await scene.ask(add=f"me@{A}"))["text"]
            assert (await scene.ask(add=A))["ok"]
            await scene.release(1)
            assert await scene.allocate(1) == [B]

    play(scenario)


@pytest.mark.parametrize(
    ("add", "remove", "waits", "replicas"), [(f"{C} {D}", "", 0, 4), (f"{C} {D}", "", 1, 4), (f"{C} {D}", A, 0, None)]
)
def test_added_hosts_come_with_the_scale_that_would_use_them(tmp_path: Path, add, remove, waits, replicas) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, A, B) as scene:
            scene.slots += [FakeSlot(2, scene.run, 0)] * waits
            _, _, advice = (await scene.ask(add, remove))["text"].partition("`elastic-train scale --replicas ")
            assert advice == (f"{replicas}` would train on all hosts" if replicas else "")

    play(scenario)


def test_a_host_for_a_waiting_replica_needs_no_scale_and_a_removed_replica_does_not_wait(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, A, B) as scene:
            scene.slots += [FakeSlot(2, scene.run, 0), FakeSlot(3, scene.run, 0, is_removed=True)]
            reply = await scene.ask(add=C)
            assert (reply["text"], reply["waiting"]) == (f"added {C}", [2])

    play(scenario)


def test_an_allocation_waits_for_a_host_that_it_need_not_avoid(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with HostsScene(tmp_path, A, B, C) as scene:
            scheduler = scene.scheduler
            assert [scheduler.may_have_hosts(avoid) for avoid in ([], [A], [C])] == [True, True, False]
            waiting = asyncio.ensure_future(scheduler.allocate_avoiding("replica_0", [C]))
            await let_tasks_run()
            assert "replica_0 waits for a free host" in scene.notes
            await scene.ask(add=D)
            allocation = await waiting
            assert allocation.host_names == [D]
            await scheduler.release(allocation)

    play(scenario)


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
    async def scenario() -> None:
        scene = HostsScene(tmp_path, A, B)
        reply = await scene.ask(add, remove)
        assert not reply["ok"]
        assert message in reply["text"]
        assert scene.scheduler.hosts == [A, B]

    play(scenario)
