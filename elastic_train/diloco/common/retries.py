"""What follows a failed attempt: another one, a search for a broken link, or in the end a restart of the replica."""

from __future__ import annotations

import json
from collections.abc import Collection

from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.engine import LoopHooks, SyncFailed
from elastic_train.lighthouse.members import Member, is_guest


class Retries:
    """Counts the attempts that have failed since a rank's last commit. All ranks call each method together."""

    def __init__(self, connections: Connections, hooks: LoopHooks) -> None:
        self.failures = 0
        self._connections = connections
        self._hooks = hooks
        self._last_members: set[Member] = set()

    def count(self, outer_step: int, members: Collection[Member], cause: str, duration_s: float | None) -> None:
        """Count a failed attempt, and raise SyncFailed if it was the last allowed.

        Args:
            members: of the last commit.
            duration_s: None: the failure is no fault, and is not logged.
        """
        if duration_s is not None:
            self._connections.sync_events.on_retry(outer_step + 1, self.failures + 1, cause, duration_s, self._late())
        if self._count(self._tolerated(members)):
            raise SyncFailed(f"{self.failures} tries at sync {outer_step + 1} failed, the last: {cause}")
        # This raises if the replica must leave. The wait for a quorum checks that too, but there may be no wait:
        #
        # 1. Replica 1 loses its ReplicaActor. As an orphan it must commit nothing, so it aborts each group it gets.
        # 2. The attempt fails on replicas 0 and 1. Both ask for the next quorum, which comes at once.
        # 3. Replica 1 would abort that group too, and so on, until the healthy replica 0 has used up its retries.
        self._hooks.on_quorum_wait()

    def count_as_joiner(self, cause: str) -> None:
        """As ``count``, for a replica that follows averaged gradients without a state."""
        if self._count(self._connections.config.max_retries // 2):
            text = f"{self.failures} syncs failed while this replica rejoined, the last: {cause}"
            self._connections.sync_events.note(text)
            raise SyncFailed(text)

    def _late(self) -> list[int]:
        """Return the slots for which a rank has given up. If one rank of a peer hangs, only the same rank here does."""
        texts = self._connections.replica_group.gather_texts(json.dumps(self._connections.grace.late))
        return sorted({slot for text in texts for slot in json.loads(text) if not is_guest(slot)})

    def _count(self, tolerated: int) -> bool:
        """Return whether the replica must give up."""
        connections = self._connections
        quorum, self.failures = connections.request.quorum, self.failures + 1
        members, last_members = set(quorum.members if quorum is not None else ()), self._last_members
        self._last_members = members
        # One failure is mostly a death, after which all would probe all in vain. A member that has come to two
        # failed attempts was alive in between.
        if self.failures > 1 and connections.sit_out_if_cut_off([slot for slot, _ in members & last_members]):
            self.failures = 0
        return connections.replica_group.any(self.failures > tolerated)

    def _tolerated(self, members: Collection[Member]) -> int:
        """Return how many attempts in a row may fail.

        Syncs fail on all replicas at once. They give up in turn, so that one keeps the run's state. A joiner is first
        while a member lives: the members have synced without it, so it is the likely cause.
        """
        connections = self._connections
        own, max_retries = connections.settings.member, connections.config.max_retries
        if own in members:
            return max_retries + sorted(members).index(own)
        member_lives = connections.replica_group.rank == 0 and not all(connections.peers.is_dead(*m) for m in members)
        return max_retries // 2 if member_lives else max_retries + own.slot
