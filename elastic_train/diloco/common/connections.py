"""One rank's connections to the Lighthouse, the registry and its peers.

Both ways of averaging use them. A run that changes from gradients to DiLoCo keeps them, so it stays a member.
"""

from __future__ import annotations

from collections.abc import Callable

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.commit import CommitProtocol
from elastic_train.diloco.common.group_planner import GroupPlanner
from elastic_train.diloco.common.in_doubt import AttemptLog
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.peer_endpoint import PeerEndpoint
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.common.quorum import QuorumNumbering, QuorumRequest
from elastic_train.diloco.common.settings import EngineSettings
from elastic_train.diloco.engine import LoopHooks, SyncListener
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.lighthouse.members import JoinStage
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.client import PeerClient
from elastic_train.peer_ckpt.shared_memory import SharedMemory

_DEATH_DETECTION_S = 15.0
"""The longest time from the death of a process until its peers detect it."""


class Connections:
    """The membership of one rank, its groups, its server, and the vote. All ranks call each method together."""

    def __init__(
        self,
        settings: EngineSettings,
        *,
        config: DilocoConfig,
        replica_group: ReplicaGroup,
        group: Group,
        make_quorum_request: Callable[[], QuorumRequest],
        hooks: LoopHooks,
        sync_events: SyncListener,
        pin_memory: bool = False,
        memory: SharedMemory | None = None,
        registry: RegistryClient | None = None,
        group_planner: GroupPlanner | None = None,
        frozen: FrozenParameters | None = None,
    ) -> None:
        """
        Args:
            group: the reconfigurable group that ``make_quorum_request``'s manager configures.
            make_quorum_request: creates the manager. From then on the replica sends heartbeats, and peers wait for it.
            pin_memory: page-lock the buffers of exchanges that lie on the host.
            memory: holds DiLoCo's fragments and snapshots for the next incarnation. None: use ordinary memory.
            registry: this rank's client of ``settings.registry``; None: make one.
            group_planner: prepares ``group``'s next set-ups, for a joiner since before its state; None: make one.
            frozen: which the rank's server offers to peers that hold others.
        """
        self.settings = settings
        self.config = config
        self.replica_group = replica_group
        self.group = group
        self.sync_events = sync_events
        self.memory = memory
        self.frozen = frozen or FrozenParameters()
        self.numbering = QuorumNumbering(settings.quorums_before)
        self._hooks = hooks
        self._make_quorum_request = make_quorum_request
        self._request: QuorumRequest | None = None
        registry = registry or RegistryClient(settings.registry, settings.token, tls=settings.tls)
        self.group_planner = group_planner or GroupPlanner(
            group.prepared,
            registry,
            member=settings.member,
            rank=replica_group.rank,
            host=settings.host,
            is_enabled=config.prepare_groups,
        )
        attempt_log = AttemptLog()
        self.peers = Peers(
            settings.slot,
            replica_group.rank,
            registry,
            PeerClient(settings.token, channel_device=settings.channel_device, tls=settings.tls),
            transfers=settings.transfers,
            incarnation=settings.incarnation,
            host=settings.host,
        )
        self.endpoint = PeerEndpoint(settings, replica_group, registry, attempt_log, sync_events, memory)
        self.endpoint.server.constant = self.frozen.served
        self.peer_group = PeerGroup(group, pin_memory=pin_memory, on_operation=hooks.on_alive)
        self.protocol = CommitProtocol(
            slot=settings.slot,
            replica_group=replica_group,
            peer_group=self.peer_group,
            attempt_log=attempt_log,
            peers=self.peers,
            on_fault_point=hooks.on_fault_point,
            on_wait=hooks.on_wait,
            doubt_timeout_s=max(2 * config.timeout_s, settings.watchdog_s + _DEATH_DETECTION_S),
        )

    @property
    def is_member(self) -> bool:
        return self._request is not None

    @property
    def request(self) -> QuorumRequest:
        assert self._request is not None, "the rank is a member from open_membership on"
        return self._request

    def register(self) -> None:
        """Register the addresses of the replica's servers. Raises RegistryUnreachable."""
        self.endpoint.register_within(self.config.quorum_timeout_s, self._hooks.on_wait)

    def begin_join(self) -> None:
        """Register as a joiner. One that was late at the cold start stops being a member, so that no peer waits."""
        self.close_membership(JoinStage.BUILDING)
        self.register()

    def await_group(self) -> None:
        """Wait for a joiner's prepared group. A quorum that included it earlier would set one up inside the sync."""
        self.group_planner.await_group(self.replica_group, self.config.timeout_s, self._hooks.on_wait)

    def open_membership(self) -> None:
        """Become a member at the Lighthouse, unless this rank is one."""
        if self._request is None:
            self._request = self._make_quorum_request()
            self.group_planner.enter(JoinStage.ANNOUNCED)

    def request_quorum(self, outer_step: int) -> None:
        """Request a quorum without waiting, unless a request is pending."""
        self.group_planner.on_sync_started()
        self.request.send(outer_step)
        self.endpoint.set_at_sync(True)

    def extend_retired(self, retired: tuple[int, ...], common_count: int) -> tuple[int, ...]:
        """Return ``retired`` and the further slots among the first ``common_count``, which every member knows."""
        is_root, new = self.replica_group.rank == 0, range(len(retired), common_count)
        return (*retired, *(self.replica_group.broadcast_int(self.peers.retired[i] if is_root else 0) for i in new))

    def close_membership(self, stage: JoinStage = JoinStage.ABSENT) -> None:
        self.group_planner.enter(stage)
        if self._request is not None:
            if self._request.pending:
                self._request.abandon(self.group.abort)
            self._request.shutdown()
            self._request = None

    def leave(self) -> None:
        """End the membership for good. The server goes on serving the state."""
        self.close_membership()
        self.endpoint.leave()

    def close(self) -> None:
        self.endpoint.close()
        self.close_membership()
        self.group_planner.close()
