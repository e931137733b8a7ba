"""Sums the commits between two that are logged, and watches their loss for spikes.

All participants log the same commits, so their events agree on the tokens between them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.recent_syncs import RecentSyncs
from elastic_train.diloco.common.sync_alerts import SyncAlerts
from elastic_train.diloco.engine import LoopHooks, Sync
from elastic_train.diloco.gradients.standing_quorum import StandingQuorum
from elastic_train.diloco.gradients.step import AveragedStep


@dataclass
class _MeanLoss:
    total: float = 0.0
    labels: int = 0

    def add(self, step: AveragedStep) -> None:
        self.total += step.loss * step.labels
        self.labels += step.labels

    @property
    def value(self) -> float | None:
        return self.total / self.labels if self.labels else None


class CommitSums:
    """The commits of one rank that are not logged yet. All ranks of a replica call each method together."""

    def __init__(self, connections: Connections, hooks: LoopHooks, losses: Sequence[float]) -> None:
        """``losses`` are the means of the last ``diloco.sync_every`` steps each, as ``self.losses`` returns them."""
        self._connections = connections
        self._alerts = SyncAlerts(connections.replica_group.rank, connections.live, hooks, connections.sync_events)
        self.restart(losses)

    def restart(self, losses: Sequence[float]) -> None:
        """Forget the commits of a state that was replaced."""
        self._intervals = len(losses)
        self._recent = RecentSyncs.resumed(1, self._intervals, losses)
        self._unlogged: Sync | None = None
        self._grad_norm = 0.0
        self._loss, self._interval_loss = _MeanLoss(), _MeanLoss()

    def losses(self) -> list[float]:
        return self._recent.losses()

    def add(self, sync: Sync, step: AveragedStep, grad_norm: float, quorum: StandingQuorum) -> None:
        before = self._unlogged
        self._unlogged = (
            sync
            if before is None
            else replace(
                sync,
                commits=before.commits + 1,
                tokens=before.tokens + sync.tokens,
                all_tokens=(before.all_tokens or 0) + (sync.all_tokens or 0),
                wait_s=before.wait_s + sync.wait_s,
                reduce_s=before.reduce_s + sync.reduce_s,
            )
        )
        self._grad_norm = grad_norm
        self._loss.add(step)
        self._interval_loss.add(step)
        if self._connections.live.schedule.ends_interval(step.outer_step):
            self._watch_loss(step.outer_step, quorum)

    def take(self) -> Sync | None:
        """Return the last commit with the sums of all that are not logged, which it then counts as; None if it is."""
        sync, self._unlogged = self._unlogged, None
        if sync is None:
            return None
        loss, self._loss = self._loss.value, _MeanLoss()
        sent = sum(self._connections.replica_group.gather_int(self._connections.peer_group.take_bytes()))
        return replace(sync, is_logged=True, bytes=sent, loss=loss, grad_norm=self._grad_norm)

    def _watch_loss(self, outer_step: int, quorum: StandingQuorum) -> None:
        loss, self._interval_loss = self._interval_loss.value, _MeanLoss()
        self._intervals += 1
        if loss is None:
            return
        schedule, number = self._connections.live.schedule, self._intervals
        interval = schedule.sync_every_at(schedule.start(outer_step - 1))
        spike = self._recent.add(number, [replace(quorum.opening.participants[0], loss=loss, labels=1)])
        if spike is not None:
            good_outer_step = outer_step
            for _ in range(number - spike.good_outer_step):
                good_outer_step -= schedule.sync_every_at(schedule.start(max(0, good_outer_step - 1)))
            self._alerts.report_spike(outer_step, replace(spike, good_outer_step=good_outer_step), interval)
