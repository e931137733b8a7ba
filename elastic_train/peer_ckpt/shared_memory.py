"""A rank's host copies in memory that outlives its process: the next incarnation may find its own state there.

The memory is a file without a name, which the supervisor of the rank made and holds (``replica.memory_files``). The
rank maps it and lets its tensors lie in it. A part of it can also be sent without a copy, for it has a descriptor.

All incarnations of a rank use the same file, so its pages are made once. Allocations follow each other from its start:
the same sizes in the same order get the same places.

What a rank's shared memory says of itself: which snapshot in it is whole, and where its tensors lie.

It stands at the head of the file and outlives the process with it. A process can be killed between any two
instructions, so the order is what makes it true: the index is emptied before memory that it names is written again,
and written once all of that memory holds what it says. One that was being written is damaged, and says nothing.

What Linux offers for large memory and Python has no name for: pages made ahead, huge, and on a NUMA node.

Each request only makes the memory faster, and leaves its content alone. A kernel may refuse any of them.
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
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
import xxhash

from elastic_train.device import host_memory, page_lock
from elastic_train.peer_ckpt.layout import DTYPE_NAMES, DTYPES, TensorSpec
from elastic_train.peer_ckpt.snapshot import Snapshot

logger = logging.getLogger(__name__)

HEAD_BYTES = 16 << 20
"""Of the file, for the index: far above what a model needs. What is not written takes no memory."""
ALIGN = 64
"""Bytes: every tensor begins at a multiple of it."""

_LENGTH_BYTES = 8
_CHECKSUM_BYTES = 8
_PREFIX = _LENGTH_BYTES + _CHECKSUM_BYTES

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

_CHUNK = 1 << 20
"""Bytes that small tensors share: pages are taken, and locked, by the piece."""
_SMALL = _CHUNK // 4


class IndexDamaged(ValueError):
    """The head of the file is no index, or not a whole one."""


@dataclass(frozen=True, kw_only=True)
class Index:
    """One snapshot in a file."""

    header: Mapping[str, Any]
    """The snapshot's."""
    sections: Mapping[str, Mapping[str, tuple[TensorSpec, int]]]
    """By section and name: the tensor, and the byte of the file at which it begins."""

    def encode(self) -> bytes:
        """As JSON. Raises KeyError for a type that a layout does not know."""
        described = {
            section: {
                name: {"dtype": DTYPE_NAMES[place.dtype], "shape": place.shape, "offset": start}
                for name, (place, start) in tensors.items()
            }
            for section, tensors in self.sections.items()
        }
        return json.dumps({"header": dict(self.header), "sections": described}).encode()

    @classmethod
    def decode(cls, text: bytes, size: int) -> Index:
        """
        Args:
            size: bytes of the file, behind which no tensor can lie.

        Raises:
            IndexDamaged: it describes no snapshot.
        """
        try:
            described = json.loads(text)
            header = described["header"]
            if not isinstance(header, dict):
                raise IndexDamaged("the snapshot's header is no object")
            sections = {
                section: {name: _tensor(section, name, entry, size) for name, entry in tensors.items()}
                for section, tensors in described["sections"].items()
            }
        except IndexDamaged:
            raise
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise IndexDamaged(f"it cannot be understood: {error!r}") from error
        return cls(header=header, sections=sections)


def write_index(file: int, index: Index) -> None:
    """Let the file name a snapshot whose tensors hold what they should, and will until ``clear_index``.

    Args:
        file: descriptor.

    Raises:
        ValueError: it is too large, or cannot be expressed; the file names none.
        OSError: it cannot be written; the file names none.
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
    """Let the file name no snapshot; once this returns, its memory may be written. Raises OSError."""
    _write(file, bytes(_PREFIX), 0)


def read_index(file: int) -> Index | None:
    """The snapshot that the file names; None if it names none.

    Raises:
        IndexDamaged: what stands there cannot be trusted.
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
        raise IndexDamaged("its checksum is another")
    return Index.decode(text, os.fstat(file).st_size)


def _tensor(section: str, name: str, entry: Mapping[str, Any], size: int) -> tuple[TensorSpec, int]:
    shape, start = tuple(entry["shape"]), entry["offset"]
    if not all(type(number) is int and number >= 0 for number in (*shape, start)):
        raise IndexDamaged(f"{section}/{name} has no place in it")
    place = TensorSpec(section=section, name=name, dtype=DTYPES[entry["dtype"]], shape=shape)
    if place.size and (start < HEAD_BYTES or start % ALIGN or start + place.size > size):
        raise IndexDamaged(f"{section}/{name} cannot lie at byte {start}")
    return place, start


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


@dataclass(frozen=True, kw_only=True)
class FilePlace:
    """Where some memory lies in a file."""

    file: int
    """Descriptor."""
    start: int
    """Its first byte."""


