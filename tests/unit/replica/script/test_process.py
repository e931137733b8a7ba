"""A script's process: its end, its SIGTERM handler, and the variables that it sets."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest

from elastic_train.replica.script.environment import follow_environment

RANK = """
import os, signal, sys, threading, types
from elastic_train.replica.script.sigterm import share_sigterm

warned = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: print("rank"))
share_sigterm(lambda: warned.set() or True)
"""
ENDS = """
import atexit, os, sys, threading, types
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.script import process

def on_end(ending):
    print("ended", repr(ending), flush=True)
    exit_process(0)

exit_process = os._exit
process.set_agent_variables = process.report_compiling = lambda *_: None
process.run_script = lambda *_: exec(sys.argv[2], {"atexit": atexit, "os": os, "threading": threading})
space = types.SimpleNamespace
services = space(
    incarnation=space(config=space(job=space(script=[]), debug=space(seed=0)), code=b""),
    heartbeat=space(sample=lambda: space(phase=Phase[sys.argv[1]])),
    drain_request=space(warn=bool),
)
process.start_script(services, on_end)
process.main_thread.serve_beside(threading.Event().wait)
"""
BLOCKED = "threading.Thread(target=threading.Event().wait).start(); "


def output_of(program, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_a_script_has_the_default_action_for_sigterm_until_it_sets_a_handler_and_that_cannot_end_a_drain():
    script = """
        print(signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
        before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("script") or 1))
        signal.raise_signal(signal.SIGTERM)
        print(warned.is_set())
        signal.signal(signal.SIGTERM, before)
        signal.raise_signal(signal.SIGTERM)
    """
    assert output_of(RANK + textwrap.dedent(script)) == ["True", "rank", "script", "True", "rank"]


def test_a_script_may_set_and_get_a_handler_with_the_keywords_of_python_s_own_functions():
    script = """
        for number in (signal.SIGTERM, signal.SIGUSR1):
            signal.signal(signalnum=number, handler=print)
            print(signal.getsignal(signalnum=number) is print)
    """
    assert output_of(RANK + textwrap.dedent(script)) == ["True", "True"]


def test_a_rank_is_warned_while_its_main_thread_runs_no_handler():
    script = """
        import ctypes
        reader, writer = os.pipe()

        def terminate():
            signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
            warned.wait()
            os.write(writer, b".")

        threading.Thread(target=terminate).start()
        print(ctypes.CDLL(None).read(reader, ctypes.create_string_buffer(1), 1))
    """
    assert "1" in output_of(RANK + textwrap.dedent(script))


def test_a_fork_that_is_terminated_at_once_ends_and_does_not_warn_the_rank():
    script = """
        for _ in range(20):
            if (pid := os.fork()) == 0:
                signal.pause()
            os.kill(pid, signal.SIGTERM)
            print(os.waitpid(pid, 0)[1])
        print(warned.is_set())
    """
    assert output_of(RANK + textwrap.dedent(script)) == [str(signal.SIGTERM.value)] * 20 + ["False"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("phase", "script", "lines"),
    [
        ("IDLE", BLOCKED + "atexit.register(print, 'handler'); 1 / 0", ["handler", "ended ZeroDivisionError"]),
        ("IDLE", "atexit.register(print, 'handler'); os._exit(0)", ["ended None"]),
        pytest.param("STEP", BLOCKED + "raise SystemExit", ["ended SystemExit"], marks=pytest.mark.extended),
        pytest.param(
            "IDLE", "atexit.register(threading.Event().wait); 1 / 0", ["ended ZeroDivisionError"],
            marks=pytest.mark.extended,
        ),
    ],
)  # fmt: skip
def test_a_script_that_fails_or_exits_at_once_waits_for_no_thread(phase, script, lines):
    assert [line.partition("(")[0] for line in output_of(ENDS, phase, script)] == lines


def test_a_spawned_worker_imports_a_script_that_its_host_lacks(tmp_path):
    (script := tmp_path / "train.py").write_text(
        "import multiprocessing\n"
        "def work(): print('worked')\n"
        "if __name__ == '__main__': multiprocessing.get_context('spawn').Process(target=work).start()\n"
    )
    program = f"""
        import pathlib
        from elastic_train.replica.script.sources import pack_script, run_script

        code = pack_script(script := pathlib.Path({str(script)!r}))
        script.unlink()
        run_script([str(script)], code)
    """
    assert output_of(textwrap.dedent(program)) == ["worked"]


@pytest.fixture
def notes(monkeypatch):
    """Those of a rank whose replica has the GPUs 2 and 3."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    monkeypatch.setenv("PYTORCH_ALLOC_CONF", "expandable_segments:True")
    noted = []
    with monkeypatch.context() as patch:
        patch.setattr(type(os.environ), "__setitem__", type(os.environ).__setitem__)
        follow_environment(noted.append)
        yield noted


@pytest.mark.parametrize(("wanted", "got"), [("0", "2"), ("1,0", "3,2"), ("3", "3"), ("", ""), ("7", "2,3")])
def test_a_script_chooses_among_the_gpus_of_its_replica(notes, wanted, got):
    os.environ["CUDA_VISIBLE_DEVICES"] = wanted

    assert os.environ["CUDA_VISIBLE_DEVICES"] == got
    assert len(notes) == (wanted == "7")


def test_the_allocator_of_a_script_replaces_the_default_and_a_late_variable_is_named(notes, monkeypatch):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "max_split_size_mb:128")
    monkeypatch.setenv("OMP_PROC_BIND", "spread")

    assert "PYTORCH_ALLOC_CONF" not in os.environ
    assert [text.split(" too late")[0] for text in notes] == ["the script sets OMP_PROC_BIND"]


def test_ranks_that_each_take_the_gpu_of_their_local_rank_get_different_ones(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1,2,3")
    monkeypatch.setattr(type(os.environ), "__setitem__", type(os.environ).__setitem__)
    follow_environment(pytest.fail)

    def chosen(value):
        os.environ["CUDA_VISIBLE_DEVICES"] = value
        return os.environ["CUDA_VISIBLE_DEVICES"]

    assert list(map(chosen, ["0", "1", "2", "1,2,3"])) == ["1", "2", "3", "1,2,3"]
