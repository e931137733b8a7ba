"""An actor, and what a controller does with it, under Monarch and under its stand-in. Its process imports little."""

import asyncio
import os
from collections.abc import Callable
from typing import Any

from monarch.actor import Actor, ActorError, concurrent_endpoint

from elastic_train.futures import result

_LONG_S = 120.0
_ANSWER_S = 2.0


class EchoActor(Actor):
    def __init__(self, greeting: str) -> None:
        self._greeting = greeting

    @concurrent_endpoint
    async def greet(self, name: str) -> str:
        return f"{self._greeting} {name}"

    @concurrent_endpoint
    async def fail(self) -> None:
        raise OSError("no room")

    @concurrent_endpoint
    async def send_to(self, port: Any, value: int) -> None:
        port.send(value)

    @concurrent_endpoint
    async def run(self, work: Callable[[], Any]) -> Any:
        return work()

    @concurrent_endpoint
    async def hang(self) -> None:
        await asyncio.Event().wait()


async def use_actors(
    host: Any, channel: Any, own_pid: Callable[[], int] = os.getpid, kill: Callable[[int, int], None] = os.kill
) -> int:
    """Check results, errors, ports and a kill. Return the pid of an actor that is left running."""
    killed, left = (
        host.spawn_procs({"replica": 1}, name=name, bootstrap_command=None).spawn("echo", EchoActor, "hello")
        for name in ("killed", "left")
    )
    async with asyncio.timeout(_LONG_S):
        hanging = asyncio.ensure_future(result(killed.hang.call_one()))
        assert await killed.greet.call_one("you") == "hello you"
        (error,) = await asyncio.gather(result(killed.fail.call_one()), return_exceptions=True)
        assert isinstance(error, ActorError)
        assert isinstance(error.exception, OSError)
        port, receiver = channel.open()
        for value in range(3):
            killed.send_to.broadcast(port, value)
        assert [await receiver.recv() for _ in range(3)] == [0, 1, 2]

        kill(await killed.run.call_one(own_pid), 9)
        # Such a call waits for ever, so the product must watch the process.
        await asyncio.wait({hanging}, timeout=_ANSWER_S)
        assert not hanging.done()
        hanging.cancel()
        return int(await left.run.call_one(own_pid))
