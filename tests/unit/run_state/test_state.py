"""The run state tells a run as it was, however its processes' lines were interleaved."""

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.events import Record
from elastic_train.lifecycle import ReplicaState
from elastic_train.observe import messages
from elastic_train.run_state.records import QuorumRecord
from elastic_train.run_state.state import RunState
from elastic_train.run_state.timeline import BUCKETS
from tests.support.walkthrough import START, event, events, metrics, metrics_records, states, sync


def state_after(*log: Record | list[Record]) -> RunState:
    run_state = RunState()
    for part in log:
        for record in part if isinstance(part, list) else [part]:
            run_state.apply(record)
    return run_state


def started(replicas: int = 2) -> Record:
    return event(0.0, "run_started", replicas=replicas, steps=100)


def running(replica: int, after: float = 1.0, incarnation: int = 0) -> list[Record]:
    return states(after, replica, incarnation, "PENDING", "STARTING", "JOINING", "RUNNING")


def failed(after: float, replica: int, incarnation: int = 0, **fields: Any) -> Record:
    return event(after, "failure_detected", replica, incarnation, **{"cause": "signal", "signal": "SIGKILL"} | fields)


def walkthrough_state() -> RunState:
    run_state = state_after(events())
    for record in metrics_records():
        run_state.apply_metrics(record)
    return run_state


def test_an_empty_run_state_can_be_shown() -> None:
    run_state = RunState()
    assert (run_state.status, run_state.wall_s(), run_state.efficiency(), run_state.replicas) == (
        "starting",
        0.0,
        None,
        {},
    )
    assert (run_state.first_loss, run_state.last_loss) == (None, None)


def test_run_state_has_the_totals_of_the_walkthrough() -> None:
    run_state = walkthrough_state()
    assert (run_state.status, run_state.name, run_state.steps) == ("succeeded", "tiny", 60)
    assert (run_state.inner_step, run_state.outer_step) == (60, 3)
    assert run_state.wall_s() == pytest.approx(14.0)
    assert run_state.wall_s(now=START + 99) == pytest.approx(14.0)
    assert run_state.tokens_committed == 800
    assert run_state.first_loss == pytest.approx(8.1)
    assert run_state.last_loss == 5.25
    assert run_state.checkpoint is not None
    assert run_state.checkpoint.path == "outputs/tiny/last"
    assert run_state.quorum == QuorumRecord(quorum_id=3, participants=(0, 1, 2), t=START + 12.9)
    assert [fault.spec for fault in run_state.faults] == ["0.0@25:kill"]


def test_replica_view_shows_the_current_incarnation() -> None:
    view = walkthrough_state().replicas[0]
    assert (view.state, view.incarnation, view.pids) == (ReplicaState.SUCCEEDED, 1, (200,))
    assert (view.step, view.outer_step, view.loss, view.tps) == (60, 3, 5.4, 1234.5)
    assert view.last_sync is not None
    assert view.last_sync.outer_step == 3


def test_recovery_has_its_cause_donor_and_phases() -> None:
    (recovery,) = walkthrough_state().recoveries
    assert (recovery.replica, recovery.incarnation, recovery.rank, recovery.step) == (0, 1, 0, 25)
    assert (recovery.cause, recovery.detail, recovery.fault) == ("signal", "SIGKILL", "0.0@25:kill")
    assert (recovery.level, recovery.standby, recovery.donors) == ("restart_in_place", True, (1,))
    assert (recovery.bytes, recovery.heal_s, recovery.join_outer_step) == (12_300_000, 0.5, 3)
    assert recovery.survivor_wait_s == 0.05
    assert recovery.outage_wait_s == 1.5
    assert recovery.recovered_s == pytest.approx(3.8)
    assert recovery.phases() == pytest.approx(
        {
            "detected": 0.2,
            "processes up": 0.5,
            "trainers built": 3.0,
            "state received": 3.6,
            "first step": 3.8,
            "member of a quorum": 4.9,
        }
    )
    assert list(recovery.phases()) == sorted(recovery.phases(), key=recovery.phases().__getitem__)


