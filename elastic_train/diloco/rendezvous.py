"""Waits until all members of a quorum are there, before they set up their process group.

A set-up without a member that died after its request would hold a thread until its timeout, and name no member.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta

from torch.distributed import TCPStore

from elastic_train.diloco.quorum import Quorum, QuorumFailed

_FIRST_PAUSE_S = 0.002
_LONGEST_PAUSE_S = 0.05


def await_members(
    formed: Quorum, store_address: str, *, rank: int, ended: Callable[[Sequence[str]], Sequence[str]], timeout_s: float
) -> None:
    """Return once the same rank of every member has called.

    Args:
        store_address: ``host:port`` of the store in which the group will be set up. A member hosts it.
        rank: of the caller, within its replica.
        ended: returns those of some replica ids whose processes are known to have ended.

    Raises:
        QuorumFailed: a member has ended, or did not call in time.
        OSError, DistError: the store is gone.
    """
    deadline = time.monotonic() + timeout_s
    host, _, port = store_address.rpartition(":")
    # torch would retry a refused connection until the timeout.
    socket.create_connection((host, int(port)), timeout_s).close()
    store = TCPStore(host, int(port), is_master=False, wait_for_workers=False, timeout=timedelta(seconds=timeout_s))
    keys = {member: f"present/{formed.key}/{rank}/{member}" for member in formed.replica_ids}
    store.set(keys[formed.replica_ids[formed.rank]], "")
    pause, pause_s = threading.Event(), _FIRST_PAUSE_S
    while not store.check(list(keys.values())):
        # Members usually come within milliseconds, and then the registry is not asked.
        if pause_s == _LONGEST_PAUSE_S and (dead := ended(formed.replica_ids)):
            raise QuorumFailed(f"{', '.join(dead)} ended before the group was set up")
        if time.monotonic() > deadline:
            missing = [member for member, key in keys.items() if not store.check([key])]
            raise QuorumFailed(f"{', '.join(missing)} did not come within diloco.connect_timeout_s = {timeout_s:g}")
        pause.wait(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
