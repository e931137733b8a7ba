"""Which state counts when the replicas' hashes differ."""

import math

import pytest

from elastic_train.diloco.gradients.standing_quorum import NO_STATE, classify_states
from elastic_train.diloco.votes_and_weights import MemberReport

SOUND, FLIPPED, HUGE, NAN = (7, 1, 0.5), (7, 2, 0.5), (7, 3, 1e4), (7, 4, math.inf)
JOINER, OLD = (NO_STATE, 0, 0.0), (6, 5, 0.1)


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([FLIPPED, SOUND, SOUND], "diverged ok ok"),
        ([SOUND, FLIPPED], "ok diverged"),
        ([HUGE, SOUND], "diverged ok"),
        ([NAN, NAN, SOUND], "diverged diverged ok"),
        ([NAN, NAN], "non_finite non_finite"),
        ([JOINER, JOINER, OLD, SOUND], "behind behind behind ok"),
        ([JOINER, JOINER], "behind behind"),
    ],
)
def test_the_finite_majority_wins_then_the_smaller_weights_then_the_lowest_slot(states, expected):
    common = {"incarnation": 0, "config_digest": 0, "layout_digest": 0, "retired": 0}
    reports = [
        MemberReport(slot=slot, outer_step=step, state_hash=hashed, largest=size, finite=math.isfinite(size), **common)
        for slot, (step, hashed, size) in enumerate(states)
    ]
    assert " ".join(status.value for status in classify_states(reports)) == expected
