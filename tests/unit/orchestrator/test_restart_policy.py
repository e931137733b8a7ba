"""Escalation over whole histories: the lowest level that may help, never for ever."""

import dataclasses
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.config import RecoveryConfig
from elastic_train.event_types import CAUSES
from elastic_train.orchestrator.restart_policy import (
    Decision,
    Failure,
    Reallocate,
    RequestRestore,
    RestartInPlace,
    RestoreAll,
    Retire,
    RunFailure,
    Stop,
    decide,
    decide_restore,
    is_deadly,
)

RECOVERY = RecoveryConfig()
ESCALATION = (RestartInPlace, Reallocate, Retire, RequestRestore, Stop)


def failure(
    cause: str = "signal",
    *,
    step: int = 25,
    error: str = "SIGKILL",
    healthy_s: float = 0.0,
    host: str = "",
    record: str = "",
) -> Failure:
    return Failure(
        slot=0,
        incarnation=0,
        cause=cause,
        step=step,
        error=error,
        t=0.0,
        healthy_s=healthy_s,
        host=host,
        record=record,
    )


def verdict(
    last: Failure,
    history: Sequence[Failure] = (),
    *,
    live: int = 2,
    min_replicas: int = 1,
    recovery: RecoveryConfig = RECOVERY,
    jitter: float = 0.0,
    elsewhere: Sequence[Failure] = (),
    other_hosts: bool = False,
) -> Decision:
    return decide(
        last,
        history,
        elsewhere=elsewhere,
        other_hosts=other_hosts,
        live=live,
        min_replicas=min_replicas,
        recovery=recovery,
        jitter=jitter,
    )


def different(count: int, *, healthy_s: float = 0.0) -> list[Failure]:
    """Failures that do not repeat an error at its step."""
    return [failure(step=number, healthy_s=healthy_s) for number in range(count)]


def test_a_first_failure_restarts_at_once() -> None:
    assert verdict(failure()) == RestartInPlace(delay_s=0.0)


def test_consecutive_failures_escalate_from_restart_to_retirement() -> None:
    failures = different(9)
    decisions = [verdict(failures[n], failures[:n]) for n in range(9)]
    assert decisions == [
        RestartInPlace(delay_s=0.0),
        RestartInPlace(delay_s=0.5),
        RestartInPlace(delay_s=1.0),
        RestartInPlace(delay_s=2.0),
        RestartInPlace(delay_s=4.0),
        Reallocate(delay_s=8.0, exclude_host=True),
        Reallocate(delay_s=16.0, exclude_host=True),
        Retire("signal"),
        Retire("signal"),
    ]


def test_the_levels_have_the_names_of_the_log() -> None:
    assert (RestartInPlace.level, Reallocate.level) == ("restart_in_place", "reallocate")
    assert RequestRestore.level == "restore"


def test_restore_replaces_retirement_if_too_few_replicas_would_remain() -> None:
    failures = different(8)
    assert verdict(failures[7], failures[:7], live=2, min_replicas=3) == RequestRestore(
        "signal",
        "replica 0 used up its restarts and reallocations (SIGKILL), and without it only 2 of at least 3 "
        "replicas would be left",
        is_of_one_replica=True,
    )


def test_healthy_time_forgives_failures() -> None:
    healthy = different(50, healthy_s=RECOVERY.forgive_after_s)
    assert verdict(healthy[-1], healthy[:-1]) == RestartInPlace(delay_s=0.0)


@pytest.mark.parametrize(("healthy_s", "delay_s"), [(0.0, 4.0), (1.5, 2.5), (30.0, 0.0)])
def test_training_since_the_last_restart_counts_towards_the_backoff(healthy_s: float, delay_s: float) -> None:
    assert verdict(failure(step=90, healthy_s=healthy_s), different(4)) == RestartInPlace(delay_s=delay_s)


def test_a_long_stretch_forgives_several_failures_but_no_more_than_there_were() -> None:
    failures = [*different(5), failure(step=90, healthy_s=100 * RECOVERY.forgive_after_s), failure(step=91)]
    assert verdict(failures[5], failures[:5]) == RestartInPlace(delay_s=0.0)
    assert verdict(failures[6], failures[:6]) == RestartInPlace(delay_s=0.5)


