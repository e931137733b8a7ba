"""The arithmetic of ``bench_memory``."""

from scripts.bench_memory import judge
from scripts.benchmarks.memory_growth import growth


def test_a_slope_is_for_each_repetition_that_concerns_the_process_and_ignores_a_passing_buffer() -> None:
    leaking = [(count, 100 * count + (count == 9) * 1e6, 5, count) for count in range(10)]
    flat = [(count, 7, 5, 3) for count in range(10)]

    found = growth({("controller", 1): leaking, ("rank", 2): leaking, ("rank", 3): flat}, sharing=2)

    assert found["bytes"] == {"controller": 100, "rank": 200}
    assert found["threads"] == {"controller": 0, "rank": 0}
    assert found["descriptors"] == {"controller": 1, "rank": 2}


def test_only_processes_that_serve_all_hosts_grow_with_their_number() -> None:
    loads = {"syncs": {"count": 9, "bytes": {"controller": 50, "rank": 50}}, "steps": {"error": "the run ended"}}

    found = judge(loads, {"syncs": 86_400}, hosts=32)

    assert found == {"month_mb": {"controller": 138.2, "rank": 4.3}, "missed": ["the run of steps", "controller"]}
