"""A rank that is forked from the fork server is, to all others, a process that was started as any other.

A few lines take the place of what ranks import, of torch, and of Monarch's main program. All processes are real.
"""

import json
import multiprocessing.connection
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from elastic_train.replica.health import process_watch
from elastic_train.replica.health.process_watch import ProcessId
from elastic_train.replica.startup.fork_folder import SERVER_VARIABLE, exit_file, is_importing
from elastic_train.replica.startup.fork_server import driver_files
from elastic_train.replica.startup.fork_supervisor import ForkSupervisor
from elastic_train.replica.startup.rank_proxy import NOT_FORKED_VARIABLE, OWNER_VARIABLE
from elastic_train.system_calls import pidfd_open
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

GONE_S = 20
LIBRARY = """
import os, runpy, sys

def run_module(*arguments, **options):
    print("began", os.getpid(), flush=True)
    exec(os.environ["RANK"], {})

runpy.run_module = run_module
"""
# With an accelerator that exists here alone, and a driver that remembers which processes have asked it.
TORCH = """
import os
from types import SimpleNamespace

asked, threads = [], 1

def is_available():
    asked.append(os.getpid())
    return True

def device_count():
    return int(os.environ["DEVICES"])

def get_num_threads():
    return threads

def set_num_threads(number):
    global threads
    threads = number

cuda = SimpleNamespace(is_available=is_available, device_count=device_count, _is_in_bad_fork=lambda: False)
version = SimpleNamespace(hip=None)
"""
START = "import light_library; from elastic_train.replica.startup import rank_main; rank_main.main()"
WAIT = "import signal; signal.pause()"
SURROUNDINGS = """
import json, os, random, resource, signal, sys
print(json.dumps({
    "environment": dict(os.environ),
    "folder": os.getcwd(),
    "arguments": sys.argv,
    "module path": sys.path,
    "group": os.getpgrp(),
    "held back": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    "handlers": [
        str(signal.getsignal(n)).split(" at ")[0]
        for n in (signal.SIGINT, signal.SIGCHLD, signal.SIGPIPE, signal.SIGHUP)
    ],
    "priority": os.getpriority(os.PRIO_PROCESS, 0),
    "cores": sorted(os.sched_getaffinity(0)),
    "files": resource.getrlimit(resource.RLIMIT_NOFILE),
    "open": sorted(os.listdir("/proc/self/fd")),
}))
"""

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture(scope="module")
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("library")
    (folder / "light_library.py").write_text(LIBRARY)
    (folder / "torch.py").write_text(TORCH)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", f"{folder}:{ROOT}")
        patch.setenv("CUDA_VISIBLE_DEVICES", "4")
        patch.setenv("DEVICES", "1")
        with ForkSupervisor({}, accelerators=True, modules=["light_library"]):
            yield


@pytest.fixture
def start(forks: None) -> Iterator[Start]:
    """Starts a rank as Monarch does, and ends it with the test."""
    started = []

    def start(rank: str, first: str = "", **options: object) -> subprocess.Popen[str]:
        environment = {**os.environ, "RANK": rank, **options.pop("env", {})}
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", first + START, "argument"],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0, env=environment, **options,
        )  # fmt: skip
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def begun(process: subprocess.Popen[str]) -> psutil.Process:
    """The rank, once it runs."""
    word, pid = process.stdout.readline().split()
    assert word == "began"
    return psutil.Process(int(pid))


def exits(*processes: psutil.Process) -> Callable[[], bool]:
    """Whether all of them have ended, after a while; zombies have."""
    waiting = [pidfd_open(process.pid) for process in processes]
    return lambda: all(multiprocessing.connection.wait([descriptor], GONE_S) for descriptor in waiting)


def test_a_forked_rank_inherits_what_a_child_of_its_proxy_would(start: Start, tmp_path: Path) -> None:
    def limited() -> None:
        os.nice(3)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})

    surroundings = []
    for server in (os.environ[SERVER_VARIABLE], ""):
        environment = {SERVER_VARIABLE: server, "OWN": "ä\udcff"}
        process = start(SURROUNDINGS, env=environment, cwd=tmp_path, preexec_fn=limited)
        output, errors = process.communicate(timeout=GONE_S)
        assert process.returncode == 0, errors
        surroundings.append(json.loads(output.splitlines()[1]))
        assert surroundings[-1].pop("group") == process.pid
    forked, own = surroundings
    assert forked["environment"].pop(SERVER_VARIABLE)
    assert own["environment"].pop(SERVER_VARIABLE) == ""
    assert forked == own


