"""Real runs in which a replica or the controller falls silent at the worst moment."""

import os
import signal

import psutil
import pytest

from elastic_train.replica.checkpoint.storage import checkpoints_in
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from tests.process.conftest import Launch
from tests.support.controller_jobs import last_commit
from tests.support.event_logs import named
from tests.support.waiting import wait_until
from tests.support.whole_runs import LOGS_SAMPLES, as_flags, stop_with_one_model, wait_for_joint_commit

pytestmark = pytest.mark.slow

END_S = 120
GONE_S = 25
ENDLESS = {"orchestrator.replicas": 2, "training.steps": 100000}


def lone_commits(run: LaunchedRun) -> list[int]:
    return [commit["outer_step"] for commit in named(run, "sync_committed") if len(commit["participants"]) == 1]


def test_two_replicas_that_stall_one_after_the_other_never_commit_alone(launch: Launch) -> None:
    # Each stall outlasts the Lighthouse's patience and the guard's question, but not the watchdog's.
    timeouts = {"lighthouse.heartbeat_timeout_ms": 1000, "recovery.silence_timeout_s": 80}
    run = launch("llama3_tiny.toml", *as_flags(ENDLESS | timeouts | {"diloco.sync_every": 10}), *LOGS_SAMPLES)
    wait_for_joint_commit(run)
    pids = [process_of_rank(run.events(), replica, 0).pid for replica in (0, 1)]

    def wait_until_alone(slot: int) -> None:
        """Wait until the replica has had a quorum of its own, and has decided on it."""
        log = run.run_dir / "logs" / f"replica_{slot}" / "rank_0.log"
        begin, refusal = log.stat().st_size, f"this sync lacks replica {1 - slot}".encode()
        run.wait_until(lambda: refusal in log.read_bytes()[begin:] or bool(lone_commits(run)), END_S)

    try:
        os.kill(pids[1], signal.SIGSTOP)
        wait_until_alone(0)
        os.kill(pids[0], signal.SIGSTOP)
        os.kill(pids[1], signal.SIGCONT)
        wait_until_alone(1)
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    assert lone_commits(run) == []
    wait_for_joint_commit(run, run.events()[-1]["seq"])
    stop_with_one_model(run)
    assert named(run, "failure_detected", "fenced") == []


def test_a_joiner_that_loses_the_controller_in_its_first_step_does_not_wait_for_the_lighthouse(launch: Launch) -> None:
    # The second fault is left for the joiner. Its event marks the step, after which the joiner would become a member.
    faults = {"faults.at": '["1.0@3:kill", "1.0@3:slow"]', "diloco.sync_every": 1, "debug.min_step_s": 1}
    run = launch("llama3_tiny.toml", *as_flags(ENDLESS | faults))
    run.wait_for_event("fault_injected", END_S, lambda event: event["incarnation"] == 1)
    ranks = [psutil.Process(process_of_rank(run.events(), replica, 0).pid) for replica in (0, 1)]

    run.process.kill()

    assert named(run, "heal_finished", replica=1)
    assert named(run, "joined") == []
    assert psutil.wait_procs(ranks, timeout=GONE_S)[1] == []
    assert [step for step, _ in checkpoints_in(run.run_dir / "checkpoint")] == [last_commit(run.run_dir)]
    wait_until(lambda: not run.processes())
