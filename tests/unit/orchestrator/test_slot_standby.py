"""When a slot starts a standby beside its replica."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator import standbys
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.standbys import StandbyGate, StandbyKeeper
from tests.support.scene import KILLED, FakeActorGroup, SlotScene, play
from tests.support.waiting import let_tasks_run, until

LOST = ReplicaActorLost(None, "its process has ended")


@asynccontextmanager
async def training(folder: Path, **given: Any) -> AsyncIterator[SlotScene]:
    """Yield a slot whose replica is about to make its first step. Its standby's keeper must outlive the block."""
    scene, earlier_tasks = SlotScene(folder, **given), asyncio.all_tasks()
    await scene.start_training()
    new_tasks = asyncio.all_tasks() - earlier_tasks
    (keeper,) = (task for task in new_tasks if task.get_coro().cr_code is StandbyKeeper.keep_warm.__code__)
    yield scene
    assert not keeper.done()


async def until_called(actors: FakeActorGroup, *calls: str) -> None:
    await until(lambda: actors.standby_calls == list(calls))


async def fail_without_restart(scene: SlotScene) -> None:
    scene.run.run_attempt.holders.clear()
    scene.actors.end_training(KILLED)
    await until(lambda: scene.slot.state is ReplicaState.BACKOFF)


@pytest.fixture
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standbys, "_STANDBY_PAUSE_S", 0.001)


def test_no_standby_starts_before_the_first_step(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with training(tmp_path) as scene:
            await scene.deliver("procs_started", pids=[], created=[])
            await let_tasks_run()
            assert scene.actors.standby_calls == []
            await scene.deliver("first_step")
            await until_called(scene.actors, "make")

    play(scenario)


def test_standbys_of_two_slots_start_one_after_the_other(tmp_path: Path) -> None:
    async def scenario() -> None:
        gate = StandbyGate()
        async with (
            training(tmp_path / "a", standby_gate=gate) as first,
            training(tmp_path / "b", standby_gate=gate) as second,
        ):
            await first.deliver("first_step")
            await until_called(first.actors, "make")
            await second.deliver("first_step")
            await let_tasks_run()
            assert second.actors.standby_calls == []
            first.actors.standby_ready.set()
            await until_called(second.actors, "make")
            await until_called(first.actors, "make", "wait")

    play(scenario)


def test_used_standby_is_replaced_once_the_new_incarnation_trains(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with training(tmp_path) as scene:
            scene.actors.standby_ready.set()
            await scene.deliver("first_step")
            await until_called(scene.actors, "make", "wait")
            await scene.restart()
            scene.actors.standby_ends.put_nowait(True)
            await let_tasks_run()
            await scene.deliver("first_step", incarnation=0)
            await let_tasks_run()
            assert len(scene.actors.standby_calls) == 2
            await scene.deliver("first_step", incarnation=1)
            await until_called(scene.actors, *["make", "wait"] * 2)

    play(scenario)


def test_lost_standby_is_replaced_after_a_pause_that_grows_on_one_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def pause(seconds: float) -> None:
        if seconds >= standbys._STANDBY_PAUSE_S:
            pauses[-1] += seconds
            seconds = 0
        await sleep(seconds)

    monkeypatch.setattr(asyncio, "sleep", pause)

    async def scenario() -> None:
        async with training(tmp_path) as scene:
            actors = scene.actors
            actors.standby_ready.set()
            await scene.deliver("first_step")
            for rounds, was_taken in enumerate([False] * 9 + [True, False], start=1):
                await until_called(actors, *["make", "wait"] * rounds)
                pauses.append(0.0)
                actors.standby_ends.put_nowait(was_taken)
            await until_called(actors, *["make", "wait"] * 12)
            for end in (False, LOST, False):
                pauses.append(0.0)
                actors.standby_ends.put_nowait(end)
                scene.hosts.actor_group = actors = FakeActorGroup()
                actors.standby_ready.set()
                await until_called(actors, "make", "wait")
            pauses.append(0.0)
            actors.standby_ends.put_nowait(False)
            await until_called(actors, *["make", "wait"] * 2)

    play(scenario)
    assert pauses == [5, 10, 20, 40, 80, 160, 300, 300, 300, 0, 5, 5, 5, 5, 5]


@pytest.mark.usefixtures("no_pause")
def test_successor_of_a_lost_replica_actor_gets_a_standby(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with training(tmp_path) as scene:
            lost = scene.actors
            lost.standby_ready.set()
            await scene.deliver("first_step")
            await until_called(lost, "make", "wait")
            scene.actors = successor = FakeActorGroup()
            successor.events = lost.events
            lost.end_training(LOST)
            await until(lambda: "train" in successor.calls)
            lost.standby_ends.put_nowait(LOST)
            await scene.deliver("first_step", incarnation=1)
            await until_called(successor, "make")
            assert len(lost.standby_calls) == 2

    play(scenario)


@pytest.mark.usefixtures("no_pause")
def test_standby_waits_while_the_slot_has_no_replica_actor(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with training(tmp_path) as scene:
            scene.run.standby_gate.on_start_began(1)
            await scene.deliver("first_step")
            scene.hosts.actor_group = None
            scene.run.standby_gate.on_start_ended(1)
            await let_tasks_run()
            assert scene.actors.standby_calls == []
            scene.hosts.actor_group = scene.actors
            await until_called(scene.actors, "make")

    play(scenario)


def test_replica_that_fails_while_it_waits_for_its_turn_gets_no_standby(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with training(tmp_path) as scene:
            scene.run.standby_gate.on_start_began(1)
            await scene.deliver("first_step")
            await let_tasks_run()
            await fail_without_restart(scene)
            scene.run.standby_gate.on_start_ended(1)
            await let_tasks_run()
            assert scene.actors.standby_calls == []

    play(scenario)


def test_failed_start_lets_the_standbys_of_other_slots_start(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with training(tmp_path) as scene:

            async def take_turn() -> None:
                async with scene.run.standby_gate.take_turn():
                    pass

            other_slot = asyncio.ensure_future(take_turn())
            await let_tasks_run()
            assert not other_slot.done()
            await fail_without_restart(scene)
            await other_slot

    play(scenario)
