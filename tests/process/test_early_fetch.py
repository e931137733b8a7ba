"""A joiner fetches its state while it builds, on the simulated device. A stopped rank stands for a long build."""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import psutil
import pytest

from elastic_train.events import Record
from elastic_train.replica.prefetch_process import NAME
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.simulated_device.machine import SimulatedMachine
from tests.process.conftest import Launch
from tests.process.logs import check_the_states, named
from tests.process.test_samples import checked

END_S = 120
FLAGS = (
    "--orchestrator.replicas", "2", "--orchestrator.procs_per_replica", "2", "--training.steps", "100000",
    "--diloco.sync_every", "4", "--debug.min_step_s", "0.2", "--training.seq_len", "16",
    "--training.dataloader.log_samples", "true", "--recovery.backoff_initial_s", "0.1",
)  # fmt: skip


def of(run: LaunchedRun, incarnation: int, *names: str) -> list[Record]:
    return [event for event in named(run, *names) if (event["replica"], event["incarnation"]) == (1, incarnation)]


@contextmanager
def long_build(run: LaunchedRun, incarnation: int) -> Iterator[psutil.Process]:
    """Kill replica 1, and hold up rank 1 of that next incarnation in its build. Yield the rank's prefetch."""
    run.wait_until(lambda: all(of(run, incarnation - 1, name) for name in ("standby_ready", "sync_committed")), END_S)
    rank = psutil.Process(of(run, incarnation - 1, "standby_started")[-1]["pids"][1])
    psutil.Process(of(run, incarnation - 1, "procs_started")[-1]["pids"][0]).kill()
    prefetch, end = None, time.monotonic() + END_S
    while prefetch is None and time.monotonic() < end:
        with suppress(psutil.NoSuchProcess):
            prefetch = next((child for child in rank.children() if child.name() == NAME), None)
    assert prefetch is not None
    rank.suspend()
    yield prefetch
    assert not of(run, incarnation, "replica_ready")
    rank.resume()
    run.wait_until(lambda: bool(of(run, incarnation, "sync_committed")), END_S)


@pytest.mark.timeout(3 * END_S)
def test_a_joiner_follows_its_donor_while_it_builds_and_comes_back_without_that_too(
    launch: Launch, simulated: Callable[[], SimulatedMachine]
) -> None:
    run = launch("llama3_tiny.toml", *FLAGS, machine=simulated(), standby=True)

    with long_build(run, 1):
        run.wait_until(lambda: len(of(run, 1, "prefetch_started")) >= 3, END_S)
    with long_build(run, 2) as prefetch:
        run.wait_until(lambda: bool(of(run, 2, "prefetch_started")), END_S)
        prefetch.kill()
    run.process.send_signal(signal.SIGINT)
    run.wait(END_S)

    followed = [event["outer_step"] for event in of(run, 1, "prefetch_started")]
    (heal,) = of(run, 1, "heal_finished")
    assert followed == sorted(set(followed))
    assert heal["outer_step"] >= followed[-1]
    # Its own moments were too old by then, so each rank has loaded those of the donor's same rank.
    assert heal["rank_donors"] == [0, 0]
    assert set(heal["rank_hashes"]) <= {event["state_hash"] for event in named(run, "state_served")}
    for incarnation in (1, 2):
        states = [event["to"] for event in of(run, incarnation, "replica_state")]
        assert states[:4] == ["JOINING", "HEALING", "JOINING", "RUNNING"]
    assert len(named(run, "failure_detected")) == 2
    check_the_states(run)
    assert checked(run)[1]["failed"] == []
