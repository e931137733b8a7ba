"""A successor gets the state of averaged gradients while its predecessor trains.

Only a member of the quorum gets each step's mean, without which a copy of the state is stale at once. But a slot has
one member. So the successor is a *guest* at first, in a slot that no replica has (``guest_slot``):

1. It fetches the state as any joiner does (``piecewise_heal``), and then goes on applying each mean. It trains nothing,
   and holds no commit. Its failure costs the peers what that of any joiner does.
2. The controller drains its predecessor, and tells the guest once that has ended.
3. The guest has the group for its own slot prepared, and ends the standing quorum.
4. It registers in its own slot, which ends the guest, and has the registry confirm its state. The peers wait for it in
   the next quorum, as they would have for the guest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.engine import SyncFailed
from elastic_train.diloco.gradients.piecewise_heal import PiecewiseHeal
from elastic_train.diloco.gradients.standing_quorum import StandingQuorum
from elastic_train.lighthouse.members import own_slot

_MOST_RESTARTS = 3
"""Of its heal. Its predecessor waits for that, and must not stay on its hosts for good."""


class Guest:
    """A guest's heal, and its way into its own slot. All ranks of a replica call each method together."""

    def __init__(self, connections: Connections, heal: PiecewiseHeal) -> None:
        self.heal = heal
        self.is_slot_free: Callable[[], bool] = lambda: False
        """Asked on rank 0."""
        self._connections = connections
        self._group_polls: Iterator[bool] | None = None

    def check(self, quorum: StandingQuorum) -> None:
        """Raise SyncFailed if it must not follow this quorum's next step. It then heals in its own slot."""
        if self.heal.restarts > _MOST_RESTARTS:
            raise SyncFailed("it has missed too many steps")
        # The Lighthouse counts it beside its predecessor.
        min_replicas = self._connections.live.config.lighthouse.min_replicas
        if len({own_slot(member.slot) for member in quorum.members}) < min_replicas:
            raise SyncFailed("fewer than lighthouse.min_replicas replicas are there")

    def poll_slot(self) -> bool:
        """Return whether its own slot is free. From then on the group for that is prepared."""
        connections, replica_group = self._connections, self._connections.replica_group
        if self._group_polls is None and replica_group.broadcast_bool(self.is_slot_free()):
            connections.plan_for_own_slot()
            self._group_polls = connections.group_planner.poll_group(replica_group, connections.config.timeout_s)
        return self._group_polls is not None

    def poll_group(self) -> bool:
        """Return whether its own slot is free, and a quorum with it there need not wait for its group."""
        self.poll_slot()
        return self._group_polls is not None and not next(self._group_polls, False)
