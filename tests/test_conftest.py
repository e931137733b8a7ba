"""The tests do not depend on how pytest was started."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize("name", ["HUP", "INT", "QUIT"])
def test_a_signal_ends_a_program_that_a_test_starts(name: str) -> None:
    shell = subprocess.run(["sh", "-c", f"ulimit -c 0; kill -{name} $$"], check=False)

    assert shell.returncode == -signal.Signals[f"SIG{name}"]


def test_signals_also_end_programs_in_a_background_job_under_nohup(tmp_path: Path) -> None:
    test = f"{__file__}::{test_a_signal_ends_a_program_that_a_test_starts.__name__}"
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", f"--basetemp={tmp_path}", test]

    job = subprocess.run(
        ["sh", "-c", 'nohup "$@" & wait $!', "sh", *command], capture_output=True, text=True, check=False
    )

    assert job.returncode == 0, job.stdout + job.stderr
