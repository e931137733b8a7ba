"""Ends what a dead rank has started, such as a script's workers. The rank's parent has adopted those processes.

Nothing else would end them. A fork also holds copies of the rank's connections, so peers would not see those close.
"""

from __future__ import annotations

import os
import signal
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

_CLEAN_UP = (b"elastic_train.storage.relay_process", b"multiprocessing.resource_tracker", b"torch_shm_manager")
"""Programs that end by themselves after their clients: they write the last output, or remove shared memory."""


def kill_descendants() -> None:
    """Kill the processes below this one. As under torchrun, one that has begun a session of its own lives on."""
    seen: set[int] = set()
    # A process may fork between the look and the kill.
    while new := _descendants_in_session() - seen:
        seen |= new
        for pid in new:
            with suppress(OSError):
                command = Path(f"/proc/{pid}/cmdline").read_bytes()
                if not any(name in command for name in _CLEAN_UP):
                    os.kill(pid, signal.SIGKILL)


def reap_all_but(pid: int) -> None:
    """Remove the zombies among this process's children, but not that one."""
    while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and ended.si_pid != pid:
        os.waitpid(ended.si_pid, 0)


def _descendants_in_session() -> set[int]:
    session, children = os.getsid(0), defaultdict[int, list[int]](list)
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(OSError, IndexError):
            if os.getsid(pid) == session:
                children[int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])].append(pid)
    found, unread = set[int](), [os.getpid()]
    while unread:
        below = children.pop(unread.pop(), [])
        found.update(below)
        unread += below
    return found
