from elastic_train.run_state.timeline import Progress


def reached(*steps: tuple[float, int]) -> Progress:
    progress = Progress()
    for t, step in steps:
        progress.reach(t, step)
    return progress


def test_time_left_follows_the_pace_so_far() -> None:
    assert reached((10.0, 1)).seconds_left(101, 10.0) is None
    assert reached((10.0, 1), (20.0, 11)).seconds_left(101, 20.0) == 90.0
    assert reached((10.0, 1), (20.0, 11)).seconds_left(11, 20.0) == 0.0


def test_stall_increases_the_time_left() -> None:
    assert reached((10.0, 1), (20.0, 11)).seconds_left(101, 30.0) == 180.0


def test_the_pace_of_long_ago_does_not_count() -> None:
    slow = [(100.0 * step, step) for step in range(1, 200)]
    fast = [(19_900.0 + step, 199 + step) for step in range(1, 200)]
    assert reached(*slow, *fast).seconds_left(498, 20_099.0) == 100.0


def test_earlier_step_restarts_the_pace_measurement() -> None:
    assert reached((1.0, 100), (2.0, 200), (3.0, 100)).seconds_left(200, 3.0) is None