def test_replica_time_is_split_into_the_expected_buckets() -> None:
    run_state = walkthrough_state()
    assert run_state.buckets(0) == pytest.approx(
        # Down while it starts, and from its death until its trainers are built again.
        # Waiting at the barrier, at its first sync, for its first step with the state, for the run to end.
        # From its first step on it trains, though it is a member only later.
        {
            "train": (3.0 - 0.3) + (1.7 - 0.1),
            "wait": 1.0 + 0.2 + 0.2 + 0.5,
            "sync": 0.2,
            "heal": 0.6,
            "down": 4.0 + 3.0,
        }
    )
    assert run_state.buckets(1) == pytest.approx(
        {"train": 8.5 - 1.75 - 0.3, "wait": 1.0 + 1.75 + 0.5, "sync": 0.3, "heal": 0.0, "down": 4.0}
    )
    trained = sum(run_state.buckets(slot)["train"] for slot in range(3))
    assert run_state.efficiency() == pytest.approx(trained / (3 * 14.0))


@st.composite
def interleavings(draw: st.DrawFn) -> list[Record]:
    """The walk-through as a merger may see it: sources up to 0.8 s late, each one's lines in order."""
    arrivals: list[tuple[float, int, Record]] = []
    latest: dict[str, float] = {}
    for number, record in enumerate(events()):
        by_controller = record["event"] in {
            "run_started",
            "replica_state",
            "failure_detected",
            "restart_scheduled",
            "run_finished",
        }
        source = "controller" if by_controller else str(record.get("replica"))
        # The controller reads all the segments before it writes the last line.
        late = 0.0 if source == "controller" else draw(st.floats(0.0, 0.8))
        at = record["t"] + (10.0 if record["event"] == "run_finished" else late)
        latest[source] = max(at, latest.get(source, 0.0))
        arrivals.append((latest[source], number, record))
    return [record for _, _, record in sorted(arrivals, key=lambda arrival: arrival[:2])]


@given(interleavings())
def test_small_reorderings_of_the_log_give_the_same_state(log: list[Record]) -> None:
    run_state, expected = state_after(log), state_after(events())
    assert run_state.recoveries == expected.recoveries
    assert run_state.replicas == expected.replicas
    assert run_state.quorum is not None
    assert run_state.quorum.quorum_id == 3
    assert run_state.tokens_committed == expected.tokens_committed
    assert run_state.efficiency() == pytest.approx(expected.efficiency(), abs=0.05)


any_event = st.one_of(
    st.builds(
        lambda t, r, i, to: event(t, "replica_state", r, i, **{"from": "PENDING", "to": to}),
        st.floats(-5.0, 100.0),
        st.integers(0, 2),
        st.integers(0, 2),
        st.sampled_from([str(state) for state in ReplicaState]),
    ),
    st.builds(
        lambda t, r, i, k, wait: sync(t, r, k, [0, 1], wait, i),
        st.floats(-5.0, 100.0),
        st.integers(0, 2),
        st.integers(0, 2),
        st.integers(1, 4),
        st.floats(0.0, 30.0),
    ),
    st.builds(
        lambda t, r, i, late: failed(t, r, i, detect_s=late),
        st.floats(-5.0, 100.0),
        st.integers(0, 2),
        st.integers(0, 2),
        st.floats(0.0, 30.0),
    ),
    st.builds(
        lambda t, r, i, lost: event(
            t, "sync_retried", r, i, outer_step=1, attempt=1, cause="comm_error", duration_s=lost
        ),
        st.floats(-5.0, 100.0),
        st.integers(0, 2),
        st.integers(0, 2),
        st.floats(0.0, 30.0),
    ),
    st.builds(
        lambda t, r: event(t, "fault_injected", r, kind="kill", point="step"),
        st.floats(-5.0, 100.0),
        st.integers(0, 2),
    ),
    st.builds(
        lambda t, r, i, name: event(t, name, r, i, what="the data hub", duration_s=5.0),
        st.floats(-5.0, 100.0),
        st.integers(0, 2),
        st.integers(0, 2),
        st.sampled_from(["wait_started", "wait_ended"]),
    ),
    st.builds(lambda t: event(t, "run_finished", status="failed"), st.floats(-5.0, 100.0)),
)


