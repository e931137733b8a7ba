"""Which state counts when the replicas' hashes differ."""

import math

import pytest

from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.common.reports import MemberReport
from elastic_train.diloco.gradients.standing_quorum import classify_states

SOUND, FLIPPED, HUGE, NAN = (7, 1, 0.5), (7, 2, 0.5), (7, 3, 1e4), (7, 4, math.inf)
JOINER, OLD = (NO_STATE, 0, 0.0), (6, 5, 0.1)


def report(slot, state, **changes):
    step, hashed, size = state
    common = {"incarnation": 0, "config_digest": 0, "layout_digest": 0, "known_changes": 0} | changes
    return MemberReport(
        slot=slot, outer_step=step, state_hash=hashed, largest=size, finite=math.isfinite(size), **common
    )


def statuses(*reports):
    return " ".join(status.value for status in classify_states(reports))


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
    assert statuses(*(report(slot, state) for slot, state in enumerate(states))) == expected


def test_a_replica_that_has_just_joined_loses_a_tie():
    assert statuses(report(0, FLIPPED), report(1, SOUND, has_committed=True)) == "diverged ok"
    assert statuses(report(0, SOUND), report(1, HUGE, has_committed=True)) == "ok diverged"


def test_the_smaller_state_wins_a_tie_of_the_largest_weights():
    assert statuses(report(0, FLIPPED, norm=9.5, has_committed=True), report(1, SOUND, norm=9.0)) == "diverged ok"
    assert statuses(report(0, HUGE, norm=9.0), report(1, SOUND, norm=9.5)) == "diverged ok"
    assert statuses(report(0, FLIPPED, norm=9.0), *(report(n, SOUND, norm=9.5) for n in (1, 2))) == "diverged ok ok"


def test_joiners_on_other_hardware_do_not_outvote_the_replica_with_the_state():
    joiners = [report(slot, JOINER, config_digest=1) for slot in (0, 1)]
    assert statuses(*joiners, report(2, SOUND)) == "foreign foreign ok"
