"""What Linux offers for large memory and Python has no name for: pages made ahead, huge, and on a NUMA node.

Each request only makes the memory faster, and leaves its content alone. A kernel may refuse any of them.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import platform

HUGE_PAGE = 2 << 20

_POPULATE_WRITE = 23
"""Since Linux 5.14."""
_COLLAPSE = 25
"""Since Linux 6.1. It works on shared memory although ``transparent_hugepage/shmem_enabled`` is "never"."""
_MAP_FIXED = 0x10
_MBIND = {"x86_64": 237, "aarch64": 235}
_PREFERRED = 1

_libc = ctypes.CDLL(None, use_errno=True)
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
_libc.mmap.restype = ctypes.c_void_p


def address_of(memory: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def map_aligned(file: int, size: int) -> memoryview:
    """Map the first ``size`` bytes of a file at an address that suits huge pages, and grow it as needed.

    Raises:
        OSError: it cannot be mapped.
    """
    os.ftruncate(file, max(size + HUGE_PAGE, os.fstat(file).st_size))
    # This mapping reserves the addresses, and unmaps them with its last view.
    reserved = mmap.mmap(file, size + HUGE_PAGE)
    memory = memoryview(reserved)
    memory = memory[-address_of(memory) % HUGE_PAGE :][:size]
    start = address_of(memory)
    if _libc.mmap(start, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | _MAP_FIXED, file, 0) != start:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    # A dump of the process would make all of it exist.
    reserved.madvise(mmap.MADV_DONTDUMP)
    return memory


def prefault(target: memoryview) -> bool:
    """Make the pages of writable memory at once: a fault for each would cost more than the copy into them."""
    if not target:
        return False
    start = address_of(target)
    first = start - start % mmap.PAGESIZE
    return bool(_libc.madvise(first, start + len(target) - first, _POPULATE_WRITE) == 0)


def make_huge_pages(target: memoryview) -> bool:
    """Make whole huge pages of memory from ``map_aligned``."""
    # The kernel collapses only ranges that have a page, and takes the NUMA node from it.
    for start in range(0, len(target), HUGE_PAGE):
        prefault(target[start : start + 1])
    return bool(_libc.madvise(address_of(target), len(target), _COLLAPSE) == 0)


def prefer_node(target: memoryview, node: int) -> bool:
    """Let new pages of a mapping come from a NUMA node as long as that has room."""
    if (call := _MBIND.get(platform.machine())) is None:
        return False
    nodes = (ctypes.c_uint64 * (node // 64 + 1))()
    nodes[-1] = 1 << node % 64
    arguments = (call, address_of(target), len(target), _PREFERRED, ctypes.addressof(nodes), 64 * len(nodes) + 1, 0)
    return bool(_libc.syscall(*map(ctypes.c_long, arguments)) == 0)
