"""Processes that a stand-in shell gets from the server of a host with a slow Python."""

import os
import subprocess
import sys

import psutil
import pytest

from tests.support.waiting import wait_until

END_S = 60
OWNER = """
import subprocess, sys, psutil
from elastic_train.replica.startup import warm_start

warm_start._SLOW_S, warm_start._read_monarch = 0, lambda: None
with warm_start.serving_if_slow():
    if sys.argv[1] == "no server":
        (server,) = psutil.Process().children()
        server.kill()
        server.wait()
    kept = [subprocess.Popen(["/bin/sh", "-c", warm_start._STAND_IN, name, sys.executable]) for name in sys.argv[2:]]
    print([each.wait() for each in kept], flush=True)
    sys.stdin.read()
"""
MODULES = {
    "waits": "import os, pathlib, signal; pathlib.Path(os.environ['PID']).symlink_to(str(os.getpid())); signal.pause()",
    "ends": "",
    "fails": "raise SystemExit(3)",
    "fences": "from elastic_train.replica.lease import kill_host_processes; kill_host_processes()",
}


@pytest.fixture
def owner(tmp_path):
    for name, text in MODULES.items():
        (tmp_path / f"{name}.py").write_text(text)
    variables = {"PYTHONPATH": f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}", "PID": str(tmp_path / "pid")}
    started = []

    def start(*words):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        started.append(subprocess.Popen([sys.executable, "-c", OWNER, *words], env=os.environ | variables, **pipes))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()


@pytest.mark.parametrize(("way", "codes"), [("server", "[0, 1]"), ("no server", "[0, 3]")])
def test_a_stand_in_ends_as_its_process_does(owner, way, codes):
    assert owner(way, "ends", "fails").stdout.readline().strip() == codes


def test_a_killed_owner_ends_all_warm_started_processes(owner, tmp_path):
    process = owner("server", "waits")
    wait_until((tmp_path / "pid").is_symlink, within_s=END_S)
    below = psutil.Process(process.pid).children(recursive=True)
    assert int(os.readlink(tmp_path / "pid")) in {descendant.pid for descendant in below}

    process.kill()

    def has_ended(descendant):
        try:
            return descendant.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    wait_until(lambda: all(map(has_ended, below)), within_s=END_S)


def test_the_fence_reaches_the_other_processes_of_the_host(owner):
    assert owner("server", "waits", "fences").stdout.readline().strip() == "[-9, -9]"
