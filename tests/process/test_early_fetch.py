"""A joiner fetches its state while it builds, on the simulated device. A stopped rank stands for a long build."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.events import Record
from elastic_train.orchestrator.control_socket import send_request
from elastic_train.peer_ckpt.shared_memory import HEAD_BYTES, Index, IndexDamaged, read_index, write_index
from elastic_train.replica.engines.elastic.prefetch_process import NAME
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.simulated_device.machine import SimulatedMachine
from tests.process.conftest import Launch
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import check_samples

pytestmark = pytest.mark.slow

END_S = 120
FLAGS = (
    "--orchestrator.replicas", "2", "--orchestrator.procs_per_replica", "2", "--training.steps", "100000",
    "--diloco.sync_every", "4", "--debug.min_step_s", "0.2", "--training.seq_len", "16",
    "--training.dataloader.log_samples", "true", "--recovery.backoff_initial_s", "0.1",
)  # fmt: skip


def joiner_events(run: LaunchedRun, incarnation: int, *names: str) -> list[Record]:
    return [event for event in named(run, *names) if (event["replica"], event["incarnation"]) == (1, incarnation)]


@contextmanager
def long_build(run: LaunchedRun, incarnation: int, fault: str = "") -> Iterator[psutil.Process]:
    """End replica 1 by a kill or a fault, and hold up rank 1 of that next incarnation. Yield the rank's prefetch."""
    run.wait_until(
        lambda: all(joiner_events(run, incarnation - 1, name) for name in ("standby_ready", "sync_committed")), END_S
    )
    rank = psutil.Process(joiner_events(run, incarnation - 1, "standby_started")[-1]["pids"][1])
    if fault:
        assert send_request(run.run_dir, {"op": "inject", "replica": 1, "rank": 0, "kind": fault, "point": "step"})[
            "ok"
        ]
    else:
        psutil.Process(joiner_events(run, incarnation - 1, "procs_started")[-1]["pids"][0]).kill()
    prefetch, end = None, time.monotonic() + END_S
    while prefetch is None and time.monotonic() < end:
        with suppress(psutil.NoSuchProcess):
            prefetch = next((child for child in rank.children() if child.name() == NAME), None)
    assert prefetch is not None
    rank.suspend()
    yield prefetch
    assert not joiner_events(run, incarnation, "replica_ready")
    rank.resume()
    run.wait_until(lambda: bool(joiner_events(run, incarnation, "sync_committed")), END_S)


@pytest.mark.timeout(3 * END_S)
@pytest.mark.extended
def test_a_joiner_follows_its_donor_while_it_builds_and_comes_back_without_that_too(
    launch: Launch, simulated: Callable[[], SimulatedMachine]
) -> None:
    run = launch("llama3_tiny.toml", *FLAGS, machine=simulated(), standby=True)

    with long_build(run, 1):
        run.wait_until(lambda: len(joiner_events(run, 1, "prefetch_started")) >= 2, END_S)
        # Its own moments last for four intervals, and its last commit may be missing in the log.
        too_late = joiner_events(run, 0, "sync_committed")[-1]["outer_step"] + 6
        run.wait_for_event("sync_committed", END_S, lambda event: event["outer_step"] > too_late)
    with long_build(run, 2) as prefetch:
        run.wait_until(lambda: bool(joiner_events(run, 2, "prefetch_started")), END_S)
        prefetch.kill()
    run.process.send_signal(signal.SIGINT)
    run.wait(END_S)

    followed = [event["outer_step"] for event in joiner_events(run, 1, "prefetch_started")]
    (heal,) = joiner_events(run, 1, "heal_finished")
    assert followed == sorted(set(followed))
    assert heal["outer_step"] >= followed[-1]
    # Its own moments were too old by then, so each rank has loaded those of the donor's same rank.
    assert heal["rank_donors"] == [0, 0]
    assert set(heal["rank_hashes"]) <= {event["state_hash"] for event in named(run, "state_served")}
    for incarnation in (1, 2):
        states = [event["to"] for event in joiner_events(run, incarnation, "replica_state")]
        assert states[:4] == ["JOINING", "HEALING", "JOINING", "RUNNING"]
    assert len(named(run, "failure_detected")) == 2
    check_invariants(run)
    assert check_samples(run)[1]["failed"] == []


def memory_file_of(process: psutil.Process) -> Path | None:
    for link in Path(f"/proc/{process.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "elastic_train rank" in os.readlink(link) and link.stat().st_size > HEAD_BYTES:
                return link
    return None


def next_index(run: LaunchedRun, file: int, where: Callable[[Index], bool]) -> Index:
    indexes: list[Index] = []

    def is_there() -> bool:
        with suppress(IndexDamaged):
            if (index := read_index(file)) is not None and OUTER in index.sections and where(index):
                indexes.append(index)
        return bool(indexes)

    run.wait_until(is_there, END_S)
    return indexes[0]


def anchor_at(index: Index) -> int:
    return index.sections[OUTER]["0.anchor"][1]


@pytest.mark.timeout(3 * END_S)
@pytest.mark.extended
def test_a_joiner_loads_what_the_prefetch_brought_and_trains_in_that_memory(
    launch: Launch, simulated: Callable[[], SimulatedMachine], request: pytest.FixtureRequest
) -> None:
    # The donor cannot commit alone, so what was fetched stays current.
    run = launch("llama3_tiny.toml", *FLAGS, "--lighthouse.min_replicas", "2", machine=simulated(), standby=True)

    # After an exception the replica's own state is not used.
    with long_build(run, 1, "exception") as prefetch:
        run.wait_until(lambda: memory_file_of(prefetch) is not None, END_S)
        file = os.open(str(memory_file_of(prefetch)), os.O_RDWR)
        request.addfinalizer(lambda: os.close(file))
        fetched = next_index(run, file, lambda index: "parts" in index.header)
        # A second transfer would bring the same bytes. So mark these, by durations that heal_finished adds up.
        fetched.header["parts"][INNER]["duration_s"] = 1000
        fetched.header["parts"][OUTER]["duration_s"] = 2000
        write_index(file, fetched)
    # The committed state and the candidate change places at each commit.
    first = anchor_at(next_index(run, file, lambda index: "parts" not in index.header))
    second = anchor_at(next_index(run, file, lambda index: anchor_at(index) != first))

    (heal,) = joiner_events(run, 1, "heal_finished")
    assert (heal["source"], heal["duration_s"] // 1000, anchor_at(fetched) in (first, second)) == ("peers", 3, True)
