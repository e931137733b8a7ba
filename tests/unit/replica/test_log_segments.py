"""Events and metrics reach the controller through memory, which is bounded and outlives a ReplicaActor."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from elastic_train.events import read_all
from elastic_train.replica.health.process_watch import ProcessId
from elastic_train.replica.incarnation import SegmentOffsets, SegmentPaths
from elastic_train.replica.log_segments import Segment, SegmentEvents, keep_segments
from elastic_train.storage.line_file import LineFile
from tests.support.disks import disk_or_skip
from tests.support.waiting import wait_until


@pytest.fixture
def segment_memory() -> Iterator[None]:
    with keep_segments([0], ranks=2):
        yield


def writer(segment: Segment) -> closing[SegmentEvents]:
    return closing(SegmentEvents(segment.paths.events, segment.relay_pipe, replica=0))


@pytest.mark.usefixtures("segment_memory")
def test_records_arrive_during_a_stall_and_events_are_copied_after_it(tmp_path: Path) -> None:
    with disk_or_skip(tmp_path) as disk:
        with disk.stalled(), closing(Segment(disk.path, 0)) as segment, writer(segment) as events:
            event = events.emit("note", text="stalled")
            with closing(LineFile(segment.paths.metrics)) as metrics:
                metrics.append({"step": 1})
            records = segment.read(SegmentOffsets())
            assert (records.events, records.metrics, records.offsets) == ([event], [{"step": 1}], segment.end)
        assert wait_until(lambda: read_all(SegmentPaths.of(disk.path, 0).events)) == [event]


@pytest.mark.usefixtures("segment_memory")
def test_read_says_whether_the_segment_has_more_records(tmp_path: Path) -> None:
    with closing(Segment(tmp_path, 0)) as segment, writer(segment) as events:
        for _ in range(30):
            events.emit("note", text="x" * 50_000)
        first = segment.read(SegmentOffsets())
        assert (first.is_at_end, segment.read(first.offsets).is_at_end) == (False, True)


@pytest.mark.usefixtures("segment_memory")
def test_read_records_are_freed_and_a_successor_gets_their_summary(tmp_path: Path) -> None:
    process, read = ProcessId.of(psutil.Process()), 0
    offsets = SegmentOffsets()
    with closing(Segment(tmp_path, 0)) as segment, writer(segment) as events:
        events.emit("standby_started", pids=[process.pid], created=[1.0])
        events.emit("procs_started", incarnation=4, pids=[process.pid], created=[process.created])
        events.emit("fault_injected", spec="early")
        for _ in range(100):
            events.emit("note", text="x" * 50_000)
            records = segment.read(offsets)
            offsets, read = records.offsets, read + len(records.events)
        assert read == 103
        assert segment.paths.events.stat().st_blocks * 512 < 500_000
        unread = events.emit("fault_injected", spec="last")
        Path(segment.rank_files[1]).write_text("7")

    with closing(Segment(tmp_path, 0)) as successor:
        assert successor.read(offsets).events == [unread]
        handover = successor.read_handover()
        assert (handover.processes, handover.fired_faults) == ([process], ["early", "last"])
        assert Path(successor.rank_files[1]).read_text() == "7"


def test_a_rank_still_writes_to_the_run_folder_when_controller_and_replica_actor_are_gone(tmp_path: Path) -> None:
    with keep_segments([0], ranks=1), closing(Segment(tmp_path, 0)) as segment:
        events = SegmentEvents(segment.paths.events, segment.relay_pipe)
    event = events.emit("note", text="last")
    events.close()

    assert wait_until(lambda: read_all(SegmentPaths.of(tmp_path, 0).events)) == [event]


def test_without_kept_memory_the_segment_is_in_the_run_folder(tmp_path: Path) -> None:
    with closing(Segment(tmp_path, 0, "a")) as segment, writer(segment) as events:
        event = events.emit("note", text="on disk")
        assert segment.read(SegmentOffsets()).events == read_all(SegmentPaths.of(tmp_path, 0, "a").events) == [event]