@given(st.lists(any_event, max_size=40), st.floats(0.0, 200.0))
def test_the_buckets_of_any_log_add_up_to_its_wall_time(log: list[Record], later: float) -> None:
    run_state = state_after(started(), log)
    now = START + later
    for slot in run_state.replicas:
        buckets = run_state.buckets(slot, now)
        assert set(buckets) == set(BUCKETS)
        assert sum(buckets.values()) == pytest.approx(run_state.wall_s(now))
        assert all(seconds >= -1e-6 for seconds in buckets.values())


def test_a_dead_incarnation_changes_no_state() -> None:
    run_state = state_after(started(), running(0), failed(5.0, 0), states(5.1, 0, 1, "BACKOFF", "STARTING"))
    run_state.apply(states(5.2, 0, 0, "RUNNING", "HEALING")[0])
    run_state.apply_metrics(metrics(5.2, 0, 7, 1.0))
    view = run_state.replicas[0]
    assert (view.state, view.incarnation, view.step, view.loss) == (ReplicaState.STARTING, 1, 0, None)


def test_commit_of_a_dead_incarnation_still_counts() -> None:
    run_state = state_after(started(), running(0), failed(5.0, 0), states(5.1, 0, 1, "BACKOFF", "STARTING"))
    run_state.apply(sync(5.2, 0, 1, [0, 1], 0.0))
    assert (run_state.outer_step, run_state.tokens_committed) == (1, 100)
    assert run_state.replicas[0].last_sync is None
    assert run_state.recoveries[0].join_outer_step is None


def test_the_tokens_of_a_replica_that_died_in_its_commit_count() -> None:
    """Replica 2 saw the vote pass too late, and replica 1 died before it could write that it had committed."""
    commits = [sync(5.0 + replica, replica, 1, [0, 1, 2], 0.0) | {"all_tokens": 300} for replica in (0, 3)]
    caught_up = event(5.5, "caught_up", 2, outer_step=1, tokens=100)
    for log in ([caught_up, *commits], [commits[0], caught_up, commits[1]]):
        run_state = state_after(started(), log)
        tokens_of = run_state.outer_steps.tokens_of
        assert (run_state.tokens_committed, tokens_of(1), tokens_of(2)) == (300, 300, 0)
    run_state.apply(event(8.0, "run_restored", outer_step=0, inner_step=0, path=""))
    assert run_state.tokens_committed == 0


@pytest.mark.parametrize(
    ("start", "log", "expected"),
    [
        ({"tokens": 2000}, [], ""),
        ({"tokens": 101, "steps": 20}, [sync(1.0, 0, 1, [0], 0.0)], "trained on 100 of 101 tokens (99 %)"),
        (
            {"tokens": 400, "steps": 40},
            [sync(1.0, 0, 1, [0], 0.0)],
            "trained on 100 of 200 tokens planned up to step 20 (50 %); the whole run plans 400",
        ),
        (
            {"tokens": 1_000_100, "tokens_before": 1_000_000, "steps": 20},
            [sync(1.0, 0, 1, [0], 0.0)],
            "trained on 1 M of 1 M tokens (100 %)",
        ),
        ({}, [], ""),
        ({}, [sync(1.0, 0, 1, [0], 0.0)], "trained on 100 tokens"),
        (
            {},
            [event(0.5, "run_restored", outer_step=17, inner_step=340, path=""), sync(1.0, 0, 18, [0], 0.0)],
            "trained on 100 tokens since the run was resumed",
        ),
    ],
)
def test_token_message_compares_trained_with_planned_tokens(
    start: dict[str, Any], log: list[Record], expected: str
) -> None:
    text = messages.tokens_trained(state_after(started() | start, log))
    assert text.startswith(expected)
    assert bool(text) == bool(expected)


