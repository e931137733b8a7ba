"""Reads and steers the null device from a process that has it."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields
from functools import cache


@dataclass
class Counts:
    """What all threads of a process have asked of the device."""

    launches: int = 0
    """Kernels of torch and Triton, calls of cuBLAS, and collectives."""
    waits: int = 0
    """Calls that block the host until a stream, an event or the device is ready. Each blocking copy makes one."""
    peer_collectives: int = 0
    """Between replicas. A thread polls each until it ends, so that a peer's death can interrupt it."""
    copies: int = 0
    bytes_to_device: int = 0
    bytes_to_host: int = 0
    kernels_loaded: int = 0
    """Compiled for sm_90."""
    revokes: int = 0
    jobs_freed_twice: int = 0
    """Revokes of a communicator that was still launching a collective, which NCCL does not survive."""


@cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL("libcuda.so.1")
    library.null_device_count.restype = ctypes.c_long
    return library


def totals() -> Counts:
    """Return the counts since the process began."""
    return Counts(*(_library().null_device_count(field.name.encode()) for field in fields(Counts)))


@contextmanager
def counted() -> Iterator[Counts]:
    """Yield the counts of the block. They are filled in at its end."""
    before, counts = totals(), Counts()
    yield counts
    for name, total in vars(totals()).items():
        setattr(counts, name, total - getattr(before, name))


@contextmanager
def connecting_slowly() -> Iterator[None]:
    """Within the block no collective between replicas gets launched, as when it waits for a peer to connect."""
    _library().null_device_hold_jobs(True)
    try:
        yield
    finally:
        _library().null_device_hold_jobs(False)
