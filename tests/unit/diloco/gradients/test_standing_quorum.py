"""Which state counts when the replicas' hashes differ, and which replica gives up first."""

import math
from types import SimpleNamespace

import pytest

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.common.reports import MemberReport
from elastic_train.diloco.engine import SyncFailed
from elastic_train.diloco.gradients.standing_quorum import QuorumOpener, classify_states
from elastic_train.lighthouse.members import Member

SOUND, FLIPPED, HUGE, NAN = (7, 1, 0.5), (7, 2, 0.5), (7, 3, 1e4), (7, 4, math.inf)
JOINER, OLD = (NO_STATE, 0, 0.0), (6, 5, 0.1)


def report(slot, state, **changes):
    step, hashed, size = state
    common = {"incarnation": 0, "config_digest": 0, "layout_digest": 0, "retired": 0} | changes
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
    assert statuses(report(0, FLIPPED), report(1, SOUND, is_voter=True)) == "diverged ok"
    assert statuses(report(0, SOUND), report(1, HUGE, is_voter=True)) == "ok diverged"


def test_the_smaller_state_wins_a_tie_of_the_largest_weights():
    assert statuses(report(0, FLIPPED, norm=9.5, is_voter=True), report(1, SOUND, norm=9.0)) == "diverged ok"
    assert statuses(report(0, HUGE, norm=9.0), report(1, SOUND, norm=9.5)) == "diverged ok"
    assert statuses(report(0, FLIPPED, norm=9.0), *(report(n, SOUND, norm=9.5) for n in (1, 2))) == "diverged ok ok"


def test_joiners_on_other_hardware_do_not_outvote_the_replica_with_the_state():
    joiners = [report(slot, JOINER, config_digest=1) for slot in (0, 1)]
    assert statuses(*joiners, report(2, SOUND)) == "foreign foreign ok"


@pytest.mark.parametrize("slot", [0, 2])
def test_a_joiner_gives_up_first_and_the_holders_in_turn_also_without_a_group(slot):
    notes, attempt = [], AttemptResult(error=OSError("no route"))
    connections = SimpleNamespace(
        config=DilocoConfig(max_retries=4),
        replica_group=SimpleNamespace(rank=0, any=bool),
        peers=None,
        settings=SimpleNamespace(member=Member(slot, 0)),
        sync_events=SimpleNamespace(note=notes.append),
    )
    joiner, holder = (QuorumOpener(connections, SimpleNamespace(on_quorum_wait=list), None, 100) for _ in range(2))
    for _ in range(2):
        joiner.count_failure_as_joiner(attempt)
    with pytest.raises(SyncFailed):
        joiner.count_failure_as_joiner(attempt)
    assert notes == ["3 syncs failed while this replica rejoined, the last: no route"]

    for _ in range(4 + slot):
        holder.count_failure(attempt, 7, None, 0.0)
    with pytest.raises(SyncFailed, match=f"{5 + slot} tries at sync 8 failed"):
        holder.count_failure(attempt, 7, None, 0.0)
