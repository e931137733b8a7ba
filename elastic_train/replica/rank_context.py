"""What the parts of a rank share, and what lasts for a whole incarnation. It holds nothing that trains."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from elastic_train.config import RunConfig
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.revision import LiveConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.health.heartbeat import Heartbeat
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.sync_events import SyncEvents
from elastic_train.storage.store_path import Location, location


@dataclass(frozen=True, kw_only=True)
class RankContext:
    """A rank's settings, and its connections to the replica's other ranks, the ReplicaActor and the event log."""

    incarnation: Incarnation
    device: torch.device
    live: LiveConfig
    replica_group: ReplicaGroup
    heartbeat: Heartbeat
    sync_events: SyncEvents
    faults: FaultPlan

    @property
    def config(self) -> RunConfig:
        """That of the present revision."""
        return self.live.config

    @property
    def schedule(self) -> OuterSchedule:
        """That of the present revision."""
        return self.live.schedule

    @property
    def rank(self) -> int:
        return self.replica_group.rank

    @property
    def checkpoint_folder(self) -> Location:
        return location(self.config.checkpoint.folder, self.incarnation.run_dir)
