"""The parent process of a rank. It reports how the rank ended, and ends it when the rank's proxy has ended.

Monarch's processes, the proxy among them, die with the controller or with the host's worker. A rank that holds the
run's state must outlive them until that state is on storage (``orphan.py``). So its parent tells it, and kills it once
it shows no more progress. Any other rank is killed at once. What a rank has started ends with it.
"""

from __future__ import annotations

import json
import os
import signal
import socket
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from elastic_train import runtime
from elastic_train.replica.startup.descendants import kill_descendants, reap_all_but
from elastic_train.replica.startup.fork_folder import exit_file
from elastic_train.system_calls import (
    adopt_orphans,
    end_with,
    kernel_keeps_exit_status,
    pidfd_open,
    readable,
    set_process_name,
)

NAME = "rank parent"
"""The process name, by which the lease and the host's worker tell what they must spare."""
OWNERLESS_S = 5.0
"""How long a proxy outlives its ReplicaActor. Its rank is then an orphan, unless the successor has killed it."""

_SILENCE_S = 60.0
"""An orphan shows progress every second. A stopped one, or one that holds the GIL, cannot end itself."""
_ZOMBIE_S = 1.0
"""How long a dead rank stays a zombie, if nothing else can tell its status to the ReplicaActor."""
_REAP_S = 10.0
"""Between two looks for adopted processes that have ended."""

_parent: socket.socket | None = None
"""In a rank: its end of the connection to its parent."""


def fork_rank(proxy: socket.socket) -> None:
    """Fork a rank, and stay as its parent. Return only in the rank, with all signals blocked.

    Args:
        proxy: the connection to the rank's proxy, which gets its pid and its exit status.
    """
    global _parent  # noqa: PLW0603
    parent, (local_end, remote_end) = os.getpid(), socket.socketpair()
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    adopt_orphans()
    if (rank_pid := os.fork()) != 0:
        remote_end.close()
        _supervise(rank_pid, proxy, local_end)
    local_end.close()
    proxy.close()
    end_with(parent)
    _parent = remote_end


def show_progress() -> None:
    """In a rank: ask not to be killed with the proxy. Once that has ended, this must be repeated."""
    if _parent is not None:
        with suppress(OSError):
            _parent.send(b".", socket.MSG_DONTWAIT)


def is_orphan(timeout_s: float | None = 0.0) -> bool:
    """In a rank: return whether its proxy has ended, or ends within the timeout."""
    return bool(readable([] if _parent is None else [_parent.fileno()], timeout_s))


def reply(proxy: socket.socket, **fields: object) -> None:
    """Send a line to the proxy, unless it has ended."""
    with suppress(OSError):
        proxy.sendall(json.dumps(fields).encode() + b"\n")


def _supervise(rank_pid: int, proxy: socket.socket, child: socket.socket) -> NoReturn:
    set_process_name(NAME)
    pidfd = pidfd_open(rank_pid)
    reply(proxy, pid=rank_pid)
    while not (ready := readable([pidfd, proxy.fileno()], _REAP_S)):
        reap_all_but(rank_pid)
    if pidfd not in ready:
        child.shutdown(socket.SHUT_WR)
        timeout_s = 0.0
        wait = partial(readable, [pidfd, child.fileno()])
        while runtime.wait_awake(wait, timeout_s) == [child.fileno()] and child.recv(1 << 12):
            timeout_s = _SILENCE_S
        os.kill(rank_pid, signal.SIGKILL)
    kill_descendants()
    path = exit_file(rank_pid)
    if not kernel_keeps_exit_status() and (path is None or not path.exists()):
        readable([pidfd], None)
        readable([], _ZOMBIE_S)
    _, status = os.waitpid(rank_pid, 0)
    _record_status(path, status)
    reply(proxy, status=status)
    os._exit(0)


def _record_status(path: Path | None, status: int) -> None:
    if path is not None:
        with suppress(OSError), path.open("r+", encoding="utf-8") as file:
            file.write(str(status))
