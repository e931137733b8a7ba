"""When a slot has a standby made beside its replica, and what becomes of one whose ReplicaActor is gone."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from elastic_train.lifecycle import Trigger
from elastic_train.orchestrator import standbys as module
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.slot import ReplicaSlot
from elastic_train.orchestrator.standbys import StandbyGate
from elastic_train.replica.segments import SegmentRecords
from tests.support.contexts import context_in

SLOT = 1


class FakeActorGroup:
    """ReplicaActors that make a standby when the test lets them, and tell its end when the test says so."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.ready = asyncio.Event()
        self._answers: asyncio.Queue[bool | ReplicaActorLost] = asyncio.Queue()

    def gone(self, *, taken: bool) -> None:
        self._answers.put_nowait(taken)

    def dies(self) -> None:
        self._answers.put_nowait(ReplicaActorLost(None, "its process has ended"))

    async def make_standby(self, number: int) -> None:
        assert number == 0
        self.asked.append("make_standby")
        await self.ready.wait()

    async def wait_until_standby_gone(self, number: int) -> bool:
        assert number == 0
        self.asked.append("standby_gone")
        answer = await self._answers.get()
        if isinstance(answer, ReplicaActorLost):
            raise answer
        return answer


def new_slot(folder: Path, standby_gate: StandbyGate | None = None) -> ReplicaSlot:
    context = context_in(folder, standby_gate=standby_gate or StandbyGate())
    return ReplicaSlot(SLOT, context, lambda slot: 1)


def hears(slot: ReplicaSlot, name: str, incarnation: int, **fields: Any) -> None:
    event = {"t": 0.0, "event": name, "replica": SLOT, "incarnation": incarnation, **fields}
    slot._hosts.segments._append(SegmentRecords(events=[event], metrics=[], offsets=(1, 0)))


def begins(slot: ReplicaSlot, number: int) -> None:
    """As the slot does when it starts an incarnation."""
    slot._number = number
    slot._standbys.training.clear()
    slot._run.standby_gate.starts(SLOT)


@contextlib.asynccontextmanager
async def keeping(slot: ReplicaSlot, actors: FakeActorGroup) -> AsyncIterator[None]:
    slot._hosts.actor_group = actors  # type: ignore[assignment]
    task = asyncio.ensure_future(slot._standbys.keep(0))
    try:
        async with asyncio.timeout(60):
            yield
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.wait({task})


async def settle() -> None:
    """Let everything go as far as it can."""
    for _ in range(20):
        await asyncio.sleep(0)


async def until_asked(actors: FakeActorGroup, *endpoints: str) -> None:
    while actors.asked != list(endpoints):
        await asyncio.sleep(0.001)


@pytest.fixture
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_STANDBY_PAUSE_S", 0.001)


def test_there_is_none_before_the_first_step(tmp_path: Path) -> None:
    async def check() -> None:
        slot, actors = new_slot(tmp_path), FakeActorGroup()
        begins(slot, 0)
        async with keeping(slot, actors):
            hears(slot, "procs_started", 0, pids=[], created=[])
            await settle()
            assert actors.asked == []
            hears(slot, "first_step", 0)
            await until_asked(actors, "make_standby")

    asyncio.run(check())


def test_they_are_made_one_after_the_other(tmp_path: Path) -> None:
    async def check() -> None:
        standby_gate = StandbyGate()
        slots = [new_slot(tmp_path / name, standby_gate) for name in "ab"]
        first, second = FakeActorGroup(), FakeActorGroup()
        async with keeping(slots[0], first), keeping(slots[1], second):
            begins(slots[0], 0)
            hears(slots[0], "first_step", 0)
            await until_asked(first, "make_standby")
            slots[1]._number = 0
            hears(slots[1], "first_step", 0)
            await settle()
            assert second.asked == []
            first.ready.set()
            await until_asked(second, "make_standby")
            await until_asked(first, "make_standby", "standby_gone")

    asyncio.run(check())


def test_it_is_made_again_after_it_was_taken_once_the_replica_trains(tmp_path: Path) -> None:
    async def check() -> None:
        slot, actors = new_slot(tmp_path), FakeActorGroup()
        actors.ready.set()
        begins(slot, 0)
        hears(slot, "first_step", 0)
        async with keeping(slot, actors):
            await until_asked(actors, "make_standby", "standby_gone")
            begins(slot, 1)
            actors.gone(taken=True)
            await settle()
            hears(slot, "first_step", 0)
            await settle()
            assert len(actors.asked) == 2
            # No pause: with one of hours this would not be reached.
            hears(slot, "first_step", 1)
            await until_asked(actors, *["make_standby", "standby_gone"] * 2)

    asyncio.run(check())


