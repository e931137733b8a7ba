import json
import sys

import pytest

from scripts.bench_replicas import judge
from scripts.testbed.process_tree import MarkedProcess

CROWD = {"stand_ins": 8, "cores": 0.5, "fewest_members": 8}


@pytest.mark.parametrize(
    ("largest", "crowd", "missed"),
    [
        ({"cpu_ms": 200.0}, CROWD, []),
        ({"cpu_ms": 201.0}, CROWD, ["growth"]),
        ({"error": "late"}, CROWD, ["the run of 64 replicas"]),
        ({"cpu_ms": 100.0}, CROWD | {"cores": 0.95}, ["the stand-ins"]),
        ({"cpu_ms": 100.0}, CROWD | {"fewest_members": 7}, ["the stand-ins"]),
        ({"cpu_ms": 100.0}, {"stand_ins": 8, "error": "late"}, ["the stand-ins"]),
    ],
)
def test_a_missed_goal_is_named(largest, crowd, missed):
    runs = [{"replicas": 4, "cpu_ms": 100.0}, {"replicas": 64, **largest}]
    assert judge({"runs": runs, "stand_ins": crowd})["missed"] == missed


@pytest.mark.slow
def test_a_stand_in_syncs_is_replaced_and_leaves_no_process(tmp_path):
    flags = ["--replicas", "0", "--stand_ins", "1", "--syncs", "2", "--interval_s", "0.1", "--json"]
    with MarkedProcess([sys.executable, "-m", "scripts.bench_replicas", *flags], tmp_path / "console") as bench:
        bench.wait(120)
        assert json.loads(bench.tail(1))["stand_ins"].get("fewest_members") == 1, bench.tail()
        assert bench.end() == []