HUB = {"what": "the data hub"}


def waits(after: float, replica: int, rank: int | None = 0, reason: str = "", incarnation: int = 0) -> Record:
    return event(after, "wait_started", replica, incarnation, rank=rank, reason=reason, **HUB)


def test_a_replica_waits_until_its_last_rank_goes_on() -> None:
    run_state = state_after(started(), running(0), running(1))
    shown = []
    for record in [
        waits(5.0, 0, 0, "HTTP 503"),
        waits(5.1, 0, 1, "timeout"),
        waits(35.0, 0, 0, "HTTP 429"),
        event(40.0, "wait_ended", 0, 0, rank=0, duration_s=40.0, **HUB),
        event(41.0, "wait_ended", 0, 0, rank=1, duration_s=41.0, **HUB),
    ]:
        run_state.apply(record)
        view = run_state.replicas[0]
        assert view.state is ReplicaState.RUNNING
        assert messages.waits(run_state, START + 45.0) == (
            [f"replica 0 waits for the data hub, for 40.0 s now: {view.waits[0].reason}"] if view.waits else []
        )
        shown.append(None if run_state.is_echo else messages.event_message(record, run_state))
    assert shown == [
        "replica 0 waits for the data hub: HTTP 503",
        None,
        "replica 0 waits for the data hub: HTTP 429",
        None,
        "replica 0 no longer waits for the data hub after 41.0 s",
    ]
    assert run_state.buckets(0, START + 50.0)["wait"] == pytest.approx(36.0)
    assert messages.waited(run_state) == ["replicas waited for the data hub once, 41.0 s in all, 41.0 s at worst"]


def test_a_wait_that_many_replicas_repeat_is_shown_once_per_round() -> None:
    log = [waits(after + slot / 10, slot, 0, f"try {after}") for after in (5.0, 35.0, 65.0) for slot in range(8)]
    run_state, shown = state_after(started(8)), []
    for record in log:
        run_state.apply(record)
        shown += [] if run_state.is_echo else [(record["replica"], record["reason"])]
    assert shown == [*((slot, "try 5.0") for slot in range(8)), (0, "try 35.0"), (0, "try 65.0")]
    assert {view.waits[0].reason for view in run_state.replicas.values()} == {"try 65.0"}


@pytest.mark.parametrize(
    "end",
    [
        [failed(8.0, 0), waits(7.9, 0)],
        [*states(8.0, 0, 1, "BACKOFF", "STARTING"), waits(7.9, 0)],
        states(8.0, 0, 0, "RUNNING", "STOPPED"),
        [event(8.0, "run_finished", status="interrupted")],
    ],
)
def test_failure_or_end_closes_a_replicas_waits(end: list[Record]) -> None:
    run_state = state_after(started(), running(0), waits(5.0, 0))
    assert run_state.replicas[0].waits
    run_state = state_after(started(), running(0), waits(5.0, 0), end)
    assert not run_state.replicas[0].waits
    assert run_state.waited["the data hub"].seconds == pytest.approx(3.0, abs=0.1)


def test_a_failure_names_its_host_and_the_record() -> None:
    run_state = state_after(started(), failed(5.0, 0, host="localhost", record=""))
    assert messages.failure_message(run_state.recoveries[0]) == "replica 0 failed: killed by SIGKILL"
    run_state = state_after(started(), failed(5.0, 0, rank=1, host="node17", record="a.jsonl, record 3"))
    text = "replica 0 rank 1 on node17 failed: killed by SIGKILL, while it read a.jsonl, record 3"
    assert messages.failure_message(run_state.recoveries[0]) == text