def test_one_that_was_lost_is_made_again_after_a_pause_that_grows_on_one_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def pause(seconds: float) -> None:
        if seconds >= module._STANDBY_PAUSE_S:
            pauses[-1] += seconds
            seconds = 0
        await sleep(seconds)

    monkeypatch.setattr(asyncio, "sleep", pause)

    async def check() -> None:
        slot, actors = new_slot(tmp_path), FakeActorGroup()
        actors.ready.set()
        begins(slot, 0)
        hears(slot, "first_step", 0)
        async with keeping(slot, actors):
            for rounds, taken in enumerate([False] * 9 + [True, False], start=1):
                await until_asked(actors, *["make_standby", "standby_gone"] * rounds)
                pauses.append(0.0)
                actors.gone(taken=taken)
            await until_asked(actors, *["make_standby", "standby_gone"] * 12)
            for is_preempted in (True, False, True):
                pauses.append(0.0)
                actors.gone(taken=False) if is_preempted else actors.dies()
                slot._hosts.actor_group = actors = FakeActorGroup()
                actors.ready.set()
                await until_asked(actors, "make_standby", "standby_gone")
            pauses.append(0.0)
            actors.gone(taken=False)
            await until_asked(actors, *["make_standby", "standby_gone"] * 2)

    asyncio.run(check())
    assert pauses == [5, 10, 20, 40, 80, 160, 300, 300, 300, 0, 5, 5, 5, 5, 5]


@pytest.mark.usefixtures("no_pause")
def test_a_new_replica_actor_has_one_made_as_well(tmp_path: Path) -> None:
    async def check() -> None:
        slot, lost, new = new_slot(tmp_path), FakeActorGroup(), FakeActorGroup()
        lost.ready.set()
        begins(slot, 0)
        hears(slot, "first_step", 0)
        async with keeping(slot, lost):
            await until_asked(lost, "make_standby", "standby_gone")
            begins(slot, 1)
            slot._hosts.actor_group = None
            lost.dies()
            await settle()
            slot._hosts.actor_group = new  # type: ignore[assignment]
            hears(slot, "first_step", 1)
            await until_asked(new, "make_standby")
            assert len(lost.asked) == 2

    asyncio.run(check())


@pytest.mark.usefixtures("no_pause")
def test_without_a_replica_actor_it_waits_and_lets_the_others_go_on(tmp_path: Path) -> None:
    async def check() -> None:
        slot, actors = new_slot(tmp_path), FakeActorGroup()
        begins(slot, 0)
        hears(slot, "first_step", 0)
        async with keeping(slot, actors):
            slot._hosts.actor_group = None
            await settle()
            assert actors.asked == []
            slot._hosts.actor_group = actors  # type: ignore[assignment]
            await until_asked(actors, "make_standby")

    asyncio.run(check())


def test_a_replica_that_failed_while_it_waited_for_its_turn_gets_none(tmp_path: Path) -> None:
    async def check() -> None:
        standby_gate = StandbyGate()
        slot, actors = new_slot(tmp_path, standby_gate), FakeActorGroup()
        standby_gate.starts(0)
        begins(slot, 0)
        hears(slot, "first_step", 0)
        async with keeping(slot, actors):
            await settle()
            begins(slot, 1)
            slot.apply(Trigger.ALLOCATED)
            slot.apply(Trigger.FAILED)
            standby_gate.started(0)
            await settle()
            assert actors.asked == []

    asyncio.run(check())


def test_others_may_make_one_once_a_replica_has_failed_to_start(tmp_path: Path) -> None:
    async def check() -> None:
        slot = new_slot(tmp_path)
        begins(slot, 0)
        slot.apply(Trigger.ALLOCATED)
        had = asyncio.Event()

        async def other() -> None:
            async with slot._run.standby_gate.turn():
                had.set()

        task = asyncio.ensure_future(other())
        await settle()
        assert not had.is_set()
        slot.apply(Trigger.FAILED)
        await asyncio.wait_for(task, 60)

    asyncio.run(check())


@pytest.mark.parametrize("made_beside", [2, 1], ids=["this incarnation", "the one before"])
def test_a_standby_without_an_actor_is_ended(tmp_path: Path, made_beside: int) -> None:
    slot = new_slot(tmp_path)
    slot._number = 2
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        try:
            created = psutil.Process(process.pid).create_time()
            hears(slot, "standby_started", made_beside, pids=[process.pid], created=[created])
            asyncio.run(slot.shut_down())
            assert process.wait(60) == -9
        finally:
            process.kill()
