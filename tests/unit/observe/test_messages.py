"""Events and figures as sentences."""

import pytest

from elastic_train.observe import messages
from elastic_train.run_state.state import RunState
from tests.support import walkthrough
from tests.support.walkthrough import event, sync


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.0, "0.00 s"),
        (9.994, "9.99 s"),
        (9.996, "10.0 s"),
        (12.34, "12.3 s"),
        (59.97, "1 min 00 s"),
        (320.0, "5 min 20 s"),
        (11220.0, "3 h 07 min"),
    ],
)
def test_seconds_are_readable(value: float, text: str) -> None:
    assert messages.seconds(value) == text


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (999, "999 B"), (1500, "1.5 kB"), (16_060_000_000, "16.1 GB"), (2 * 10**15, "2000.0 TB")],
)
def test_sizes_are_readable(count: int, text: str) -> None:
    assert messages.size(count) == text


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0"),
        (999, "999"),
        (63_488, "63.5 k"),
        (999_500, "1 M"),
        (1_836_000, "1.84 M"),
        (15_600_000_000_000, "15.6 T"),
    ],
)
def test_amounts_are_readable(count: int, text: str) -> None:
    assert messages.amount(count) == text


@pytest.mark.parametrize(
    ("name", "fields", "sentence"),
    [
        (
            "fenced",
            {"cause": "non_finite", "outer_step": 4},
            "replica 2 was excluded from the average after step 80: values are not finite",
        ),
        (
            "doubt_settled",
            {"outer_step": 5, "outcome": "commit", "duration_s": 0.25},
            "replica 2 missed the result of a sync, and has learned after 0.25 s that it succeeded",
        ),
        (
            "doubt_settled",
            {"outer_step": 5, "outcome": "abort"},
            "replica 2 missed the result of a sync, and has learned that it failed",
        ),
        (
            "sync_retried",
            {"attempt": 1, "cause": "comm_error", "error": "all-reduce of rank 0 of 3: rank 1 has died or aborted"},
            "replica 2 tries the sync again after try 1: communication broke",
        ),
        (
            "sync_retried",
            {"attempt": 1, "cause": "comm_error", "error": "one line", "late": [1]},
            "replica 2 tries the sync again after try 1: replica 1 kept the others waiting for diloco.grace_s",
        ),
        (
            "sync_retried",
            {"attempt": 1, "cause": "comm_error", "error": "one line", "late": [2]},
            "replica 2 tries the sync again after try 1: it kept the others waiting for diloco.grace_s",
        ),
        (
            "syncs_lost",
            {"outer_step": 1, "inner_step": 20, "lost_with": 0},
            "the run has gone back to step 20 and trains the later steps again: their syncs were lost with replica 0, "
            "as no living replica had them",
        ),
        (
            "link_broken",
            {"peers": [0, 1, 3], "peer_hosts": ["a", "a", ""]},
            "replica 2 has no link with replicas 0, 1 and 3 on a, and sits out until that is back",
        ),
        (
            "caught_up",
            {"outer_step": 4, "tokens": 0, "donor": 1},
            "replica 2 caught up with the others at step 80, with the state of replica 1",
        ),
        ("caught_up", {"outer_step": 5, "tokens": 0}, "replica 2 caught up with the others"),
        (
            "validated",
            {"outer_step": 5, "inner_step": 100, "loss": 5.25, "tokens": 256, "duration_s": 1.5},
            "held-out loss 5.2500 at step 100; evaluated by replica 2 in 1.50 s",
        ),
    ],
)
def test_sync_and_evaluation_events_have_the_expected_messages(
    name: str, fields: dict[str, object], sentence: str
) -> None:
    record = event(1.0, name, 2, **fields)
    assert messages.event_message(record, RunState.of([sync(0.5, 1, 4, [1], 0.0), record])) == sentence


def test_with_averaged_gradients_a_step_that_was_not_logged_has_its_number() -> None:
    fenced = event(2.0, "fenced", 0, cause="non_finite", outer_step=13)
    run_state = RunState.of([sync(1.0, 0, 10, [0], 0.0) | {"inner_step": 10}, fenced])
    assert " after step 13: " in str(messages.event_message(fenced, run_state))


def test_every_shown_event_has_a_message() -> None:
    """The sentences only use fields that the contract promises."""
    run_state = RunState()
    silent = {"first_step"}
    for name in sorted(messages.FORMATTERS):
        record = walkthrough.event(1.0, name, 0, **walkthrough.SHOWN_FIELDS.get(name, {}))
        run_state.apply(record)
        assert (messages.event_message(record, run_state) is None) == (name in silent), name


@pytest.mark.parametrize(("within_s", "when"), [(60.0, "at its next sync"), (0.0, "now")])
def test_a_drain_says_when_the_replica_leaves(within_s: float, when: str) -> None:
    started = event(1.0, "drain_started", 1, within_s=within_s)
    assert messages.event_message(started, RunState()) == f"replica 1 leaves {when}"


def test_a_replica_that_goes_back_to_its_own_commit_is_not_its_own_donor() -> None:
    back = event(4.0, "heal_finished", 1, 1, donors=[1], source="memory", outer_step=1)
    run_state = RunState.of(
        [
            event(1.0, "failure_detected", 1, 0, cause="signal"),
            event(2.0, "heal_finished", 1, 1, donors=[0], source="peers", outer_step=1),
            event(3.0, "state_dropped", 1, 1, outer_step=1),
            back,
        ]
    )
    assert messages.event_message(back, run_state) == (
        "replica 1 got no state from a peer, and goes on from its own last sync"
    )
    assert "confirmed by the sync coordinator" in str(messages.event_message(back | {"donors": [0]}, run_state))
    assert [(recovery.source, recovery.donors) for recovery in run_state.recoveries] == [("peers", (0,))]


def test_a_replica_that_joins_again_after_a_fence_has_not_failed_again() -> None:
    run_state, at = RunState(), {"outer_step": 1, "inner_step": 1}
    said = []
    for record in (
        event(1.0, "failure_detected", 1, 0, cause="signal"),
        event(2.0, "heal_finished", 1, 1, donors=[0], **at),
        event(3.0, "joined", 1, 1, **at),
        event(4.0, "first_step", 1, 1, **at),
        event(8.0, "heal_finished", 1, 1, donors=[2], **at),
        event(9.0, "joined", 1, 1, **at),
    ):
        run_state.apply(record)
        said.append(messages.event_message(record, run_state))
    assert said[2] == "replica 1 is averaging again, 2.00 s after its failure"
    assert said[-1] == "replica 1 has joined the averaging"
    assert run_state.recovery(1, 1).donors == (0,)


@pytest.mark.parametrize(
    ("numbers", "text"), [([], "no replica"), ([0, 0], "replica 0"), ([0, 1, 2], "replicas 0, 1 and 2")]
)
def test_replicas_are_listed_as_in_a_sentence(numbers, text):
    assert messages.slots(numbers) == text
