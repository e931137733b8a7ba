"""Serves a rank's status and snapshots to its peers, and reports its progress to the registry."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from elastic_train import runtime
from elastic_train.diloco.common.in_doubt import AttemptLog, AttemptReply
from elastic_train.diloco.common.settings import EngineSettings
from elastic_train.diloco.engine import SyncListener
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.lighthouse.members import ReplicaProgress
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


class _StateId(NamedTuple):
    """The state that a replica holds. One value, since the server's threads read it while it changes."""

    outer_step: int
    state_hash: int


def status_of(
    *,
    slot: int,
    incarnation: int,
    outer_step: int,
    state_hash: int,
    left: bool,
    at_sync: bool,
    reply: AttemptReply,
    loading: int = NO_STATE,
) -> Mapping[str, Any]:
    """Return the status response that ``Peers`` reads.

    A negative outer step means no state. A replica that has left still serves its state, but commits nothing.
    ``loading`` is the outer step of a state that is on its way to the replica.
    """
    return {
        "slot": slot,
        "incarnation": incarnation,
        "outer_step": outer_step,
        "state_hash": state_hash,
        "loading": loading,
        "left": left,
        "at_sync": at_sync,
        **reply.as_mapping(),
    }


class PeerEndpoint:
    """One rank's server. Rank 0 serves the replica's status, and each rank serves its shard of the state."""

    def __init__(
        self,
        settings: EngineSettings,
        replica_group: ReplicaGroup,
        registry: RegistryClient,
        attempt_log: AttemptLog,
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
        self._attempt_log = attempt_log
        self._sync_events = sync_events
        self._state_id = _StateId(NO_STATE, 0)
        self.loading = NO_STATE
        """The outer step that is on its way here. Its donor may die after the last byte, so a guard must know of it."""
        self._left = False
        self._at_sync = False
        self._voters = 0
        self._expected_sync = ExpectedSync(0.0, 0.0)
        self._progress: ReplicaProgress | None = None
        """The last that was sent to the registry."""
        self._notifying = runtime.Lock()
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

    def register(self) -> bool:
        """Register the addresses of all ranks under the slot. Every rank must call this.

        Returns:
            False if the registry does not answer.

        Raises:
            RegistrationRefused: on rank 0, this incarnation is known to have ended.
        """
        # Ranks may be on several hosts.
        addresses = self._replica_group.gather_texts(self.server.address)
        registered = False
        if self._replica_group.rank == 0:
            registered = self._registry.register(self._settings.slot, self._settings.incarnation, addresses)
        return self._replica_group.broadcast_bool(registered)

    def register_within(self, timeout_s: float, on_wait: Callable[[], None]) -> None:
        """As ``register``, but retry while the registry is down. Raises RegistryUnreachable."""
        deadline, pause = runtime.monotonic() + timeout_s, runtime.Event()
        while not self.register():
            on_wait()
            if self._replica_group.any(runtime.monotonic() > deadline):
                raise RegistryUnreachable("the sync coordinator did not answer within diloco.quorum_timeout_s")
            pause.wait(_RETRY_S)

    def set_state(self, outer_step: int, state_hash: int, *, tells_registry: bool = True) -> None:
        """Set the state that status responses report. Before the first call they report none.

        Args:
            tells_registry: False: it learns of the state with the next report. It pushes each to every replica.
        """
        self._state_id, self.loading = _StateId(outer_step, state_hash), NO_STATE
        if tells_registry:
            self._report_progress()

    def set_at_sync(self, at_sync: bool) -> None:
        """Set whether the replica has requested a quorum since its last commit."""
        self._at_sync = at_sync
        self._report_progress()

    def set_voters(self, voters: int) -> None:
        """Set ``ReplicaProgress.voters`` for the next report."""
        self._voters = voters

    def expect_sync(self, steps: int, step_s: float) -> None:
        """Tell peers that the replica will reach its next sync after ``steps`` inner steps of ``step_s`` each."""
        self._expected_sync = ExpectedSync(runtime.monotonic() + steps * step_s, step_s)

    def report_snapshot(self, header: Mapping[str, Any]) -> None:
        """Notify the registry that all ranks serve this state, or are about to. Runs in a background thread.

        Skip the notification while the previous one is unanswered.
        """
        if self._replica_group.rank != 0 or not self._notifying.acquire(blocking=False):
            return
        try:
            self._registry.report_state(
                self._settings.slot,
                self._settings.incarnation,
                outer_step=header["outer_step"],
                state_hash=header["state_hash"],
                host=self._settings.host,
                load=self.server.load,
            )
        finally:
            self._notifying.release()

    def leave(self) -> None:
        """Mark this replica as left. Peers stop waiting for it, but can still fetch its state."""
        self._left = True
        self._report_progress()

    def close(self) -> None:
        self.server.close()

    def _report_progress(self) -> None:
        progress = ReplicaProgress(
            self._settings.incarnation, self._state_id.outer_step, self._at_sync, self._left, self._voters
        )
        if self._replica_group.rank == 0 and progress != self._progress:
            self._progress = progress
            self._registry.report_progress(self._settings.slot, progress)

    def _answer_status(self, attempt: str, dead: frozenset[int]) -> Mapping[str, Any]:
        """Called in a thread of the server."""
        # In this order: a state that has just arrived must show in one of the two.
        loading, (outer_step, state_hash) = self.loading, self._state_id
        sync_at, step_s = self._expected_sync
        status = status_of(
            slot=self._settings.slot,
            incarnation=self._settings.incarnation,
            outer_step=outer_step,
            state_hash=state_hash,
            left=self._left,
            at_sync=self._at_sync,
            reply=self._attempt_log.answer(attempt, dead),
            loading=loading,
        )
        return {
            **status,
            "sync_in_us": round(max(0.0, sync_at - runtime.monotonic()) * 1e6),
            "step_us": round(step_s * 1e6),
        }

    def _on_state_served(self, header: Mapping[str, Any], joiner: str) -> None:
        """Called in a thread of the server."""
        self._sync_events.on_state_served(header["outer_step"], header["whole_hash"])
