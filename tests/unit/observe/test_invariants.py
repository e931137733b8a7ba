"""Every check passes on a sound log and finds the breach it is there for."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from elastic_train.events import Record, read_all
from elastic_train.observe import invariants
from tests.support.releases import RELEASES, unpack_run
from tests.support.walkthrough import event, events, sync

Check = Callable[[Sequence[Record]], Iterator[str]]


def test_sound_run_violates_no_invariant() -> None:
    names = ("I1", "I3", "I4", "I6", "I7", "quorum", "evaluation", "requests", "last_commit")
    assert invariants.violations(events()) == {name: [] for name in names}


def without(name: str, replica: int = 0) -> list[Record]:
    return [record for record in events() if record["event"] != name or record.get("replica") != replica]


def changed(name: str, replica: int = 0, **fields: object) -> list[Record]:
    """The sound log with the last such event of a replica changed."""
    log = events()
    index = max(i for i, record in enumerate(log) if record["event"] == name and record.get("replica") == replica)
    log[index] = {key: value for key, value in (log[index] | fields).items() if value is not None}
    return log


@pytest.mark.parametrize(
    ("check", "log", "expected"),
    [
        (
            invariants.anchors_agree,
            changed("sync_committed", 2, anchor_hash="other"),
            ["outer step 3: replica 2 has anchor other, replica 0 has anchor-3"],
        ),
        (
            invariants.anchors_agree,
            changed("sync_committed", 2, anchor_hash=None),
            ["outer step 3: replica 2 committed without an anchor_hash"],
        ),
        (
            invariants.no_step_is_lost,
            changed("sync_committed", 1, tokens=90),
            ["replica 1 never failed and trained 300 tokens, but its commits add up to 290"],
        ),
        (
            invariants.no_step_is_lost,
            changed("replica_finished", 2, tokens=400),
            ["replica 2 never failed and trained 400 tokens, but its commits add up to 300"],
        ),
        (
            invariants.no_step_is_lost,
            without("sync_committed", 1),
            ["replica 1 never failed and trained 300 tokens, but its commits add up to 0"],
        ),
        (
            invariants.one_heal_per_join,
            without("heal_finished"),
            ["replica 0 incarnation 1 joined after 0 heals"],
        ),
        (
            invariants.one_heal_per_join,
            [*events()[:-1], event(20.0, "joined", 0, 1, outer_step=3, inner_step=60)],
            ["replica 0 incarnation 1 joined after 0 heals"],
        ),
        (
            invariants.no_joiner_starts_from_scratch,
            without("heal_finished"),
            ["replica 0 incarnation 1 made its first step without a peer's state"],
        ),
        (
            invariants.no_joiner_starts_from_scratch,
            changed("first_step", 0, inner_step=0),
            ["replica 0 incarnation 1 trained from step 0"],
        ),
        (
            invariants.failures_are_explained,
            changed("failure_detected", 0, cause="gremlins"),
            ["replica 0 incarnation 0 failed with the unknown cause 'gremlins'"],
        ),
        (
            invariants.failures_are_explained,
            changed("failure_detected", 0, signal=None),
            ["replica 0 incarnation 0 failed by signal without signal"],
        ),
        (
            invariants.failures_are_explained,
            changed("failure_detected", 0, cause="exception", error="ValueError: x"),
            ["replica 0 incarnation 0 failed by exception without traceback"],
        ),
        (
            invariants.failures_are_explained,
            changed("failure_detected", 0, cause="hang", signal=None),
            ["replica 0 incarnation 0 failed by hang without a signal or an error"],
        ),
        (
            invariants.quorum_ids_rise,
            changed("quorum_changed", 1, quorum_id=1),
            ["replica 1 saw quorum 1 after 2"],
        ),
        (
            invariants.quorum_ids_rise,
            changed("quorum_changed", 2, participants=[0, 2]),
            ["quorum 3 has members [0, 1, 2] and also [0, 2]"],
        ),
    ],
)
def test_each_invariant_reports_its_violation(check: Check, log: list[Record], expected: list[str]) -> None:
    assert list(check(log)) == expected


def test_outer_step_must_be_evaluated_once_by_a_replica_that_has_it() -> None:
    first, again, other = (event(9.0, "validated", slot, outer_step=k) for slot, k in ((1, 2), (2, 2), (0, 2)))
    restored = event(9.5, "run_restored", outer_step=1, path="x")

    def violations(*log: Record) -> list[str]:
        return list(invariants.one_evaluates_for_all([*events(), *log]))

    assert violations(first) == violations(first, restored, again) == []
    assert violations(first, again) == [
        "outer step 2: replica 2 incarnation 0 evaluated it, as replica 1 incarnation 0 did"
    ]
    # It was away then.
    assert violations(other) == ["outer step 2: replica 0 incarnation 0 evaluated it without having it"]
    assert violations(other | {"incarnation": 1}) == violations(other | {"outer_step": 0}) == []


def test_a_catch_up_counts_like_a_commit() -> None:
    log = changed("sync_committed", 1, event="caught_up", tokens=100)
    assert list(invariants.no_step_is_lost(log)) == []


@pytest.mark.parametrize(
    "log",
    [
        changed("sync_committed", 0, tokens=90),
        [event(1.0, "fenced", 1, cause="non_finite"), *changed("sync_committed", 1, tokens=90)],
        [
            event(1.0, "failure_detected", 1, cause="signal", signal="SIGKILL"),
            *changed("replica_finished", 1, tokens=7),
        ],
        [record for record in changed("sync_committed", 1, tokens=90) if record["event"] != "replica_finished"],
        [*changed("replica_finished", 1, tokens=None)],
    ],
    ids=["restarted", "kept out", "failed", "did not finish", "does not tell"],
)
def test_only_a_replica_that_never_failed_and_logs_its_tokens_must_lose_nothing(log: list[Record]) -> None:
    assert list(invariants.no_step_is_lost(log)) == []


def test_a_hang_is_explained_by_a_text() -> None:
    log = [event(1.0, "failure_detected", 0, cause="hang", error="no step for 120 s")]
    assert list(invariants.failures_are_explained(log)) == []


def test_healing_twice_before_joining_is_one_too_many() -> None:
    heal = event(1.0, "heal_finished", 0, 1, donors=[1], outer_step=2)
    joined = event(2.0, "joined", 0, 1, outer_step=2, inner_step=40)
    assert list(invariants.one_heal_per_join([heal, heal, joined])) == ["replica 0 incarnation 1 joined after 2 heals"]


def test_restart_before_the_start_barrier_needs_no_donor() -> None:
    log = [
        event(1.0, "procs_started", 0, 0, pids=[1]),
        event(2.0, "failure_detected", 0, 0, cause="signal", signal="SIGKILL"),
        event(3.0, "procs_started", 0, 1, pids=[2]),
        event(9.0, "first_step", 1, 0, inner_step=1),
        event(9.0, "first_step", 0, 1, inner_step=1),
    ]
    assert list(invariants.no_joiner_starts_from_scratch(log)) == []


@pytest.mark.parametrize("standby", [False, True])
def test_start_after_the_barrier_needs_a_donor_also_in_a_standby(standby: bool) -> None:
    log = [
        event(1.0, "procs_started", 0, 0, pids=[1], standby=False),
        event(2.0, "first_step", 0, 0, inner_step=1),
        event(3.0, "standby_started", 0, 0, pids=[2]),
        event(4.0, "procs_started", 0, 1, pids=[2], standby=standby),
        event(9.0, "first_step", 0, 1, inner_step=21),
    ]
    assert list(invariants.no_joiner_starts_from_scratch(log)) == [
        "replica 0 incarnation 1 made its first step without a peer's state"
    ]


def test_incarnation_without_a_logged_start_is_judged_by_its_number() -> None:
    log = [event(1.0, "first_step", 0, 0, inner_step=1), event(9.0, "first_step", 0, 1, inner_step=1)]
    assert list(invariants.no_joiner_starts_from_scratch(log)) == [
        "replica 0 incarnation 1 made its first step without a peer's state"
    ]


def test_replicas_that_restore_a_checkpoint_need_no_donor() -> None:
    log = [
        event(1.0, "first_step", 0, 0, inner_step=1),
        event(2.0, "procs_started", 0, 1, standby=False),
        event(2.0, "procs_started", 1, 1, standby=False),
        event(3.0, "run_restored", outer_step=1, path="p", replicas=[0]),
        event(4.0, "first_step", 0, 1, inner_step=5),
    ]
    assert list(invariants.no_joiner_starts_from_scratch(log)) == []
    # One that was not there at the release has to join.
    log.append(event(5.0, "first_step", 1, 1, inner_step=5))
    assert list(invariants.no_joiner_starts_from_scratch(log)) == [
        "replica 1 incarnation 1 made its first step without a peer's state"
    ]


def test_a_restored_checkpoint_may_be_followed_by_other_anchors() -> None:
    log = [
        sync(1.0, 0, 1, [0], 0.0),
        sync(2.0, 0, 2, [0], 0.0) | {"anchor_hash": "lost"},
        event(3.0, "run_restored", outer_step=1, path="p"),
        sync(4.0, 0, 2, [0], 0.0),
    ]
    assert list(invariants.anchors_agree(log)) == []
    log[2] = event(3.0, "run_restored", outer_step=2, path="p")
    assert len(list(invariants.anchors_agree(log))) == 1


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("failed", "failed_t", "count"), [(0, 5.0, 0), (0, 20.0, 1), (1, 9.5, 1)])
def test_only_the_commit_of_a_replica_that_had_failed_may_be_made_anew(
    order: int, failed: int, failed_t: float, count: int
) -> None:
    log = [
        sync(2.0, 0, 2, [0, 1], 0.0) | {"anchor_hash": "lost"},
        event(failed_t, "failure_detected", failed, cause="signal"),
        sync(9.0, 1, 2, [1], 0.0),
    ]
    assert len(list(invariants.anchors_agree(log[::order]))) == count


def test_going_back_to_the_own_commit_is_no_second_heal_and_no_first_state() -> None:
    back = event(1.0, "heal_finished", 1, 1, source="memory", donors=[1], outer_step=2)
    healed, joined = back | {"donors": [0]}, event(2.0, "joined", 1, 1)
    assert list(invariants.one_heal_per_join([back, joined, back, healed, joined])) == []
    assert len(list(invariants.one_heal_per_join([healed, back, healed, joined]))) == 1
    first_step = event(3.0, "first_step", 1, 1, inner_step=41)
    assert len(list(invariants.no_joiner_starts_from_scratch([back, first_step]))) == 1


def test_a_replica_that_dropped_its_state_holds_no_commit_until_it_has_healed() -> None:
    log = [sync(1.0, 0, 2, [0], 0.0), event(2.0, "state_dropped", 0, outer_step=2)]
    assert list(invariants.last_commit_is_stored(log, 1)) == []
    log.append(event(3.0, "heal_finished", 0, source="memory", donors=[0], outer_step=2))
    assert len(list(invariants.last_commit_is_stored(log, 1))) == 1


def killed(replica: int, **fields: object) -> Record:
    return event(5.0, "failure_detected", replica, **{"cause": "signal", "signal": "SIGKILL", **fields})


def preempted(replica: int) -> list[Record]:
    return [event(5.0, "replica_left", replica, outer_step=2), killed(replica, cause="preempted", signal=None)]


def struck(replica: int, kind: str) -> Record:
    return event(5.0, "fault_injected", replica, kind=kind)


def saved(outer_step: int, **fields: object) -> Record:
    return event(5.0, "checkpoint_saved", 0, outer_step=outer_step, **fields)


TWO_COMMITS = [sync(float(step), replica, step, [0, 1], 0.0) for step in (1, 2) for replica in (0, 1)]
RESUMED = event(6.0, "run_started", replicas=2)
HELD = "replica {} incarnation {} held outer step 2 and was not killed"


@pytest.mark.parametrize(
    ("then", "although"),
    [
        pytest.param([killed(0)], HELD.format(1, 0), id="one lives"),
        pytest.param([killed(0), killed(1)], None, id="all killed"),
        pytest.param([killed(0), killed(1), sync(2.0, 1, 2, [0, 1], 0.0)], None, id="its commit is logged late"),
        pytest.param([killed(0), event(5.0, "fenced", 1, cause="diverged")], None, id="a bad state"),
        pytest.param(
            [killed(0), event(5.0, "heal_finished", 0, 1, outer_step=2), killed(1)], HELD.format(0, 1), id="a joiner"
        ),
        pytest.param(
            [event(5.0, "caught_up", 2, outer_step=2), killed(0), killed(1)], HELD.format(2, 0), id="one caught up"
        ),
        pytest.param([sync(1.0, 2, 1, [2], 0.0), killed(0), killed(1)], None, id="one lives that is behind"),
        pytest.param([*preempted(0), *preempted(1)], HELD.format(1, 0), id="all leave in order"),
        pytest.param([*preempted(0), killed(1)], None, id="one leaves it to a peer"),
        pytest.param([killed(0), killed(1, cause="preempted", signal=None)], None, id="killed before it has left"),
        pytest.param([killed(0), preempted(1)[0], killed(1, cause="preempted")], None, id="killed in its write"),
        pytest.param([saved(2), killed(0), killed(1)], "outer step 2 was written", id="its checkpoint is gone"),
        pytest.param([saved(2, resumable=False), killed(0), killed(1)], None, id="only weights were written"),
        pytest.param([RESUMED], HELD.format(0, 0), id="the controller is killed"),
        pytest.param([RESUMED, killed(0), killed(1)], HELD.format(0, 0), id="the next run's replicas are killed"),
        pytest.param([killed(0), struck(1, "hang"), RESUMED], None, id="a hang that is not detected"),
        pytest.param([killed(0), struck(1, "lighthouse"), RESUMED], HELD.format(1, 0), id="a harmless fault"),
    ],
)
def test_the_last_commit_is_lost_only_with_all_its_holders(then: list[Record], although: str | None) -> None:
    log = [*TWO_COMMITS, *then]
    for outer_step, expected in ((1, [although] if although else []), (2, [])):
        restored = event(9.0, "run_restored", outer_step=outer_step)
        assert invariants.violations([*log, restored])["last_commit"] == [
            f"the run went on from outer step 1, although {text}" for text in expected
        ]
        assert list(invariants.last_commit_is_stored(log, outer_step)) == [
            f"the run ended with outer step 1 on storage, although {text}" for text in expected
        ]


ACTOR_DIES = [killed(1), struck(1, "replica_actor")]


@pytest.mark.parametrize(
    ("started", "then", "is_lost"),
    [
        pytest.param({"step_tokens": 8}, [killed(0), *ACTOR_DIES], True, id="the last holder"),
        pytest.param({"step_tokens": 8}, [killed(0), *reversed(ACTOR_DIES)], True, id="the fault is logged first"),
        pytest.param({"step_tokens": 8}, [killed(0), *ACTOR_DIES, RESUMED], True, id="before a resume"),
        pytest.param({"step_tokens": 8}, [*ACTOR_DIES, killed(0)], False, id="a peer had it"),
        pytest.param({"step_tokens": 8}, [killed(0), *ACTOR_DIES, struck(1, "kill")], False, id="its rank is killed"),
        pytest.param(
            {"step_tokens": 8},
            [killed(0), *ACTOR_DIES, sync(2.0, 2, 2, [0, 1, 2], 0.0), killed(2)],
            False,
            id="a peer's commit is logged late",
        ),
        pytest.param({}, [killed(0), *ACTOR_DIES], False, id="an earlier release"),
    ],
)
def test_orphans_must_write_a_commit_that_only_they_hold(started, then: list[Record], is_lost: bool) -> None:
    log = [event(0.0, "run_started", **started), *TWO_COMMITS, *then, event(9.0, "run_restored", outer_step=1)]
    assert bool(invariants.violations(log)["last_commit"]) == is_lost


def test_resumed_run_must_store_its_own_commits() -> None:
    first = [*TWO_COMMITS, killed(0), killed(1), RESUMED, event(7.0, "run_restored", outer_step=1)]
    assert list(invariants.last_commit_is_stored(first, 1)) == []
    assert list(invariants.last_commit_is_stored(first, 0)) == [
        "the run ended with no checkpoint on storage, although outer step 1 was written"
    ]
    # Its incarnations have the numbers of the killed ones.
    assert len(list(invariants.last_commit_is_stored([*first, sync(8.0, 0, 2, [0], 0.0)], 1))) == 1


@pytest.mark.parametrize("release", RELEASES)
def test_stored_runs_of_releases_violate_no_invariant(release: str, tmp_path: Path) -> None:
    log = read_all(unpack_run(release, tmp_path) / "events.jsonl")
    assert log
    assert not any(invariants.violations(log).values())
