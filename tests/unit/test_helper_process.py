"""A helper is a real process here. Its function runs the code that a test sends."""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest

from elastic_train.helper_process import Helper
from elastic_train.system_calls import pidfd_open, readable
from tests.support.paths import ROOT
from tests.support.programs import running

END_S = 30
WORK = """
import ctypes, os, signal, subprocess, sys
from elastic_train import helper_process

print("imported")

def run(parent, code):
    exec(code, names := globals() | {"parent": parent})
    return names.get("result")
"""
PARENT = """
import signal, sys
from elastic_train.helper_process import Helper

signal.signal(signal.SIGINT, signal.SIG_IGN)
helper = Helper("work:run", "works", raises=OSError, linger_s=float(sys.argv[2]))
helper.call(sys.argv[1], progress=lambda text: print(text, flush=True))
"""
WITH_A_CHILD = "child = subprocess.Popen(['sleep', '600']); parent.report(f'{os.getpid()} {child.pid}')"
CLEANS_UP = """
try:
    {}
    os.read(os.pipe()[0], 1)
finally:
    open("cleaned", "w")
"""


class Failed(Exception):
    pass


@pytest.fixture(autouse=True)
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (library := tmp_path / "library").mkdir()
    (library / "work.py").write_text(WORK)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(library), str(ROOT)]))
    monkeypatch.chdir(tmp_path)


def start(**options: Any) -> Helper:
    return Helper("work:run", "works", raises=Failed, expected=(LookupError,), **options)


def watch(pids: str) -> list[int]:
    return [pidfd_open(int(pid)) for pid in pids.split()]


def all_end(pidfds: list[int]) -> bool:
    try:
        return bool(pidfds) and all(readable([pidfd], END_S) for pidfd in pidfds)
    finally:
        for pidfd in pidfds:
            os.close(pidfd)


def test_one_process_serves_calls_with_progress_results_and_expected_errors() -> None:
    lines: list[str] = []
    with start(environment={"WORD": "given"}) as helper:
        pid = helper.call("parent.report(os.environ['WORD']); result = os.getpid()", progress=lines.append)
        with pytest.raises(Failed, match=r"^too far$"):
            helper.call("raise IndexError('too far')")
        assert helper.call(f"result = os.getpid(), '{'x' * (1 << 20)}'") == (pid, "x" * (1 << 20))
    assert lines == ["given"]
    assert not psutil.pid_exists(pid)


def test_what_a_helper_prints_or_reads_does_not_touch_its_messages(capfd: pytest.CaptureFixture[str]) -> None:
    with start() as helper:
        helper.send("os.write(1, b'\\x80{garbage'); os.system('echo child; cat'); result = sys.stdin.read()")
        helper.send("result = 2")
        assert [helper.receive(timeout_s=END_S), helper.receive(timeout_s=END_S)] == ["", 2]
    assert capfd.readouterr() == ("", "imported\n\ufffd{garbagechild\n")


@pytest.mark.parametrize(
    ("code", "end"),
    [
        ("os.kill(os.getpid(), 9)", "was killed: it may lack memory; its last output: imported"),
        ("print('bad driver\\n'); os._exit(3)", "ended with code 3; its last output: bad driver"),
        ("os.kill(os.getpid(), 15)", "ended with signal 15 (Terminated); its last output: imported"),
        ("os._exit(4) if os.fork() else signal.pause()", "ended with code 4; its last output: imported"),
        ("raise ValueError('first\\nsecond')", "failed with ValueError: first"),
        ("sys.exit()", "failed with SystemExit"),
    ],
)
def test_a_helper_that_dies_is_named_with_its_end(code: str, end: str) -> None:
    with start(on_output=print) as helper:
        helper.send(code)
        with pytest.raises(Failed) as failure:
            helper.receive(timeout_s=END_S)
    assert str(failure.value) == f"the process that works {end}"


def test_a_missing_module_is_named_and_none_comes_from_the_current_folder(tmp_path: Path) -> None:
    (tmp_path / "here.py").write_text("def run(parent, content): pass")
    with Helper("here:run", "works", raises=Failed) as helper, pytest.raises(Failed, match="No module named 'here'"):
        helper.call(bytes(1 << 22))


def test_a_missing_python_is_the_callers_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/no/such/python")
    with pytest.raises(Failed, match=r"the process that works cannot be started \(No such file"):
        start()


def test_a_timeout_kills_the_helper_with_its_children() -> None:
    pidfds: list[int] = []
    helper = start()
    helper.call(WITH_A_CHILD, progress=lambda pids: pidfds.extend(watch(pids)))
    # This call keeps the GIL.
    helper.send("ctypes.PyDLL(None).pause()")
    with pytest.raises(Failed, match=r"gave no answer within 0\.1 s"):
        helper.receive(timeout_s=0.1)
    assert all_end(pidfds)


@pytest.mark.parametrize("gently", [False, True])
def test_another_thread_closes_a_helper_at_work(gently: bool) -> None:
    has_begun = threading.Event()
    with ThreadPoolExecutor() as pool, start() as helper:
        call = pool.submit(helper.call, CLEANS_UP.format("parent.report('')"), progress=lambda _: has_begun.set())
        assert has_begun.wait(END_S)
        helper.close(gently=gently)
        assert isinstance(call.exception(END_S), Failed)
    assert Path("cleaned").exists() == gently


def test_a_helper_outlives_the_thread_that_started_it_and_gets_no_ctrl_c() -> None:
    with ThreadPoolExecutor() as pool:
        helper = pool.submit(start).result()
        helper.call("")
    with helper:
        assert helper.call("result = os.getpgrp()") != os.getpgrp()


@pytest.mark.parametrize(
    ("preparation", "cleans_up"),
    [
        pytest.param("", True, id="interrupted"),
        pytest.param("signal.siginterrupt(signal.SIGINT, False); ", True, id="overlooks the first signal"),
        pytest.param(
            "signal.signal(signal.SIGINT, signal.SIG_IGN); helper_process._CLEANUP_S = 0.1; ", False, id="deaf"
        ),
    ],
)
def test_a_helper_and_its_children_end_when_the_parent_is_killed(preparation: str, cleans_up: bool) -> None:
    with running(PARENT, CLEANS_UP.format(preparation + WITH_A_CHILD), 0) as parent:
        pidfds = watch(parent.stdout.readline())
        parent.kill()
        assert all_end(pidfds)
    assert Path("cleaned").exists() == cleans_up


def test_a_helper_that_may_linger_finishes_after_the_parent_is_killed() -> None:
    code = f"{WITH_A_CHILD}; parent.has_hung_up.wait(); parent.report('unheard'); open('finished', 'w')"
    with running(PARENT, code, 600) as parent:
        pidfds = watch(parent.stdout.readline())
        parent.kill()
        assert all_end(pidfds)
    assert Path("finished").exists()


def test_a_function_may_read_the_requests_itself_after_a_hangup() -> None:
    with start(linger_s=600.0) as helper:
        helper.send("parent.has_hung_up.wait(); result = list(parent.requests)")
        helper.send(1, 2)
        helper.send(3)
        helper.hang_up()
        assert helper.receive(timeout_s=END_S) == [(1, 2), (3,)]
