"""Waits in tests: for what is meant to happen, with a timeout."""

import asyncio
import threading
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

_POLL_S = 0.02
_LOOP_POLL_S = 0.002
_LOOP_TURNS = 20
_SOON_S = 30.0


def wait_until(condition: Callable[[], T | None], *, within_s: float = 60.0) -> T:
    """Poll ``condition`` until it gives something true, and return that; fails when the time is up."""
    deadline = time.monotonic() + within_s
    pause = threading.Event()
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {within_s} s: {condition}"
        pause.wait(_POLL_S)
    return value


async def until(condition: Callable[[], T | None], *, within_s: float = 60.0) -> T:
    """As ``wait_until``, while the event loop runs."""
    deadline = time.monotonic() + within_s
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {within_s} s: {condition}"
        await asyncio.sleep(_LOOP_POLL_S)
    return value


async def let_tasks_run() -> None:
    """Let every other task run until it waits for time, I/O or the test."""
    for _ in range(_LOOP_TURNS):
        await asyncio.sleep(0)


def soon() -> float:
    """Return a deadline on the monotonic clock that only a hang misses."""
    return time.monotonic() + _SOON_S
