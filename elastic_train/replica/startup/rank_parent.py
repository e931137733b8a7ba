"""The parent process of a rank. It reports how the rank ended, and ends it when the rank's proxy has ended.

Monarch's processes, the proxy among them, die with the controller or with the host's worker. A rank that holds the
run's state must outlive them until that state is on storage (``orphan.py``). So its parent tells it, and kills it once
it shows no more progress. Any other rank is killed at once.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import socket
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from elastic_train.replica.startup.rank_proxy import end_with, exit_file, readable
from elastic_train.system_calls import kernel_keeps_exit_status, pidfd_open

NAME = "rank parent"
"""The process name, by which the lease and the host's worker tell what they must spare."""

_SILENCE_S = 60.0
"""An orphan shows progress every second. A stopped one, or one that holds the GIL, cannot end itself."""
_ZOMBIE_S = 1.0
"""How long a dead rank stays a zombie, if nothing else can tell its status to the ReplicaActor."""
_PR_SET_NAME = 15

_parent: socket.socket | None = None
"""In a rank: its end of the connection to its parent."""


def fork_rank(proxy: socket.socket) -> None:
    """Fork a rank, and stay as its parent. Return only in the rank, with all signals blocked.

    Args:
        proxy: the connection to the rank's proxy, which gets its pid and its exit status.
    """
    global _parent  # noqa: PLW0603
    parent, (ours, theirs) = os.getpid(), socket.socketpair()
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if (rank := os.fork()) != 0:
        theirs.close()
        _be_parent(rank, proxy, ours)
    ours.close()
    proxy.close()
    end_with(parent)
    _parent = theirs


def show_progress() -> None:
    """In a rank: ask not to be killed with the proxy. Once that has ended, this must be repeated."""
    if _parent is not None:
        with suppress(OSError):
            _parent.send(b".", socket.MSG_DONTWAIT)


def is_orphan(timeout_s: float | None = 0.0) -> bool:
    """In a rank: return whether its proxy has ended, or ends within the timeout."""
    waiting = select.poll()
    if _parent is not None:
        waiting.register(_parent, select.POLLIN)
    return bool(waiting.poll(None if timeout_s is None else timeout_s * 1000))


def reply(proxy: socket.socket, **answer: object) -> None:
    """Send a line to the proxy, unless it has ended."""
    with suppress(OSError):
        proxy.sendall(json.dumps(answer).encode() + b"\n")


def _be_parent(rank: int, proxy: socket.socket, child: socket.socket) -> NoReturn:
    ctypes.CDLL(None).prctl(_PR_SET_NAME, NAME.encode(), 0, 0, 0)
    ended = pidfd_open(rank)
    reply(proxy, pid=rank)
    if ended not in readable([ended, proxy.fileno()], None):
        child.shutdown(socket.SHUT_WR)
        patience_s = 0.0
        while readable([ended, child.fileno()], patience_s) == [child.fileno()] and child.recv(1 << 12):
            patience_s = _SILENCE_S
        os.kill(rank, signal.SIGKILL)
    path = exit_file(rank)
    if not kernel_keeps_exit_status() and (path is None or not path.exists()):
        readable([ended], None)
        readable([], _ZOMBIE_S)
    _, status = os.waitpid(rank, 0)
    _record(path, status)
    reply(proxy, status=status)
    os._exit(0)


def _record(path: Path | None, status: int) -> None:
    if path is not None:
        with suppress(OSError), path.open("r+", encoding="utf-8") as file:
            file.write(str(status))
