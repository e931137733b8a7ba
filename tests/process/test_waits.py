"""Which replicas a run waits for, and which it does not."""

import os
import signal
from pathlib import Path

import pytest

from tests.process.conftest import CustomizePython, Launch
from tests.support.event_logs import check_invariants, named, newest_commit
from tests.support.whole_runs import (
    LEISURELY,
    LOGS_SAMPLES,
    as_flags,
    inject,
    stop_with_one_model,
    wait_for_joint_commit,
    wake,
)

pytestmark = pytest.mark.slow

END_S = 120
ENDLESS = ("--training.steps", "100000", *LEISURELY)
TORCHFT = ("--diloco.engine", "torchft", "--diloco.weighting", "uniform", "--peer_ckpt.transport", "http")
HELD_UP = """
import sys

def wait_at_the_gate(event, arguments):
    if event == "os.posix_spawn" and any(word.endswith("replica_1/rank_0.log") for word in arguments[1]):
        open({gate!r}).read()

sys.addaudithook(wait_at_the_gate)
"""
"""Holds a rank up where it opens its log, as a slow import would."""


def test_no_sync_waits_for_a_replica_that_is_known_to_be_dead(launch: Launch) -> None:
    # Each of these timeouts is longer than the test waits.
    patient = ("--lighthouse.heartbeat_timeout_ms", "400000", "--diloco.connect_timeout_s", "400")
    patient += ("--diloco.timeout_s", "500", "--recovery.hang_timeout_s", "2000")
    for_good = ("--recovery.restarts_in_place", "0", "--recovery.reallocations", "0")
    faults = ("--faults.at", '["2.0@9:kill", "1.0@15/quorum:kill"]')
    run = launch("llama3_tiny.toml", "--training.steps", "20", "--diloco.sync_every", "5", *patient, *for_good, *faults)
    assert run.wait(END_S) == 0, run.tail()
    check_invariants(run)
    commits = [event["participants"] for event in named(run, "sync_committed", replica=0)]
    assert commits == [[0, 1, 2], [0, 1], [0], [0]]


@pytest.mark.extended
def test_a_slower_member_is_waited_for_quietly_beyond_the_join_timeout(launch: Launch) -> None:
    # Shorter than the 5 s before a wait is logged.
    impatient = ("--lighthouse.join_timeout_ms", "2000")
    short = ("--training.steps", "10", "--diloco.sync_every", "10", "--orchestrator.procs_per_replica", "2")
    # Its rank 0 lives on and answers, but gets no further.
    held_up = ("--faults.at", '["2.1@8:stop"]', "--recovery.silence_timeout_s", "60")
    run = launch("llama3_tiny.toml", *impatient, *short, *held_up)
    for slot in (0, 1):
        run.wait_for_event("wait_started", END_S, lambda event, slot=slot: event["replica"] == slot)
    wake(run, replica=2, rank=1)
    assert run.wait(END_S) == 0, run.tail()
    assert [event["participants"] for event in named(run, "quorum_changed", "sync_committed")] == [[0, 1, 2]] * 6
    assert named(run, "sync_retried") == []
    waits = sorted((event["replica"], event["what"], event["reason"]) for event in named(run, "wait_started"))
    assert waits == [(slot, "the quorum", "replica 2 has not reached the sync") for slot in (0, 1)]
    assert len(named(run, "wait_ended")) == 2


@pytest.mark.parametrize("flags", [("--orchestrator.procs_per_replica", "2"), TORCHFT], ids=["elastic", "torchft"])
@pytest.mark.extended
def test_a_replica_that_is_late_at_the_start_goes_on_building_and_joins(
    launch: Launch, tmp_path: Path, customize_python: CustomizePython, flags: tuple[str, ...]
) -> None:
    os.mkfifo(gate := tmp_path / "gate")
    customize_python(HELD_UP.format(gate=str(gate)))
    late = ("--orchestrator.replicas", "2", "--orchestrator.start_timeout_s", "30")
    run = launch("llama3_tiny.toml", *ENDLESS, *flags, *late, new_server=True)
    assert run.wait_for_event("sync_committed", END_S)["participants"] == [0]
    gate.write_text("")
    joined = run.wait_for_event("sync_committed", END_S, lambda event: event["replica"] == 1)
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    check_invariants(run)
    assert (joined["incarnation"], joined["participants"]) == (0, [0, 1])
    assert [event["replica"] for event in named(run, "heal_finished")] == [1]
    assert named(run, "failure_detected") == []


@pytest.mark.extended
def test_with_a_grace_window_the_others_go_on_without_a_stopped_replica_which_counts_again(
    launch: Launch,
) -> None:
    patient = ("--recovery.silence_timeout_s", "100", "--lighthouse.heartbeat_timeout_ms", "100000")
    run = launch("llama3_tiny.toml", *ENDLESS, *patient, "--orchestrator.replicas", "3", "--diloco.grace_s", "1")

    def commit_of(participants: list[int], after: int) -> int:
        def matches(event: dict) -> bool:
            return event["participants"] == participants and event["outer_step"] > after

        return run.wait_for_event("sync_committed", END_S, matches)["outer_step"]

    commit_of([0, 1, 2], 0)
    inject(run, "stop", replica=2)
    run.wait_for_event("fault_injected", END_S)
    stopped = newest_commit(run)
    without = commit_of([0, 1], stopped + 1)
    wake(run, replica=2)
    commit_of([0, 1, 2], without)
    run.process.terminate()
    assert run.wait(END_S) == 130, run.tail()

    check_invariants(run)
    assert named(run, "failure_detected") == []
    assert 2 in [event["replica"] for event in named(run, "caught_up", "heal_finished")]
    last = newest_commit(run)
    assert named(run, "checkpoint_saved")[-1]["outer_step"] == last


def test_with_a_grace_window_one_of_two_replicas_commits_the_first_sync_in_which_the_other_has_stopped(
    launch: Launch,
) -> None:
    # Only the window can end the wait: each other timeout is longer than the test waits.
    patient = {"recovery.silence_timeout_s": 400, "diloco.timeout_s": 500, "recovery.hang_timeout_s": 2000}
    window = {"orchestrator.replicas": 2, "diloco.grace_s": 4, "faults.at": '["1.0@1/reduce:stop"]'}
    run = launch("llama3_tiny.toml", *ENDLESS, *as_flags(patient | window), *LOGS_SAMPLES)

    first = run.wait_for_event("sync_committed", END_S)
    assert (first["outer_step"], first["participants"]) == (1, [0])
    (retried,) = named(run, "sync_retried")
    assert "replica 1 kept the others waiting for diloco.grace_s" in retried["error"]
    assert retried["late"] == [1]

    wake(run, replica=1)
    wait_for_joint_commit(run)
    stop_with_one_model(run)
    assert named(run, "failure_detected") == []
