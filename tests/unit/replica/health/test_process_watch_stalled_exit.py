import asyncio
import signal
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from elastic_train.replica.health.process_watch import ProcessId, ProcessWatch, end_all, is_alive
from tests.support.disks import disk_or_skip
from tests.support.programs import running
from tests.support.waiting import wait_until

WRITES = """
import sys
file = open(sys.argv[1], "wb", buffering=0)
print("ready", flush=True)
while True:
    file.write(b"x")
"""


@pytest.mark.parametrize("fuse", [True, False], ids=["stopped server", "frozen"])
def test_a_killed_process_that_waits_for_a_stalled_disk_counts_as_ended(tmp_path: Path, fuse: bool) -> None:
    with disk_or_skip(tmp_path, fuse=fuse) as disk, running(WRITES, disk.path / "file") as child:
        assert child.stdout is not None
        child.stdout.readline()
        process = psutil.Process(child.pid)
        with disk.stalled():
            wait_until(lambda: process.status() != psutil.STATUS_RUNNING)
            assert is_alive(ProcessId.of(process))
            with closing(ProcessWatch(ProcessId.of(process))) as watch:
                asyncio.run(end_all([watch.process]))
                assert wait_until(watch.status, within_s=10) == signal.SIGKILL
