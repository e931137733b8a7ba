"""A state that outlives the process which made it, and all that must keep a later one from using it."""

from __future__ import annotations

import errno
import json
import logging
import mmap
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from elastic_train.device import numa_node_of
from elastic_train.peer_ckpt import shared_memory
from elastic_train.peer_ckpt.shared_memory import (
    HEAD_BYTES,
    Index,
    IndexDamaged,
    SharedMemory,
    open_memory,
    read_index,
    write_index,
)
from elastic_train.peer_ckpt.snapshot import Snapshot

ROOM = 64 << 20
HEADER = {"outer_step": 3, "state_hash": -7, "rank_hash": 5, "extra": {"lr": [0.1]}}


def path_of(file: int) -> str:
    return f"/proc/{os.getpid()}/fd/{file}"


def memory_in(file: int, room: int = ROOM) -> SharedMemory:
    return SharedMemory(path_of(file), room=room)


def filled(memory: SharedMemory, shape: tuple[int, ...], dtype: torch.dtype, first: int = 0) -> torch.Tensor:
    numel = torch.Size(shape).numel()
    return memory.allocate(shape, dtype).copy_((torch.arange(first, first + numel) % 2**7).view(shape))


def state(memory: SharedMemory, first: int = 0) -> Snapshot:
    return Snapshot(
        HEADER | {"outer_step": 3 + first},
        {
            "outer": {
                "0.anchor": filled(memory, (300_000,), torch.float32, first),
                "0.momentum": filled(memory, (5,), torch.bfloat16, first),
            },
            "inner": {
                "0.0.exp_avg": filled(memory, (7, 11), torch.float32, first),
                "0.0.step": filled(memory, (), torch.float32, first + 1),
                "0.1.nothing": memory.allocate((0, 4), torch.float32),
            },
            "none": {},
        },
    )


def is_same(recovered: Snapshot | None, expected: Snapshot) -> bool:
    return (
        recovered is not None
        and recovered.header == expected.header
        and list(recovered.sections) == list(expected.sections)
        and all(
            list(recovered.sections[section]) == list(tensors)
            and all(
                (tensor.dtype, tensor.shape)
                == (recovered.sections[section][name].dtype, recovered.sections[section][name].shape)
                and torch.equal(recovered.sections[section][name], tensor)
                for name, tensor in tensors.items()
            )
            for section, tensors in expected.sections.items()
        )
    )


def allocated_bytes(file: int) -> int:
    """Bytes that exist."""
    return os.fstat(file).st_blocks * 512


# -- memory ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool, torch.int64, torch.float8_e4m3fn])
@pytest.mark.parametrize("shape", [(), (1,), (3, 5), (400_000,)])
def test_a_tensor_lies_in_the_file(file: int, shape: tuple[int, ...], dtype: torch.dtype) -> None:
    memory = memory_in(file)
    memory.allocate((3,), torch.uint8)

    tensor = memory.allocate(shape, dtype)

    assert (tuple(tensor.shape), tensor.dtype, tensor.is_contiguous()) == (shape, dtype, True)
    position = memory.locate(tensor)
    assert position is not None
    content = bytes(range(1, 1 + min(tensor.nbytes, 200)))
    os.pwrite(file, content, position.start)
    assert bytes(tensor.reshape(-1).view(torch.uint8).numpy())[: len(content)] == content


def test_tensors_do_not_lie_in_each_other_nor_in_the_index(file: int) -> None:
    memory = memory_in(file)
    tensors = [memory.allocate((size,), torch.uint8) for size in (1, 63, 64, 65, 200_000, 300_000, 10, 1 << 20)]

    ranges = sorted(
        (position.start, position.start + tensor.nbytes) for tensor in tensors if (position := memory.locate(tensor))
    )

    assert len(ranges) == len(tensors)
    assert ranges[0][0] >= HEAD_BYTES
    assert all(start % shared_memory.ALIGN == 0 for start, _ in ranges)
    assert all(stop <= start for (_, stop), (start, _) in pairwise(ranges))