def test_failure_reported_twice_is_one_recovery() -> None:
    run_state = state_after(started(), running(0), failed(5.0, 0), failed(5.1, 0, cause="heartbeat_lost"))
    assert [recovery.cause for recovery in run_state.recoveries] == ["signal"]


def test_a_recovery_that_fails_is_closed_by_the_next() -> None:
    run_state = state_after(
        started(), running(0), failed(5.0, 0), failed(8.0, 0, 1, cause="hang", signal=None, error="no step")
    )
    first, second = run_state.recoveries
    assert (first.incarnation, first.t_failed_again, first.recovered_s) == (1, START + 8.0, None)
    assert (second.incarnation, second.detail, second.t_failed_again) == (2, "no step", None)


def test_failure_time_is_estimated_from_detect_s_without_an_injected_fault() -> None:
    run_state = state_after(started(), running(0), failed(5.0, 0, detect_s=0.4), failed(7.0, 1))
    assert run_state.recoveries[0].t_origin == pytest.approx(START + 4.6)
    assert run_state.recoveries[1].t_fault is None
    assert run_state.recoveries[1].t_origin == START + 7.0


def test_the_error_is_named_by_its_last_line() -> None:
    trace = "Traceback (most recent call last):\n  File ...\nValueError: bad row\n"
    run_state = state_after(started(), running(0), failed(5.0, 0, cause="exception", signal=None, error=trace))
    assert run_state.recoveries[0].detail == "ValueError: bad row"


def test_a_fault_that_was_survived_is_not_blamed_later() -> None:
    fault = event(2.0, "fault_injected", 0, kind="comms", point="step", spec="0.0@5:comms")
    syncs = [sync(after, 0, k, [0, 1], 0.0) for k, after in ((1, 3.0), (2, 4.0))]
    run_state = state_after(started(), running(0), fault, syncs, failed(9.0, 0))
    assert run_state.recoveries[0].fault == ""
    assert run_state.recoveries[0].t_fault is None


def test_a_fault_without_its_text_is_described() -> None:
    fault = event(2.0, "fault_injected", 0, rank=1, kind="stop", point="reduce")
    run_state = state_after(started(), running(0), fault, failed(2.5, 0))
    assert run_state.recoveries[0].fault == "0.1/reduce:stop"


def test_failed_attempts_are_waiting_not_training() -> None:
    retried = event(4.0, "sync_retried", 1, outer_step=1, attempt=1, cause="comm_error", duration_s=1.5)
    run_state = state_after(started(), running(0), running(1), failed(2.0, 0), retried, sync(5.0, 1, 1, [1], 0.5))
    assert run_state.sync_retries == 1
    assert run_state.buckets(1)["wait"] == pytest.approx(2.0)
    assert run_state.recoveries[0].outage_wait_s == pytest.approx(2.0)


def test_training_joiner_counts_as_training_in_either_event_order() -> None:
    joining = states(5.5, 0, 1, "HEALING", "JOINING")
    first_step = event(5.0, "first_step", 0, 1, inner_step=21)
    late = states(6.0, 0, 1, "JOINING", "RUNNING")
    for order in ([first_step, *joining], [*joining, first_step]):
        run_state = state_after(started(), states(4.0, 0, 1, "JOINING", "HEALING"), order, late, event(9.0, "note"))
        assert run_state.buckets(0)["train"] >= 3.5
        assert run_state.buckets(0)["wait"] <= 0.5


def test_restart_scheduled_does_not_end_the_current_incarnation() -> None:
    scheduled = event(5.0, "restart_scheduled", 0, 1, level="reallocate", delay_s=1.0)
    run_state = state_after(started(), running(0), failed(5.0, 0), scheduled, states(6.0, 0, 0, "BACKOFF", "PENDING"))
    assert run_state.recoveries[0].level == "reallocate"
    assert run_state.replicas[0].state is ReplicaState.PENDING


