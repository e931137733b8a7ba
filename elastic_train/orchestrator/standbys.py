"""Keeps warm standbys beside the replicas. They start one at a time, and only while no replica starts.

Starting a standby takes processor time, most of all on a host without a fork server. That must not slow a recovery.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from elastic_train.orchestrator.actor_group import ReplicaActorGroup
from elastic_train.orchestrator.actor_handle import ReplicaActorLost

logger = logging.getLogger(__name__)

_STANDBY_PAUSE_S = 5.0
_STANDBY_PAUSE_MAX_S = 300.0
"""Backoff before a lost or failed standby is replaced. It doubles with each loss in a row on one host."""


class StandbyGate:
    """Shared by all replicas whose processes run on the same machine."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._starting: set[int] = set()
        self._none_starting = asyncio.Event()
        self._none_starting.set()

    def on_start_began(self, slot: int) -> None:
        """Record that a replica is starting."""
        self._starting.add(slot)
        self._none_starting.clear()

    def on_start_ended(self, slot: int) -> None:
        """Record that a replica has done its first step, or has failed before it."""
        self._starting.discard(slot)
        if not self._starting:
            self._none_starting.set()

    @asynccontextmanager
    async def take_turn(self) -> AsyncIterator[None]:
        """Wait until a standby may start, and keep other standbys out during the block."""
        async with self._lock:
            await self._none_starting.wait()
            yield


class StandbyKeeper:
    """Replaces the standbys of one slot when they are used or lost."""

    def __init__(self, slot: int, gate: StandbyGate, actor_group: Callable[[], ReplicaActorGroup | None]) -> None:
        self.slot = slot
        self._gate = gate
        self._actor_group = actor_group
        self.training = asyncio.Event()
        """Set after the current incarnation's first step. A standby may start from then on."""

    async def keep_warm(self, number: int) -> None:
        """Keep standby ``number`` warm whenever the replica trains. Runs until cancelled."""
        pause_s, actor_group = _STANDBY_PAUSE_S, None
        while True:
            await self.training.wait()
            if self._actor_group() is not actor_group:
                # A standby that ended with its host says nothing about those on the next.
                pause_s, actor_group = _STANDBY_PAUSE_S, self._actor_group()
            try:
                if await self._run_standby(number):
                    pause_s = _STANDBY_PAUSE_S
                    continue
            except ReplicaActorLost as lost:
                logger.info("replica %d: its standby was lost with its ReplicaActor: %s", self.slot, lost)
            for _ in range(round(pause_s / _STANDBY_PAUSE_S)):
                await asyncio.sleep(_STANDBY_PAUSE_S)
                if self._actor_group() is not actor_group:
                    break
            pause_s = min(2 * pause_s, _STANDBY_PAUSE_MAX_S)

    async def _run_standby(self, number: int) -> bool:
        """Start a standby and wait until it is gone. Return False if it was lost or failed to start."""
        async with self._gate.take_turn():
            if not self.training.is_set():
                return True
            actor_group = self._actor_group()
            if actor_group is None:
                return False
            await actor_group.make_standby(number)
        return await actor_group.wait_until_standby_gone(number)