@pytest.mark.parametrize("cause", ["host_lost", "device_error", "outlier"])
def test_host_related_failure_reallocates_at_once(cause: str) -> None:
    assert verdict(failure(cause)) == Reallocate(delay_s=0.0, exclude_host=True)


def test_lost_hosts_use_up_the_budget_too() -> None:
    lost = [failure("host_lost") for _ in range(8)]
    assert isinstance(verdict(lost[6], lost[:6]), Reallocate)
    assert verdict(lost[7], lost[:7]) == Retire("host_lost")


def test_preemption_costs_no_budget_but_waits() -> None:
    taken = [failure("preempted") for _ in range(100)]
    assert verdict(taken[0]) == Reallocate(delay_s=0.0, exclude_host=False)
    assert verdict(taken[-1], taken[:-1]) == Reallocate(delay_s=RECOVERY.backoff_max_s, exclude_host=False)
    assert isinstance(verdict(failure(), taken), RestartInPlace)


def test_the_same_error_at_the_same_step_is_not_tried_for_ever() -> None:
    same = [failure("exception", error="ValueError: bad row", step=7)] * 3
    assert isinstance(verdict(same[1], same[:1]), RestartInPlace)
    assert verdict(same[2], same[:2]) == Retire("exception")
    assert verdict(same[2], same[:2], live=0) == RequestRestore(
        "exception",
        "replica 0 failed 3 times in a row at step 7 (ValueError: bad row), "
        "and without it only 0 of at least 1 replicas would be left",
    )


@pytest.mark.parametrize(
    "between",
    [
        failure("exception", error="KeyError: 'x'", step=7),
        failure("exception", error="ValueError: bad", step=8),
    ],
)
def test_another_error_or_step_resets_the_count_of_repeats(between: Failure) -> None:
    same = failure("exception", error="ValueError: bad", step=7)
    assert isinstance(verdict(same, [same, between, same]), RestartInPlace)


def test_preemption_does_not_reset_the_count_of_repeats() -> None:
    same = failure("exception", error="ValueError: bad", step=7)
    assert verdict(same, [same, failure("preempted", step=9), same]) == Retire("exception")


def test_healthy_time_does_not_forgive_repeated_errors() -> None:
    same = [failure("exception", error="ValueError: bad", step=7, healthy_s=1e6)] * 3
    assert verdict(same[2], same[:2]) == Retire("exception")


def wrong(host: str, *, step: int = 7) -> Failure:
    """One that a program or a host may cause, always the same."""
    return failure("exception", error="ImportError: libodd.so", step=step, host=host)


ELSEWHERE = Reallocate(delay_s=1.0, exclude_host=True)


@pytest.mark.parametrize(
    ("hosts", "elsewhere", "decision"),
    [
        ("aa", [], RestartInPlace(delay_s=0.5)),
        ("aaa", [], ELSEWHERE),
        ("aaa", [wrong("a"), wrong("b", step=8), failure(host="b", step=7)], ELSEWHERE),
        ("aaa", [wrong("b")], Retire("exception")),
        ("aab", [], Retire("exception")),
        ("aaab", [], Retire("exception")),
        # There was no other host.
        ("aaaa", [], Retire("exception")),
    ],
)
def test_equal_errors_from_one_host_alone_lead_to_another_host_first(
    hosts: str, elsewhere: list[Failure], decision: Decision
) -> None:
    same = [wrong(host) for host in hosts]
    assert verdict(same[-1], same[:-1], elsewhere=elsewhere, other_hosts=True) == decision


def test_where_there_is_no_other_host_equal_errors_count_against_the_program() -> None:
    assert verdict(wrong("a"), [wrong("a")] * 2) == Retire("exception")


def killed_at(record: str, *, step: int = 7, cause: str = "signal") -> Failure:
    return failure(cause, step=step, record=record)


def test_the_second_death_at_a_record_is_answered_by_skipping_it_and_costs_nothing() -> None:
    deaths = [killed_at("x"), killed_at("x")]
    twice = RecoveryConfig(same_error_limit=2)
    assert verdict(deaths[1], deaths[:1], recovery=twice) == RestartInPlace(delay_s=0.0)
    # So does a record after a record, though all have the same error at the same step.
    assert verdict(killed_at("y"), deaths) == RestartInPlace(delay_s=0.5)
    assert verdict(killed_at("y"), [*deaths, killed_at("y")]) == RestartInPlace(delay_s=0.5)


