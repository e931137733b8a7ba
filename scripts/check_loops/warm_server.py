"""Imports some modules once, and then runs Python programs in forks of itself.

Its arguments are a socket's path, the packages that no program may import (with commas), and the modules. It is run by
its path and needs only the standard library, so that a program finds nothing else imported. It ends with its input.
"""

import atexit
import gc
import io
import json
import os
import runpy
import select
import signal
import socket
import sys
import traceback
from importlib import import_module
from typing import Any


class Ban:
    """An import hook that refuses some packages."""

    def __init__(self, packages: list[str]) -> None:
        self._packages = packages

    def find_spec(self, name: str, *_: object) -> None:
        if name.partition(".")[0] in self._packages:
            # No ImportError, which a library might take for an answer.
            raise RuntimeError(f"this program must not import {name}")


def main() -> None:
    _, path, banned, *modules = sys.argv
    sys.meta_path.insert(0, Ban(banned.split(",")))
    # The globals of a program that has ended well.
    ended: list[object] = []
    atexit.register(_exit_quickly, ended)
    gc.disable()
    for name in modules:
        import_module(name)
    gc.freeze()
    request = _start(_serve(path))
    gc.enable()
    os.setsid()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    output = os.open(request["output"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.chdir(request["folder"])
    sys.argv[:] = request["command"]
    sys.path.insert(0, request["folder"])
    try:
        ended.append(runpy.run_path(sys.argv[0], run_name="__main__"))
    except Exception:
        # The traceback is to be the end of the output. At a full exit, triton would add pages about its leaks.
        traceback.print_exc()
        os._exit(1)


def _exit_quickly(ended: list[object]) -> None:
    """The interpreter has waited for threads and run all other exit handlers. To take torch apart would take long."""
    if ended:
        for file in gc.get_objects():
            if issubclass(type(file), io.TextIOWrapper) and not file.closed:
                file.flush()
        os._exit(0)


def _serve(path: str) -> socket.socket:
    """Fork for each connection. Return only in the forks."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{path}.new")
        listener.listen()
        os.rename(f"{path}.new", path)
        while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
            connection, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()
    os._exit(0)


def _start(connection: socket.socket) -> dict[str, Any]:
    """Fork the program, and send its pid and later its exit code. Return only in the program, with its request."""
    with connection, connection.makefile("rb") as lines:
        request = json.loads(lines.readline())
        if (pid := os.fork()) == 0:
            return request
        try:
            connection.sendall(b"%d\n" % pid)
            connection.sendall(b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        finally:
            os._exit(0)


if __name__ == "__main__":
    main()
