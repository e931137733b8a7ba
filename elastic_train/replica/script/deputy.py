"""Lets another replica save the weights if the first fails just as its script is to do so.

The others cannot repeat lines that they have skipped. So where ``run.is_first`` decides on a save, one of them, the
*deputy*, gets its answer only once the first is past those lines, or never will be.
"""

from __future__ import annotations

from elastic_train import runtime
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.gradients.engine import GradientEngine
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.loop import TrainingLoop

_FIRST_POLL_S, _LAST_POLL_S = 0.001, 0.05
_QUORUM_S = 1.0
"""A first that has not left its quorum by then asks for another, and comes to its lines after that."""


def await_first(loop: TrainingLoop, *, has_stepped: bool) -> None:
    """On the deputy: wait until the first has run its lines before or after ``run.step``, or take its place.

    Each rank waits by itself, so that none counts as hung. With DiLoCo the replicas have different weights, so none
    stands in for another.
    """
    # The highest slot is the least likely to share a host with the first.
    is_deputy = not loop.is_first and max(loop.participants, default=-1) == loop.context.incarnation.slot
    if is_deputy and isinstance(loop.engine, GradientEngine):
        loop.is_first = _has_first_failed(loop, loop.engine, has_stepped)


def _has_first_failed(loop: TrainingLoop, engine: GradientEngine, has_stepped: bool) -> bool:
    first, peers, hang_s = min(loop.participants), engine.connections.peers, loop.context.config.recovery.hang_timeout_s
    # A replica shows a commit only after its script's lines, and comes to a sum only after its passes.
    field, step = ("outer_step", engine.outer_step) if has_stepped else ("summed_step", engine.outer_step + 1)
    began, pause_s = runtime.monotonic(), _FIRST_POLL_S
    while (status := peers.fetch_status(first)) or first in peers.membership.peers:
        waited_s = runtime.monotonic() - began
        if status and status[field] >= step:
            return False
        # It is a new process, has left, or has missed this step.
        if status and (status["outer_step"] == NO_STATE or status["left"] or (status["at_sync"] and has_stepped)):
            return True
        # The watchdog has ended one that hangs by then.
        if waited_s > 2 * hang_s or (status and status["at_sync"] and waited_s > _QUORUM_S):
            return status is None
        loop.context.heartbeat.record_progress(Phase.STEP)
        runtime.sleep(pause_s)
        pause_s = min(1.5 * pause_s, _LAST_POLL_S)
    return True
