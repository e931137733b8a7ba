"""Threads and the event loop: the standard library's, and the simulator's."""

import asyncio

import pytest

from elastic_train import runtime
from tests.support.stages import LONG_S, SHORT_S, is_pending, on_both_stages, start


@on_both_stages
def test_an_event_times_out_or_wakes_its_waiter(stage):
    event, began = runtime.Event(), runtime.monotonic()
    assert not event.wait(SHORT_S)
    assert runtime.monotonic() - began >= SHORT_S
    waiter = start(event.wait, LONG_S)
    event.set()
    assert waiter.result(LONG_S)
    event.clear()
    assert not event.wait(0)


@on_both_stages
def test_a_woken_waiter_returns_true_although_the_event_is_cleared_again(stage):
    event = runtime.Event()
    waiter = start(event.wait, LONG_S)
    while is_pending(waiter):
        event.set()
        event.clear()
    assert waiter.result()


@pytest.mark.parametrize(("kind", "reenters"), [("Lock", False), ("RLock", True)])
@on_both_stages
def test_a_lock_keeps_other_threads_out(stage, kind, reenters):
    def enter():
        with lock:
            pass

    lock = getattr(runtime, kind)()
    with lock:
        assert lock.acquire(blocking=False) == reenters
        if reenters:
            lock.release()
        other = start(enter)
        assert is_pending(other)
    other.result(LONG_S)


@on_both_stages
def test_a_condition_is_released_wholly_during_a_wait(stage):
    def add():
        with changed:
            items.append(1)
            changed.notify_all()

    changed, items = runtime.Condition(), []
    with changed, changed:
        assert changed.wait_for(lambda: len(items), 0.01) == 0
        start(add)
        assert changed.wait_for(lambda: len(items), LONG_S) == 1


@on_both_stages
def test_a_thread_lives_from_its_start_to_its_end(stage):
    go = runtime.Event()
    thread = runtime.Thread(target=go.wait, args=(LONG_S,), daemon=True)
    assert not thread.is_alive()
    thread.start()
    thread.join(0.01)
    assert thread.is_alive()
    go.set()
    thread.join()
    assert not thread.is_alive()


@on_both_stages
def test_an_executor_works_in_order_and_takes_nothing_after_its_shutdown(stage):
    go, done = runtime.Event(), []
    with runtime.ThreadPoolExecutor(1) as pool:
        held, failing, last = pool.submit(go.wait, LONG_S), pool.submit(int, "x"), pool.submit(done.append, 1)
        cancelled = pool.submit(done.append, 2)
        assert cancelled.cancel()
        with pytest.raises(TimeoutError):
            last.result(0.01)
        assert runtime.wait([held, failing], timeout=0.01).not_done == {held, failing}
        go.set()
        assert runtime.wait([held, last]).done == {held, last}
    assert isinstance(failing.exception(), ValueError)
    assert done == [1]
    with pytest.raises(RuntimeError):
        pool.submit(int)


@on_both_stages
def test_a_queue_keeps_the_order_and_times_out(stage):
    queue = runtime.SimpleQueue()
    with pytest.raises(runtime.Empty):
        queue.get(timeout=0.01)
    start(lambda: [queue.put(number) for number in range(3)])
    assert [queue.get(timeout=LONG_S) for _ in range(3)] == [0, 1, 2]
    assert queue.empty()


@on_both_stages
def test_the_loop_times_out_cancels_and_runs_beside_its_threads(stage):
    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            unwound.append(True)

    async def body():
        go = runtime.Event()
        in_thread = asyncio.ensure_future(asyncio.to_thread(go.wait, LONG_S))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await hang()
        task = asyncio.ensure_future(hang())
        assert (await asyncio.wait({task, in_thread}, timeout=0.01))[0] == set()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        go.set()
        with pytest.raises(ValueError, match="literal"):
            await asyncio.to_thread(int, "x")
        return await in_thread

    unwound = []
    assert stage.run_async(body())
    assert unwound == [True, True]
