"""The program that imports everything a rank needs, once on each host, and forks the host's ranks from itself.

Each rank gets a parent of its own, which is a fork of the server as well and outlives it. Only a parent learns how a
process has ended (before Linux 6.15), and tells it to the rank's proxy (``rank_proxy.py``), which Monarch has started.

Nothing here may start a thread or import Monarch, whose threads would be missing in a fork.
"""

from __future__ import annotations

import ctypes
import gc
import json
import logging
import os
import resource
import select
import shutil
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn

from elastic_train.replica.rank_process import run_here
from elastic_train.replica.rank_proxy import NOT_FORKED_VARIABLE, SERVER_VARIABLE, end_with, exit_file

logger = logging.getLogger(__name__)

_HELD_BACK = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""Signals that whole hosts or terminals are sent. The server ends with its parent."""
_ORPHANED = signal.SIGRTMIN
"""Comes when the parent has died, which then cannot remove the socket's folder."""
_REQUEST_S = 20.0
_DRIVERS = ("/dev/nvidia", "/dev/kfd", "/dev/dri")


def main() -> None:
    """Import what ranks need, then fork them. In such a fork, run the rank.

    Its arguments are the path of the socket to serve at, the pid of its parent, with which it ends, whether this host
    has accelerators (``yes`` or ``no``), and the modules to import.
    """
    _, path, parent, accelerators, *modules = sys.argv
    signal.signal(_ORPHANED, lambda *_: _leave(Path(path).parent))
    end_with(int(parent), _ORPHANED)
    signal.pthread_sigmask(signal.SIG_BLOCK, _HELD_BACK)

    # Collections during the imports would take a quarter of their time, and one in a fork would copy what all share.
    gc.disable()
    if accelerators == "yes" and "rocm" in version("torch"):
        bind_triton_to_its_llvm()

    from elastic_train.device import detect, fork_finds, unasked

    with unasked(accelerators == "yes"):
        for name in modules:
            import_module(name)
        device = detect()
    gc.freeze()
    command = _become_rank(_serve(Path(path)))
    gc.enable()
    _settle_libraries()
    if not fork_finds(device):
        os.environ[NOT_FORKED_VARIABLE] = "their accelerators cannot be used in a fork"
        os.environ[SERVER_VARIABLE] = ""
        os.execv(command[0], command)
    run_here()


def bind_triton_to_its_llvm() -> None:
    """Load triton so that ROCm's LLVM cannot take the place of its own, which would crash the import.

    Monarch does the same when it is imported. In a forked rank that is too late.
    """
    spec = find_spec("triton")
    if spec is None or spec.origin is None or os.environ.get("MONARCH_SKIP_TRITON_DEEPBIND") == "1":
        return
    with suppress(OSError):
        ctypes.CDLL(str(Path(spec.origin).parent / "_C" / "libtriton.so"), mode=os.RTLD_NOW | os.RTLD_DEEPBIND)


def _leave(folder: Path) -> NoReturn:
    shutil.rmtree(folder, ignore_errors=True)
    os._exit(0)


def _serve(path: Path) -> socket.socket:
    """Fork for each connection; returns in the forks alone."""
    # Parents of ranks are not waited for.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(128)
        while True:
            connection, _ = listener.accept()
            try:
                if held := driver_files():
                    _tell(connection, problem=f"the fork server has opened {held[0]}, which no fork could use")
                elif os.fork() == 0:
                    return connection
            except OSError as error:
                logger.error("cannot fork: %s", error)
            connection.close()


def driver_files(descriptors: Path = Path("/proc/self/fd")) -> list[str]:
    """Files of accelerators' drivers that this process has open."""
    files = []
    for descriptor in descriptors.iterdir():
        with suppress(OSError):
            files.append(os.readlink(descriptor))
    return [file for file in files if file.startswith(_DRIVERS)]


def _become_rank(connection: socket.socket) -> list[str]:
    """Fork the rank that is asked for, and be its parent; returns in the rank alone, with the command of its proxy."""
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(_ORPHANED, signal.SIG_DFL)
        connection.settimeout(_REQUEST_S)
        _, descriptors, _, _ = socket.recv_fds(connection, 1, 3)
        with connection.makefile("rb") as lines:
            line = lines.readline()
        if not line.endswith(b"\n"):
            # The proxy has ended already.
            os._exit(0)
        surroundings = json.loads(line)
        for number, descriptor in enumerate(descriptors):
            os.dup2(descriptor, number)
            os.close(descriptor)
        _take_over(surroundings)
        parent = os.getpid()
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        rank = os.fork()
    except Exception as error:
        logger.exception("no rank could be forked")
        _tell(connection, problem=f"the fork server cannot make a rank: {error!r}")
        os._exit(1)
    if rank != 0:
        _be_parent(rank, connection)
    connection.close()
    end_with(parent)
    signal.pthread_sigmask(signal.SIG_SETMASK, surroundings["signal_mask"])
    return [str(word) for word in surroundings["command"]]


def _take_over(surroundings: Mapping[str, Any]) -> None:
    """Have what a child of the process that asks would have."""
    os.environ.clear()
    os.environ.update(surroundings["environment"])
    os.chdir(surroundings["folder"])
    sys.argv[:] = surroundings["arguments"]
    sys.path[:] = surroundings["module_path"]
    with suppress(OSError):
        # Monarch ends a process with its group.
        os.setpgid(0, surroundings["process_group"])
    os.sched_setaffinity(0, surroundings["cores"])
    for name, limits in surroundings["limits"].items():
        with suppress(ValueError, OSError):
            resource.setrlimit(getattr(resource, name), limits)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, surroundings["priority"])


def _settle_libraries() -> None:
    """Set anew what libraries have settled when they were imported. Only in the last fork: this may start threads."""
    import numpy as np
    import torch

    # Python's own generator is seeded anew in each fork, and torch's begins alike in all processes.
    np.random.seed()
    threads = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    if threads.isdecimal() and int(threads) != torch.get_num_threads():
        torch.set_num_threads(int(threads))


def _be_parent(rank: int, connection: socket.socket) -> NoReturn:
    """Tell how the rank ends, and end it if its proxy has ended."""
    ended = os.pidfd_open(rank)
    _tell(connection, pid=rank)
    waiting = select.poll()
    waiting.register(ended, select.POLLIN)
    waiting.register(connection, select.POLLIN)
    if all(descriptor != ended for descriptor, _ in waiting.poll()):
        os.kill(rank, signal.SIGKILL)
    _, status = os.waitpid(rank, 0)
    if (path := exit_file(rank)) is not None:
        with suppress(OSError), path.open("r+") as file:
            file.write(str(status))
    _tell(connection, status=status)
    os._exit(0)


def _tell(connection: socket.socket, **answer: object) -> None:
    with suppress(OSError):
        connection.sendall(json.dumps(answer).encode() + b"\n")


if __name__ == "__main__":
    main()
