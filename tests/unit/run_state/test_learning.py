"""Thinning a curve of losses."""

import math

from hypothesis import given
from hypothesis import strategies as st

from elastic_train.run_state.learning import CURVE_CELLS, LossPoint, thin


@given(st.integers(1, 3000), st.integers(1, 500), st.data())
def test_a_thinned_curve_keeps_its_ends_and_extremes(count: int, interval: int, data: st.DataObject) -> None:
    low, high = (data.draw(st.integers(0, count - 1)) for _ in range(2))
    special = {low: 1.0, high: math.inf}
    points = [LossPoint(k, k * interval, special.get(k, 5.0 + math.sin(k))) for k in range(count)]
    kept = thin(points)
    assert len(kept) <= CURVE_CELLS + 3
    assert kept == sorted(kept)
    assert {points[0], points[-1], points[low], points[high]} <= set(kept)