def test_a_donor_of_several_ranks_is_one_donor() -> None:
    healed = event(6.0, "heal_finished", 0, 1, donors=[2, 2, 1], outer_step=1)
    assert state_after(started(), running(0), failed(5.0, 0), healed).recoveries[0].donors == (2, 1)


def test_joiners_of_one_sync_do_not_count_as_waiting_survivors() -> None:
    log = [running(r) for r in range(3)]
    back = [event(6.0, "joined", r, 1, outer_step=1, inner_step=20) for r in (0, 1)]
    syncs = [sync(7.0, 0, 2, [0, 1, 2], 9.0, 1), sync(7.0, 1, 2, [0, 1, 2], 9.0, 1)]
    run_state = state_after(started(3), *log, failed(5.0, 0), failed(5.0, 1), back, syncs)
    assert [recovery.survivor_wait_s for recovery in run_state.recoveries] == [None, None]
    run_state.apply(sync(7.1, 2, 2, [0, 1, 2], 0.3))
    assert [recovery.survivor_wait_s for recovery in run_state.recoveries] == [0.3, 0.3]


def test_old_syncs_are_forgotten() -> None:
    run_state = state_after(started(), running(0))
    for outer_step in range(1, 500):
        run_state.apply(sync(outer_step, 0, outer_step, [0, 1], 0.0))
    assert len(run_state._recoveries._waits) < 32


def test_a_retired_replica_is_named_with_its_cause() -> None:
    run_state = state_after(started(), running(0), failed(5.0, 0), event(5.0, "replica_retired", 0, cause="hang"))
    assert run_state.retired == {0: "hang"}


def test_standby_pids_count_only_after_the_switch() -> None:
    run_state = state_after(
        started(),
        event(1.0, "procs_started", 0, 0, pids=[8], standby=False),
        event(2.0, "standby_started", 0, 0, pids=[9]),
        event(3.0, "standby_ready", 0, 0, duration_s=1.0),
    )
    assert (run_state.replicas[0].incarnation, run_state.replicas[0].pids) == (0, (8,))
    for late in (failed(5.0, 0), event(5.1, "procs_started", 0, 1, pids=[9], standby=True)):
        run_state.apply(late)
    assert (run_state.replicas[0].incarnation, run_state.replicas[0].pids) == (1, (9,))
    (recovery,) = run_state.recoveries
    assert recovery.standby
    assert recovery.phases() == pytest.approx({"detected": 0.0, "processes up": 0.1})


def test_new_processes_are_no_standby() -> None:
    run_state = state_after(started(), failed(5.0, 0), event(6.0, "procs_started", 0, 1, pids=[9], standby=False))
    assert [recovery.standby for recovery in run_state.recoveries] == [False]


def test_an_older_quorum_that_arrives_late_is_not_the_present_one() -> None:
    run_state = state_after(
        started(),
        event(2.0, "quorum_changed", 0, quorum_id=5, participants=[0]),
        event(1.0, "quorum_changed", 1, quorum_id=4, participants=[0, 1]),
    )
    assert run_state.quorum is not None
    assert run_state.quorum.participants == (0,)


def test_catching_up_counts_the_replicas_tokens() -> None:
    run_state = state_after(started(), running(0), event(5.0, "caught_up", 0, outer_step=3, tokens=70))
    assert (run_state.tokens_committed, run_state.replicas[0].outer_step) == (70, 3)


def test_a_restored_checkpoint_takes_commits_back() -> None:
    syncs = [sync(k, 0, k, [0, 1], 0.0) for k in (1, 2, 3)]
    run_state = state_after(started(), running(0), syncs, event(5.0, "run_restored", outer_step=1, path="x"))
    assert (run_state.outer_step, run_state.tokens_committed) == (1, 100)


