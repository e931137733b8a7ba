"""The decisions of ``diloco.grace_s``: when the window ends, which state wins, and a slow replica's steps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from elastic_train.config import DilocoConfig, LighthouseConfig, RunConfig, digest
from elastic_train.config.key_conditions import misplaced
from elastic_train.diloco.common.reports import MemberReport, MemberStatus, classify
from elastic_train.diloco.updates.interval_length import steps_in_time
from elastic_train.lighthouse.grace_window import GraceWindow
from elastic_train.lighthouse.members import ReplicaProgress

REPORT = MemberReport.from_ints([0] * len(MemberReport.__dataclass_fields__))


def report(slot: int, **values: Any) -> MemberReport:
    return replace(REPORT, **{"slot": slot, "finite": True, "is_voter": True, **values})


def progress(at_sync: bool, outer_step: int = 5, voters: int = 4) -> ReplicaProgress:
    return ReplicaProgress(0, outer_step, at_sync, False, voters)


def test_the_window_runs_from_the_arrival_of_the_majority() -> None:
    window, here, away = GraceWindow(2.0), progress(True), progress(False)
    assert not window.poll_expired([here, here, away, away], 0.0)
    assert not window.poll_expired([here, here, here, away], 100.0)
    assert not window.poll_expired([here, here, here, away], 101.9)
    assert window.poll_expired([here, here, here, away], 102.0)
    # The next sync has a window of its own, even if no look fell between the two.
    assert not window.poll_expired([progress(True, 6, 3)] * 2 + [progress(False, 6, 3), away], 103.0)


@pytest.mark.parametrize("other", [progress(True, voters=0), progress(True, 4), progress(True)._replace(left=True)])
def test_joiners_and_replicas_that_are_behind_or_have_left_open_no_window(other: ReplicaProgress) -> None:
    assert not GraceWindow(0.0).poll_expired([progress(True), progress(True), other, other, progress(False)], 0.0)


def test_a_replica_that_is_behind_is_awaited_only_at_the_sync() -> None:
    # Its request may be pending while it catches up, and the Lighthouse would put it into the next quorum.
    reports = {0: progress(False), 1: progress(True), 2: progress(False, 4), 3: progress(True, 4)}
    assert GraceWindow(2.0).awaited(range(5), reports, 0.0) == [0, 1, 3, 4]


def test_after_the_window_only_replicas_at_the_sync_are_awaited() -> None:
    reports = {0: progress(True), 1: progress(True), 2: progress(True), 3: progress(False)}
    assert GraceWindow(0.0).awaited(range(5), reports, 0.0) == [0, 1, 2]


def test_the_state_of_the_voters_wins_against_one_that_was_fetched_from_a_replica_that_died() -> None:
    fetched = [report(slot, is_voter=False, state_hash=1) for slot in range(3)]
    reports = [*fetched, report(3, state_hash=2), report(4, state_hash=2)]
    assert classify(reports) == [MemberStatus.DIVERGED] * 3 + [MemberStatus.OK] * 2


@pytest.mark.parametrize(
    ("step_s", "overlap", "steps"),
    [
        ((1, 1, 1, 5), 0, 4),
        ((1, 1, 1, 5), 2, 3),
        ((1, 1, 1, 30), 0, 0),
        ((1, 1, 1, 1.04), 0, None),
        ((1, 1, 5, 5), 0, None),
        ((1, 5), 0, None),
        ((1, 1, 1, 0), 0, None),
        ((0, 1, 1, 5), 0, 4),
    ],
)
def test_a_slow_members_steps_are_limited_by_the_grace_window(
    step_s: tuple[float, ...], overlap: int, steps: int | None
) -> None:
    assert steps_in_time(step_s, [20] * len(step_s), len(step_s) - 1, overlap=overlap, grace_s=2.0) == steps


def test_the_window_is_agreed_on_and_needs_the_elastic_engine_and_an_own_lighthouse() -> None:
    config = RunConfig(diloco=DilocoConfig(grace_s=5.0))
    assert digest(config) != digest(RunConfig())
    assert not list(misplaced(config))
    assert list(misplaced(replace(config, diloco=DilocoConfig(grace_s=5.0, engine="torchft"))))
    assert list(misplaced(replace(config, lighthouse=LighthouseConfig(address="http://127.0.0.1:1"))))
