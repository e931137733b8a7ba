"""``bench_memory`` sees a planted leak, and adds it up."""

import ast
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from pkgutil import resolve_name

import psutil
import pytest

from scripts.bench_memory import Month, judge
from scripts.benchmarks import memory_probe
from scripts.benchmarks.memory_growth import LOADS, Slope, fit, growth, probed, take_sample
from tests.support.paths import ROOT

_MONTH = Month(hosts=32, step_s=1, log_freq=10, sync_s=30, checkpoints=48, restarts=72, new_hosts=2)
_WORKER = """
import sitecustomize, sys
sitecustomize.start()
kept = None
print(flush=True)
for line in sys.stdin:
    for _ in range(1000):
        garbage = [bytearray(5000)]
        garbage.append(garbage)
        if sys.argv[1] == "leaks":
            kept = (kept,)
    print(flush=True)
"""


@pytest.mark.parametrize(("kind", "size"), [("leaks", 64), ("tight", 0)])
def test_one_small_object_is_seen_in_a_real_process_beside_a_hundred_times_more_garbage(kind: str, size: int) -> None:
    with tempfile.TemporaryDirectory() as name:
        command = [*probed(Path(name)), sys.executable, "-c", _WORKER, kind]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as worker:
            rows = []
            for count in range(0, 30_000, 1000):
                worker.stdin.write(b"\n" if count else b"")
                worker.stdout.readline()
                rows.append(take_sample(psutil.Process(worker.pid), Path(name)) | {"count": count})

    slopes = growth({("controller", worker.pid): rows[5:]}, LOADS["syncs"])["controller"]

    # malloc hands out a free chunk whole if the rest is too small to use: 80 bytes instead of 64.
    assert size - 3 <= slopes["allocated"].mean <= 1.25 * size + 3
    assert slopes["threads"] == (0, 0)


@pytest.mark.parametrize("leak", [0, 5])
def test_the_error_covers_a_planted_slope_below_noise_and_passing_buffers(leak: int) -> None:
    draw, counts = random.Random(leak), range(0, 20_000, 100)
    slopes = [
        fit(counts, [leak * count + draw.gauss(0, 10_000) + (draw.random() < 0.3) * 1e6 for count in counts])
        for _ in range(200)
    ]

    assert sum(abs(mean - leak) <= error for mean, error in slopes) >= 180
    assert max(error for _, error in slopes) < 2


def test_growth_is_that_of_the_worst_process_per_repetition_of_its_own() -> None:
    leaking = [{"count": count, "allocated": 100 * count} for count in range(10)]
    flat = [{"count": count, "allocated": 7} for count in range(10)]

    slopes = growth({("controller", 1): leaking, ("rank", 2): leaking, ("rank", 3): flat}, LOADS["syncs"])

    assert (slopes["controller"]["allocated"], slopes["rank"]["allocated"]) == ((100, 0), (800, 0))


def test_accelerated_time_is_measured_by_the_slowest_periodic_loop() -> None:
    rows = [{"allocated": 60 * n, "slept": {"fast": 30 * n, "slow": 20 * n, "once": min(n, 1)}} for n in range(10)]

    assert growth({("rank", 1): rows}, LOADS["rank_seconds"]) == {"rank": {"count": 180, "allocated": (3, 0)}}


def test_the_controller_counts_the_seconds_of_its_hosts() -> None:
    slept = {"HostMonitor._wait_for_silence": 20, "WorkerLink._send_heartbeats": 30, "HostChanges.keep": 2}
    rows = [{"allocated": 60 * n, "slept": {loop: n * period_s for loop, period_s in slept.items()}} for n in range(10)]

    assert growth({("controller", 1): rows}, LOADS["host_seconds"])["controller"]["allocated"] == (3, 0)


def _slopes(**roles: tuple[float, float]) -> dict[str, dict[str, Slope]]:
    flat = dict.fromkeys(("controller", "lighthouse", "replica_actor", "rank"), (0, 0))
    return {role: {"allocated": Slope(*slope)} for role, slope in (flat | roles).items()}


def test_shared_processes_grow_with_the_hosts_and_every_process_sees_every_fault() -> None:
    loads = {
        "syncs": _slopes(controller=(50, 0), rank=(50, 0)),
        "restarts": _slopes(rank=(1000, 0), struck_replica_actor=(1e6, 0)),
    }

    assert judge(loads, _MONTH) == {
        "month_mb": {"controller": (138.2, 0), "lighthouse": (0, 0), "replica_actor": (67.5, 0), "rank": (6.5, 0)},
        "missed": ["controller"],
    }


def test_the_goal_is_not_shown_by_an_uncertain_or_missing_slope() -> None:
    roles = _slopes(controller=(-50, 40))
    del roles["rank"]

    assert judge({"syncs": roles}, _MONTH)["missed"] == ["samples of the rank under syncs", "controller"]


def test_the_constants_that_the_probe_sets_exist():
    for module, constants in (memory_probe._SMALL | memory_probe._BUSY_LOG).items():
        assert not constants.keys() - vars(resolve_name(module)).keys(), module


@pytest.mark.slow
def test_the_loops_that_the_probe_hastens_exist():
    modules = (ast.parse(path.read_bytes()) for path in (ROOT / "elastic_train").rglob("*.py"))
    classes = (node for module in modules for node in module.body if isinstance(node, ast.ClassDef))
    methods = {f"{owner.name}.{node.name}" for owner in classes for node in owner.body if hasattr(node, "name")}

    assert not memory_probe._PERIODIC.union(*(load.loops for load in LOADS.values())) - methods
