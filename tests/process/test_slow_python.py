"""A host whose Python needs longer to start than Monarch waits, as on a cold network file system."""

import os
import signal
import sys

import pytest

from scripts.testbed.launched_run import process_of_rank
from tests.support.event_logs import named
from tests.support.whole_runs import LEISURELY

END_S = 200
# The fork server starts as usual: it is waited for in any case, and would only add to the time.
LATE = """
import os, sys, threading
is_fork_server = sys.orig_argv[3:4] == ["elastic_train.replica.startup.fork_server"]
if not is_fork_server and "preparation_process" not in " ".join(sys.orig_argv):
    threading.Event().wait(40)
"""


@pytest.mark.slow
@pytest.mark.extended
def test_an_interpreter_that_starts_40_s_late_is_waited_for(launch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(LATE)
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{tmp_path}:$PYTHONPATH" exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    hosts = ("--scheduler.kind", "process", "--scheduler.python", str(python), "--scheduler.start_timeout_s", "120")
    run = launch("llama3_tiny.toml", *hosts, *LEISURELY, "--orchestrator.replicas", "2", "--training.steps", "10000")

    run.wait_for_event("sync_committed", END_S, lambda event: event["participants"] == [0, 1])
    os.kill(process_of_rank(run.events(), 1, 0).pid, signal.SIGKILL)
    run.wait_for_event("joined", END_S)
    run.process.send_signal(signal.SIGTERM)

    assert run.wait(END_S) == 130, run.tail()
    assert [(e["replica"], e["cause"]) for e in named(run, "failure_detected")] == [(1, "signal")]
