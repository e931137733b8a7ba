"""Tells ``memory_growth`` what a process has allocated. Python imports it at its start, as ``sitecustomize``.

Resident memory moves by megabytes with the allocator's moods, which hides a leak of a byte a second. The bytes that
malloc has handed out and not got back move by kilobytes. With ``ENVIRONMENT`` they include Python's objects.

It imports only the standard library, and needs glibc 2.33.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import socket
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

FOLDER = "ELASTIC_TRAIN_MEMORY_PROBE"
"""The variable with the folder in which each process listens, under its pid."""
ENVIRONMENT = {"PYTHONMALLOC": "malloc", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}
"""malloc would count what a thread has freed to its own cache as in use."""

_ANSWER_S = 60.0
_SMALL = {
    "elastic_train.run_state.outer_steps": {"MAX_POINTS": 64, "RECENT": 16, "_CELLS": 8},
    "elastic_train.replica.titan.garbage": {"_FULL_EVERY": 1},
}
"""Bounds of stores and of garbage, shrunk so that the warm-up reaches them. The real ones allow a few megabytes."""
_BUSY_LOG = {"elastic_train.orchestrator.manager": {"_MERGE_S": 1.0, "_EVENT_WAIT_S": 0.0}}
"""As if each replica logged something every second."""
_PERIODIC = frozenset(
    {
        "LeaseWatchdog._watch",
        "Heartbeat._beat",
        "HeartbeatRelay._send",
        "RegistryHeartbeat._run",
        "StorageWatch._probe_until_closed",
    }
)
"""The threads whose ``Event.wait`` is a period. Elsewhere it is a timeout."""

_FAST = 300
"""The speedup of the loops that a load names. The processors limit them first."""
_BRISK = 12
"""That of all other loops. Their number in a process does not grow with the hosts."""

_slept: dict[str, float] = defaultdict(float)
"""The seconds that each hastened loop believes to have slept."""


class _Mallinfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in "a b c d mapped f g in_use i j".split()]  # noqa: SIM905


def ask(folder: Path, pid: int, loops: Collection[str] = ()) -> dict[str, Any] | None:
    """Return a process's ``allocated`` bytes and what its loops have ``slept``; None if it has no probe, or has ended.

    Args:
        loops: those to hasten most, from the first question on; empty: hasten none. Timeouts stay as they are.
    """
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_ANSWER_S)
        connection.connect(str(folder / str(pid)))
        connection.sendall(json.dumps(list(loops)).encode())
        with connection.makefile("rb") as answer:
            return dict(json.load(answer))
    return None


def start() -> None:
    """Answer ``ask`` from now on."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"{os.environ[FOLDER]}/{os.getpid()}")
    listener.listen()
    threading.Thread(target=_serve, args=(listener,), name="memory probe", daemon=True).start()


def _serve(listener: socket.socket) -> None:
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _Mallinfo

    def allocated() -> int:
        # It keeps up to 4096 names alive.
        sys._clear_type_cache()
        figures = mallinfo()
        return int(figures.in_use + figures.mapped)

    is_first = True
    while True:
        with suppress(OSError), listener.accept()[0] as connection:
            loops = json.loads(connection.recv(1024))
            if is_first:
                # Otherwise each collection would hold up the process for a tenth of a second.
                gc.freeze()
                _set(_SMALL)
                if loops:
                    _hasten(loops)
                is_first = False
            connection.sendall(json.dumps({"allocated": _without_garbage(allocated), "slept": dict(_slept)}).encode())


def _without_garbage(allocated: Callable[[], int]) -> int:
    """Measure after a full garbage collection. A rank does its own, always at the same point of a step."""
    if gc.isenabled():
        gc.collect()
        return allocated()
    readings, collected = list[int](), threading.Event()

    def after(phase: str, details: Mapping[str, int]) -> None:
        if phase == "stop" and details["generation"] == 2:
            readings.append(allocated())
            collected.set()

    gc.callbacks.append(after)
    collected.wait()
    gc.callbacks.remove(after)
    return readings[0]


def _set(constants: Mapping[str, Mapping[str, float]]) -> None:
    for module in constants.keys() & sys.modules.keys():
        vars(sys.modules[module]).update(constants[module])


def _hasten(loops: Collection[str]) -> None:
    import asyncio

    sleep, wait = asyncio.sleep, threading.Event.wait

    def shortened(loop: str, seconds: float) -> float:
        _slept[loop] += seconds
        return seconds / (_FAST if loop in loops else _BRISK)

    def short_sleep(delay: float, result: object = None) -> Any:
        return sleep(shortened(sys._getframe(1).f_code.co_qualname, delay), result)

    def short_wait(event: threading.Event, timeout: float | None = None) -> bool:
        if timeout is None or (loop := sys._getframe(1).f_code.co_qualname) not in _PERIODIC:
            return wait(event, timeout)
        return wait(event, shortened(loop, timeout))

    asyncio.sleep, threading.Event.wait = short_sleep, short_wait  # type: ignore[assignment, method-assign]
    _set(_BUSY_LOG)


class _StartWithMonarch:
    """Starts the probe where Monarch is imported. That is after the last fork, which a thread would not survive."""

    has_started = False

    def find_spec(self, name: str, *_: object) -> None:
        if name == "monarch.actor" and not self.has_started:
            self.has_started = True
            start()


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _StartWithMonarch())
