"""The program that imports everything a rank needs, once on each host, and forks the host's ranks from itself.

Nothing here may start a thread or import Monarch, whose threads would be missing in a fork. An accelerator's driver
does not survive a fork either, so each rank opens it afterwards. Ranks import for themselves if a library has opened it
here, or if they find other devices than expected.
"""

from __future__ import annotations

import ctypes
import gc
import json
import logging
import os
import resource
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

from elastic_train.process_setup import hiding_torchao
from elastic_train.replica.startup.fork_folder import SERVER_VARIABLE
from elastic_train.replica.startup.rank_main import run_here
from elastic_train.replica.startup.rank_parent import fork_rank, reply
from elastic_train.replica.startup.rank_proxy import NOT_FORKED_VARIABLE
from elastic_train.system_calls import end_with

logger = logging.getLogger(__name__)

_BLOCKED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""Signals sent to whole hosts or terminals. The server blocks them, and exits with its parent."""
_ORPHANED = signal.SIGRTMIN
"""Sent when the parent dies. The server must then remove the socket's folder itself."""
_REQUEST_S = 20.0
_DRIVERS = ("/dev/nvidia", "/dev/kfd", "/dev/dri")


def main() -> None:
    """Import the libraries, then fork ranks on request. In each fork, run the rank.

    Arguments: the socket's path, the parent's pid, whether this host has accelerators (``yes`` or ``no``), and the
    modules to import. The server exits with its parent.
    """
    _, path, parent, accelerators, *modules = sys.argv
    signal.signal(_ORPHANED, lambda *_: _remove_and_exit(Path(path).parent))
    end_with(int(parent), _ORPHANED)
    signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED)

    # Garbage collection would take a quarter of the import time. In a fork it would copy shared pages.
    gc.disable()
    if accelerators == "yes" and "rocm" in version("torch"):
        bind_triton_to_its_llvm()

    from elastic_train.device import assume_cuda_available, detect, fork_has_device

    with assume_cuda_available(accelerators == "yes"), hiding_torchao():
        for name in modules:
            import_module(name)
        device = detect()
    gc.freeze()
    command = _become_rank(_serve(Path(path)))
    gc.enable()
    _reset_libraries()
    if not fork_has_device(device):
        os.environ[NOT_FORKED_VARIABLE] = "their accelerators cannot be used in a fork"
        os.environ[SERVER_VARIABLE] = ""
        os.execv(command[0], command)
    run_here()


def bind_triton_to_its_llvm() -> None:
    """Load triton so that ROCm's LLVM cannot replace its own, which would crash the import.

    Monarch does the same when it is imported. In a forked rank that is too late.
    """
    spec = find_spec("triton")
    if spec is None or spec.origin is None or os.environ.get("MONARCH_SKIP_TRITON_DEEPBIND") == "1":
        return
    with suppress(OSError):
        ctypes.CDLL(str(Path(spec.origin).parent / "_C" / "libtriton.so"), mode=os.RTLD_NOW | os.RTLD_DEEPBIND)


def _remove_and_exit(folder: Path) -> NoReturn:
    shutil.rmtree(folder, ignore_errors=True)
    os._exit(0)


def _serve(path: Path) -> socket.socket:
    """Fork for each connection. Return only in the forks."""
    # Let the kernel reap the ranks' parents.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(128)
        while True:
            connection, _ = listener.accept()
            try:
                if open_drivers := driver_files():
                    reply(connection, problem=f"the fork server has opened {open_drivers[0]}, which no fork could use")
                elif os.fork() == 0:
                    return connection
            except OSError as error:
                logger.error("cannot fork: %s", error)
            connection.close()


def driver_files(descriptors: Path = Path("/proc/self/fd")) -> list[str]:
    """Return the accelerator driver files that this process has open."""
    files = []
    for descriptor in descriptors.iterdir():
        with suppress(OSError):
            files.append(os.readlink(descriptor))
    return [file for file in files if file.startswith(_DRIVERS)]


def _become_rank(connection: socket.socket) -> list[str]:
    """Fork the requested rank and stay as its parent. Return only in the rank, with its proxy's command."""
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
        inherited = json.loads(line)
        for number, descriptor in enumerate(descriptors):
            os.dup2(descriptor, number)
            os.close(descriptor)
        _inherit(inherited)
        fork_rank(connection)
    except Exception as error:
        logger.exception("no rank could be forked")
        reply(connection, problem=f"the fork server cannot make a rank: {error!r}")
        os._exit(1)
    signal.pthread_sigmask(signal.SIG_SETMASK, inherited["signal_mask"])
    return [str(word) for word in inherited["command"]]


def _inherit(inherited: Mapping[str, Any]) -> None:
    """Apply the settings that a child of the proxy would inherit."""
    os.environ.clear()
    os.environ.update(inherited["environment"])
    os.chdir(inherited["folder"])
    sys.argv[:] = inherited["arguments"]
    sys.path[:] = inherited["module_path"]
    with suppress(OSError):
        # Monarch ends a process with its group.
        os.setpgid(0, inherited["process_group"])
    os.sched_setaffinity(0, inherited["cores"])
    for name, limits in inherited["limits"].items():
        with suppress(ValueError, OSError):
            resource.setrlimit(getattr(resource, name), limits)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, inherited["priority"])


def _reset_libraries() -> None:
    """Reset the state that libraries fixed at import. This may start threads, so call it only in the last fork."""
    import numpy as np
    import torch

    # Python reseeds its generator in each fork, and torch's starts the same in all processes.
    np.random.seed()
    threads = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    if threads.isdecimal() and int(threads) != torch.get_num_threads():
        torch.set_num_threads(int(threads))


if __name__ == "__main__":
    main()
