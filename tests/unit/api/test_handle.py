"""The handle and its child process. But for the refusals, a small script stands in for the training."""

import itertools
import json
import os
import pickle
import signal
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

import elastic_train
from elastic_train import ConfigError, EnvironmentProblem, RunFailed
from elastic_train.api import child
from tests.process.conftest import after_import

pytestmark = pytest.mark.usefixtures("in_tmp_path")

TRAINING = """
import json, os, signal, sys
from elastic_train.clock import SystemClock
from elastic_train.events import EventLog
from elastic_train.orchestrator.run_end import RunResult
import types

def run(config, notes, *, run_dir, view, **rest):
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP, signal.SIGTERM})
    run_dir.mkdir()
    (run_dir / "seen.json").write_text(json.dumps({"pid": os.getpid(), "path": sys.path, "environ": dict(os.environ)}))
    log = EventLog(run_dir / "events.jsonl", SystemClock())
    log.subscribe(view.on_event)
    log.emit("run_started", replicas=1, run_dir=str(run_dir), steps=9)
    end = RunResult(status="interrupted")
    match config.job.description:
        case "fails":
            log.emit("failure_detected", replica=0, incarnation=0, rank=0, step=3, cause="crash", signal="SIGSEGV")
            end = RunResult(status="failed", cause="crash", reason="no replica is left")
        case "hangs":
            signal.sigwait({signal.SIGHUP})
            os.kill(os.getppid(), signal.SIGINT)
            signal.sigwait({signal.SIGTERM})
        case other:
            print("a line of progress\\n" * (100_000 if other == "talks" else 1), flush=True)
            signal.sigwait({signal.SIGHUP})
    log.emit("run_finished", status=end.status, cause=end.cause, inner_step=3)
    return end

sys.modules["elastic_train.orchestrator.run"] = types.SimpleNamespace(run=run)
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts the script, with the behaviour of that name."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(after_import("elastic_train.cli", f"exec({TRAINING!r}, {{}})"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)
    return lambda name, **settings: elastic_train.start({"job.description": name}, run_dir=name, **settings)


def seen_by(run_dir: Path) -> dict:
    return json.loads((run_dir / "seen.json").read_text())


def test_the_import_loads_nothing_else_and_the_stub_has_the_same_names():
    code = "import sys; before = set(sys.modules); import elastic_train; print(*set(sys.modules) - before)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == ["elastic_train"]

    stub = {}
    exec(Path(elastic_train.__file__).with_suffix(".pyi").read_text(), stub)
    assert {name: stub[name] for name in stub["__all__"]} == {
        name: getattr(elastic_train, name) for name in elastic_train.__all__
    }


@pytest.mark.parametrize(
    ("kind", "key", "value"), [(ConfigError, "training.stepz", "3"), (EnvironmentProblem, "training.dataset", "./gone")]
)
def test_a_refusal_is_raised_with_the_message_of_the_command_and_leaves_nothing(capsys, kind, key, value):
    with pytest.raises(kind) as caught:
        elastic_train.run("llama3_tiny", {key: value})

    assert capsys.readouterr() == ("", "")
    assert os.listdir() == []
    command = [sys.executable, "-P", "-m", "elastic_train", "run", "llama3_tiny", f"--{key}", value]
    assert (
        subprocess.run(command, capture_output=True, text=True, check=False).stderr
        == f"elastic-train: {caught.value}\n"
    )


def test_a_failed_run_raises_its_result_also_at_the_end_of_a_block(start):
    with pytest.raises(RunFailed, match="at step 3: crash: no replica is left") as caught, start("fails") as handle:
        list(handle.events(follow=True))

    result = pickle.loads(pickle.dumps(caught.value)).result
    assert result == handle.status()
    assert [(failure.step, failure.detail) for failure in result.failures] == [(3, "SIGSEGV")]
    with pytest.raises(ConfigError, match="is a URL"):
        result.export("s3://bucket/model")


def test_two_runs_go_on_at_once_and_end_apart(start, capsys):
    with start("talks") as talker, start("waits", quiet=True) as other:
        os.kill(seen_by(other.run_dir)["pid"], signal.SIGKILL)
        with pytest.raises(RunFailed, match="killed by signal 9"):
            other.wait()
        assert (talker.status().status, other.status().status) == ("running", "killed")

    assert talker.stop().status == "interrupted"
    assert 1000 < capsys.readouterr().out.count("a line of progress") < 50_000


def test_an_interrupt_during_a_stop_forces_the_end(start):
    handle = start("hangs")

    with pytest.raises(KeyboardInterrupt):
        handle.stop()

    assert handle.status().status == "interrupted"


def is_interrupted(function, after_calls: int) -> bool:
    """Call it with a KeyboardInterrupt where Python looks for signals: when a built-in function has returned."""
    calls = itertools.count()

    def interrupt(frame, event, _):
        is_watched = frame.f_code.co_filename in (child.__file__, threading.__file__)
        if event == "c_return" and is_watched and next(calls) == after_calls:
            raise KeyboardInterrupt

    sys.setprofile(interrupt)
    try:
        function()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


def test_an_interrupt_at_any_point_of_a_pause_leaves_a_run_that_can_be_stopped(start):
    handle = start("waits")

    points = list(itertools.takewhile(lambda calls: is_interrupted(handle._command.pause, calls), itertools.count()))

    assert points
    assert handle.stop().status == "interrupted"


def test_a_python_that_cannot_be_started_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "gone"))

    with pytest.raises(EnvironmentProblem, match="gone cannot be started: No such file"):
        elastic_train.start()


def test_a_script_under_nohup_stops_its_run_before_it_exits_and_shadows_no_library(start, tmp_path):
    code = "import sys, elastic_train; sys.path.insert(0, 'mine'); elastic_train.start({}, run_dir='run')"
    subprocess.run(["nohup", sys.executable, "-c", code], check=True, timeout=60, capture_output=True)

    seen = seen_by(tmp_path / "run")
    assert not psutil.pid_exists(seen["pid"])
    assert '"interrupted"' in (tmp_path / "run/events.jsonl").read_text()
    assert seen["path"][-1] == "mine"
    assert seen["environ"]["PYTHONPATH"] == os.environ["PYTHONPATH"]
