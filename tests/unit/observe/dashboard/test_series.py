"""What is thinned out for the page keeps what matters: extremes, and downtime."""

import math
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from elastic_train.observe.dashboard.series import Lanes, Series
from elastic_train.run_state.timeline import Stretch

POINTS = st.lists(st.tuples(st.floats(0, 1e5), st.integers(-9999, 9999)), min_size=1, max_size=200)


@given(POINTS)
def test_no_spike_is_lost_however_few_rows_there_are(points: list[tuple[float, int]]) -> None:
    series = Series(cells=8)
    for t, value in points:
        series.add(t, {0: value})
    rows = series.full_state()["rows"]
    values = [row[1] for row in rows if row[1] is not None]
    assert (min(values), max(values)) == (min(value for _, value in points), max(value for _, value in points))
    assert len(rows) <= 16
    times = [row[0] for row in rows if row[0] is not None]
    assert times == sorted(times)


def test_series_skips_nan_and_none() -> None:
    series = Series()
    series.add(1.0, {0: math.nan, 1: None})
    assert series.full_state()["rows"] == []


def test_two_values_of_one_cell_keep_their_order() -> None:
    falls, rises = Series(), Series()
    for t, value in ((1.0, 5.0), (1.01, 2.0)):
        falls.add(t, {0: value})
        rises.add(t, {0: -value})
    assert [row[1] for row in falls.full_state()["rows"]] == [5.0, 2.0]
    assert [row[1] for row in rises.full_state()["rows"]] == [-5.0, -2.0]


def intervals(count: int, *, away: int) -> list[Stretch]:
    """Ten seconds of training, a short sync, and so on; after one of them it was down for a moment."""
    stretches: list[Stretch] = []
    for number in range(count):
        start = 10.0 * number
        then = "down" if number == away else "sync"
        stretches += [Stretch("train", start, start + 9.9), Stretch(then, start + 9.9, start + 10)]
    return stretches


def test_a_short_absence_shows_among_thousands_of_syncs() -> None:
    lanes = Lanes(most=100)
    (lane,) = lanes.take_changes({0: intervals(5000, away=3210)}, 0.0).values()
    assert len(lane.pieces) <= 100
    away = [(a[1], b[1]) for a, b in pairwise(lane.pieces) if b.activity == "down"]
    assert len(away) == 1
    assert away[0][0] <= 32_109.9 <= away[0][1]
    assert lane.pieces[-1][1] == 50_000.0
