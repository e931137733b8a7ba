"""The functions and counters of ``library/device.cpp``, in a process that has the device."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from scripts.testbed.simulated_device.settings import LIBRARY_VARIABLE

_COPIES = ("to_device_pageable", "to_device_locked", "to_host_pageable", "to_host_locked")


class Counters(ctypes.Structure):
    """In bytes, but for ``refusals``, which counts out-of-memory errors."""

    _fields_ = tuple(
        (name, ctypes.c_int64)
        for name in ("capacity", "allocated", "peak_allocated", "reserved", "peak_reserved", *_COPIES, "refusals")
    )


def load(torch_folder: Path) -> None:
    """Load the library, after those of torch that it needs."""
    ctypes.CDLL(str(torch_folder / "lib" / "libtorch_cpu.so"))
    library()


@cache
def library() -> ctypes.CDLL:
    loaded = ctypes.CDLL(os.environ[LIBRARY_VARIABLE])
    loaded.simulated_counters.restype = ctypes.POINTER(Counters)
    loaded.simulated_start.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_char_p)
    loaded.simulated_host_register.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    loaded.simulated_host_unregister.argtypes = (ctypes.c_void_p,)
    return loaded


def counters() -> Counters:
    """Return this process's counters. They change as it goes on."""
    return library().simulated_counters().contents


@contextmanager
def copied_bytes() -> Iterator[dict[str, int]]:
    """Count what all threads copy between host and device inside the context, apart from NCCL.

    The dictionary is filled on exit, with the keys ``to_{device,host}_{pageable,locked}``.
    """
    before = {name: getattr(counters(), name) for name in _COPIES}
    copied: dict[str, int] = {}
    yield copied
    copied.update({name: getattr(counters(), name) - count for name, count in before.items()})


@contextmanager
def hidden() -> Iterator[None]:
    """Hide what hardware would not do: this thread's waits order nothing, and its copies and memory are not counted."""
    library().simulated_hide(1)
    try:
        yield
    finally:
        library().simulated_hide(-1)
