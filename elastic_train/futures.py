"""Helpers for asyncio tasks, for threads, and for Monarch's futures and endpoints."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Any, ParamSpec, Protocol, TypeVar

from elastic_train import runtime

logger = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
_Result_co = TypeVar("_Result_co", covariant=True)


class Endpoint(Protocol[P, _Result_co]):
    """An actor's method, as its callers see it. Monarch ships no type information."""

    def call_one(self, *args: P.args, **kwargs: P.kwargs) -> Awaitable[_Result_co]: ...

    def call(self, *args: P.args, **kwargs: P.kwargs) -> Awaitable[Any]: ...

    def broadcast(self, *args: P.args, **kwargs: P.kwargs) -> None: ...


def loop_time() -> float:
    """Return the time of the running event loop, by which its sleeps and timeouts go."""
    return asyncio.get_running_loop().time()


async def result(future: Awaitable[T]) -> T:
    """Await a Monarch future. Those are awaitable, but are not coroutines."""
    return await future


async def within(seconds: float, future: Any, warning: str) -> bool:
    """Wait at most ``seconds`` for a shutdown, and return whether it succeeded.

    Errors are only logged, because a lost host must not block the rest.
    """
    try:
        await asyncio.wait_for(result(future), seconds)
    except Exception as error:
        logger.warning("%s: %s", warning, str(error) or type(error).__name__)
        return False
    return True


async def first_of(*work: Awaitable[T]) -> set[asyncio.Future[T]]:
    """Wait for the first of several tasks, cancel the others, and return those that had finished."""
    tasks: list[asyncio.Future[T]] = [asyncio.ensure_future(awaitable) for awaitable in work]
    try:
        return (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]
    finally:
        await cancel_all(tasks)


async def cancel_all(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel tasks and wait until they have ended. Ignore their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def in_daemon_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> runtime.Future[T]:
    """Start work that may wait for ever. An executor's thread would keep the process from ending."""
    future = runtime.Future[T]()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work(*args, **kwargs))
        except BaseException as error:
            future.set_exception(error)

    runtime.Thread(target=run, name=getattr(work, "__name__", None), daemon=True).start()
    return future


async def from_storage(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """As ``asyncio.to_thread``, but work that is cancelled delays neither the loop's end nor that of the process."""
    return await asyncio.wrap_future(in_daemon_thread(work, *args, **kwargs))
