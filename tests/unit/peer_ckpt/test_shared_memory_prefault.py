"""New memory gets its pages before anything is received into it."""

import mmap
import resource
import sys

import pytest

from elastic_train.peer_ckpt.shared_memory import prefault

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux makes pages on request")

PAGES = 256


def faults() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


@pytest.fixture
def memory() -> mmap.mmap:
    memory = mmap.mmap(-1, PAGES * mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if not prefault(memoryview(memory)[: mmap.PAGESIZE]):
        pytest.skip("this kernel does not make pages on request")
    return memory


def test_writing_to_prefaulted_pages_causes_no_faults(memory: mmap.mmap) -> None:
    source = b"1" * len(memory)
    assert prefault(memoryview(memory))
    before = faults()
    memory[:] = source
    assert faults() - before < PAGES // 2


def test_each_page_faults_without_prefaulting(memory: mmap.mmap) -> None:
    source = b"1" * len(memory)
    before = faults()
    memory[:] = source
    assert faults() - before >= PAGES - 1


def test_prefaulting_keeps_the_content(memory: mmap.mmap) -> None:
    memory[10:15] = b"state"
    assert prefault(memoryview(memory)[12:5000])
    assert memory[10:15] == b"state"


def test_memory_of_no_bytes_has_no_pages() -> None:
    assert not prefault(memoryview(bytearray()))