class SharedMemory:
    """One incarnation's view of its rank's memory. Nothing that was allocated is freed before the file goes."""

    def __init__(self, path: str, *, pin: bool = False, node: int | None = None, room: int | None = None) -> None:
        """
        Args:
            path: of the file, as ``/proc/<pid>/fd/<n>``.
            pin: page-lock what is allocated, for copies from and to an accelerator.
            node: the NUMA node that new pages should come from.
            room: the most that can be allocated, in bytes; None: as much as the machine has memory.

        Raises:
            OSError: it cannot be opened or mapped.
        """
        self._pin = pin
        self._end = self._made = HEAD_BYTES
        self._chunk = range(0)
        self._kept: Snapshot | None = None
        self._full = False
        self.file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        """Descriptor."""
        weakref.finalize(self, os.close, self.file)
        # Mapped once and for all, so that a tensor's place is known from its address; only what is allocated exists.
        self._size = HEAD_BYTES + _up(host_memory() if room is None else room, HUGE_PAGE)
        self._map = map_aligned(self.file, self._size)
        self._address = address_of(self._map)
        if node is not None and not prefer_node(self._map, node):
            logger.info("shared memory cannot be bound to NUMA node %d", node)
        # So that clearing the index needs no memory that might not be there.
        os.posix_fallocate(self.file, 0, mmap.PAGESIZE)
        self.remains = self._read_remains()
        """The last snapshot of the incarnation before, if it left one. New tensors lie over it, and nothing of it is
        trusted: check its hashes before use."""
        clear_index(self.file)

    def allocate(self, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """A contiguous host tensor whose content does not matter; of ordinary memory where there is no room left."""
        size = math.prod(shape) * dtype.itemsize
        try:
            start = self._take(size) if size else 0
        except OSError as error:
            if not self._full:
                logger.warning("no room for %d bytes in shared memory, so it is ordinary memory: %s", size, error)
            self._full = True
            return torch.empty(shape, dtype=dtype, pin_memory=self._pin)
        return self._tensor_at(start, shape, dtype)

    def locate(self, tensor: torch.Tensor) -> FilePlace | None:
        """Where a contiguous tensor lies in the file; None if it does not."""
        start = tensor.data_ptr() - self._address
        if start < HEAD_BYTES or start + tensor.nbytes > self._end:
            return None
        return FilePlace(file=self.file, start=start)

    def keep(self, snapshot: Snapshot) -> None:
        """Let the next incarnation find this snapshot, instead of the one before, until ``forget``.

        If not all of it lies here, it finds none.
        """
        self.forget(self._kept)
        sections: dict[str, dict[str, tuple[TensorSpec, int]]] = {}
        for section, tensors in snapshot.sections.items():
            sections[section] = {}
            for name, tensor in tensors.items():
                found = self.locate(tensor)
                if found is None and tensor.nbytes:
                    return
                place = TensorSpec(section=section, name=name, dtype=tensor.dtype, shape=tuple(tensor.shape))
                sections[section][name] = place, found.start if found is not None else 0
        try:
            write_index(self.file, Index(header=snapshot.header, sections=sections))
        except (OSError, ValueError) as error:
            logger.warning("the next incarnation will not find this state: %s", error)
            return
        self._kept = snapshot

    def forget(self, snapshot: Snapshot | None) -> None:
        """Memory of this snapshot is about to be written: nobody will find it any more. Raises OSError."""
        if snapshot is not None and snapshot is self._kept:
            clear_index(self.file)
            self._kept = None

    def _read_remains(self) -> Snapshot | None:
        try:
            if (index := read_index(self.file)) is None:
                return None
            sections = {
                section: {name: self._tensor_at(start, place.shape, place.dtype) for name, (place, start) in at.items()}
                for section, at in index.sections.items()
            }
            return Snapshot(index.header, sections)
        except ValueError as error:
            logger.warning("what an earlier incarnation left in memory is of no use: %s", error)
            return None

    def _tensor_at(self, start: int, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """The tensor whose bytes begin at ``start``, which is a multiple of ``ALIGN``; it keeps the mapping alive."""
        size = math.prod(shape) * dtype.itemsize
        if size == 0:
            return torch.empty(shape, dtype=dtype)
        return torch.frombuffer(self._map, dtype=torch.uint8, count=size, offset=start).view(dtype).view(shape)

    def _take(self, size: int) -> int:
        """Room for so many bytes; where it begins. Raises OSError."""
        if size > _SMALL:
            return self._grow(size)
        start = _up(self._chunk.start, ALIGN)
        if start + size > self._chunk.stop:
            start = self._grow(_CHUNK)
            self._chunk = range(start, start + _CHUNK)
        self._chunk = range(start + size, self._chunk.stop)
        return start

    def _grow(self, size: int) -> int:
        """New pages for so many bytes. A tensor never lies in two of these, for no copy may cross locked ranges."""
        start, size = self._end, _up(size, mmap.PAGESIZE)
        if start + size > self._size:
            raise OSError(f"{self._size - start} bytes are left")
        if (stop := _up(start + size, HUGE_PAGE)) > self._made:
            if not make_huge_pages(self._map[self._made : stop]):
                # Without it a page that is not there any more would end the process when it is touched.
                os.posix_fallocate(self.file, self._made, stop - self._made)
            prefault(self._map[self._made : stop])
            self._made = stop
        self._end += size
        if self._pin:
            try:
                page_lock(self._address + start, size)
            except RuntimeError as error:
                self._pin = False
                logger.warning("shared memory cannot be page-locked, so copies are slower: %s", error)
        return start


def open_memory(path: str, *, pin: bool, node: int | None = None) -> SharedMemory | None:
    """The memory at that path (""; there is none); None where it cannot be used, which is logged."""
    if not path:
        return None
    try:
        return SharedMemory(path, pin=pin, node=node)
    except (OSError, ValueError) as error:
        logger.warning("no shared memory for what this rank keeps on its host, so it is ordinary memory: %s", error)
        return None


def _up(size: int, step: int) -> int:
    return -(-size // step) * step
