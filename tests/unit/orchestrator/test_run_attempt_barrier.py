import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from elastic_train.orchestrator.run_attempt import StartBarrier
from tests.support.waiting import let_tasks_run

LONG_S = 3600.0

Scenario = Callable[[StartBarrier], Coroutine[Any, Any, None]]


def play(slots: int, scenario: Scenario) -> None:
    asyncio.run(scenario(StartBarrier(slots)))


def test_barrier_opens_once_the_last_slot_is_ready() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        release = asyncio.ensure_future(barrier.open_when_ready(LONG_S, min_slots=1))
        arrivals = [asyncio.ensure_future(barrier.arrive(slot)) for slot in (2, 0)]
        await let_tasks_run()
        assert not barrier.is_open
        assert not any(arrival.done() for arrival in arrivals)

        await barrier.arrive(1)
        await let_tasks_run()

        assert all(arrival.done() for arrival in arrivals)
        assert await release == {0, 1, 2}

    play(3, scenario)


def test_barrier_opens_for_the_ready_slots_at_the_timeout() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        arrivals = [asyncio.ensure_future(barrier.arrive(slot)) for slot in (0, 2)]

        assert await barrier.open_when_ready(0.01, min_slots=2) == {0, 2}

        await asyncio.gather(*arrivals)
        await barrier.wait()

    play(3, scenario)


def test_barrier_stays_closed_if_too_few_slots_are_ready() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        arrival = asyncio.ensure_future(barrier.arrive(0))

        with pytest.raises(TimeoutError):
            await barrier.open_when_ready(0.01, min_slots=2)

        assert not barrier.is_open
        arrival.cancel()

    play(3, scenario)


def test_timeout_restarts_while_other_slots_are_blocked() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        barrier.mark_blocked(1)
        barrier.mark_blocked(2)
        arrival = asyncio.ensure_future(barrier.arrive(0))
        release = asyncio.ensure_future(barrier.open_when_ready(0.01, min_slots=2))
        done, _ = await asyncio.wait({release}, timeout=0.1)
        assert not done

        barrier.mark_unblocked(1)
        second = asyncio.ensure_future(barrier.arrive(1))

        # The third still waits for its hosts, and comes later.
        assert await release == {0, 1}
        await asyncio.gather(arrival, second)

    play(3, scenario)


def test_unblocking_a_slot_restarts_the_timeout_only_once() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        now = [0.0]
        asyncio.get_running_loop().time = lambda: now[0]  # type: ignore[method-assign]
        arrival = asyncio.ensure_future(barrier.arrive(0))
        barrier.mark_blocked(1)
        release = asyncio.ensure_future(barrier.open_when_ready(100.0, min_slots=1))
        released = []
        for now[0], is_let_start in ((90.0, True), (189.0, True), (191.0, False)):
            await let_tasks_run()
            if is_let_start:
                barrier.mark_unblocked(1)
                await let_tasks_run()
            released.append(release.done())
        assert released == [False, False, True]
        await arrival

    play(2, scenario)


def test_barrier_times_out_once_no_slot_is_blocked() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        barrier.mark_blocked(1)
        barrier.mark_unblocked(1)
        with pytest.raises(TimeoutError):
            await barrier.open_when_ready(0.01, min_slots=1)

    play(2, scenario)


def test_barrier_does_not_wait_for_a_retired_slot() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        release = asyncio.ensure_future(barrier.open_when_ready(LONG_S, min_slots=1))
        arrival = asyncio.ensure_future(barrier.arrive(0))
        await let_tasks_run()
        before = barrier.is_open

        barrier.remove(1)
        await let_tasks_run()

        assert (before, barrier.is_open) == (False, True)
        await arrival
        assert await release == {0}

    play(2, scenario)


def test_barrier_stays_closed_without_slots() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        barrier.remove(0)

        with pytest.raises(TimeoutError):
            await barrier.open_when_ready(0.01, min_slots=1)

    play(1, scenario)


def test_late_slot_passes_at_once() -> None:
    async def scenario(barrier: StartBarrier) -> None:
        arrival = asyncio.ensure_future(barrier.arrive(0))
        admitted = await barrier.open_when_ready(0.01, min_slots=1)

        await barrier.arrive(1)

        await arrival
        assert admitted == {0}

    play(2, scenario)
