import math
from typing import Literal

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from elastic_train.diloco.common.reports import averaging_weights, weighted_mean

MEMBERS = st.lists(st.tuples(st.integers(0, 10**12), st.booleans()), max_size=8)
WEIGHTINGS = st.sampled_from(["tokens", "uniform"])


def test_weights_are_the_participants_shares_of_the_tokens() -> None:
    assert averaging_weights([100, 300, 0, 400], [True, True, True, False]) == [0.25, 0.75, 0.0, 0.0]


def test_uniform_leaves_out_a_member_that_trained_nothing() -> None:
    assert averaging_weights([100, 300, 0, 400], [True, True, True, False], "uniform") == [0.5, 0.5, 0.0, 0.0]


@pytest.mark.parametrize("weighting", ["tokens", "uniform"])
def test_all_weights_are_zero_if_no_participant_has_tokens(weighting: Literal["tokens", "uniform"]) -> None:
    assert averaging_weights([0, 0, 5], [True, True, False], weighting) == [0.0, 0.0, 0.0]
    assert averaging_weights([], [], weighting) == []


@given(MEMBERS, WEIGHTINGS)
def test_shares_sum_to_one_and_leave_out_a_member_that_does_not_count(
    members: list[tuple[int, bool]], weighting: Literal["tokens", "uniform"]
) -> None:
    tokens, counted = [n for n, _ in members], [counts for _, counts in members]

    weights = averaging_weights(tokens, counted, weighting)

    assert [share > 0 for share in weights] == [counts and n > 0 for n, counts in members]
    assert sum(weights) == (pytest.approx(1.0) if any(weights) else 0.0)


@given(MEMBERS)
def test_shares_are_proportional_to_tokens(members: list[tuple[int, bool]]) -> None:
    weights = averaging_weights([n for n, _ in members], [counts for _, counts in members])

    total = sum(n for n, counts in members if counts)
    assert [share * total for share in weights] == pytest.approx([n if counts else 0 for n, counts in members])


def test_negative_tokens_and_unequal_lengths_are_refused() -> None:
    with pytest.raises(ValueError, match=r"negative tokens: \[3, -1\]"):
        averaging_weights([3, -1], [True, True])
    with pytest.raises(ValueError, match="shorter"):
        averaging_weights([3, 1], [True])


def test_a_mean_is_weighted_by_tokens() -> None:
    assert weighted_mean([2.0, 4.0], [300, 100]) == 2.5


def test_a_mean_leaves_out_what_is_not_known() -> None:
    assert weighted_mean([2.0, None, math.nan, math.inf, 4.0, 100.0], [1, 7, 7, 7, 1, 0]) == 3.0


@pytest.mark.parametrize(("values", "tokens"), [([], []), ([None, math.nan], [5, 5]), ([1.0], [0])])
def test_a_mean_without_finite_values_is_none(values: list[float | None], tokens: list[int]) -> None:
    assert weighted_mean(values, tokens) is None


@given(st.lists(st.tuples(st.floats(-1e300, 1e300), st.integers(1, 10**12)), min_size=1, max_size=8))
@example([(5e-324, 1), (5e-324, 1)])
def test_a_mean_lies_between_its_values(reports: list[tuple[float, int]]) -> None:
    values = [value for value, _ in reports]

    mean = weighted_mean(values, [n for _, n in reports])

    assert mean is not None
    assert min(values) <= mean <= max(values)
