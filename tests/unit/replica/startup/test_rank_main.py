"""A rank hears that it is about to be killed."""

import subprocess
import sys

PROGRAM = """
import os, runpy, signal
from elastic_train.replica import drain_request
from elastic_train.replica.startup import rank_main

signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
drain_request.current_request().accepts_sigterm = True
runpy.run_module = lambda *arguments, **options: os.kill(os.getpid(), signal.SIGTERM)
try:
    rank_main.main()
finally:
    print(drain_request.current_request().warned)
"""


def test_a_rank_receives_a_signal_that_its_parent_blocks() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.split() == ["True"], done.stderr
