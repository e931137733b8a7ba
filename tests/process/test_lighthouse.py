"""The Lighthouse is lost and comes back, and no replica fails because of it."""

import os
import signal

import pytest

from scripts.testbed.launched_run import LaunchedRun
from tests.process.conftest import Launch
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import inject

END_S = 280


def wait_for_commit(run: LaunchedRun, outer_step: int) -> None:
    for replica in (0, 1):
        run.wait_for_event(
            "sync_committed",
            END_S,
            lambda e, replica=replica: (e["replica"], e["outer_step"]) == (replica, outer_step),  # type: ignore[misc]
        )


@pytest.mark.timeout(2 * END_S)
def test_a_killed_or_hung_lighthouse_is_restarted_also_while_a_replica_recovers(launch: Launch) -> None:
    run = launch(
        "llama3_tiny.toml", "--orchestrator.replicas", "2", "--training.steps", "100000",
        "--lighthouse.silence_timeout_s", "3", "--diloco.sync_every", "5",
    )  # fmt: skip
    wait_for_commit(run, 2)
    os.kill(named(run, "lighthouse_started")[0]["pid"], signal.SIGKILL)
    lost = run.wait_for_event("lighthouse_lost", END_S)
    assert (lost["cause"], lost["error"]) == ("signal", "killed by SIGKILL")
    wait_for_commit(run, 7)
    os.kill(named(run, "lighthouse_started")[1]["pid"], signal.SIGSTOP)
    lost = run.wait_for_event("lighthouse_lost", END_S, lambda event: event["seq"] > lost["seq"])
    assert lost["cause"] == "hang"
    assert "did not answer for" in lost["error"]
    wait_for_commit(run, 14)
    # The replicas train on.
    assert named(run, "failure_detected", "caught_up", "fenced") == []
    assert all(event["participants"] == [0, 1] for event in named(run, "sync_committed"))

    inject(run, "kill", replica=1)
    inject(run, "lighthouse", replica=0)
    joined = run.wait_for_event("joined", END_S)
    run.wait_until(lambda: len(named(run, "lighthouse_started")) == 4, END_S)
    last = run.events()[-1]["seq"]
    run.wait_for_event("sync_committed", END_S, lambda e: e["replica"] == 1 and e["seq"] > last)
    failures = named(run, "failure_detected")
    assert [(event["replica"], event["signal"]) for event in failures] == [(1, "SIGKILL")]
    assert [event["replica"] for event in named(run, "joined")] == [joined["replica"]] == [1]

    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    check_invariants(run)
    assert [event["cause"] for event in named(run, "lighthouse_lost")] == ["signal", "hang", "signal"]
    started = named(run, "lighthouse_started")
    assert len({event["address"] for event in started}) == 1
    assert len({event["pid"] for event in started}) == len(started) == 4
    # Every sync was committed once by the replica that never failed.
    steps = [e["outer_step"] for e in named(run, "sync_committed", replica=0)]
    (left,) = named(run, "replica_left", replica=0)
    assert steps == list(range(1, left["outer_step"] + 1))
