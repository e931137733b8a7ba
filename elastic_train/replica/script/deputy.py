"""Lets another replica save the weights if the first fails just as its script is to do so.

The others cannot repeat lines that they have skipped. So where ``run.is_first`` decides on a save, one of them, the
*deputy*, gets its answer only once the first is past those lines, or never will be.
"""

from __future__ import annotations

import math

from elastic_train import runtime
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.gradients.engine import GradientEngine
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.loop import TrainingLoop

_FIRST_POLL_S, _LAST_POLL_S = 0.001, 0.05
_QUORUM_S = 1.0
"""A first that has not left its quorum by then asks for another, and comes to its lines after that."""


class Deputy:
    """One rank's part in that. With DiLoCo the replicas have different weights, so none can stand in for another."""

    def __init__(self, loop: TrainingLoop) -> None:
        self._loop = loop
        self._awaited = 0
        """The last mark that it has waited for."""

    def mark(self, step: int, *, has_stepped: bool) -> None:
        """Tell the deputy that the script has run its lines before or after ``run.step``."""
        if isinstance(engine := self._loop.engine, GradientEngine):
            engine.connections.endpoint.mark = _mark(step, has_stepped)

    def await_first(self, step: int, *, has_stepped: bool) -> None:
        """On the deputy's rank 0: wait for the first's ``mark``, and become the first if that fails."""
        loop, mark = self._loop, _mark(step, has_stepped)
        # The highest slot is the least likely to share a host with the first.
        is_deputy = not loop.is_first and max(loop.participants, default=-1) == loop.context.incarnation.slot
        if is_deputy and mark > self._awaited and isinstance(loop.engine, GradientEngine):
            self._awaited = mark
            loop.is_first = self._has_failed(loop.engine, min(loop.participants), mark, has_stepped)

    def _has_failed(self, engine: GradientEngine, first: int, mark: int, has_stepped: bool) -> bool:
        context, peers = self._loop.context, engine.connections.peers
        # The replica's other ranks wait too, and must not count as hung.
        limit_s = min(context.config.recovery.hang_timeout_s / 2, engine.connections.config.grace_s or math.inf)
        began, pause_s = runtime.monotonic(), _FIRST_POLL_S
        while (status := peers.fetch_status(first)) or first in peers.membership.peers:
            waited_s = runtime.monotonic() - began
            if status and status["mark"] >= mark:
                return False
            # It is a new process, has left, or has missed this step.
            if status and (status["outer_step"] == NO_STATE or status["left"] or (status["at_sync"] and has_stepped)):
                return True
            if waited_s > limit_s or (status and status["at_sync"] and waited_s > _QUORUM_S):
                return status is None
            context.heartbeat.record_progress(Phase.STEP)
            runtime.sleep(pause_s)
            pause_s = min(1.5 * pause_s, _LAST_POLL_S)
        return True


def _mark(step: int, has_stepped: bool) -> int:
    return 2 * step + has_stepped