def test_a_program_that_dies_at_every_record_is_given_up() -> None:
    deaths = [killed_at(record) for record in "xxyyz"]
    assert verdict(deaths[-1], deaths[:-1]) == Retire("signal")


def test_a_record_that_kills_although_it_is_skipped_is_not_tried_for_ever() -> None:
    deaths = [killed_at("x", step=step) for step in range(9)]
    assert isinstance(verdict(deaths[7], deaths[:7]), Reallocate)
    assert verdict(deaths[8], deaths[:8]) == Retire("signal")


@pytest.mark.parametrize(
    ("failures", "deadly"),
    [
        ([killed_at("x")], False),
        ([killed_at("x"), killed_at("y")], False),
        ([killed_at("x"), killed_at("y"), killed_at("x", cause="hang", step=9)], True),
        ([killed_at("x"), killed_at("x", cause="host_lost")], False),
        ([killed_at("x"), killed_at("x", cause="preempted")], False),
        ([killed_at("x"), killed_at("x", cause="comm_error")], False),
    ],
)
def test_a_record_is_deadly_after_two_failures_that_data_can_cause(failures: list[Failure], deadly: bool) -> None:
    assert is_deadly("x", failures) is deadly
    assert not is_deadly("", [killed_at(""), killed_at("")])


causes = st.sampled_from(sorted(CAUSES))
failures = st.builds(
    failure,
    causes,
    step=st.integers(0, 3),
    error=st.sampled_from("ab"),
    healthy_s=st.floats(0.0, 500.0),
    host=st.sampled_from(["", "a", "b"]),
    record=st.sampled_from(["", "x", "y"]),
)
recoveries = st.builds(
    RecoveryConfig,
    restarts_in_place=st.integers(0, 5),
    reallocations=st.integers(0, 3),
    forgive_after_s=st.floats(1.0, 100.0),
    same_error_limit=st.integers(1, 5),
    backoff_initial_s=st.floats(0.0, 5.0),
    backoff_max_s=st.floats(5.0, 50.0),
    backoff_jitter=st.floats(0.0, 1.0),
)
jitters = st.floats(0.0, 1.0, exclude_max=True)
replicas = st.integers(0, 4)


@given(failures, st.lists(failures, max_size=30), recoveries, jitters, replicas, replicas)
def test_delays_are_bounded(
    last: Failure, history: list[Failure], recovery: RecoveryConfig, jitter: float, live: int, min_replicas: int
) -> None:
    decision = verdict(last, history, live=live, min_replicas=min_replicas, recovery=recovery, jitter=jitter)
    if isinstance(decision, RestartInPlace | Reallocate):
        assert 0.0 <= decision.delay_s <= recovery.backoff_max_s * (1.0 + recovery.backoff_jitter)


@given(st.lists(failures, max_size=30), recoveries, jitters, replicas, replicas)
def test_a_wrong_config_always_stops(
    history: list[Failure], recovery: RecoveryConfig, jitter: float, live: int, min_replicas: int
) -> None:
    last = failure("config_error", error="no such file")
    decision = verdict(last, history, live=live, min_replicas=min_replicas, recovery=recovery, jitter=jitter)
    assert isinstance(decision, Stop)
    assert "no such file" in decision.reason


@given(st.integers(1, 20), recoveries, jitters, replicas, replicas, causes)
def test_without_health_escalation_only_rises(
    count: int, recovery: RecoveryConfig, jitter: float, live: int, min_replicas: int, cause: str
) -> None:
    history = [dataclasses.replace(item, cause=cause) for item in different(count)]
    decisions = [
        verdict(history[n], history[:n], live=live, min_replicas=min_replicas, recovery=recovery, jitter=jitter)
        for n in range(count)
    ]
    levels = [ESCALATION.index(type(decision)) for decision in decisions]
    assert levels == sorted(levels)
    delays = [item.delay_s for item in decisions if isinstance(item, RestartInPlace | Reallocate)]
    assert delays == sorted(delays)