@pytest.mark.parametrize(
    ("rank", "code", "words"),
    [
        ("pass", 0, ""),
        ("import sys; sys.exit(3)", 3, ""),
        ("raise RuntimeError('its last words')", 1, "RuntimeError: its last words"),
        ("import os; os.kill(os.getpid(), 9)", -signal.SIGKILL, ""),
        ("import ctypes; ctypes.string_at(0)", -signal.SIGSEGV, ""),
    ],
)
def test_a_proxy_exits_with_the_status_of_its_rank(start: Start, rank: str, code: int, words: str) -> None:
    process = start(rank)
    _, errors = process.communicate(timeout=GONE_S)
    assert process.returncode == code, errors
    assert words in errors


def test_a_rank_without_a_server_takes_the_hash_seed_that_came_after_its_interpreter_began(start: Start) -> None:
    seeded = subprocess.check_output([sys.executable, "-c", "print(hash('a'))"], env={"PYTHONHASHSEED": "5"}, text=True)
    process = start("print(hash('a'))", "import os; os.environ['PYTHONHASHSEED'] = '5'; ", env={SERVER_VARIABLE: ""})
    assert process.communicate(timeout=GONE_S)[0].splitlines()[-1] == seeded.strip()


CHILDREN = """
import signal, subprocess
options = [{}, {"process_group": 0}, {"start_new_session": True}]
children = [subprocess.Popen(["sleep", "600"], **each).pid for each in options]
print(*children, subprocess.check_output("sleep 600 >/dev/null & echo $!", shell=True, text=True), end="", flush=True)
signal.pause()
"""


@pytest.mark.parametrize("victim", ["rank", "parent"])
def test_what_a_rank_has_started_in_its_session_ends_with_it(start: Start, victim: str) -> None:
    process = start(CHILDREN)
    rank = begun(process)
    child, in_own_group, detached, orphan = (psutil.Process(int(pid)) for pid in process.stdout.readline().split())
    try:
        ended = exits(child, orphan, *([in_own_group] if victim == "rank" else []))
        (rank if victim == "rank" else rank.parent()).kill()
        assert ended()
        assert process.wait(GONE_S) == -signal.SIGKILL
        assert detached.status() != psutil.STATUS_ZOMBIE
    finally:
        for each in (child, in_own_group, detached, orphan):
            with suppress(psutil.NoSuchProcess):
                each.kill()


def test_a_rank_gets_the_signals_of_its_proxy(start: Start) -> None:
    def hold_back() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})

    rank = "import signal; print(int(signal.sigwait({signal.SIGUSR1})), flush=True); signal.pause()"
    process = start(rank, preexec_fn=hold_back)
    ended = exits(begun(process))
    process.send_signal(signal.SIGUSR1)
    assert process.stdout.readline() == f"{int(signal.SIGUSR1)}\n"
    # This one has no training yet that would take it as a drain request.
    process.send_signal(signal.SIGTERM)
    assert process.wait(GONE_S) == -signal.SIGTERM
    assert ended()


@pytest.mark.parametrize("killed", ["rank", "parent", "proxy", "group"])
def test_whichever_process_is_killed_none_is_left(start: Start, killed: str) -> None:
    process = start(WAIT)
    rank = begun(process)
    parent = rank.parent()
    ended = exits(rank, parent)
    match killed:
        case "rank":
            rank.kill()
        case "parent":
            parent.kill()
        case "proxy":
            process.kill()
        case "group":
            os.killpg(process.pid, signal.SIGKILL)
    assert process.wait(GONE_S) == -signal.SIGKILL
    assert ended()


def test_a_rank_does_not_outlive_its_replica_actor_for_long(start: Start) -> None:
    impatient = "from elastic_train.replica.startup import rank_proxy; rank_proxy.OWNERLESS_S = 0.0; "
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as owner:
        process = start(WAIT, impatient, env={OWNER_VARIABLE: str(owner.pid)})
        ended = exits(begun(process))
        assert process.poll() is None
    assert process.wait(GONE_S) == -signal.SIGKILL
    assert ended()


def test_a_rank_outlives_the_server_and_a_new_server_forks_the_next(start: Start) -> None:
    process = start(WAIT)
    rank = begun(process)
    server = rank.parent().parent()
    server.kill()
    server.wait(GONE_S)
    another = begun(start(WAIT))
    assert another.parent().parent() not in (server, psutil.Process())
    assert rank.is_running()
    rank.kill()
    assert process.wait(GONE_S) == -signal.SIGKILL


def test_a_server_that_does_not_answer_is_replaced_and_the_rank_starts_by_itself(start: Start) -> None:
    server = begun(start(WAIT)).parent().parent()
    ended = exits(server)
    server.suspend()
    process = start(WAIT, "from elastic_train.replica.startup import rank_proxy; rank_proxy._REPLY_TIMEOUT_S = 0.1; ")
    assert begun(process).parent().ppid() == process.pid
    process.kill()
    assert "did not answer" in process.stderr.read()
    assert ended()
    process = start(WAIT)
    assert begun(process).parent().ppid() != process.pid


