"""The life of a standby, with processes that do what the test says."""

import asyncio
from typing import Any

import pytest

from elastic_train.replica.startup import rank_launch as module
from elastic_train.replica.startup.rank_launch import Procs, Standby, StandbyState, take_furthest
from tests.support.scene import play

LONG_S = 3600.0
"""Nothing in these tests takes so long."""


class FakeProcs:
    """The processes of a standby: they start, import, answer and end when the test lets them."""

    def __init__(self, *, stopped: bool = False) -> None:
        self.running = asyncio.Event()
        self.imported = asyncio.Event()
        self.error: Exception | None = None
        self.alive = False
        self.stopped = stopped
        self.pings = 0
        self.ended = 0

    async def wait_until_started(self) -> None:
        await self.running.wait()
        self.alive = True
        if self.error:
            raise self.error

    async def warm(self, module: str) -> None:
        await self.imported.wait()

    @property
    def all_alive(self) -> bool:
        return self.alive

    async def ping(self, timeout_s: float) -> bool:
        self.pings += 1
        if self.stopped:
            await asyncio.sleep(min(timeout_s, 0.001))
        return self.alive and not self.stopped

    async def end(self) -> None:
        self.ended += 1
        self.alive = False


class Bench:
    """A standby that is made of fake processes."""

    def __init__(self, *, silence_s: float = LONG_S, start_s: float = LONG_S, stopped: bool = False) -> None:
        self.standby = Standby(silence_s=silence_s, start_s=start_s, module="json")
        self.procs = FakeProcs(stopped=stopped)
        self.started: list[Any] = []
        self.making: asyncio.Task[bool] | None = None

    def make(self) -> asyncio.Task[bool]:
        procs: Any = self.procs
        self.making = asyncio.ensure_future(self.standby.make(lambda: procs, self.started.append))
        return self.making

    async def make_until_warming(self) -> asyncio.Task[bool]:
        making = self.make()
        self.procs.running.set()
        while not self.started:
            await asyncio.sleep(0)
        return making

    async def take(self) -> Any:
        return await self.standby.take()

    async def make_ready(self) -> None:
        making = await self.make_until_warming()
        self.procs.imported.set()
        assert await making


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_POLL_S", 0.001)
    monkeypatch.setattr(module, "_PING_EVERY_S", 0.002)


def test_standby_warms_up_and_hands_over_its_processes() -> None:
    async def scenario() -> None:
        bench = Bench()
        assert bench.standby.state is StandbyState.NONE
        making = bench.make()
        await asyncio.sleep(0)
        assert (bench.standby.state, bench.started) == (StandbyState.WARMING, [])
        bench.procs.running.set()
        bench.procs.imported.set()
        assert await making
        assert (bench.standby.state, bench.started) == (StandbyState.READY, [bench.procs])

        gone = asyncio.ensure_future(bench.standby.wait_until_gone())
        assert await bench.take() is bench.procs
        assert await gone is True
        assert (bench.standby.state, bench.procs.ended) == (StandbyState.NONE, 0)

    play(scenario)


def test_absent_standby_has_nothing_to_take_or_wait_for() -> None:
    async def scenario() -> None:
        standby = Standby(silence_s=LONG_S, start_s=LONG_S, module="json")
        assert await standby.take() is None
        assert await standby.wait_until_gone() is False
        await standby.end()

    play(scenario)


def test_second_request_starts_no_second_standby() -> None:
    async def scenario() -> None:
        bench = Bench()
        making = await bench.make_until_warming()
        assert await bench.make() is False
        bench.procs.imported.set()
        assert await making
        assert await bench.make() is True
        assert bench.started == [bench.procs]

    play(scenario)


def test_taken_processes_are_neither_pinged_nor_killed() -> None:
    async def scenario() -> None:
        bench = Bench()
        await bench.make_ready()
        procs = await bench.take()
        bench.procs.alive = False
        await bench.standby.end()
        pings = bench.procs.pings
        bench.procs = FakeProcs()
        await bench.make_ready()
        while not bench.procs.pings:
            await asyncio.sleep(0.001)
        assert isinstance(procs, FakeProcs)
        assert (procs.pings, procs.ended) == (pings, 0)

    play(scenario)


def test_take_waits_for_a_warming_standby() -> None:
    async def scenario() -> None:
        bench = Bench()
        making = await bench.make_until_warming()
        taking = asyncio.ensure_future(bench.take())
        await asyncio.sleep(0)
        assert await bench.standby.wait_until_gone() is True
        assert not taking.done()
        bench.procs.imported.set()
        assert await taking is bench.procs
        assert await making is False
        assert bench.procs.ended == 0

    play(scenario)


@pytest.mark.parametrize("trouble", ["dies", "stops"])
def test_take_does_not_wait_for_a_standby_lost_while_warming(trouble: str) -> None:
    async def scenario() -> None:
        bench = Bench(silence_s=0.001)
        making = await bench.make_until_warming()
        taking = asyncio.ensure_future(bench.take())
        await asyncio.sleep(0)
        bench.procs.alive, bench.procs.stopped = trouble != "dies", True
        assert await taking is None
        assert await making is False
        assert bench.procs.ended
        assert bench.standby.state is StandbyState.NONE

    play(scenario)


