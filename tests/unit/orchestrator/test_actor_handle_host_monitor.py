"""How it shows that another host is lost."""

import asyncio
from collections.abc import Awaitable, Callable

from elastic_train.clock import SystemClock
from elastic_train.orchestrator.actor_handle import HostMonitor
from tests.support.clocks import ManualClock

SendHeartbeat = Callable[[int], Awaitable[int]]


async def never() -> str:
    await asyncio.Event().wait()
    raise AssertionError("unreachable")


def watch(send_heartbeat: SendHeartbeat, broken: Callable[[], Awaitable[str]] = never) -> HostMonitor:
    return HostMonitor(send_heartbeat, broken, timeout_s=0.5, start_s=0.5, clock=SystemClock())


def test_each_heartbeat_acknowledges_the_last_reply() -> None:
    acknowledged: list[int] = []

    async def send_heartbeat(last: int) -> int:
        acknowledged.append(last)
        if len(acknowledged) > 3:
            await never()
        return len(acknowledged)

    clock = ManualClock()

    async def scene() -> float:
        monitor = HostMonitor(send_heartbeat, never, timeout_s=0.5, start_s=0.5, clock=clock)
        assert "has not answered for" in await monitor.wait_until_lost()
        clock.advance(5.0)
        return monitor.last_heartbeat_at

    assert asyncio.run(scene()) == 0.0
    assert acknowledged == [0, 1, 2, 3]


def test_host_that_never_replies_is_lost() -> None:
    async def send_heartbeat(last: int) -> int:
        await never()
        return last

    clock = ManualClock()
    monitor = HostMonitor(send_heartbeat, never, timeout_s=0.5, start_s=0.5, clock=clock)
    assert "has not answered for" in asyncio.run(monitor.wait_until_lost())
    clock.advance(5.0)
    # It may have been started in this moment, and goes on from then.
    assert monitor.last_heartbeat_at == 5.0


def test_a_broken_connection_is_a_loss_at_once() -> None:
    async def send_heartbeat(last: int) -> int:
        return last + 1

    async def broken() -> str:
        return "its remote shell ended with code 255"

    assert asyncio.run(watch(send_heartbeat, broken).wait_until_lost()) == "its remote shell ended with code 255"


def test_an_actor_that_has_failed_is_no_loss_of_its_host() -> None:
    async def send_heartbeat(last: int) -> int:
        raise RuntimeError("the actor is gone")

    async def scene() -> bool:
        lost = asyncio.ensure_future(watch(send_heartbeat).wait_until_lost())
        done, _ = await asyncio.wait({lost}, timeout=1.5)
        lost.cancel()
        await asyncio.gather(lost, return_exceptions=True)
        return bool(done)

    assert not asyncio.run(scene())