def test_a_part_of_a_tensor_is_located_and_ordinary_memory_is_not(file: int) -> None:
    memory = memory_in(file)
    tensor = memory.allocate((100,), torch.float32)
    of_tensor, of_slice = memory.locate(tensor), memory.locate(tensor[10:])

    assert of_tensor is not None
    assert of_slice is not None
    assert of_slice.start == of_tensor.start + 40
    assert memory.locate(torch.zeros(100)) is None
    assert memory.locate(torch.zeros(0)) is None


def test_unallocated_room_takes_no_memory(file: int) -> None:
    memory = memory_in(file, room=1 << 40)
    assert allocated_bytes(file) <= mmap.PAGESIZE

    memory.allocate((10 << 20,), torch.uint8)

    assert 10 << 20 <= allocated_bytes(file) <= (10 << 20) + 2 * mmap.PAGESIZE


def small_room(file: int, monkeypatch: pytest.MonkeyPatch) -> SharedMemory:
    return memory_in(file, room=2 << 20)


def full_machine(file: int, monkeypatch: pytest.MonkeyPatch) -> SharedMemory:
    memory = memory_in(file)

    def refuse(file: int, start: int, size: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(shared_memory, "make_huge_pages", lambda memory: False)
    monkeypatch.setattr(os, "posix_fallocate", refuse)
    return memory


@pytest.mark.parametrize("lacking", [small_room, full_machine])
def test_a_full_file_falls_back_to_ordinary_memory_with_one_warning(
    file: int,
    lacking: Callable[[int, pytest.MonkeyPatch], SharedMemory],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    memory = lacking(file, monkeypatch)

    tensors = [memory.allocate((1 << 20,), torch.float32) for _ in range(3)]

    for tensor in tensors:
        assert memory.locate(tensor) is None
        assert tensor.fill_(1).sum() == 1 << 20
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert "ordinary memory" in caplog.text


def test_open_memory_returns_none_without_a_usable_path(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    assert open_memory("", pin=False) is None
    assert not caplog.records
    assert open_memory(str(tmp_path / "gone"), pin=False) is None
    assert "ordinary memory" in caplog.text


def test_memory_that_cannot_be_locked_is_used_all_the_same(file: int, caplog: pytest.LogCaptureFixture) -> None:
    if torch.cuda.is_available():
        pytest.skip("here it can be")
    memory = SharedMemory(path_of(file), pin=True, room=ROOM)

    tensors = [memory.allocate((1 << 20,), torch.uint8) for _ in range(2)]

    assert all(memory.locate(tensor) for tensor in tensors)
    assert caplog.text.count("cannot be page-locked") == 1


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="no accelerator")
def test_memory_for_an_accelerator_is_locked(file: int) -> None:
    memory = SharedMemory(path_of(file), pin=True, room=ROOM)

    small, large = memory.allocate((10,), torch.float32), memory.allocate((1 << 20,), torch.float32)

    assert small.is_pinned()
    assert large.is_pinned()
    assert torch.equal(large.fill_(3).to("cuda", non_blocking=True).cpu(), large)


def test_descriptors_are_given_back(file: int) -> None:
    def descriptors() -> int:
        # Only this file's: a garbage collection may close those of earlier tests at any time.
        paths = [f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd")]
        return sum(os.path.exists(path) and os.path.samefile(path, f"/proc/self/fd/{file}") for path in paths)

    memory = memory_in(file)
    tensor = memory.allocate((4,), torch.float32)
    assert descriptors() > 1
    del memory, tensor

    assert descriptors() == 1


# -- what a later process finds ----------------------------------------------------------------------------------------


def test_a_kept_snapshot_is_found_until_it_is_forgotten(file: int) -> None:
    memory = memory_in(file)
    snapshot = state(memory)
    memory.keep(snapshot)

    assert is_same(memory_in(file).previous_snapshot, snapshot)
    # An incarnation that has not touched it passes it on.
    later = memory_in(file)
    assert is_same(later.previous_snapshot, snapshot)
    later.forget(later.previous_snapshot)
    assert memory_in(file).previous_snapshot is None


def test_new_tensors_reuse_free_pages_without_overwriting_the_kept_snapshot(file: int) -> None:
    sizes = [300_000, 700_000, 500_000]
    memory = memory_in(file)
    tensors = [memory.allocate((size,), torch.float32).fill_(1) for size in 2 * sizes]
    kept = Snapshot(HEADER, {"outer": {"a": tensors[0], "b": tensors[4], "c": tensors[2]}})
    memory.keep(kept)
    pages = allocated_bytes(file)

    for _ in range(3):
        sizes.append(sizes.pop(0))
        memory = memory_in(file)
        assert all(memory.locate(memory.allocate((size,), torch.float32).fill_(2)) for size in sizes)
        assert all(tensor.eq(1).all() for tensor in memory.previous_snapshot.sections["outer"].values())
        memory.keep(memory.previous_snapshot)

    assert allocated_bytes(file) == pages


_CHILD = """
import os, sys, torch
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
memory = SharedMemory(sys.argv[1], room=64 << 20)
def made(value):
    tensors = {"0.anchor": memory.allocate((500_000,), torch.float32).fill_(value)}
    return Snapshot({"outer_step": value, "state_hash": value}, {"outer": tensors})
first, second = made(1), made(2)
memory.keep(first)
memory.keep(second)
print("shown", flush=True)
sys.stdin.readline()
memory.forget(second)
print("forgotten", flush=True)
while True:
    second.sections["outer"]["0.anchor"].add_(1)
"""


@pytest.mark.parametrize("overwriting", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_kept_snapshot_outlives_a_killed_process(file: int, overwriting: bool) -> None:
    arguments = [sys.executable, "-c", _CHILD, path_of(file)]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            assert child.stdout.readline() == "shown\n"
            if overwriting:
                child.stdin.write("\n")
                child.stdin.flush()
                assert child.stdout.readline() == "forgotten\n"
        finally:
            child.send_signal(signal.SIGKILL)

    recovered = memory_in(file).previous_snapshot

    if overwriting:
        assert recovered is None
    else:
        assert recovered is not None
        assert torch.equal(recovered.sections["outer"]["0.anchor"], torch.full((500_000,), 2.0))


def test_forget_clears_the_index_only_for_the_kept_snapshot(file: int) -> None:
    memory = memory_in(file)
    snapshot, later = state(memory), state(memory, first=1)
    memory.keep(snapshot)
    memory.forget(later)
    assert read_index(file) is not None

    memory.forget(snapshot)

    assert read_index(file) is None
    memory.keep(later)
    memory.forget(snapshot)
    assert is_same(memory_in(file).previous_snapshot, later)


def test_keeping_a_snapshot_outside_the_memory_file_clears_the_index(file: int) -> None:
    memory = memory_in(file)
    memory.keep(state(memory))

    memory.keep(Snapshot(HEADER, {"outer": {"0.anchor": torch.zeros(4)}}))

    assert read_index(file) is None


def test_an_index_that_is_too_large_is_not_written(
    file: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    memory = memory_in(file)
    monkeypatch.setattr(shared_memory, "HEAD_BYTES", 300)

    memory.keep(state(memory))

    assert read_index(file) is None
    assert "will not find this state" in caplog.text


def flip(file: int, at: int) -> None:
    os.pwrite(file, bytes([os.pread(file, 1, at)[0] ^ 4]), at)


def test_an_index_with_any_bit_flipped_is_refused(file: int, caplog: pytest.LogCaptureFixture) -> None:
    memory = memory_in(file)
    memory.keep(state(memory))
    length = int.from_bytes(os.pread(file, 8, 0), "little")

    for at in (0, 3, 9, 15, 16, 16 + length // 2, 15 + length):
        flip(file, at)
        with pytest.raises(IndexDamaged):
            read_index(file)
        flip(file, at)

    assert read_index(file) is not None
    flip(file, 20)
    assert memory_in(file).previous_snapshot is None
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


def test_an_index_that_ends_too_early_is_refused(file: int) -> None:
    memory = memory_in(file)
    memory.keep(state(memory))
    text = os.pread(file, int.from_bytes(os.pread(file, 8, 0), "little"), 16)

    os.pwrite(file, bytes(len(text) // 2), 16 + len(text) // 2)

    with pytest.raises(IndexDamaged):
        read_index(file)


@pytest.mark.parametrize(
    "change",
    [
        {"offset": 0},
        {"offset": HEAD_BYTES + 4},
        {"offset": HEAD_BYTES + 2 * ROOM},
        {"offset": -64},
        {"offset": 1.5},
        {"offset": HEAD_BYTES + mmap.PAGESIZE - 64, "shape": [17]},
        {"shape": [1 << 40]},
        {"shape": "x"},
        {"dtype": "F31"},
    ],
)
def test_an_index_with_an_invalid_tensor_is_refused(file: int, change: dict[str, object]) -> None:
    memory_in(file)
    tensor = {"dtype": "F32", "shape": [4], "offset": HEAD_BYTES} | change
    described = {"header": {}, "sections": {"a": {"b": tensor}}, "allocations": [mmap.PAGESIZE] * 2}

    with pytest.raises(IndexDamaged, match="a/b"):
        Index.decode(json.dumps(described).encode(), os.fstat(file).st_size)


@pytest.mark.parametrize("size", [0, -mmap.PAGESIZE, 100, 4096.0, 2 * ROOM])
def test_an_index_with_an_invalid_allocation_is_refused(size: float) -> None:
    with pytest.raises(IndexDamaged, match="allocation"):
        Index.decode(json.dumps({"header": {}, "sections": {}, "allocations": [size]}).encode(), ROOM)


@pytest.mark.parametrize(
    "text", [b"", b"[]", b"{}", b'{"header": 1, "sections": {}}', b'{"header": {}, "sections": 3}']
)
def test_a_malformed_index_is_refused(text: bytes) -> None:
    with pytest.raises(IndexDamaged):
        Index.decode(text, ROOM)


def test_a_section_without_a_proper_name_is_refused(file: int, caplog: pytest.LogCaptureFixture) -> None:
    memory_in(file)
    write_index(file, Index(header={}, sections={"a/b": {}}))
    assert memory_in(file).previous_snapshot is None
    assert "is unusable" in caplog.text


def test_an_unused_file_holds_nothing(file: int, caplog: pytest.LogCaptureFixture) -> None:
    assert memory_in(file).previous_snapshot is None
    assert not caplog.records


def test_the_next_incarnation_gets_the_same_pages(file: int) -> None:
    memory_in(file).allocate((8 << 20,), torch.uint8).fill_(7)
    before = allocated_bytes(file)

    assert memory_in(file).allocate((8 << 20,), torch.uint8).eq(7).all()
    assert allocated_bytes(file) == before


def mapping_of(memory: SharedMemory, table: str) -> str:
    """What the kernel says of the mapping that holds a new tensor, and of those behind it."""
    tensor = memory.allocate((8 << 20,), torch.uint8)
    return Path("/proc/self", table).read_text().partition(f"\n{tensor.data_ptr() - HEAD_BYTES:x}")[2]


def test_shared_memory_lies_in_huge_pages(file: int) -> None:
    setting = Path("/sys/kernel/mm/transparent_hugepage/shmem_enabled")
    release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    if release < (6, 1) or not setting.exists() or "[deny]" in setting.read_text():
        pytest.skip("this kernel makes no huge pages of shared memory")

    for _incarnation in range(2):
        assert int(re.search(r"ShmemPmdMapped: +(\d+)", mapping_of(memory_in(file), "smaps"))[1]) > 0


def test_shared_memory_prefers_the_given_numa_node(file: int) -> None:
    if not Path("/proc/self/numa_maps").exists() or "Seccomp:\t0" not in Path("/proc/self/status").read_text():
        pytest.skip("no NUMA policies here")

    assert mapping_of(SharedMemory(path_of(file), node=0, room=ROOM), "numa_maps").split()[0] == "prefer:0"


@pytest.mark.parametrize(("text", "node"), [("1\n", 1), ("-1\n", None), ("", None)])
def test_the_kernel_tells_the_node_of_an_accelerator(text, node, tmp_path, monkeypatch) -> None:
    properties = SimpleNamespace(pci_domain_id=0, pci_bus_id=0xC1, pci_device_id=0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: properties)
    (tmp_path / "0000:c1:00.0").mkdir()
    (tmp_path / "0000:c1:00.0" / "numa_node").write_text(text)

    assert numa_node_of(torch.device("cuda", 0), tmp_path) == node