def test_restore_discards_the_loss_of_later_steps() -> None:
    run_state = state_after(started(), running(0))
    for step, loss in ((10, 5.0), (20, 4.0)):
        run_state.apply_metrics({"t": 4.0, "replica": 0, "incarnation": 0, "step": step, "loss": loss})
    run_state.apply(event(5.0, "run_restored", outer_step=1, inner_step=10, path="x"))
    assert (run_state.inner_step, run_state.last_loss) == (10, None)


def test_validations_are_ordered_by_outer_step_and_rewound_by_a_restore() -> None:
    run_state = state_after(started(), running(0), running(1))
    # As they are read: replica 1 was behind with its news.
    for after, replica, outer_step, loss in ((7.0, 0, 2, 4.5), (5.0, 1, 1, 5.5), (9.0, 1, 3, None)):
        figures = {"outer_step": outer_step, "inner_step": 10 * outer_step, "loss": loss, "duration_s": 1.5}
        run_state.apply(event(after, "validated", replica, **figures))

    assert [(validation.outer_step, validation.inner_step, validation.t) for validation in run_state.validations] == [
        (1, 10, START + 5.0),
        (2, 20, START + 7.0),
        (3, 30, START + 9.0),
    ]
    assert run_state.validation is not None
    assert math.isnan(run_state.validation.loss)
    # An evaluation is no training.
    assert run_state.buckets(0)["wait"] == pytest.approx(1.5)

    run_state.apply(event(10.0, "run_restored", outer_step=1, inner_step=10, path="x"))
    assert [validation.loss for validation in run_state.validations] == [5.5]


def test_restore_hands_an_open_recovery_to_the_next_incarnation() -> None:
    run_state = state_after(
        started(),
        running(0),
        event(5.0, "failure_detected", 0, 0, cause="signal", signal="SIGKILL"),
        event(5.0, "restart_scheduled", 0, 1, level="restart_in_place", delay_s=0.0),
        event(6.0, "procs_started", 0, 1, pids=[7], standby=False),
        event(7.0, "restart_scheduled", 0, 2, level="restore", delay_s=0.0),
        event(8.0, "procs_started", 0, 2, pids=[8], standby=False),
        event(9.0, "first_step", 0, 2, inner_step=5),
    )
    (recovery,) = run_state.recoveries
    assert (recovery.incarnation, recovery.level, recovery.recovered_s) == (2, "restore", 4.0)
    assert run_state.recovery(0, 1) is None


def test_the_last_loss_before_the_end_is_the_mean_of_the_last_step() -> None:
    run_state = state_after(started())
    for record in (metrics(1.0, 0, 2, 5.0), metrics(1.0, 1, 2, 7.0), metrics(1.1, 0, 1, 99.0)):
        run_state.apply_metrics(record)
    assert (run_state.first_loss, run_state.last_loss) == (99.0, 6.0)


def test_null_loss_becomes_nan() -> None:
    run_state = state_after(started())
    run_state.apply_metrics(metrics(1.0, 0, 1, None))
    assert math.isnan(run_state.replicas[0].loss or 0.0)
    assert math.isnan(run_state.last_loss or 0.0)


def test_an_event_that_the_run_state_does_not_know_moves_time() -> None:
    assert state_after(started(), event(3.0, "note", text="x")).wall_s() == pytest.approx(3.0)


def test_a_finished_replica_stands_at_the_last_step() -> None:
    first_step = event(2.0, "first_step", 0, 0, inner_step=1)
    finished = event(3.0, "replica_finished", 0, 0, inner_step=100, outer_step=5)
    run_state = state_after(started(), running(0), first_step, finished)
    run_state.apply_metrics({"t": START + 2.5, "replica": 0, "incarnation": 0, "step": 80, "outer_step": 3})

    view = run_state.replicas[0]
    assert (view.step, view.outer_step) == (100, 5)
