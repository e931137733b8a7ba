"""Which replica evaluates a commit."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.replica.evaluation.turns import evaluating_slot


def turns(schedule: OuterSchedule, freq: int, members: list[set[int]] | None = None) -> dict[int, int]:
    """Which slot evaluates after which outer step; ``members`` take part in one after the other, by default 0 1 2."""
    slots = {}
    for outer_step in range(1, schedule.outer_steps + 1):
        slot = evaluating_slot(schedule, outer_step, freq, members[outer_step - 1] if members else {0, 1, 2})
        if slot is not None:
            slots[outer_step] = slot
    return slots


@pytest.mark.parametrize(
    ("freq", "expected"),
    [
        # More often than there are commits: after each.
        (5, {1: 1, 2: 2, 3: 0, 4: 1}),
        (20, {1: 1, 2: 2, 3: 0, 4: 1}),
        # At the first commit after steps 30 and 60. The controller asks for the last state.
        (30, {2: 1, 3: 2}),
        (40, {2: 1, 4: 2}),
        (1000, {}),
    ],
)
def test_replicas_take_turns_at_due_evaluations(freq: int, expected: dict[int, int]) -> None:
    assert turns(OuterSchedule(steps=100, sync_every=20), freq) == expected


def test_the_last_outer_steps_of_fragments_are_one_model() -> None:
    schedule = OuterSchedule(steps=40, sync_every=20, fragments=2)

    # Outer steps 4 and 5 are both of step 40, and only the last state has the whole model.
    assert turns(schedule, 10) == {1: 1, 2: 2, 3: 0}


@given(st.data(), st.integers(1, 60), st.integers(1, 4))
def test_a_participant_evaluates_whichever_replica_is_missing(data: st.DataObject, freq: int, fragments: int) -> None:
    schedule = OuterSchedule(steps=100, sync_every=12, fragments=fragments)
    all_slots = [set(range(4))] * schedule.outer_steps
    present = [data.draw(st.sets(st.integers(0, 3), min_size=1)) for _ in all_slots]

    slots = turns(schedule, freq, present)

    assert slots.keys() == turns(schedule, freq, all_slots).keys()
    assert all(slot in present[outer_step - 1] for outer_step, slot in slots.items())
