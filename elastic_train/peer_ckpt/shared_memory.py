"""Host memory that outlives a rank's process, so that the next incarnation can recover its state from it.

The memory is an anonymous file that the ReplicaActor holds (``replica.memory_files``). The rank maps it and allocates
tensors in it. Its descriptor also allows sending without a copy. All incarnations of a rank share the file, so its
pages are allocated once. The tensors of the snapshot that a process finds stay where they are. It reuses the other
allocations of its predecessor, each for a tensor of the same size. Otherwise the file would grow with each restart.

An index at the start of the file describes the complete snapshot. The process may be killed at any time, so order
matters. The index is cleared before its tensors are overwritten, and written once they are complete. A half-written
index fails its checksum.

Prefaulting, huge pages and NUMA binding only affect speed, and the kernel may refuse each.
"""

from __future__ import annotations

import ctypes
import json
import logging
import math
import mmap
import os
import platform
import weakref
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
import xxhash

from elastic_train import runtime
from elastic_train.device import current_accelerator, host_memory, page_lock, page_unlock
from elastic_train.net.bounded_json import parse_json
from elastic_train.peer_ckpt.layout import DTYPE_NAMES, TensorSpec
from elastic_train.peer_ckpt.snapshot import Snapshot

logger = logging.getLogger(__name__)

HEAD_BYTES = 16 << 20
"""Reserved for the index: far more than any model needs. Unwritten pages take no memory."""
ALIGN = 64
"""Bytes: every tensor begins at a multiple of it."""

_LENGTH_BYTES = 8
_CHECKSUM_BYTES = 8
_PREFIX = _LENGTH_BYTES + _CHECKSUM_BYTES

HUGE_PAGE = 2 << 20

_HUGEPAGE = 14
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

_BLOCK_BYTES = 1 << 20
"""Size of the blocks that small tensors share. Pages are allocated and locked per block."""
_SMALL_BYTES = _BLOCK_BYTES // 4


@dataclass(frozen=True, kw_only=True)
class FilePosition:
    """Where some memory lies in a file."""

    file: int
    """Descriptor."""
    start: int
    """Its first byte."""


class StoredTensor(NamedTuple):
    """A tensor in the file."""

    spec: TensorSpec
    start: int
    """Its first byte."""


