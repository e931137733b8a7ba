"""A warm standby in a real run."""

import os
import signal

import pytest

from elastic_train.events import Record
from elastic_train.replica.health.process_watch import is_alive, logged_processes
from scripts.testbed.launched_run import LaunchedRun
from tests.process.conftest import Launch
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import inject

READY_S = 240
TWO = ("llama3_tiny.toml", "--orchestrator.replicas", "2")


def wait_for_standby(run: LaunchedRun, replica: int, after: int) -> Record:
    """A standby of the replica of which the log tells after the event number ``after``."""
    return run.wait_for_event("standby_started", READY_S, lambda e: e["replica"] == replica and e["seq"] > after)


def wait_for_ready_standby(run: LaunchedRun, replica: int, after: int) -> Record:
    """Such a one, once it is ready."""
    ready = run.wait_for_event("standby_ready", READY_S, lambda e: e["replica"] == replica and e["seq"] > after)
    return [e for e in named(run, "standby_started", replica=replica) if e["seq"] < ready["seq"]][-1]


@pytest.mark.slow
@pytest.mark.timeout(5 * READY_S)
@pytest.mark.extended
def test_a_standby_is_replaced_when_it_is_lost_taken_when_its_replica_fails_and_ended_with_its_actor(
    launch: Launch,
) -> None:
    run = launch(*TWO, "--training.steps", "100000", standby=True)
    replica = run.wait_for_event("standby_ready", READY_S)["replica"]

    lost = wait_for_ready_standby(run, replica, 0)
    os.kill(lost["pids"][0], signal.SIGKILL)
    standby = wait_for_ready_standby(run, replica, wait_for_standby(run, replica, lost["seq"])["seq"] - 1)
    assert logged_processes(standby) != logged_processes(lost)
    # The replica noticed nothing of it.
    assert named(run, "failure_detected") == []

    (first,) = named(run, "procs_started", replica=replica)
    assert first["standby"] is False
    os.kill(first["pids"][0], signal.SIGKILL)
    again = run.wait_for_event("procs_started", READY_S, lambda e: (e["replica"], e["incarnation"]) == (replica, 1))
    assert again["standby"] is True
    assert logged_processes(again) == logged_processes(standby)
    run.wait_for_event("joined", READY_S, lambda e: e["replica"] == replica)

    # Another one for the next time; but a new ReplicaActor ends what it finds before it starts anything.
    another = wait_for_ready_standby(run, replica, again["seq"])
    assert another["incarnation"] == 1
    inject(run, "replica_actor", replica=replica)
    last = run.wait_for_event("procs_started", READY_S, lambda e: (e["replica"], e["incarnation"]) == (replica, 2))
    assert last["standby"] is False
    assert not any(is_alive(process) for process in logged_processes(another))

    run.process.send_signal(signal.SIGINT)
    assert run.wait(READY_S) == 130, run.tail()
    check_invariants(run)
    assert [(e["cause"], e["signal"]) for e in named(run, "failure_detected")] == [("signal", "SIGKILL")] * 2
