"""One case of every kind of fault, in runs of three replicas that must not notice more than they have to."""

import signal

import pytest

from elastic_train.events import Record
from scripts.testbed.launched_run import LaunchedRun
from tests.process.conftest import CustomizePython, Launch
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import LEISURELY, inject

END_S = 280

IN_TURN = (
    (0, "exit"), (1, "segfault"), (2, "exception"), (0, "comms"), (1, "replica_actor"), (2, "hang"), (1, "kill"),
    (2, "stop"),
)  # fmt: skip
"""Replicas, and what happens to them, each when all are back from the last."""


def inject_and_recover(run: LaunchedRun, replica: int, kind: str) -> Record:
    """The failure that a fault has caused, after which the replica is a member again."""
    before = run.events()[-1]["seq"]
    inject(run, kind, replica=replica)

    def is_new(event: Record) -> bool:
        return bool(event["replica"] == replica and event["seq"] > before)

    failure = run.wait_for_event("failure_detected", END_S, is_new)
    joined = run.wait_for_event("joined", END_S, is_new)
    assert joined["incarnation"] == failure["incarnation"] + 1
    return failure


def stacks_of(run: LaunchedRun, failure: Record) -> str:
    """Where the threads of the replica's only rank stood."""
    folder: str = failure["stacks"]
    return (run.run_dir / folder / "rank_0.txt").read_text()


@pytest.mark.timeout(3 * END_S)
def test_a_replica_returns_from_each_kind_of_fault_and_no_other_fails(launch: Launch) -> None:
    run = launch(
        "llama3_tiny.toml", "--training.steps", "100000", *LEISURELY,
        "--recovery.silence_timeout_s", "5", "--recovery.forgive_after_s", "1",
    )  # fmt: skip
    for slot in range(3):
        run.wait_for_event("sync_committed", END_S, lambda event, slot=slot: event["replica"] == slot)  # type: ignore[misc]
    assert run.command("inject", "--replica", "7", "--rank", "0", "--kind", "kill").returncode != 0
    failures = {kind: inject_and_recover(run, replica, kind) for replica, kind in IN_TURN}
    status = run.command("status").stdout
    assert "  training  " in status
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()

    check_invariants(run)
    assert [event["kind"] for event in named(run, "fault_injected")] == [kind for _, kind in IN_TURN]
    assert [event["replica"] for event in named(run, "failure_detected")] == [replica for replica, _ in IN_TURN]
    pids = {tuple(event["pids"]) for event in named(run, "procs_started")}
    assert len(pids) == 3 + len(IN_TURN)

    assert failures["exit"]["cause"] == "proc_exit"
    assert "code 3" in failures["exit"]["error"]
    for kind, name in (("kill", "SIGKILL"), ("segfault", "SIGSEGV")):
        assert (failures[kind]["cause"], failures[kind]["signal"]) == ("signal", name)
    assert failures["replica_actor"]["error"] == "its supervising process killed by SIGKILL"
    assert failures["exception"]["cause"] == "exception"
    assert "InjectedError: injected by 2.0@0:exception" in failures["exception"]["error"]
    assert "Traceback (most recent call last)" in failures["exception"]["traceback"]
    assert "in fire_due" in failures["exception"]["traceback"]
    assert failures["comms"]["cause"] == "comm_error"
    assert "stacks" not in failures["comms"]

    assert failures["hang"]["cause"] == failures["stop"]["cause"] == "hang"
    assert "ran no Python code" in failures["hang"]["error"]
    hung, stopped = (stacks_of(run, failures[kind]) for kind in ("hang", "stop"))
    assert " in _hold_the_gil\n" in hung
    assert " in run_inner_step\n" in hung
    assert "state: T (stopped)" in stopped
    assert "Python's threads\n\nNone: the process is in state T (stopped)" in stopped
    assert f"stack traces: {run.run_dir / failures['stop']['stacks']}" in status
    assert run.command("inject", "--replica", "0", "--rank", "0", "--kind", "kill").returncode == 2


@pytest.mark.slow
@pytest.mark.timeout(2 * END_S)
@pytest.mark.extended
def test_peers_of_a_rank_that_stops_in_the_reduction_give_it_up_and_commit_once_it_is_dead(launch: Launch) -> None:
    # The reduction must have more than one bucket, or it is over when the first is.
    buckets = ("--model.flavor", "debugmodel", "--diloco.bucket_mb", "1", *LEISURELY)
    patient = ("--recovery.silence_timeout_s", "20", "--diloco.timeout_s", "5")
    fault = ("--training.steps", "100000", "--faults.at", '["2.0@5/reduce:stop"]')
    run = launch("llama3_tiny.toml", *buckets, *patient, *fault)
    run.wait_for_event("joined", END_S)
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    check_invariants(run)
    (failure,) = named(run, "failure_detected")
    assert (failure["replica"], failure["cause"]) == (2, "hang")
    assert "state: T (stopped)" in stacks_of(run, failure)

    # The operation's timeout frees them. But without a grace window they wait for a member until it is dead.
    for slot in (0, 1):
        retried = named(run, "sync_retried", replica=slot, outer_step=2)[0]
        (committed,) = named(run, "sync_committed", replica=slot, outer_step=2)
        assert "timed out after 5 s" in retried["error"]
        assert retried["t"] < failure["t"] < committed["t"]
        # The restarted replica takes part too if it is back before they have formed a quorum, as recovery.md says.
        assert committed["participants"] in ([0, 1], [0, 1, 2])


# Python imports it at the start of each process.
OLD_KERNEL = """
import os
from elastic_train.replica.health import process_watch

process_watch._GET_INFO = 0
names = os.uname()
os.uname = lambda: os.uname_result((*names[:2], "5.15.0", *names[3:]))
"""


@pytest.mark.slow
@pytest.mark.extended
def test_fatal_signals_are_reported_on_a_kernel_that_gives_no_exit_status(
    launch: Launch, customize_python: CustomizePython
) -> None:
    customize_python(OLD_KERNEL)
    faults = ("--faults.at", '["0.0@2:segfault", "1.0@2:replica_actor", "2.0@2:lighthouse"]')

    run = launch("llama3_tiny.toml", "--training.steps", "100000", *LEISURELY, *faults)
    run.wait_until(lambda: len(named(run, "failure_detected", "lighthouse_lost")) >= 3, END_S)
    lost = named(run, "failure_detected", "lighthouse_lost")
    signals = {e.get("replica"): e.get("signal") for e in lost}
    assert signals == {0: "SIGSEGV", 1: "SIGKILL", None: "SIGKILL"}


@pytest.mark.slow
@pytest.mark.extended
def test_the_worker_of_another_host_reports_how_its_replica_actor_died(
    launch: Launch, customize_python: CustomizePython
) -> None:
    customize_python(OLD_KERNEL)
    hosts = ("--scheduler.kind", "process", "--orchestrator.replicas", "2", "--faults.at", '["1.0@2:replica_actor"]')
    run = launch("llama3_tiny.toml", "--training.steps", "100000", *LEISURELY, *hosts, own_server=True)

    run.wait_for_event("joined", END_S)

    (failure,) = named(run, "failure_detected")
    assert (failure["replica"], failure["cause"], failure["signal"]) == (1, "signal", "SIGKILL")
    assert [event["level"] for event in named(run, "restart_scheduled")] == ["restart_in_place"]
