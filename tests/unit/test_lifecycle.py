"""The transition table is the contract's table, and an end is an end."""

import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.lifecycle import (
    TRANSITIONS,
    IllegalTransition,
    ReplicaLifecycle,
    ReplicaState,
    Trigger,
)

LIVING = ["PENDING", "STARTING", "JOINING", "HEALING", "RUNNING", "DRAINING", "BACKOFF"]
ENDS = ["SUCCEEDED", "STOPPED", "FAILED"]

TABLE = """
    PENDING  ALLOCATED     STARTING
    STARTING READY         JOINING
    JOINING  RELEASED      RUNNING
    JOINING  HEAL_STARTED  HEALING
    HEALING  HEAL_FINISHED JOINING
    JOINING  JOINED        RUNNING
    HEALING  JOINED        RUNNING
    RUNNING  HEAL_STARTED  HEALING
    JOINING  FINISHED      SUCCEEDED
    RUNNING  FINISHED      SUCCEEDED
    DRAINING FINISHED      SUCCEEDED
    RUNNING  DRAIN         DRAINING
    JOINING  DRAIN         DRAINING
    HEALING  DRAIN         DRAINING
    HEALING  HEAL_STARTED  HEALING
    DRAINING HEAL_STARTED  DRAINING
    DRAINING HEAL_FINISHED DRAINING
    DRAINING JOINED        DRAINING
    DRAINING DRAINED       STOPPED
    SUCCEEDED FAILED       BACKOFF
    SUCCEEDED RESTORE      STARTING
    BACKOFF  RESTART       STARTING
    BACKOFF  REALLOCATE    PENDING
    BACKOFF  RETIRE        FAILED
    STOPPED  ADD           PENDING
    FAILED   ADD           PENDING
    STARTING RESTORE       STARTING
    JOINING  RESTORE       STARTING
    HEALING  RESTORE       STARTING
    RUNNING  RESTORE       STARTING
    DRAINING RESTORE       STARTING
    BACKOFF  RESTORE       STARTING
"""


def expected() -> dict[tuple[str, str], str]:
    table = {(a, trigger): b for a, trigger, b in (line.split() for line in TABLE.strip().splitlines())}
    for state in LIVING:
        table[state, "STOP"] = "STOPPED"
        table[state, "FAILED"] = "BACKOFF"
        table[state, "PEERS_FINISHED"] = "SUCCEEDED"
    return table


def test_transition_table_has_exactly_the_expected_entries() -> None:
    assert {(str(a), str(trigger)): str(b) for (a, trigger), b in TRANSITIONS.items()} == expected()


def test_states_and_end_states_are_the_expected_ones() -> None:
    assert [str(state) for state in ReplicaState] == [*LIVING, *ENDS]
    assert [str(state) for state in ReplicaState if state.is_end] == ENDS


def test_replica_succeeds_after_a_failure_and_a_heal() -> None:
    lifecycle = ReplicaLifecycle()
    steps = [
        Trigger.ALLOCATED,
        Trigger.READY,
        Trigger.RELEASED,
        Trigger.FAILED,
        Trigger.RESTART,
        Trigger.READY,
    ]
    steps += [Trigger.HEAL_STARTED, Trigger.HEAL_FINISHED, Trigger.JOINED, Trigger.FINISHED]
    path = [lifecycle.apply(trigger) for trigger in steps]
    assert path[0] == (ReplicaState.PENDING, ReplicaState.STARTING)
    assert [before for before, _ in path[1:]] == [after for _, after in path[:-1]]
    assert lifecycle.state is ReplicaState.SUCCEEDED


def test_an_illegal_trigger_raises_and_changes_nothing() -> None:
    lifecycle = ReplicaLifecycle(ReplicaState.STARTING)
    with pytest.raises(IllegalTransition, match="STARTING cannot take JOINED") as raised:
        lifecycle.apply(Trigger.JOINED)
    assert (raised.value.state, raised.value.trigger) == (ReplicaState.STARTING, Trigger.JOINED)
    assert lifecycle.state is ReplicaState.STARTING


def test_illegal_transition_can_be_pickled() -> None:
    error = pickle.loads(pickle.dumps(IllegalTransition(ReplicaState.FAILED, Trigger.READY)))
    assert (error.state, error.trigger) == (ReplicaState.FAILED, Trigger.READY)
    assert str(error) == "a replica in state FAILED cannot take READY"


@given(st.lists(st.sampled_from(Trigger)))
def test_a_replica_leaves_an_end_only_if_it_is_added_again_or_fails_or_goes_on_after_it_has_finished(
    triggers: list[Trigger],
) -> None:
    lifecycle = ReplicaLifecycle()
    for trigger in triggers:
        before = lifecycle.state
        legal = lifecycle.allows(trigger)
        try:
            assert lifecycle.apply(trigger) == (before, lifecycle.state)
            assert legal
            assert (
                not before.is_end
                or trigger is Trigger.ADD
                or (before is ReplicaState.SUCCEEDED and trigger in (Trigger.FAILED, Trigger.RESTORE))
            )
        except IllegalTransition:
            assert not legal
            assert lifecycle.state is before


@pytest.mark.parametrize("state", [state for state in ReplicaState if not state.is_end])
def test_every_living_replica_can_be_stopped_and_can_fail(state: ReplicaState) -> None:
    assert ReplicaLifecycle(state).apply(Trigger.STOP) == (state, ReplicaState.STOPPED)
    assert ReplicaLifecycle(state).allows(Trigger.FAILED)
