"""Starts Monarch's processes as forks of a running interpreter, on a host where Python starts slowly.

Monarch 0.7 loses the answer of a process that needs more than 30 s to report, whatever its timeouts say. So there it
starts a shell as a stand-in, which asks this server for the real process. Each of the two ends with the other.
"""

from __future__ import annotations

import importlib
import os
import runpy
import select
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import psutil

from elastic_train import runtime
from elastic_train.system_calls import end_with, pidfd_open, pidfd_send_signal

VARIABLE = "ELASTIC_TRAIN_WARM_START"
"""Holds the server's folder, in all processes of a host that has one."""

_SLOW_S = 20.0
# Without a live server it becomes the process itself. Else it waits by opening a pipe that has no writer. SIGTERM
# reaches the real process, which decides.
_STAND_IN = (
    f'[ -e "${VARIABLE}/server" ] || exec "$1" -P -m "$0"; '
    f'trap "" TERM; trap "exit 0" USR1; trap "exit 1" USR2; echo $$ "$0" > "${VARIABLE}/requests"; '
    f'read -r line < "${VARIABLE}/never"'
)


def bootstrap_command(module: str, *, python: str = "", warm: bool) -> Any:
    """Return the command by which Monarch starts a module as a process.

    Args:
        python: interpreter on the host; empty: the one that runs here.
        warm: whether the host has a server.
    """
    from monarch.actor import default_bootstrap_cmd

    command = default_bootstrap_cmd()
    if warm:
        command.program, command.args = "/bin/sh", ["-c", _STAND_IN, module, python or command.program]
    else:
        # -P: no file in the current folder may shadow a library.
        command.program, command.args = python or command.program, ["-P", "-m", module]
    return command


def is_serving() -> bool:
    """Return whether this host has a server."""
    return VARIABLE in os.environ


def owner() -> psutil.Process:
    """Return the process that has started this host's server. All that runs here descends from it."""
    return psutil.Process(int(os.readlink(f"{os.environ[VARIABLE]}/owner")))


@contextmanager
def serving_if_slow() -> Iterator[None]:
    """Run a server for the block if this process took long to come this far. Enter it before any thread starts."""
    # A job inherits the variables of the controller's host.
    os.environ.pop(VARIABLE, None)
    if runtime.now() - psutil.Process().create_time() < _SLOW_S or "monarch" in sys.modules:
        yield
        return
    _read_monarch()
    folder, owner_pidfd = Path(tempfile.mkdtemp(prefix="elastic_train-")), pidfd_open(os.getpid())
    for name in ("requests", "never"):
        os.mkfifo(folder / name, 0o600)
    if (pid := os.fork()) == 0:
        _exit_after(partial(_serve, folder, owner_pidfd))
    os.close(owner_pidfd)
    server = psutil.Process(pid)
    (folder / "server").symlink_to(f"/proc/{pid}/exe")
    (folder / "owner").symlink_to(str(os.getpid()))
    os.environ[VARIABLE] = str(folder)
    try:
        yield
    finally:
        del os.environ[VARIABLE]
        with suppress(psutil.NoSuchProcess):
            server.kill()
            server.wait()
        shutil.rmtree(folder, ignore_errors=True)


def _exit_after(work: Callable[[], object]) -> NoReturn:
    """End a fork after its work, without a return into its parent's code."""
    try:
        work()
    except SystemExit as ending:
        os._exit(1 if ending.code else 0)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _serve(folder: Path, owner_pidfd: int) -> None:
    """Fork a process for each request, until the pidfd ``owner_pidfd`` is readable."""
    # Ctrl-C is meant for the controller, and a worker's stdin and stdout for its link.
    os.setpgid(0, 0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    requests = os.open(folder / "requests", os.O_RDWR)
    while owner_pidfd not in select.select([requests, owner_pidfd], [], [])[0]:
        # Each request is one short write, and the pipe holds no more than this read takes.
        for line in os.read(requests, 1 << 16).decode().splitlines():
            stand_in, module = line.split()
            try:
                if os.fork() == 0:
                    os.close(requests)
                    _exit_after(partial(_start, int(stand_in), module, owner_pidfd))
            except OSError:
                # There may be memory again for the next request.
                with suppress(ProcessLookupError):
                    os.kill(int(stand_in), signal.SIGKILL)
    shutil.rmtree(folder, ignore_errors=True)


def _read_monarch() -> None:
    """Bring Monarch's files into the page cache. A fork does it, because the import starts threads."""
    if (reader := os.fork()) == 0:
        _exit_after(partial(importlib.import_module, "monarch.actor"))
    os.waitpid(reader, 0)


def _start(stand_in: int, module: str, owner_pidfd: int) -> None:
    """Run the module as the stand-in would have, and end each with the other, and both with the owner."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    stand_in_pidfd, parent = pidfd_open(stand_in), os.getpid()
    if (child := os.fork()) == 0:
        end_with(parent)
        inherited = psutil.Process(stand_in).environ()
        os.environ.clear()
        os.environ.update(inherited)
        sys.orig_argv[1:], sys.argv[:] = ["-P", "-m", module], [module]
        runpy.run_module(module, run_name="__main__", alter_sys=True)
        return
    if {stand_in_pidfd, owner_pidfd} & set(select.select([stand_in_pidfd, owner_pidfd, pidfd_open(child)], [], [])[0]):
        os.kill(child, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    with suppress(ProcessLookupError):
        pidfd_send_signal(stand_in_pidfd, signal.SIGKILL if code < 0 else signal.SIGUSR2 if code else signal.SIGUSR1)
