"""Tells a rank's heartbeat when torch compiles. That may be at any step, as when a batch first has another shape.

The other ranks of the replica wait in a collective meanwhile. On the same host, the failure detector sees why. On other
hosts, the ranks learn it from the replica's store.
"""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from elastic_train import runtime
from elastic_train.replica.health.heartbeat import Heartbeat
from elastic_train.replica.incarnation import Incarnation

_BEGUN, _ENDED = "elastic_train/compilations_begun", "elastic_train/compilations_ended"
_POLL_S = 1.0


def report_compiling(heartbeat: Heartbeat, incarnation: Incarnation) -> None:
    """Record each compilation of this process from now on. Call it under torchrun's variables."""
    from torch._dynamo import callback_handler

    handler: Any = callback_handler
    pid, clear = os.getpid(), handler.clear
    store = None
    if not incarnation.is_single_host:
        host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        store = dist.TCPStore(host, port, wait_for_workers=False, timeout=timedelta(seconds=runtime.LONGEST_PAUSE_S))
        runtime.Thread(target=_follow_other_hosts, args=(heartbeat, store), name="compilations", daemon=True).start()

    def record(is_compiling: bool) -> None:
        # A fork shares the heartbeat's memory and the store's connection.
        if os.getpid() == pid:
            heartbeat.record_compiling(is_compiling)
            if store is not None:
                store.add(_BEGUN if is_compiling else _ENDED, 1)

    def register() -> None:
        handler.register_start_callback(lambda _: record(True))
        handler.register_end_callback(lambda _: record(False))

    def clear_others() -> None:
        clear()
        register()

    register()
    # torch.compiler.reset calls it.
    handler.clear = clear_others


def _follow_other_hosts(heartbeat: Heartbeat, store: dist.Store) -> None:
    """Record in the heartbeat whether any rank of the replica compiles, until the store's rank has ended."""
    known = (0, 0)
    with suppress(RuntimeError):
        while True:
            runtime.sleep(_POLL_S)
            ended, begun = store.add(_ENDED, 0), store.add(_BEGUN, 0)
            if (ended, begun) != known:
                known = (ended, begun)
                heartbeat.record_compiling(begun > ended)
