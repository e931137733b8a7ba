"""A run on real file systems that stop answering: first that of its folder, then that of its data."""

import threading
from pathlib import Path

import psutil
import pytest

from elastic_train.replica.health.process_watch import kill_process
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from tests.process.conftest import server_prefix
from tests.support.disks import disk_or_skip
from tests.support.event_logs import named
from tests.support.token_files import random_documents, write_megatron

LONG_S = 120.0
HANG_S = 8
FLAGS = (
    "--orchestrator.replicas", "2", "--orchestrator.procs_per_replica", "2",
    "--recovery.standby", "false", "--training.steps", "100000",
    "--diloco.sync_every", "3", "--debug.min_step_s", "0.3", "--metrics.enable_tensorboard", "true",
    "--recovery.hang_timeout_s", str(HANG_S), "--recovery.silence_timeout_s", "6", "--diloco.timeout_s", "5",
    "--comm.train_timeout_seconds", "9", "--verbose",
)  # fmt: skip


@pytest.mark.slow
def test_stalls_harm_no_replica_and_a_killed_one_comes_back_meanwhile(
    tmp_path: Path, fork_server: psutil.Process
) -> None:
    shared = server_prefix(fork_server)
    console = tmp_path / "console"
    with disk_or_skip(tmp_path / "runs") as runs, disk_or_skip(tmp_path / "data", fuse=True) as data:
        tokens = write_megatron(data.path / "tokens", random_documents(3000, 2000, 1))
        flags = (*FLAGS, "--training.dataset", str(tokens))
        with LaunchedRun("llama3_tiny.toml", runs.path / "run", flags, prefix=shared, console=console) as run:

            def wait_for_console(text: str) -> None:
                run.wait_until(lambda: text in console.read_text(), LONG_S)

            run.wait_for_event("sync_committed", LONG_S)
            rank = process_of_rank(run.events(), 1, 0)
            assert rank is not None
            with runs.stalled():
                kill_process(rank)
                wait_for_console(f"the file system of {run.run_dir} does not answer")
                wait_for_console("replica 1 is averaging again")
            wait_for_console(f"the file system of {run.run_dir} answers again, after")

            with data.stalled():
                run.wait_for_event("wait_started", LONG_S, lambda event: str(data.path) in event["what"])
                # The length of the stall, which is the input here: with the wait so far, it exceeds the hang timeout.
                threading.Event().wait(HANG_S)
            ended = run.wait_for_event("wait_ended", LONG_S, lambda event: str(data.path) in event["what"])
            run.wait_for_event(
                "sync_committed", LONG_S, lambda event: event["t"] > ended["t"] and event["participants"] == [0, 1]
            )
            run.process.terminate()
            assert run.wait(LONG_S) == 130
            events = run.events()

    assert [(event["replica"], event["cause"]) for event in named(events, "failure_detected")] == [(1, "signal")]
    assert [event["seq"] for event in events] == list(range(1, len(events) + 1))
    assert events[-1]["event"] == "run_finished"
    assert console.read_text().count("does not answer") == 1
