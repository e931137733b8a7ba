"""Which process holds the memory that outlives a rank, and for how long."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.memory_files import MemoryFiles


@pytest.fixture
def files() -> Iterator[MemoryFiles]:
    files = MemoryFiles()
    yield files
    files.close()


def test_every_rank_keeps_its_file_through_all_incarnations(files: MemoryFiles) -> None:
    for rank, path in enumerate(files.paths(2)):
        Path(path).write_text(str(rank))

    assert [Path(path).read_text() for path in files.paths(2)] == ["0", "1"]


def test_a_state_that_is_forgotten_is_not_found_and_its_pages_stay(files: MemoryFiles) -> None:
    (path,) = files.paths(1)
    memory = SharedMemory(path)
    memory.keep(Snapshot({}, {"outer": {"0.anchor": memory.allocate((4,), torch.float32)}}))
    blocks = os.stat(path).st_blocks

    files.forget()

    assert SharedMemory(path).previous_snapshot is None
    assert os.stat(path).st_blocks == blocks


def test_close_releases_all_files(files: MemoryFiles) -> None:
    paths = files.paths(3)

    files.close()

    assert not any(map(os.path.exists, paths))