def test_without_a_server_that_can_start_ranks_start_by_themselves(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SERVER_VARIABLE, "")
    with ForkSupervisor({}, accelerators=False, modules=["no_such_library"]):
        process = start(WAIT)
        assert begun(process).parent().ppid() == process.pid
    process.kill()
    assert "no fork server" in process.stderr.read()


ORPHAN = """
from elastic_train.replica.startup import rank_parent
rank_parent.show_progress()
print("holds", rank_parent.is_orphan(), flush=True)
print("orphan", rank_parent.is_orphan(None), flush=True)
input()
print("written", flush=True)
"""


@pytest.mark.parametrize("has_server", [True, False])
def test_a_rank_that_holds_the_state_outlives_its_proxy(start: Start, has_server: bool) -> None:
    process = start(ORPHAN, env={} if has_server else {SERVER_VARIABLE: ""}, stdin=subprocess.PIPE)
    rank = begun(process)
    ended = exits(rank, rank.parent())
    assert process.stdout.readline() == "holds False\n"
    process.kill()
    assert process.stdout.readline() == "orphan True\n"
    assert process.communicate("\n")[0] == "written\n"
    assert ended()


def test_an_orphan_without_progress_is_killed(start: Start) -> None:
    soon = "from elastic_train.replica.startup import rank_parent; rank_parent._SILENCE_S = 0.1; "
    process = start(ORPHAN, soon, env={SERVER_VARIABLE: ""}, stdin=subprocess.PIPE)
    ended = exits(begun(process))
    assert process.stdout.readline() == "holds False\n"
    process.kill()
    assert ended()


def test_the_driver_is_asked_after_the_fork(start: Start) -> None:
    process = start("import torch; print(torch.asked, torch.threads)", env={"OMP_NUM_THREADS": "3"})
    rank = begun(process)
    assert process.stdout.readline() == f"[{rank.pid}] 3\n"


def test_a_rank_whose_accelerators_are_not_right_in_a_fork_starts_anew(start: Start) -> None:
    process = start("import sys; print('torch' in sys.modules)", env={"DEVICES": "2"})
    rank = begun(process)
    assert rank.pid != process.pid
    assert process.stdout.readline() == "False\n"
    assert process.wait(GONE_S) == 0


def test_the_server_sees_that_it_has_a_driver_open(tmp_path: Path) -> None:
    for number, file in enumerate(("/dev/null", "/dev/nvidiactl", "/dev/dri/renderD128", "socket:[7]")):
        (tmp_path / str(number)).symlink_to(file)
    assert sorted(driver_files(tmp_path)) == ["/dev/dri/renderD128", "/dev/nvidiactl"]


def test_a_ranks_exit_status_is_known_where_the_kernel_does_not_keep_it(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_watch, "_GET_INFO", 0)
    process = start(WAIT)
    rank = begun(process)
    watch = process_watch.ProcessWatch(ProcessId.of(rank), exit_file(rank.pid))
    assert watch.status() is None
    rank.send_signal(signal.SIGUSR2)
    process.wait(GONE_S)
    assert watch.status() == signal.SIGUSR2
    watch.close()
    assert not exit_file(rank.pid).exists()


def test_an_old_kernel_tells_the_status_without_a_server(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_watch, "_GET_INFO", 0)
    old = (
        "from elastic_train.replica.startup import rank_parent; "
        "rank_parent.kernel_keeps_exit_status = bool; rank_parent._ZOMBIE_S = 600; "
    )
    rank = begun(start(WAIT, old, env={SERVER_VARIABLE: ""}))
    parent, watch = rank.parent(), process_watch.ProcessWatch(ProcessId.of(rank))
    try:
        rank.send_signal(signal.SIGUSR2)
        assert exits(rank)()
        assert watch.status() == signal.SIGUSR2
    finally:
        parent.kill()
        watch.close()


def test_a_rank_that_is_not_forked_knows_why(start: Start) -> None:
    process = start(f"import os; print(os.environ['{NOT_FORKED_VARIABLE}'])", env={"DEVICES": "2"})
    assert "cannot be used in a fork" in process.communicate(timeout=GONE_S)[0]


@pytest.mark.parametrize("module", ["light_library", "no_such_library"])
def test_the_wait_for_imports_ends_whether_they_succeed_or_not(
    forks: None, monkeypatch: pytest.MonkeyPatch, module: str
) -> None:
    monkeypatch.setenv(SERVER_VARIABLE, "")
    supervisor = ForkSupervisor({}, accelerators=False, modules=[module])
    assert is_importing()
    with supervisor:
        wait_until(lambda: not is_importing())
