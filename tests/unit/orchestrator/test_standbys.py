"""When a standby may be made."""

import asyncio

from elastic_train.orchestrator.standbys import StandbyGate
from tests.support.scene import play
from tests.support.waiting import let_tasks_run


def test_gate_admits_one_standby_at_a_time() -> None:
    async def scenario() -> None:
        gate, log, ends = StandbyGate(), list[str](), {name: asyncio.Event() for name in "ab"}

        async def make(name: str) -> None:
            async with gate.take_turn():
                log.append(f"{name} begins")
                await ends[name].wait()
                log.append(f"{name} ends")

        tasks = [asyncio.ensure_future(make(name)) for name in "ab"]
        ends["b"].set()
        await let_tasks_run()
        assert log == ["a begins"]
        ends["a"].set()
        await asyncio.gather(*tasks)
        assert log == ["a begins", "a ends", "b begins", "b ends"]

    play(scenario)


def test_gate_admits_no_standby_while_a_replica_starts() -> None:
    async def scenario() -> None:
        gate, entered = StandbyGate(), asyncio.Event()

        async def make() -> None:
            async with gate.take_turn():
                entered.set()

        gate.on_start_began(0)
        gate.on_start_began(1)
        gate.on_start_began(1)
        task = asyncio.ensure_future(make())
        await let_tasks_run()
        gate.on_start_ended(1)
        await let_tasks_run()
        assert not entered.is_set()
        gate.on_start_ended(7)
        gate.on_start_ended(0)
        await task
        assert entered.is_set()

    play(scenario)


def test_a_standby_that_gives_up_or_fails_leaves_the_turn_to_the_next() -> None:
    async def scenario() -> None:
        gate, entered = StandbyGate(), list[str]()

        async def make(name: str) -> None:
            async with gate.take_turn():
                entered.append(name)
                if name == "fails":
                    raise RuntimeError(name)

        gate.on_start_began(0)
        tasks = {name: asyncio.ensure_future(make(name)) for name in ("gives up", "fails", "next")}
        await let_tasks_run()
        tasks["gives up"].cancel()
        gate.on_start_ended(0)
        await asyncio.wait(tasks.values())
        assert entered == ["fails", "next"]

    play(scenario)
