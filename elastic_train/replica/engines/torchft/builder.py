"""Builds the torchft engine on a rank, and answers torchft's calls for the rank's state."""

from __future__ import annotations

import torch.distributed as dist

from elastic_train.device import detect
from elastic_train.diloco.engine import COLD_START_STEP, NoPeerState
from elastic_train.diloco.updates.outer_state import split
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.net.tls import tls_of
from elastic_train.replica.checkpoint.content import OuterContent
from elastic_train.replica.engines.builder import EngineBuilder, LoopCallbacks
from elastic_train.replica.engines.torchft.engine import SyncHooks, TorchftEngine
from elastic_train.replica.engines.torchft.manager import (
    HealingHooks,
    ManagerAddress,
    ManagerQuorum,
    ReplicaManager,
    make_healing_manager,
)
from elastic_train.replica.engines.torchft.state import export_state, load_state
from elastic_train.replica.engines.torchft.transport import MeteredHTTPTransport
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.training_state import TrainingState


class TorchftBuilder(EngineBuilder):
    """Its replicas do not register, so its group does not ask the registry which peers have ended."""

    def build(
        self,
        context: RankContext,
        state: TrainingState,
        callbacks: LoopCallbacks,
        *,
        group: Group,
        store: dist.TCPStore,
        restored: OuterContent | None,
    ) -> TorchftEngine:
        """Build the torchft engine. The replica becomes a member at the Lighthouse at once."""
        incarnation, config = context.incarnation, context.config
        adapter = TorchftAdapter(context, state, callbacks)
        adapter.manager = make_healing_manager(
            ManagerAddress.of(incarnation, rank=context.rank, ranks=context.replica_group.ranks),
            config=config.diloco,
            min_replicas=config.lighthouse.min_replicas,
            store=store,
            group=group,
            healing=HealingHooks(
                transport=adapter.transport,
                transfer_timeout_s=config.peer_ckpt.timeout_s,
                export_state=adapter.export_state,
                load_state=adapter.load_state,
                first_step=0 if incarnation.joining else COLD_START_STEP,
            ),
            hook=callbacks.on_fault_point,
            on_quorum=adapter.on_quorum,
        )
        adapter.engine = TorchftEngine(
            adapter.manager,
            split(state.model_parts, config.diloco.fragments),
            state.optimizers,
            config.diloco,
            context.schedule,
            pin_memory=detect().pins_memory,
            hooks=adapter.hooks,
        )
        return adapter.engine


class TorchftAdapter:
    """Exports and loads one rank's state for torchft, and logs torchft's quorums and heals."""

    manager: ReplicaManager
    engine: TorchftEngine
    """Both are built with this adapter's callbacks, and set before the first quorum."""

    def __init__(self, context: RankContext, state: TrainingState, callbacks: LoopCallbacks) -> None:
        self._context = context
        self._state = state
        self._received_hash: int | None = None
        self._export_error: Exception | None = None
        incarnation, config = context.incarnation, context.config
        self.transport = MeteredHTTPTransport(
            timeout_s=config.peer_ckpt.timeout_s,
            chunks=config.peer_ckpt.http_chunks,
            advertise_host=incarnation.host,
            on_receive=self._on_receive,
            tls=tls_of(config.peer_ckpt),
        )
        self.hooks = SyncHooks(
            on_fault_point=callbacks.on_fault_point,
            progress=callbacks.data_progress,
            on_state=self._on_state_loaded,
            participants=lambda: self._quorum.participants,
        )

    @property
    def _quorum(self) -> ManagerQuorum:
        quorum = self.manager.quorum
        assert quorum is not None, "a member has entered a quorum"
        return quorum

    def on_quorum(self, quorum: ManagerQuorum) -> None:
        self._context.heartbeat.record_progress(Phase.SYNC)
        if self._export_error is not None:
            raise self._export_error
        self._context.sync_events.on_quorum(quorum.quorum_id, quorum.participants)

    def export_state(self) -> dict[str, object]:
        """Export the state for a joiner. torchft calls this while the main thread waits for the quorum."""
        try:
            self._context.faults.fire_due("snapshot", self._state.counters.step)
            exported = export_state(self._state, self.engine)
        except Exception as error:
            # torchft would only log it, and the joiner would wait for a state that never comes.
            self._export_error = error
            raise
        self._context.sync_events.on_state_served(self.engine.outer_step, exported["hash"])
        return exported

    def load_state(self, exported: dict[str, object]) -> None:
        """Load a donor's state, and verify that the result has the donor's hash."""
        load_state(self._state, self.engine, exported)
        self._received_hash = export_state(self._state, self.engine)["hash"]
        if self._received_hash != exported["hash"]:
            raise NoPeerState("the loaded state differs from the sender's: it was damaged in transfer")

    def _on_receive(self) -> None:
        quorum = self._quorum
        assert quorum.donor is not None
        self._context.sync_events.on_heal_started([quorum.donor], quorum.outer_step)

    def _on_state_loaded(self) -> None:
        donor, transfer = self._quorum.donor, self.transport.received
        assert donor is not None
        assert transfer is not None
        assert self._received_hash is not None
        self._context.sync_events.on_heal_finished(
            donor, {donor: transfer.bytes}, self.engine.outer_step, transfer.duration_s, self._received_hash
        )
        self._context.sync_events.on_joined(self.engine.outer_step, self._state.counters.step)
