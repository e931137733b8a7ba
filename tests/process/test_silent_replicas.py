"""Real runs in which a replica or the controller falls silent at the worst moment."""

import psutil
import pytest

from elastic_train.replica.checkpoint.storage import checkpoints_in
from scripts.testbed.launched_run import process_of_rank
from tests.process.conftest import Launch
from tests.support.controller_jobs import last_commit
from tests.support.event_logs import named
from tests.support.waiting import wait_until
from tests.support.whole_runs import LOGS_SAMPLES, as_flags, stop_with_one_model, wait_for_joint_commit, wake

pytestmark = pytest.mark.slow

END_S = 120
GONE_S = 25
ENDLESS = {"orchestrator.replicas": 2, "training.steps": 100000}


def test_two_replicas_that_stall_one_after_the_other_never_commit_alone(launch: Launch) -> None:
    # Each stall outlasts the timeouts of the Lighthouse and of the sync, but not the watchdog's.
    timeouts = {
        "lighthouse.heartbeat_timeout_ms": 1000,
        "diloco.connect_timeout_s": 4,
        "diloco.timeout_s": 5,
        "recovery.silence_timeout_s": 80,
    }
    stall = {"diloco.sync_every": 10, "faults.at": '["1.0@15:stop"]'}
    run = launch("llama3_tiny.toml", *as_flags(ENDLESS | timeouts | stall), *LOGS_SAMPLES)

    def wait_until_kept_waiting(slot: int, after: int) -> int:
        return run.wait_for_event("wait_started", END_S, lambda e: e["replica"] == slot and e["seq"] > after)["seq"]

    waiting = wait_until_kept_waiting(0, run.wait_for_event("fault_injected", END_S)["seq"])
    psutil.Process(process_of_rank(run.events(), 0, 0).pid).suspend()
    wake(run, replica=1)
    waiting = wait_until_kept_waiting(1, waiting)
    wake(run, replica=0)

    wait_for_joint_commit(run, waiting)
    stop_with_one_model(run)
    assert [commit for commit in named(run, "sync_committed") if commit["participants"] != [0, 1]] == []
    assert named(run, "failure_detected", "fenced") == []


@pytest.mark.extended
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
