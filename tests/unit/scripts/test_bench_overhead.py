from scripts.bench_overhead import ARMS, order, summarize
from scripts.benchmarks.overhead_replica import Stretch


def test_the_sync_the_wait_and_the_inner_steps_are_told_apart() -> None:
    rounds = [
        {"plain": Stretch(10, 0, 0), "elastic": Stretch(11, 3, 0.1), "stock": Stretch(10, 0, 0.6)},
        {"plain": Stretch(30, 0, 0), "elastic": Stretch(27, 1, 0.3), "stock": Stretch(30, 0, 1.0)},
    ]

    figures = summarize(rounds, sync_every=20)

    assert figures["elastic"] == {
        "sync_pct": 1,
        "wait_pct": 10,
        "steps_ratio": {"mean": 1, "error": 0.1, "rounds": [1.1, 0.9]},
    }
    assert (figures["stock"]["sync_pct"], figures["stock"]["wait_pct"], figures["step_s_plain"]) == (4, 0, 1)


def test_every_arm_comes_first_equally_often_and_in_either_direction() -> None:
    orders = [order(number) for number in range(6)]

    assert all(sorted(arms) == sorted(ARMS) for arms in orders)
    assert len(set(orders)) == 6
    assert sorted(arms[0] for arms in orders) == sorted([*ARMS, *ARMS])
