"""Writes the replicas' records to the run's ``events.jsonl`` and ``metrics.jsonl``.

Ranks write to a segment on their own host (``replica/log_segments.py``). The controller reads the segments through the
ReplicaActors, and is the only writer of both files. Of a report that every replica writes, it logs the first.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from elastic_train.events import OnceFilter, Record
from elastic_train.orchestrator.actor_group import ReplicaActorGroup
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.replica.incarnation import Incarnation, SegmentOffsets
from elastic_train.replica.log_segments import SegmentRecords

logger = logging.getLogger(__name__)


class SegmentMerger:
    """Copies the events and metrics that a slot's processes write on their hosts into the run's log."""

    def __init__(self, slot: int, run: RunContext, actor_group: Callable[[], ReplicaActorGroup | None]) -> None:
        self.slot = slot
        self._run = run
        self._actor_group = actor_group
        self._subscribers: list[Callable[[Record], None]] = []
        self._incarnation: Incarnation | None = None
        self._once_filters: dict[int, OnceFilter] = {}
        """That of each incarnation's run attempt. A late report must not hide those that follow a restore."""
        self.offsets: list[SegmentOffsets] = [SegmentOffsets()]
        """How far the segments of the present allocation were read, by host."""
        self.step = 0
        """The inner step of the last merged metrics."""
        self._merging = asyncio.Lock()

    @property
    def incarnation(self) -> Incarnation | None:
        """The slot's newest incarnation. Set it while its run attempt is the current one."""
        return self._incarnation

    @incarnation.setter
    def incarnation(self, incarnation: Incarnation) -> None:
        self._incarnation = incarnation
        self._once_filters.setdefault(incarnation.number, self._run.run_attempt.once_filter)

    def subscribe(self, callback: Callable[[Record], None]) -> None:
        """Call ``callback`` with each event of this slot's hosts, once it is in the log."""
        self._subscribers.append(callback)

    async def merge(self) -> None:
        """Merge the slot's new events and metrics into the run's log."""
        async with self._merging:
            actor_group, incarnation = self._actor_group(), self.incarnation
            if actor_group is None or incarnation is None:
                return
            await asyncio.gather(
                *(
                    self._merge_host(actor_group, incarnation, host_index)
                    for host_index in range(len(incarnation.hosts))
                )
            )

    async def _merge_host(self, actor_group: ReplicaActorGroup, incarnation: Incarnation, host_index: int) -> None:
        while True:
            try:
                records = await actor_group.read_segment(host_index, self.offsets[host_index])
            except (ReplicaActorLost, TimeoutError) as error:
                # The pending call reports a dead ReplicaActor. Its successor reads on from this offset.
                logger.info("replica %d: its events could not be read: %s", self.slot, error)
                return
            if incarnation is not self.incarnation or records.offsets == self.offsets[host_index]:
                return
            self._append(records, host_index)
            if records.is_at_end:
                return

    async def wait_for_events(self, within_s: float) -> None:
        """Wait until the slot may have new events to merge, at most ``within_s``."""
        actor_group, incarnation = self._actor_group(), self.incarnation
        if actor_group is None or incarnation is None:
            return
        try:
            await actor_group.wait_for_segment_growth(self.offsets, within_s)
        except (ReplicaActorLost, TimeoutError) as error:
            logger.info("replica %d: cannot wait for new events: %s", self.slot, error)

    def _append(self, records: SegmentRecords, host_index: int) -> None:
        self.offsets[host_index] = records.offsets
        for event in records.events:
            once_filter = self._once_filters.get(event.get("incarnation", -1), self._run.run_attempt.once_filter)
            if (admitted := once_filter.admit(event)) is None:
                continue
            numbered = self._run.log.append(admitted)
            for subscriber in self._subscribers:
                subscriber(numbered)
        for record in records.metrics:
            self.step = record["step"]
            self._run.metrics.append(record)
            for subscriber in self._run.on_metrics:
                try:
                    subscriber(record)
                except Exception:
                    logger.exception("a reader of the metrics failed")
