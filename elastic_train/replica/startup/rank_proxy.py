"""The process that Monarch starts for a rank, when the rank itself is a fork of this host's fork server.

Importing PyTorch, torchtitan and torchft takes seconds of a core. The fork server (``fork_server.py``) has done it once
for all ranks, but its forks cannot be Monarch's children. So this proxy forwards signals to the rank and exits with the
rank's status. The rank's parent ends it after its proxy. The proxy imports almost nothing.
"""

from __future__ import annotations

import json
import os
import resource
import select
import signal
import socket
import struct
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any, BinaryIO, NoReturn

from elastic_train import runtime
from elastic_train.process_setup import current_folder
from elastic_train.replica.startup.fork_folder import is_gone
from elastic_train.replica.startup.rank_parent import OWNERLESS_S, fork_rank
from elastic_train.system_calls import end_with, pidfd_open, pidfd_send_signal, readable

NOT_FORKED_VARIABLE = "ELASTIC_TRAIN_NOT_FORKED"
"""Holds the reason why a rank was not forked."""
OWNER_VARIABLE = "ELASTIC_TRAIN_OWNER"
"""Holds the pid of a rank's ReplicaActor."""

_IMPORT_S = 120.0
"""Timeout for the server's imports on a busy machine."""
_REPLY_TIMEOUT_S = 20.0
_POLL_S = 0.02
_FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


class NotForked(Exception):
    """The fork server did not provide a process; the message has the reason."""


def run_forked(server: Path) -> NoReturn:
    """Run this process's rank as a fork of the server, and exit with its status.

    Raises:
        NotForked: no rank was forked; this process may run the rank itself.
    """
    end_with(os.getppid())
    connection = _connect(server)
    # Block signals until there is a rank to forward them to.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _FORWARDED)
    replies = connection.makefile("rb")
    try:
        rank_pidfd = _request_fork(connection, replies, blocked)
    except NotForked:
        connection.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        raise
    _stand_in_for(rank_pidfd, replies)


def run_without_server() -> None:
    """Fork a parent and a rank from this process, which stays as the proxy. Return only in the rank."""
    end_with(os.getppid())
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _FORWARDED)
    local_end, remote_end = socket.socketpair()
    if os.fork() == 0:
        local_end.close()
        fork_rank(remote_end)
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        return
    remote_end.close()
    replies = local_end.makefile("rb")
    _stand_in_for(pidfd_open(_read_reply(replies)["pid"]), replies)


def _stand_in_for(rank_pidfd: int, replies: BinaryIO) -> NoReturn:
    """Forward signals to the rank with this pidfd, and end as it does."""
    _forward_signals(rank_pidfd)
    if _outlives_owner(rank_pidfd):
        _exit_with_status(signal.SIGKILL)
    with suppress(OSError):
        if "status" in (end := _read_reply(replies)):
            _exit_with_status(end["status"])
    # The rank's parent was killed, and the rank with it.
    with suppress(ProcessLookupError):
        pidfd_send_signal(rank_pidfd, signal.SIGKILL)
    select.select([rank_pidfd], [], [])
    if os.getpgrp() == os.getpid():
        # What the rank has started is in this group, and no parent is left to end it.
        os.killpg(0, signal.SIGKILL)
    _exit_with_status(signal.SIGKILL)


def _outlives_owner(rank_pidfd: int) -> bool:
    """Wait until the rank with this pidfd ends (False), or its ReplicaActor has been dead for a while (True)."""
    if OWNER_VARIABLE not in os.environ:
        return False
    with suppress(ProcessLookupError):
        readable([rank_pidfd, pidfd_open(int(os.environ[OWNER_VARIABLE]))], None)
    return not readable([rank_pidfd], OWNERLESS_S)


def _connect(server: Path) -> socket.socket:
    """Wait until the server has imported everything."""
    # Counted and not timed, as the server may be paused together with this process.
    polls_left = round(_IMPORT_S / _POLL_S)
    while True:
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(_REPLY_TIMEOUT_S)
        try:
            connection.connect(str(server))
        except OSError as error:
            connection.close()
            if is_gone(server):
                raise NotForked("there is no fork server on this host any more") from error
            if (polls_left := polls_left - 1) < 0:
                raise NotForked(f"the fork server was not ready within {_IMPORT_S:g} s") from error
            runtime.sleep(_POLL_S)
        else:
            return connection


def _request_fork(connection: socket.socket, replies: BinaryIO, blocked: Collection[int]) -> int:
    """Request a fork, and return the rank's pidfd.

    Args:
        blocked: the rank's initial signal mask.
    """
    try:
        socket.send_fds(connection, [b"\n"], [0, 1, 2])
        connection.sendall(json.dumps(_inherited(blocked)).encode() + b"\n")
        reply = _read_reply(replies)
        connection.settimeout(None)
        if "pid" in reply:
            return pidfd_open(reply["pid"])
    except TimeoutError as error:
        # A stuck server would block the next rank too. Its supervisor restarts it.
        _kill_listener(connection)
        raise NotForked(f"the fork server did not answer within {_REPLY_TIMEOUT_S:g} s") from error
    except OSError as error:
        raise NotForked(f"the request to the fork server failed: {error}") from error
    raise NotForked(reply.get("problem", "the fork server ended"))


def _inherited(blocked: Collection[int]) -> Mapping[str, Any]:
    """Return the settings that the rank inherits from this process, as a child would."""
    names = [name for name in dir(resource) if name.startswith("RLIMIT_")]
    return {
        "environment": dict(os.environ),
        "folder": current_folder(),
        "command": [sys.executable, *sys.orig_argv[1:]],
        "arguments": sys.argv,
        "module_path": sys.path,
        "signal_mask": sorted(blocked),
        "process_group": os.getpgrp(),
        "priority": os.getpriority(os.PRIO_PROCESS, 0),
        "cores": sorted(os.sched_getaffinity(0)),
        "limits": {name: resource.getrlimit(getattr(resource, name)) for name in names},
    }


def _read_reply(replies: BinaryIO) -> dict[str, Any]:
    """Read the next reply; empty at the end of the stream."""
    line = replies.readline()
    reply: dict[str, Any] = json.loads(line) if line.endswith(b"\n") else {}
    return reply


def _kill_listener(connection: socket.socket) -> None:
    """End the process that listens at the other end."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid, _, _ = struct.unpack("3i", credentials)
    if pid > 0:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _forward_signals(pidfd: int) -> None:
    def forward(number: int, frame: FrameType | None) -> None:
        with suppress(ProcessLookupError):
            pidfd_send_signal(pidfd, number)

    for number in _FORWARDED:
        signal.signal(number, forward)
    # The worker on a remote host blocks SIGTERM, and its children inherit the mask.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _FORWARDED)


def _exit_with_status(status: int) -> NoReturn:
    """Exit with the code or signal of a wait status."""
    if os.WIFSIGNALED(status):
        number = os.WTERMSIG(status)
        # The rank has already written any core dump.
        resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
        if number != signal.SIGKILL:
            signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
        os.kill(os.getpid(), number)
    os._exit(os.waitstatus_to_exitcode(status))
