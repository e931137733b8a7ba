"""Serves a rank's status and snapshots to its peers, and reports its progress to the registry."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from elastic_train import runtime
from elastic_train.diloco.common.settings import EngineSettings
from elastic_train.diloco.engine import SyncListener
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.lighthouse.members import CommitId, ReplicaProgress, ServedState
from elastic_train.lighthouse.registry_client import RegistryClient, RegistryUnreachable
from elastic_train.peer_ckpt.channel import Channels
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shared_memory import SharedMemory

NO_STATE = -1
"""The outer step of a replica without a state."""

_RETRY_S = 0.2


class ExpectedSync(NamedTuple):
    """When a replica will reach its next sync."""

    at: float
    """On the monotonic clock."""
    step_s: float
    """Seconds of its inner step; 0 if unknown."""


class PeerEndpoint:
    """One rank's server. Rank 0 serves the replica's status, and each rank serves its shard of the state."""

    def __init__(
        self,
        settings: EngineSettings,
        replica_group: ReplicaGroup,
        registry: RegistryClient,
        sync_events: SyncListener,
        memory: SharedMemory | None = None,
    ) -> None:
        """
        Args:
            memory: shared memory that may hold the served tensors.
        """
        self._settings = settings
        self._replica_group = replica_group
        self._registry = registry
        self._sync_events = sync_events
        self._progress = self._reported = ReplicaProgress(settings.incarnation, NO_STATE, at_sync=False, left=False)
        self._state_hash = 0
        self._expected_sync = ExpectedSync(0.0, 0.0)
        self._is_registered = False
        self.summed_step = 0
        """With averaged gradients, the last outer step for whose sum the replica has had all its passes."""
        self.server = PeerServer(
            settings.host,
            settings.token,
            self._answer_status,
            self._on_state_served,
            keep=settings.snapshots,
            memory=memory,
            channels=None if settings.channel_device is None else Channels(settings.host, settings.channel_device),
            tls=settings.tls,
        )

    def register_within(self, timeout_s: float, on_wait: Callable[[], None]) -> None:
        """Register the addresses of all ranks under the slot, unless that is done. Every rank must call this.

        Raises:
            RegistryUnreachable: the registry does not answer in time.
            RegistrationRefused: on rank 0, this incarnation is known to have ended.
        """
        group, deadline = self._replica_group, runtime.monotonic() + timeout_s
        while not self._is_registered:
            # Ranks may be on several hosts.
            addresses = group.gather_texts(self.server.address)
            has_registered = group.rank == 0 and self._registry.register(*self._settings.member, addresses)
            self._is_registered = group.broadcast_bool(has_registered)
            if not self._is_registered:
                on_wait()
                if group.any(runtime.monotonic() > deadline):
                    raise RegistryUnreachable("the sync coordinator did not answer within diloco.quorum_timeout_s")
                runtime.Event().wait(_RETRY_S)

    def rename(self, settings: EngineSettings) -> None:
        """Report the progress so far for another slot. It counts there from the next ``register_within`` on."""
        self._settings, self._is_registered = settings, False
        # A guest that could not follow has left the guest slot, but joins in this one.
        self._reported = self._progress = self._progress._replace(left=False)
        if self._replica_group.rank == 0:
            self._registry.report_progress(settings.slot, self._progress)

    def set_state(self, commit: CommitId | None, state_hash: int, *, tells_registry: bool = True) -> None:
        """Set the state that this replica has. Before the first call it has none.

        Args:
            tells_registry: False: it learns of the state with the next report. It pushes each to every replica.
        """
        outer_step, quorum = commit or (NO_STATE, 0)
        self._state_hash, self._progress = state_hash, self._progress._replace(outer_step=outer_step, quorum=quorum)
        if tells_registry:
            self.set_progress()

    def set_progress(self, **flags: Any) -> None:
        """Change flags of the ``ReplicaProgress``, and report it."""
        self._progress = self._progress._replace(**flags)
        if self._replica_group.rank == 0 and self._progress != self._reported:
            self._reported = self._progress
            self._registry.report_progress(self._settings.slot, self._progress)

    def expect_sync(self, steps: int, step_s: float) -> None:
        """Tell peers that the replica will reach its next sync after ``steps`` inner steps of ``step_s`` each."""
        self._expected_sync = ExpectedSync(runtime.monotonic() + steps * step_s, step_s)

    def report_snapshot(self, header: Mapping[str, Any]) -> None:
        """Notify the registry that all ranks serve this state, or are about to. Runs in a background thread."""
        if self._replica_group.rank == 0:
            commit, host = CommitId(*header["commit"]), self._settings.host
            self._registry.report_served(
                ServedState(self._settings.member, commit, header["state_hash"], host, self.server.load)
            )

    def close(self) -> None:
        self.server.close()

    def _answer_status(self, *_: object) -> Mapping[str, Any]:
        """Called in a thread of the server."""
        sync_at, step_s = self._expected_sync
        return {
            "slot": self._settings.slot,
            **self._progress._asdict(),
            "state_hash": self._state_hash,
            "summed_step": self.summed_step,
            "sync_in_us": round(max(0.0, sync_at - runtime.monotonic()) * 1e6),
            "step_us": round(step_s * 1e6),
        }

    def _on_state_served(self, header: Mapping[str, Any], joiner: str) -> None:
        """Called in a thread of the server."""
        self._sync_events.on_state_served(header["outer_step"], header["whole_hash"])
