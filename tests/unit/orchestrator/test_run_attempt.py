"""What belongs to one run attempt ends with it, and joiners wait for a donor."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from elastic_train.orchestrator.run_attempt import RestoreRequest, RunAttempt, RunAttemptEnded, StartBarrier


async def settle() -> None:
    """Let every task run until it waits."""
    for _ in range(10):
        await asyncio.sleep(0)


def play(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(scenario)


def test_what_is_waited_for_ends_with_the_run_attempt() -> None:
    async def scenario() -> None:
        run_attempt, ended = RunAttempt(barrier=StartBarrier(1)), asyncio.Event()

        async def training() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                ended.set()

        waiting = asyncio.ensure_future(run_attempt.unless_over(training()))
        await settle()
        assert not waiting.done()
        run_attempt.end()
        with pytest.raises(RunAttemptEnded):
            await waiting
        assert ended.is_set()

    play(scenario())


def test_what_is_done_counts_even_at_the_end() -> None:
    async def scenario() -> None:
        run_attempt = RunAttempt(barrier=StartBarrier(1))
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        done.set_result(7)
        run_attempt.end()
        assert await run_attempt.unless_over(done) == 7

    play(scenario())


def test_the_first_restore_request_counts() -> None:
    async def scenario() -> None:
        run_attempt = RunAttempt(barrier=StartBarrier(1))
        asked = asyncio.ensure_future(run_attempt.asked())
        await settle()
        assert not asked.done()
        first = RestoreRequest(cause="signal", reason="first")
        run_attempt.ask_to_restore(first)
        run_attempt.ask_to_restore(RestoreRequest(cause="hang", reason="second"))
        assert await asked is first

    play(scenario())


def test_a_joiner_waits_until_a_replica_holds_the_state() -> None:
    async def scenario() -> None:
        run_attempt = RunAttempt(barrier=StartBarrier(1))
        # Before the release no replica is a joiner.
        await asyncio.wait_for(run_attempt.worth_joining(), 1)
        run_attempt.barrier.give_up(0)
        with pytest.raises(TimeoutError):
            await run_attempt.barrier.release_when_ready(0.0, least=1)
        await run_attempt.barrier.release_when_ready(0.0, least=0)
        joiner = asyncio.ensure_future(run_attempt.worth_joining())
        await settle()
        assert not joiner.done()
        run_attempt.holders.add(1)
        await asyncio.wait_for(joiner, 10)

    play(scenario())
