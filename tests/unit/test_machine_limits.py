"""Cores and memory as cgroups of both versions limit them, and the commands that go by that."""

import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elastic_train import machine_limits
from elastic_train.cli.first_config import InitAnswers, first_config
from elastic_train.config import load_config
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.machine_limits import HostMemory, cgroups, tightest_memory, usable_cores, usable_memory
from elastic_train.tools.doctor.diagnosis import checks_of
from elastic_train.tools.doctor.hardware import judge_host
from elastic_train.tools.doctor.probe import Probe
from elastic_train.tools.planning.plan import machine_notes
from elastic_train.tools.sweep.grid import make_grid
from elastic_train.tools.sweep.sweep_command import _environments
from tests.support.paths import CONFIGS

TINY = CONFIGS / "llama3_tiny.toml"
V2 = "/ /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate"
V1 = "/ /cg rw - cgroup cgroup rw,cpu,memory"
DOCKER = "/docker/1f /cg ro - cgroup cgroup rw,cpu,memory"


def machine(root, membership, mount, files):
    mounts = f"1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:2 / /set rw - cgroup cgroup rw,cpuset\n3 1 0:3 {mount}"
    for name, text in {"../proc/self/cgroup": membership, "../proc/self/mountinfo": mounts, **files}.items():
        path = Path(os.path.normpath(root / "cg" / name))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.fsencode(f"{text}\n"))
    return root


def v1(group, used, limit, stat=""):
    names = ("memory.usage_in_bytes", "memory.limit_in_bytes", "memory.stat")
    return {f"{group}/{name}": value for name, value in zip(names, (used, limit, stat), strict=True)}


def v2(group, used, limit, stat=""):
    return {f"{group}/memory.current": used, f"{group}/memory.max": limit, f"{group}/memory.stat": stat}


@pytest.mark.parametrize(
    ("membership", "mount", "files", "cores"),
    [
        ("0::/job/step", V2, {"job/step/cpu.max": "max 100000", "job/cpu.max": "250000 100000"}, 3),
        ("0::/", V2, {"cpu.max": "50000 100000"}, 1),
        ("0::/", V2, {"cpu.max": "9900000 100000"}, 8),
        ("0::/../other", V2, {"cpu.max": "50000 100000"}, 8),
        ("4:cpu,memory:/a", V1, {"a/cpu.cfs_quota_us": 8, "a/cpu.cfs_period_us": 2}, 4),
        ("4:cpu,memory:/docker/1f/a", DOCKER, {"a/cpu.cfs_quota_us": 4, "a/cpu.cfs_period_us": 2}, 2),
        ("4:cpu,memory:/\n3:cpuset:/", V1, {"cpu.cfs_quota_us": -1, "cpu.cfs_period_us": 100000}, 8),
    ],
)
def test_usable_cores_follow_the_cgroup_quota(tmp_path, monkeypatch, membership, mount, files, cores):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))

    assert usable_cores(machine(tmp_path, membership, mount, files)) == cores


@pytest.mark.parametrize(
    ("membership", "mount", "files", "total", "available", "tightest"),
    [
        ("0::/a/b", V2, v2("a", 490, 500, "shmem 7\nactive_file 60\ninactive_file 30"), 500, 100, (400, 500)),
        ("0::/a/b", V2, v2("a", 790, 800) | v2("a/b", 100, 400), 400, 10, (790, 800)),
        ("0::/", V2, v2(".", 400, 950), 950, 300, (700, 1000)),
        ("0::/", V2, v2(".", 520, 500), 500, 0, (520, 500)),
        ("0::/", V2, v2(".", 400, "max"), 1000, 300, (700, 1000)),
        ("4:memory:/a", V1, v1("a", 490, 500, "total_active_file 60\ntotal_inactive_file 30"), 500, 100, (400, 500)),
        ("4:memory:/a", V1, v1("a", 400, 2**63 - 4096), 1000, 300, (700, 1000)),
        ("4:memory:/docker/1f", DOCKER, v1(".", 50, 2**63, "hierarchical_memory_limit 200"), 200, 150, (50, 200)),
        ("4:memory:/docker/1f/a", DOCKER, v1(".", 60, 600) | v1("a", 50, 200), 200, 150, (50, 200)),
        ("", V2, {}, 1000, 300, (700, 1000)),
    ],
)
def test_usable_memory_follows_the_tightest_limit(
    tmp_path, monkeypatch, membership, mount, files, total, available, tightest
):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=1000, available=300))
    root = machine(tmp_path, membership, mount, files)

    assert usable_memory(root) == HostMemory(total=total, available=available, is_limited=total < 1000)
    assert tightest_memory(root) == tightest


NAMES = st.lists(st.text("a:- \\040\t\r\udcff", min_size=1, max_size=6), max_size=3)


@settings(derandomize=True, max_examples=60, deadline=None)
@given(top=NAMES, below=NAMES, mount_point=NAMES)
def test_groups_are_found_whatever_their_names(tmp_path_factory, top, below, mount_point):
    def escaped(names):
        return re.sub(r"[ \t\\]", lambda match: f"\\{ord(match[0]):03o}", "/" + "/".join(names))

    mount = f"{escaped(top)} {escaped(mount_point)} rw - cgroup2 none rw"
    root = machine(tmp_path_factory.mktemp("machine"), "0::/" + "/".join(top + below), mount, {})

    expected = [(root.joinpath(*mount_point, *below[:depth]), 2) for depth in range(len(below), -1, -1)]
    assert list(cgroups("memory", root)) == expected


@pytest.fixture
def limit(tmp_path, monkeypatch):
    """Puts this process on a large machine without accelerators. Call it with the files of a cgroup."""
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=10**12, available=10**12))
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr(machine_limits, "cgroups", lambda *_: [(tmp_path / "cg", 2)])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    return lambda files: machine(tmp_path, "0::/", V2, files)


def test_init_goes_by_the_limit(limit):
    answers = InitAnswers(size="tiny")
    assert not any("too large" in note for note in first_config(answers).notes)
    limit(v2(".", 0, 50_000_000))

    assert any("too large for this container or job" in note for note in first_config(answers).notes)


@pytest.mark.parametrize("family", FLAVORS)
def test_init_suggests_a_size_that_the_family_has(limit, family):
    limit(v2(".", 0, 50_000_000))

    notes = first_config(InitAnswers(model=family, size=list(FLAVORS[family])[-1])).notes

    assert re.search(r"such as --size (\S+)", "\n".join(notes))[1] in FLAVORS[family]


@pytest.mark.parametrize("files", [v2(".", 0, 50_000_000), {"cpu.max": "200000 100000"}], ids=["memory", "cores"])
def test_a_sweep_goes_by_the_limit(limit, files):
    grid = make_grid(TINY, {"diloco.sync_every": "5,10,20"}, {})
    assert len(_environments(grid, None)) == 3
    limit(files)

    assert len(_environments(grid, None)) == 1


def test_the_doctor_and_the_dry_run_go_by_the_limit(limit):
    config = load_config(TINY, {}, {}).config
    assert machine_notes(config) == []
    limit(v2(".", 0, 50_000_000))

    (memory,) = judge_host(config, Probe(failures={}), usable_memory())
    (shared,) = next(check for check in checks_of(None) if check.name == "shared memory").examine()

    assert memory.level == "error"
    assert memory.text.endswith("this container or job has 50.0 MB")
    assert machine_notes(config)[0].endswith("this container or job has 50.0 MB")
    assert shared.text.startswith("/dev/shm has 50.0 MB")