@given(failures, st.lists(failures, max_size=30), recoveries, jitters, replicas, replicas)
def test_restore_is_requested_only_if_too_few_replicas_would_remain(
    last: Failure, history: list[Failure], recovery: RecoveryConfig, jitter: float, live: int, min_replicas: int
) -> None:
    decision = verdict(last, history, live=live, min_replicas=min_replicas, recovery=recovery, jitter=jitter)
    if isinstance(decision, RequestRestore):
        assert live < min_replicas
    if isinstance(decision, Stop):
        assert last.cause == "config_error"
    if isinstance(decision, Retire):
        assert live >= min_replicas


@given(failures, st.lists(failures, max_size=30), recoveries, st.booleans())
def test_the_only_endless_restart_is_a_preempted_one(
    last: Failure, history: list[Failure], recovery: RecoveryConfig, other_hosts: bool
) -> None:
    unhealthy = [dataclasses.replace(item, healthy_s=0.0) for item in [*history, last]]
    counted = [item for item in unhealthy if item.cause != "preempted"]
    decision = verdict(unhealthy[-1], unhealthy[:-1], recovery=recovery, other_hosts=other_hosts)
    if isinstance(decision, RestartInPlace | Reallocate) and last.cause != "preempted":
        records = {item.suspect for item in counted} - {""}
        assert len(counted) <= recovery.restarts_in_place + recovery.reallocations + len(records)


def loss(outer_step: int | None = 3, *, healthy_s: float = 0.0) -> RunFailure:
    return RunFailure(
        cause="signal",
        reason="all are dead",
        outer_step=outer_step,
        no_checkpoint_reason="no checkpoint is there",
        healthy_s=healthy_s,
    )


def verdict_for_all(
    last: RunFailure, history: Sequence[RunFailure] = (), *, recovery: RecoveryConfig = RECOVERY
) -> RestoreAll | Stop:
    return decide_restore(last, history, recovery=recovery, jitter=0.0)


def test_restores_back_off_until_their_budget_is_spent() -> None:
    losses = [loss()] * 4
    assert [verdict_for_all(losses[n], losses[:n]) for n in range(3)] == [
        RestoreAll(delay_s=0.0),
        RestoreAll(delay_s=0.5),
        RestoreAll(delay_s=1.0),
    ]
    assert verdict_for_all(losses[3], losses[:3]) == Stop(
        "signal", "all are dead; the run went back to a checkpoint 3 times before (recovery.restores = 3)"
    )


def test_without_a_checkpoint_the_run_stops_and_says_what_to_do() -> None:
    assert verdict_for_all(loss(None)) == Stop("signal", "all are dead; no checkpoint is there")


def test_zero_restores_stop_the_run() -> None:
    never = RecoveryConfig(restores=0)
    assert isinstance(verdict_for_all(loss(), recovery=never), Stop)


def test_healthy_time_forgives_a_restore_if_there_is_a_newer_checkpoint() -> None:
    losses = [loss(step, healthy_s=RECOVERY.forgive_after_s) for step in range(50)]
    assert verdict_for_all(losses[-1], losses[:-1]) == RestoreAll(delay_s=0.0)


@given(st.lists(st.floats(0.0, 1e6), min_size=4, max_size=4))
def test_repeated_restores_of_one_checkpoint_stop_the_run(healths: list[float]) -> None:
    losses = [loss(7, healthy_s=healthy_s) for healthy_s in healths]
    assert isinstance(verdict_for_all(losses[-1], losses[:-1]), Stop)


def test_drains_of_the_last_replica_spend_no_restores() -> None:
    drained = RunFailure(cause="preempted", reason="drained", outer_step=7, no_checkpoint_reason="", healthy_s=1.0)
    killed = RunFailure(cause="signal", reason="killed", outer_step=7, no_checkpoint_reason="", healthy_s=1.0)
    recovery = RecoveryConfig(restores=1)
    for failure in (drained, killed):
        assert isinstance(decide_restore(failure, [drained] * 50, recovery=recovery, jitter=0), RestoreAll)
    assert isinstance(decide_restore(killed, [killed, drained], recovery=recovery, jitter=0), Stop)
