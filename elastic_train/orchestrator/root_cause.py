"""Picks the root cause among the failures of a replica's hosts: a death on one is a broken connection on the others."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from elastic_train.futures import loop_time
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.replica.health.failure import ReplicaFailure

_ROOT_CAUSE_WAIT_S = 3.0
"""How long a secondary failure waits for its root cause. A host's loss may be detected after its effects."""
_UNEXPLAINED = 4
"""The ``ReplicaFailure.doubt`` of an actor that failed while its process lives. That has many possible causes."""


async def wait_for_root_cause(replies: Sequence[asyncio.Future[Any]]) -> ReplicaFailure | ReplicaActorLost:
    """Return the root cause among the failures that arrive within ``_ROOT_CAUSE_WAIT_S``. One must be there already."""
    deadline = loop_time() + _ROOT_CAUSE_WAIT_S
    while True:
        failures = [failure for reply in replies if (failure := failure_in(reply)) is not None]
        root_cause = min(failures, key=_doubt)
        left_s = deadline - loop_time()
        waiting = [reply for reply in replies if not reply.done()]
        if _doubt(root_cause) == 0 or not waiting or left_s <= 0:
            return root_cause
        await asyncio.wait(waiting, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)


def failure_in(reply: asyncio.Future[Any]) -> ReplicaFailure | ReplicaActorLost | None:
    """Return the failure in a host's reply, if any. Raise any other error."""
    if not reply.done():
        return None
    error = reply.exception()
    if isinstance(error, ReplicaActorLost):
        return error
    result = reply.result()
    return result if isinstance(result, ReplicaFailure) else None


def _doubt(failure: ReplicaFailure | ReplicaActorLost) -> int:
    if isinstance(failure, ReplicaFailure):
        return failure.doubt
    return 0 if failure.end is not None else _UNEXPLAINED
