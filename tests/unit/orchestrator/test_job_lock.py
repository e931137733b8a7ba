"""One controller at a time, on a disk and on a store."""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.orchestrator import job_lock as module
from elastic_train.orchestrator.job_lock import Holder, LockHeld, job_lock
from elastic_train.storage import store_path
from elastic_train.storage.store_path import StorePath
from tests.unit.orchestrator.test_store_runs import Bucket

_HOLD = """
import pathlib, sys
from elastic_train.orchestrator.job_lock import job_lock
with job_lock(pathlib.Path(sys.argv[1]), on_wait=print, on_lost=print):
    print(flush=True)
    input()
"""


@pytest.fixture(params=["disk", "store"])
def folder(request, tmp_path, monkeypatch):
    bucket = Bucket()
    monkeypatch.setattr(store_path, "client_of", lambda scheme: bucket)
    return tmp_path / "lock" if request.param == "disk" else StorePath("s3", "bucket/run/.lock")


def lock(folder, on_wait=pytest.fail, on_lost=pytest.fail):
    return job_lock(folder, on_wait=on_wait, on_lost=on_lost)


def test_a_killed_holder_on_this_machine_is_replaced_without_a_wait(tmp_path):
    command = [sys.executable, "-c", _HOLD, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        with pytest.raises(LockHeld, match=f"process {holder.pid} on "), lock(tmp_path):
            pass
        holder.kill()
    with lock(tmp_path):
        assert [path.name for path in tmp_path.iterdir()] == ["2"]


def test_of_many_at_once_one_gets_it(tmp_path):
    together = threading.Barrier(8)

    def take(_):
        together.wait()
        try:
            return stack.enter_context(lock(tmp_path, on_wait=print)) or 1
        except LockHeld:
            return 0

    with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(take, range(8))) == 1


def test_a_holder_on_another_machine_shows_that_it_lives_and_that_it_has_ended(folder, monkeypatch):
    monkeypatch.setattr(module, "this_machine", lambda: "")
    monkeypatch.setattr(module, "_POLL_S", 0.01)
    monkeypatch.setattr(module, "_SILENT_POLLS", 6000)
    with monkeypatch.context() as quick, ExitStack() as first:
        quick.setattr(module, "RENEW_S", 0.01)
        first.enter_context(lock(folder))
        with pytest.raises(LockHeld), lock(folder, on_wait=print):
            pass
        quick.undo()
    with lock(folder):
        pass


def test_a_silent_holder_loses_it_and_is_told(folder, monkeypatch):
    monkeypatch.setattr(module, "this_machine", lambda: "")
    monkeypatch.setattr(module, "_POLL_S", 0.0)
    monkeypatch.setattr(module, "RENEW_S", 0.01)
    is_back, has_lost, waits, renew = threading.Event(), threading.Event(), [], module._renew
    monkeypatch.setattr(module, "_renew", lambda *arguments: is_back.wait() and renew(*arguments))

    with lock(folder, on_lost=has_lost.set), lock(folder, on_wait=waits.append):
        is_back.set()
        assert has_lost.wait(60)
    assert len(waits) == 1


def test_one_that_was_held_up_while_it_took_a_number_does_not_join_a_later_holder(folder, monkeypatch):
    create = module._create

    def overtaken(file, content):
        monkeypatch.setattr(module, "_create", create)
        with lock(folder):
            pass
        stack.enter_context(lock(folder))
        return create(file, content)

    monkeypatch.setattr(module, "_create", overtaken)
    with ExitStack() as stack, pytest.raises(LockHeld), lock(folder):
        pass


_VALUES = st.none() | st.floats() | st.text() | st.lists(st.integers())


@given(st.binary() | st.fixed_dictionaries(dict.fromkeys(Holder._fields, _VALUES)).map(json.dumps).map(str.encode))
def test_fuzz_any_file_describes_a_holder(content):
    assert list(map(type, Holder.of(content))) == [str, int, float, str]
