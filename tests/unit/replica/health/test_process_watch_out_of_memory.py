"""Kills for want of memory, as kernels and containers show them."""

import pytest

from elastic_train.replica.health.process_watch import OomWatch
from tests.support.clocks import ManualClock


@pytest.mark.parametrize(
    ("cgroup", "counter"),
    [
        ("0::/job/step", "sys/fs/cgroup/job/step/memory.events"),
        ("0::/job/step", "sys/fs/cgroup/job/memory.events"),
        ("4:memory:/job\n0::/", "sys/fs/cgroup/memory/job/memory.oom_control"),
        ("4:memory:/docker/1f", "sys/fs/cgroup/memory/memory.oom_control"),
        ("0::/", "proc/vmstat"),
    ],
)
def test_only_a_recent_kill_in_the_own_cgroup_counts(tmp_path, cgroup, counter):
    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    write("proc/self/cgroup", cgroup)
    mounts = ("/sys/fs/cgroup rw - cgroup2 none rw", "/sys/fs/cgroup/memory rw - cgroup none rw,memory")
    write("proc/self/mountinfo", "".join(f"2 1 0:1 / {mount}\n" for mount in mounts))
    write("proc/vmstat", "oom_kill 7\n")
    write(counter, "oom_kill_disable 0\noom_kill 2\n")
    clock = ManualClock()
    watch = OomWatch(clock, tmp_path)
    if counter != "proc/vmstat":
        write("proc/vmstat", "oom_kill 8\n")
    assert not watch.poll()
    write(counter, "oom_kill_disable 0\noom_kill 3\n")
    assert watch.poll()
    clock.advance(1.0)
    assert watch.poll()
    clock.advance(60.0)
    assert not watch.poll()


def test_without_a_counter_no_kill_is_blamed_on_memory(tmp_path):
    assert not OomWatch(ManualClock(), tmp_path).poll()
