"""The console changes neither the results of a run nor its exit code."""

import os
import pty
import subprocess
import sys

import pytest

# The real command line around a run that only prints, with an export that only makes its folder.
PROGRAM = """
import sys, types
from elastic_train.cli import main, model_commands

def run(config, notes, *, name, run_dir, resume, view, job, code, epochs, history):
    view.run_state.apply({"t": 0.0, "event": "run_started", "replicas": 1, "run_dir": str(run_dir)})
    view.say("\\u6a21\\u578b " * 5000)
    print("\\u6a21\\u578b")
    print("\\u6a21\\u578b", file=sys.stderr)
    return types.SimpleNamespace(status="succeeded", exit_code=0)

sys.modules["elastic_train.orchestrator.run"] = types.SimpleNamespace(run=run)
model_commands.write_weights = lambda run_dir, out: [str(out.mkdir())]
main(["run", "--run_dir", sys.argv[1], "--checkpoint.enable", "--checkpoint.last_save_in_hf"])
"""


def without_reader(ends: tuple[int, int]) -> int:
    os.close(ends[0])
    return ends[1]


BROKEN = {
    "full disk": lambda: os.open("/dev/full", os.O_WRONLY),
    "closed pipe": lambda: without_reader(os.pipe()),
    "closed terminal": lambda: without_reader(pty.openpty()),
}


@pytest.mark.parametrize("make", BROKEN.values(), ids=BROKEN)
def test_run_succeeds_and_exports_with_an_unwritable_console(tmp_path, make):
    with open(make(), "wb") as console:
        done = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], stdout=console, stderr=console, check=False)
    assert (done.returncode, (tmp_path / "hf").is_dir()) == (0, True)


def test_run_succeeds_and_exports_with_closed_standard_streams(tmp_path):
    command = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", sys.executable, "-c", PROGRAM, tmp_path]
    assert (subprocess.run(command, check=False).returncode, (tmp_path / "hf").is_dir()) == (0, True)


def test_characters_that_the_locale_lacks_are_escaped(tmp_path):
    environ = os.environ | {"PYTHONIOENCODING": "iso-8859-1"}
    done = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, env=environ, check=False)
    assert (done.returncode, done.stderr) == (0, b"\\u6a21\\u578b\n")
    assert b"\n\\u6a21\\u578b\n" in done.stdout
