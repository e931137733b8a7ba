import math
from contextlib import closing
from pathlib import Path

from elastic_train.events import EventWriter, read_all
from elastic_train.replica.health.input_watch import InputWatch
from tests.support.clocks import ManualClock
from tests.support.disks import disk_or_skip
from tests.support.waiting import wait_until


def test_a_wait_is_logged_while_a_folder_does_not_answer_and_a_rank_stands_still(tmp_path: Path) -> None:
    clock, log = ManualClock(0.0), tmp_path / "events"
    with disk_or_skip(tmp_path, fuse=True) as disk, closing(EventWriter(log, clock)) as events:
        with disk.stalled():
            watch = InputWatch([disk.path, tmp_path / "missing"], clock)
            assert watch.poll(events, idle_s=100.0) == -math.inf
            wait_until(lambda: clock.advance(10) or watch.poll(events, idle_s=0.0) == clock.monotonic())
            assert read_all(log) == []
            watch.poll(events, idle_s=100.0)
        wait_until(lambda: watch.poll(events, idle_s=100.0) and len(read_all(log)) == 2)
        watch.close()

    subject = f"the file system of {disk.path}"
    assert [(event["event"], event["what"]) for event in read_all(log)] == [
        ("wait_started", subject),
        ("wait_ended", subject),
    ]
