"""Events and metrics reach the controller in order, also if the disk refuses them."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from elastic_train.events import read_all
from elastic_train.replica.incarnation_spec import SegmentPaths
from elastic_train.replica.memory_files import MemoryFiles
from elastic_train.replica.segments import SegmentEvents, SegmentFile, SegmentReader


@pytest.fixture
def overflow() -> Iterator[str]:
    memory = MemoryFiles()
    yield memory.paths(1)[0]
    memory.close()


@contextmanager
def full_disk() -> Iterator[None]:
    with mock.patch("os.write", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        yield


def test_refused_lines_arrive_at_once_in_order_and_only_once(tmp_path: Path, overflow: str) -> None:
    paths = SegmentPaths.of(tmp_path, 0)
    events, metrics = SegmentEvents(paths.events, overflow, replica=0), SegmentFile(paths.metrics, overflow)
    reader = SegmentReader(paths, overflow)
    events.emit("note", text="before")
    with full_disk():
        events.emit("note", text="full")
        metrics.append({"t": 1.0, "step": 1})
    events.emit("note", text="after")

    part = reader.read((0, 0))

    assert [event["text"] for event in part.events] == ["before", "full", "after"]
    assert part.metrics == [{"t": 1.0, "step": 1}]
    assert [event["text"] for event in read_all(paths.events)] == ["before", "after"]
    assert part.offsets == reader.end
    with full_disk():
        events.emit("note", text="full again")
    assert part.offsets != reader.end
    assert [event["text"] for event in reader.read(part.offsets).events] == ["full again"]
    events.close()
    metrics.close()


def test_offsets_into_the_overflow_of_a_dead_actor_skip_nothing(tmp_path: Path, overflow: str) -> None:
    paths = SegmentPaths.of(tmp_path, 0)
    events = SegmentEvents(paths.events, overflow)
    with full_disk():
        events.emit("note", text="new")
    events.close()

    part = SegmentReader(paths, overflow).read((0, 0, os.getpid() + 1, 10_000))

    assert [event["text"] for event in part.events] == ["new"]