class SharedMemory:
    """One incarnation's view of its rank's memory. Nothing that was allocated is freed before the file goes."""

    def __init__(self, path: str, *, pin: bool = False, node: int | None = None, room: int | None = None) -> None:
        """
        Args:
            path: of the file, as ``/proc/<pid>/fd/<n>``.
            pin: page-lock what is allocated, for copies from and to the calling thread's accelerator.
            node: the NUMA node that new pages should come from.
            room: the most that can be allocated, in bytes; None: as much as the machine has memory.

        Raises:
            OSError: it cannot be opened or mapped.
        """
        self._pin = pin
        self._accelerator = current_accelerator() if pin else None
        self._end = self._populated_end = HEAD_BYTES
        self._allocation_lock = runtime.Lock()
        self._allocations: list[int] = []
        """The sizes of all allocations up to ``_end``, in the file's order."""
        self._free: dict[int, list[int]] = {}
        """By size, the offsets of those that only an earlier process has used."""
        self._block = range(0)
        self._full = False
        self.file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        """Descriptor."""
        weakref.finalize(self, os.close, self.file)
        # Mapped once, so that a tensor's address gives its offset. Only allocated pages take memory.
        self._size = HEAD_BYTES + _round_up(host_memory() if room is None else room, HUGE_PAGE)
        self._map = map_aligned(self.file, self._size)
        self._address = address_of(self._map)
        if node is not None and not prefer_node(self._map, node):
            logger.info("shared memory cannot be bound to NUMA node %d", node)
        # So that clearing the index needs no memory that might not be there.
        os.posix_fallocate(self.file, 0, mmap.PAGESIZE)
        self.previous_snapshot = self._read_previous()
        """The snapshot that the file held, if any. Check its hashes before use, and ``forget`` it before a write."""
        self._kept = self.previous_snapshot
        if self.previous_snapshot is None:
            clear_index(self.file)

    def allocate(self, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """Return an uninitialized contiguous host tensor. Fall back to ordinary memory if the file is full."""
        size = math.prod(shape) * dtype.itemsize
        try:
            with self._allocation_lock:
                start = self._reserve(size) if size else 0
        except OSError as error:
            if not self._full:
                logger.warning("no room for %d bytes in shared memory, so it is ordinary memory: %s", size, error)
            self._full = True
            return torch.empty(shape, dtype=dtype, pin_memory=self._pin)
        return self._tensor_at(start, shape, dtype)

    def prepare(self, size: int, limit: int) -> None:
        """Make pages for the next ``size`` bytes of allocations, up to ``limit`` in this call; from any thread."""
        # The allocation reports a lack of memory.
        with self._allocation_lock, suppress(OSError):
            free = sum(length * len(starts) for length, starts in self._free.items())
            self._allocate_pages(min(self._end + size - free, self._populated_end + limit))

    def locate(self, tensor: torch.Tensor) -> FilePosition | None:
        """Return a contiguous tensor's position in the file; None if it lies elsewhere."""
        start = tensor.data_ptr() - self._address
        if start < HEAD_BYTES or start + tensor.nbytes > self._end:
            return None
        return FilePosition(file=self.file, start=start)

    def keep(self, snapshot: Snapshot) -> None:
        """Record this snapshot for the next incarnation, replacing the previous one, until ``forget``.

        If any tensor lies outside the file, the index stays empty.
        """
        self.forget(self._kept)
        sections: dict[str, dict[str, StoredTensor]] = {}
        for section, tensors in snapshot.sections.items():
            sections[section] = {}
            for name, tensor in tensors.items():
                position = self.locate(tensor)
                if position is None and tensor.nbytes:
                    return
                spec = TensorSpec(section=section, name=name, dtype=tensor.dtype, shape=tuple(tensor.shape))
                sections[section][name] = StoredTensor(spec, position.start if position is not None else 0)
        try:
            write_index(self.file, Index(header=snapshot.header, sections=sections, allocations=self._allocations))
        except (OSError, ValueError) as error:
            logger.warning("the next incarnation will not find this state: %s", error)
            return
        self._kept = snapshot

    def forget(self, snapshot: Snapshot | None) -> None:
        """Remove this snapshot from the index before its memory is overwritten. Raises OSError."""
        if snapshot is not None and snapshot is self._kept:
            clear_index(self.file)
            self._kept = None

    def _read_previous(self) -> Snapshot | None:
        try:
            if (index := read_index(self.file)) is None:
                return None
            sections = {
                section: {
                    name: self._tensor_at(start, spec.shape, spec.dtype) for name, (spec, start) in tensors.items()
                }
                for section, tensors in index.sections.items()
            }
            snapshot = Snapshot(index.header, sections)
            self._inherit(index)
        except (ValueError, OSError) as error:
            logger.warning("the previous incarnation's snapshot is unusable: %s", error)
            return None
        return snapshot

    def _inherit(self, index: Index) -> None:
        """Take over the allocations of an index. Lock those of its tensors, and free the others. Raises OSError."""
        starts = list(accumulate(index.allocations, initial=HEAD_BYTES))
        self._allocate_pages(starts[-1])
        self._allocations, self._end = list(index.allocations), starts[-1]
        offsets = (start for tensors in index.sections.values() for spec, start in tensors.values() if spec.size)
        used = {starts[bisect_right(starts, start) - 1] for start in offsets}
        for start, stop in pairwise(starts):
            if start in used:
                self._page_lock(start, stop - start)
            else:
                self._free.setdefault(stop - start, []).append(start)

    def _tensor_at(self, start: int, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """The tensor whose bytes begin at ``start``, which is a multiple of ``ALIGN``; it keeps the mapping alive."""
        size = math.prod(shape) * dtype.itemsize
        if size == 0:
            return torch.empty(shape, dtype=dtype)
        return torch.frombuffer(self._map, dtype=torch.uint8, count=size, offset=start).view(dtype).view(shape)

    def _reserve(self, size: int) -> int:
        """Reserve ``size`` bytes and return their offset. Raises OSError."""
        if size > _SMALL_BYTES:
            return self._grow(size)
        start = _round_up(self._block.start, ALIGN)
        if start + size > self._block.stop:
            start = self._grow(_BLOCK_BYTES)
            self._block = range(start, start + _BLOCK_BYTES)
        self._block = range(start + size, self._block.stop)
        return start

    def _grow(self, size: int) -> int:
        """Allocate pages for ``size`` bytes. No tensor spans two allocations: a copy must not cross locked ranges."""
        size = _round_up(size, mmap.PAGESIZE)
        if self._free.get(size):
            start = self._free[size].pop()
        else:
            start = self._end
            self._allocate_pages(start + size)
            self._allocations.append(size)
            self._end += size
        self._page_lock(start, size)
        return start

    def _allocate_pages(self, end: int) -> None:
        """Allocate and map all pages up to that byte. Raises OSError."""
        if end > self._size:
            raise OSError(f"{self._size - self._end} bytes are left")
        if (stop := _round_up(end, HUGE_PAGE)) > self._populated_end:
            if not make_huge_pages(self._map[self._populated_end : stop]):
                # Otherwise touching a page that cannot be allocated would kill the process.
                os.posix_fallocate(self.file, self._populated_end, stop - self._populated_end)
            prefault(self._map[self._populated_end : stop])
            self._populated_end = stop

    def _page_lock(self, start: int, size: int) -> None:
        if self._pin:
            try:
                page_lock(self._address + start, size, self._accelerator)
            except RuntimeError as error:
                self._pin = False
                logger.warning("shared memory cannot be page-locked, so copies are slower: %s", error)
            else:
                # A script outlives this mapping. The driver would take later memory at that address for these pages.
                weakref.finalize(self._map.obj, page_unlock, self._address + start, self._accelerator).atexit = False


def open_memory(path: str, *, pin: bool, node: int | None = None) -> SharedMemory | None:
    """Open the shared memory at ``path``. Return None if the path is empty, or after logging a failure."""
    if not path:
        return None
    try:
        return SharedMemory(path, pin=pin, node=node)
    except (OSError, ValueError) as error:
        logger.warning("no shared memory for this rank's host copies, so it is ordinary memory: %s", error)
        return None


class IndexDamaged(ValueError):
    """The index is invalid or incomplete."""


@dataclass(frozen=True, kw_only=True)
class Index:
    """One snapshot in a file."""

    header: Mapping[str, Any]
    """The snapshot's."""
    sections: Mapping[str, Mapping[str, StoredTensor]]
    """By section and name."""
    allocations: Sequence[int] = ()
    """The sizes of the file's allocations, which follow each other from ``HEAD_BYTES`` on. Each tensor lies in one."""

    def encode(self) -> bytes:
        """Encode as JSON. Raises KeyError for an unsupported dtype."""
        document = {
            section: {
                name: {"dtype": DTYPE_NAMES[spec.dtype], "shape": spec.shape, "offset": start}
                for name, (spec, start) in tensors.items()
            }
            for section, tensors in self.sections.items()
        }
        return json.dumps({"header": dict(self.header), "sections": document, "allocations": self.allocations}).encode()

    @classmethod
    def decode(cls, text: bytes, size: int) -> Index:
        """
        Args:
            size: size of the file; every allocation must lie within it.

        Raises:
            IndexDamaged: it describes no snapshot.
        """
        try:
            document = parse_json(text)
            header = document["header"]
            if not isinstance(header, dict):
                raise IndexDamaged("the snapshot's header is not an object")
            allocations = document["allocations"]
            if any(type(length) is not int or length <= 0 or length % mmap.PAGESIZE for length in allocations):
                raise IndexDamaged("an allocation has an invalid size")
            starts = list(accumulate(allocations, initial=HEAD_BYTES))
            if allocations and starts[-1] > size:
                raise IndexDamaged(f"its allocations end at byte {starts[-1]}")
            sections = {
                section: {name: _parse_tensor(section, name, entry, starts) for name, entry in tensors.items()}
                for section, tensors in document["sections"].items()
            }
        except IndexDamaged:
            raise
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise IndexDamaged(f"it cannot be parsed: {error!r:.200}") from error
        return cls(header=header, sections=sections, allocations=tuple(allocations))


def write_index(file: int, index: Index) -> None:
    """Write the index of a complete snapshot. Its tensors must not change until ``clear_index``.

    Args:
        file: descriptor.

    Raises:
        ValueError: the index is too large or cannot be encoded; it stays empty.
        OSError: the write failed; the index stays empty.
    """
    clear_index(file)
    try:
        text = index.encode()
    except KeyError as error:
        raise ValueError(f"a tensor of the type {error}") from error
    if _PREFIX + len(text) > HEAD_BYTES:
        raise ValueError(f"an index of {len(text)} bytes")
    _write(file, text, _PREFIX)
    _write(file, len(text).to_bytes(_LENGTH_BYTES, "little") + xxhash.xxh3_64_digest(text), 0)


def clear_index(file: int) -> None:
    """Clear the index, so that its tensors may be overwritten. Raises OSError."""
    _write(file, bytes(_PREFIX), 0)


def read_index(file: int) -> Index | None:
    """Read the index; None if it is empty.

    Raises:
        IndexDamaged: the index is corrupt.
        OSError: it cannot be read.
    """
    prefix = os.pread(file, _PREFIX, 0)
    if not any(prefix):
        return None
    length = int.from_bytes(prefix[:_LENGTH_BYTES], "little")
    if length > HEAD_BYTES - _PREFIX:
        raise IndexDamaged(f"an index of {length} bytes")
    text = os.pread(file, length, _PREFIX)
    if xxhash.xxh3_64_digest(text) != prefix[_LENGTH_BYTES:]:
        raise IndexDamaged("its checksum does not match")
    return Index.decode(text, os.fstat(file).st_size)


def _parse_tensor(section: str, name: str, entry: Mapping[str, Any], starts: Sequence[int]) -> StoredTensor:
    spec, start = TensorSpec.from_json(section, name, entry), entry["offset"]
    if type(start) is not int or start < 0:
        raise IndexDamaged(f"{section}/{name} has an invalid position")
    following = bisect_right(starts, start)
    if spec.size and (not 0 < following < len(starts) or start % ALIGN or start + spec.size > starts[following]):
        raise IndexDamaged(f"{section}/{name} cannot lie at byte {start}")
    return StoredTensor(spec, start)


def _write(file: int, content: bytes, start: int) -> None:
    written = 0
    while written < len(content):
        written += os.pwrite(file, content[written:], start + written)


def address_of(memory: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def map_aligned(file: int, size: int) -> memoryview:
    """Map the first ``size`` bytes of a file at an address that suits huge pages, and grow it as needed.

    Raises:
        OSError: it cannot be mapped.
    """
    os.ftruncate(file, max(size + HUGE_PAGE, os.fstat(file).st_size))
    # Python's mmap cannot choose an address. So this mapping only reserves a larger range, which it unmaps with its
    # last view. libc's mmap then puts the start of the file at the first aligned address within that range.
    reserved = mmap.mmap(file, size + HUGE_PAGE)
    memory = memoryview(reserved)
    memory = memory[-address_of(memory) % HUGE_PAGE :][:size]
    start = address_of(memory)
    if _libc.mmap(start, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | _MAP_FIXED, file, 0) != start:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    # A core dump would allocate all of it.
    reserved.madvise(mmap.MADV_DONTDUMP)
    return memory


def prefault(target: memoryview) -> bool:
    """Populate the pages of writable memory at once. A fault per page would cost more than the copy into it."""
    if not target:
        return False
    start = address_of(target)
    first = start - start % mmap.PAGESIZE
    return bool(_libc.madvise(first, start + len(target) - first, _POPULATE_WRITE) == 0)


def make_huge_pages(target: memoryview) -> bool:
    """Back memory from ``map_aligned`` with huge pages."""
    # The kernel collapses only ranges that have a page, and takes the NUMA node from it.
    for start in range(0, len(target), HUGE_PAGE):
        prefault(target[start : start + 1])
    return bool(_libc.madvise(address_of(target), len(target), _COLLAPSE) == 0)


def private_huge_pages(size: int) -> memoryview:
    """Return memory of this process alone, in huge pages if the kernel has any."""
    memory = memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE))
    _libc.madvise(address_of(memory), size, _HUGEPAGE)
    return memory


def prefer_node(target: memoryview, node: int) -> bool:
    """Prefer a NUMA node for the new pages of a mapping."""
    if (call := _MBIND.get(platform.machine())) is None:
        return False
    nodes = (ctypes.c_uint64 * (node // 64 + 1))()
    nodes[-1] = 1 << node % 64
    arguments = (call, address_of(target), len(target), _PREFERRED, ctypes.addressof(nodes), 64 * len(nodes) + 1, 0)
    return bool(_libc.syscall(*map(ctypes.c_long, arguments)) == 0)


def _round_up(size: int, step: int) -> int:
    return -(-size // step) * step
