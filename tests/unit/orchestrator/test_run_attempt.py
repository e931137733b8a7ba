"""What belongs to one run attempt ends with it, and joiners wait for a donor."""

import asyncio

import pytest

from elastic_train.orchestrator.restart_policy import RequestRestore
from elastic_train.orchestrator.run_attempt import RunAttempt, RunAttemptEnded, StartBarrier
from tests.support.scene import play
from tests.support.waiting import let_tasks_run


def test_pending_work_is_cancelled_when_the_run_attempt_ends() -> None:
    async def scenario() -> None:
        run_attempt, ended = RunAttempt(barrier=StartBarrier(1)), asyncio.Event()

        async def training() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                ended.set()

        waiting = asyncio.ensure_future(run_attempt.run_until_ended(training()))
        await let_tasks_run()
        assert not waiting.done()
        run_attempt.end()
        with pytest.raises(RunAttemptEnded):
            await waiting
        assert ended.is_set()

    play(scenario)


def test_finished_work_returns_its_result_although_the_run_attempt_has_ended() -> None:
    async def scenario() -> None:
        run_attempt = RunAttempt(barrier=StartBarrier(1))
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        done.set_result(7)
        run_attempt.end()
        assert await run_attempt.run_until_ended(done) == 7

    play(scenario)


def test_the_first_restore_request_counts() -> None:
    async def scenario() -> None:
        run_attempt = RunAttempt(barrier=StartBarrier(1))
        asked = asyncio.ensure_future(run_attempt.wait_for_restore_request())
        await let_tasks_run()
        assert not asked.done()
        first = RequestRestore(cause="signal", reason="first")
        run_attempt.request_restore(first)
        run_attempt.request_restore(RequestRestore(cause="hang", reason="second"))
        assert await asked is first

    play(scenario)


def test_a_joiner_waits_until_a_replica_holds_the_state() -> None:
    async def scenario() -> None:
        run_attempt = RunAttempt(barrier=StartBarrier(1))
        # Before the release no replica is a joiner.
        await asyncio.wait_for(run_attempt.wait_for_donor(), 1)
        run_attempt.barrier.remove(0)
        with pytest.raises(TimeoutError):
            await run_attempt.barrier.open_when_ready(0.0, min_slots=1)
        await run_attempt.barrier.open_when_ready(0.0, min_slots=0)
        joiner = asyncio.ensure_future(run_attempt.wait_for_donor())
        await let_tasks_run()
        assert not joiner.done()
        run_attempt.holders.add(1)
        await asyncio.wait_for(joiner, 10)

    play(scenario)


@pytest.mark.parametrize("staying", [[], [0]])
def test_too_few_replicas_wait_for_a_new_one_that_has_no_hosts_yet(staying: list[int]) -> None:
    async def scenario() -> None:
        barrier = StartBarrier(2)
        barrier.mark_blocked(2)
        for slot in {0, 1}.difference(staying):
            barrier.remove(slot)
        arriving = [asyncio.ensure_future(barrier.arrive(slot)) for slot in staying]
        opening = asyncio.ensure_future(barrier.open_when_ready(0.001, min_slots=len(staying) + 1))
        assert not (await asyncio.wait({opening}, timeout=0.05))[0]
        barrier.add(2)
        await asyncio.gather(barrier.arrive(2), *arriving)
        assert await opening == {*staying, 2}

    asyncio.run(scenario())
