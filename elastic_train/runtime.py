"""The one source of time, threads and randomness for the code of a run.

The names are the standard library's own objects, so they cost nothing. The fault simulator (``scripts/explore``)
replaces them with a virtual clock, its own threads and a seeded generator. So callers write ``runtime.monotonic()``
where they need it, and bind none of these names while they are imported: not by ``from``, as a default, or as a base.
"""

from __future__ import annotations

import time as _time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from queue import Empty, SimpleQueue
from random import Random, SystemRandom
from threading import Condition, Event, Lock, RLock, Thread, Timer, current_thread
from time import monotonic, sleep
from time import time as now

__all__ = [
    "Condition", "Empty", "Event", "Future", "Lock", "RLock", "Random", "SimpleQueue", "Thread", "ThreadPoolExecutor",
    "Timer", "boot_time", "chance", "current_thread", "monotonic", "now", "sleep", "token_hex", "wait",
]  # fmt: skip

chance: Random = SystemRandom()
"""Fit for secrets. It is not the global generator, which belongs to the training and is alike on all replicas."""


def boot_time() -> float:
    """As ``monotonic``, but it goes on while the host is suspended."""
    return _time.clock_gettime(_time.CLOCK_BOOTTIME)


def token_hex(size: int) -> str:
    """Return ``size`` random bytes in hexadecimal."""
    return chance.randbytes(size).hex()
