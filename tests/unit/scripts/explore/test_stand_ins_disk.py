"""Checkpoints and pulses: on a real file system with torch's writer, and on the simulator's disk."""

import errno
import math
import subprocess
from contextlib import contextmanager

import pytest

from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import NotWritten, check, checkpoint_path, writes_under_way
from elastic_train.replica.checkpoint.unfinished import Pulse, pulse_file
from scripts.explore.kernel import KERNEL
from scripts.explore.stand_ins.disk import DISK
from tests.support.checkpoints import Writer, newest_valid, steps_in
from tests.support.disks import disk_or_skip
from tests.support.files import names_in
from tests.support.skipping import skip_outside_ci
from tests.support.stages import LONG_S, on_both_stages, wait_until

SIZE = 1 << 10


def fillable_disk(stage, folder):
    """Return a folder, and a context in which its disk is full."""

    @contextmanager
    def real():
        with pytest.raises(OSError, match="No space"):
            (folder / "filling").write_bytes(bytes(2 << 20))
        yield
        (folder / "filling").unlink()

    @contextmanager
    def simulated():
        DISK.full_until = math.inf
        yield
        DISK.reset()

    if stage.is_real:
        if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", folder], check=False).returncode:
            skip_outside_ci("no file system can be mounted here")
        stage.cleanup.callback(subprocess.run, ["umount", "--lazy", folder], check=True)
    return stage.path(folder / "checkpoint"), real if stage.is_real else simulated


def stalling_disk(stage, folder):
    """Return a folder, and a context in which its disk stalls."""

    @contextmanager
    def simulated():
        DISK.stalled_until = KERNEL.now + LONG_S
        yield

    if not stage.is_real:
        return stage.path(folder), simulated
    disk = stage.cleanup.enter_context(disk_or_skip(folder))
    return disk.path, disk.stalled


def write(writer, step):
    writer.begin(step, size=SIZE).wait()


@on_both_stages
def test_checkpoints_are_committed_pruned_and_checked(stage, tmp_path):
    stage.be_only_rank()
    writer = Writer(folder := stage.path(tmp_path), keep=2)
    for step in (1, 2, 3, 3):
        write(writer, step)
    assert names_in(folder) == ["step-2", "step-3"]
    newest = checkpoint_path(folder, 3)
    assert check(newest).info.step == 3

    (file,) = newest.glob("*.distcp")
    file.write_bytes(bytes(file.stat().st_size))
    with pytest.raises(CorruptCheckpoint):
        check(newest)
    assert newest_valid(folder)[0].info.step == 2


@on_both_stages
def test_a_full_disk_loses_only_that_checkpoint(stage, tmp_path):
    stage.be_only_rank()
    folder, full = fillable_disk(stage, tmp_path)
    write(writer := Writer(folder), 1)
    # The simulator leaves out ``lack_of_room``, which rewords the error.
    with full(), pytest.raises(NotWritten, match=r"is full|No space left"):
        write(writer, 2)
    assert names_in(folder) == ["step-1"]
    assert len(writer.notes) == 1
    write(writer, 3)
    assert sorted(steps_in(folder)) == [1, 3]


@on_both_stages
def test_a_full_disk_takes_an_empty_file_and_a_pulse_still_changes(stage, tmp_path):
    folder, full = fillable_disk(stage, tmp_path)
    pulse, seen = Pulse(pulse_file(folder, 0, 0), 0.01), set()
    with full():
        folder.mkdir()
        with pytest.raises(OSError, match="No space") as refused:
            (folder / "file").write_bytes(b"content")
        assert (refused.value.errno, (folder / "file").read_bytes()) == (errno.ENOSPC, b"")
        with pulse.beating():
            wait_until(lambda: seen.add(writes_under_way(folder)) or len(seen) > 4)
        pulse.wait_until_removed()
    assert writes_under_way(folder) is None


@on_both_stages(is_slow=True)
def test_a_stalled_disk_only_delays_a_checkpoint(stage, tmp_path):
    stage.be_only_rank()
    folder, stalled = stalling_disk(stage, tmp_path)
    write(writer := Writer(folder, stall_s=0.5), 1)
    writer.notes.clear()
    with stalled():
        writer.begin(2, size=SIZE)
        wait_until(lambda: writer.is_busy() and writer.notes)
        assert "stalls" in writer.notes[0]
    writer.wait()
    assert newest_valid(folder)[0].info.step == 2