@pytest.mark.parametrize("trouble", ["dies", "stops"])
def test_lost_standby_is_killed_and_can_be_replaced(trouble: str) -> None:
    async def scenario() -> None:
        bench = Bench()
        await bench.make_ready()
        gone = asyncio.ensure_future(bench.standby.wait_until_gone())
        bench.procs.alive, bench.procs.stopped = trouble != "dies", True
        assert await gone is False
        assert await bench.take() is None
        while not bench.procs.ended:
            await asyncio.sleep(0)
        bench.procs = FakeProcs()
        await bench.make_ready()
        assert await bench.take() is bench.procs

    play(scenario)


@pytest.mark.parametrize("trouble", ["dies", "stops"])
def test_take_detects_an_unnoticed_loss(trouble: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_POLL_S", LONG_S)

    async def scenario() -> None:
        bench = Bench()
        await bench.make_ready()
        bench.procs.alive, bench.procs.stopped = trouble != "dies", True
        assert await bench.take() is None
        assert bench.procs.ended == 1

    play(scenario)


def test_processes_that_cannot_be_started_are_no_standby() -> None:
    def start() -> Procs:
        raise RuntimeError("no host")

    async def scenario() -> None:
        bench = Bench()
        assert await bench.standby.make(start, bench.started.append) is False
        assert await bench.standby.wait_until_gone() is False
        bench.procs.error = RuntimeError("no process")
        bench.procs.running.set()
        assert await bench.make() is False
        assert await bench.standby.wait_until_gone() is False
        assert (bench.procs.ended, bench.started) == (1, [])
        assert bench.standby.state is StandbyState.NONE

    play(scenario)


@pytest.mark.parametrize("runs", [False, True], ids=["does not start", "does not get ready"])
def test_slow_standby_is_killed(runs: bool) -> None:
    async def scenario() -> None:
        bench = Bench(silence_s=LONG_S if runs else 0.001, start_s=0.001)
        if runs:
            bench.procs.running.set()
        assert await bench.make() is False
        assert bench.procs.ended == 1
        assert await bench.standby.wait_until_gone() is False

    play(scenario)


@pytest.mark.parametrize("at", ["starting", "warming", "ready"])
def test_ending_a_standby_kills_its_processes_and_wakes_all_waiters(at: str) -> None:
    async def scenario() -> None:
        bench = Bench()
        if at == "ready":
            await bench.make_ready()
        elif at == "warming":
            await bench.make_until_warming()
        else:
            bench.make()
            await asyncio.sleep(0)
        gone = asyncio.ensure_future(bench.standby.wait_until_gone())
        await bench.standby.end()
        assert bench.procs.ended == 1
        assert await gone is False
        assert bench.making is not None
        assert await bench.making is (at == "ready")
        assert await bench.take() is None

    play(scenario)


@pytest.mark.parametrize("at", ["importing", "asked"])
def test_cancelled_take_leaves_no_processes(at: str) -> None:
    async def scenario() -> None:
        bench = Bench()
        if at == "importing":
            await bench.make_until_warming()
        else:
            await bench.make_ready()
            answers = asyncio.Event()

            async def ping(timeout_s: float) -> bool:
                answers.set()
                await asyncio.sleep(LONG_S)
                return True

            bench.procs.ping = ping  # type: ignore[method-assign]
        taking = asyncio.ensure_future(bench.take())
        if at == "asked":
            await answers.wait()
        else:
            await asyncio.sleep(0)
        taking.cancel()
        await asyncio.wait({taking})
        assert taking.cancelled()
        assert bench.procs.ended
        assert await bench.making is (at == "asked")  # type: ignore[misc]
        assert bench.standby.state is StandbyState.NONE

    play(scenario)


def test_a_process_that_survives_does_not_keep_the_replica_from_new_ones() -> None:
    async def scenario() -> None:
        bench = Bench(stopped=True)
        await bench.make_ready()

        async def end() -> None:
            raise RuntimeError("processes survive SIGKILL")

        bench.procs.end = end  # type: ignore[method-assign]
        assert await bench.take() is None

    play(scenario)


def test_ready_standby_is_taken_before_a_warming_one() -> None:
    async def scenario() -> None:
        none, warming, ready = Bench(), Bench(), Bench()
        making = await warming.make_until_warming()
        await ready.make_ready()
        standbys = [none.standby, warming.standby, ready.standby]
        taken: Any = await take_furthest(standbys)
        assert taken is ready.procs
        warming.procs.imported.set()
        taken = await take_furthest(standbys)
        assert taken is warming.procs
        assert await making is False
        assert await take_furthest(standbys) is None

    play(scenario)


def test_silent_standby_is_skipped_for_the_next() -> None:
    async def scenario() -> None:
        mute, ready = Bench(silence_s=0.01, stopped=True), Bench()
        await ready.make_ready()
        await mute.make_ready()
        taken: Any = await take_furthest([mute.standby, ready.standby])
        assert taken is ready.procs

    play(scenario)
