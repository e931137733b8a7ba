"""The grace window of ``diloco.grace_s``: when a quorum stops waiting for late replicas.

It decides only when a quorum forms. Whether that quorum may commit is up to its members
(``diloco/common/quorum_guard.py``), so a stale report can cost time but not split the run.

At the window's end the relay (``actor``) withholds the heartbeats of the replicas that have not arrived, and the
Lighthouse forms the quorum without them. So a window lasts at least ``RunConfig.known_death_ms``. A replica that was
not in the last quorum is not awaited, so a hang costs one window.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from elastic_train.lighthouse.members import ReplicaProgress


def newest_voters(reports: Collection[ReplicaProgress]) -> list[ReplicaProgress]:
    """Return the reports of the last commit's members that may take part in the next one."""
    newest = max((report.outer_step for report in reports), default=-1)
    return [report for report in reports if report.outer_step == newest and report.voters and not report.left]


def majority_has_arrived(reports: Collection[ReplicaProgress]) -> bool:
    """Return whether a strict majority of the last commit's members has reached the sync."""
    arrived = [report for report in newest_voters(reports) if report.at_sync]
    return bool(arrived) and 2 * len(arrived) > arrived[0].voters


class _Opening(NamedTuple):
    outer_step: int
    time: float


class GraceWindow:
    """Opens when a strict majority of the last commit's members has reached the sync."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._opened: _Opening | None = None

    def awaited(self, living: Iterable[int], reports: Mapping[int, ReplicaProgress], now: float) -> list[int]:
        """Return those of the ``living`` slots that a quorum may wait for, or include.

        A replica that is behind needs no window. It may be catching up with a request pending, and would stall the
        quorum that includes it.
        """
        by_slot = {slot: reports.get(slot) for slot in living}
        reported = [report for report in by_slot.values() if report is not None]
        if self.poll_expired(reported, now):
            return [slot for slot, report in by_slot.items() if report is not None and report.at_sync]
        newest = max((report.outer_step for report in reported), default=-1)
        return [
            slot for slot, report in by_slot.items() if report is None or report.at_sync or report.outer_step == newest
        ]

    def poll_expired(self, reports: Collection[ReplicaProgress], now: float) -> bool:
        """Return whether the majority has waited long enough, by the reports of the living replicas."""
        if not majority_has_arrived(reports):
            self._opened = None
            return False
        newest = max(report.outer_step for report in reports)
        if self._opened is None or self._opened.outer_step != newest:
            self._opened = _Opening(newest, now)
        return now - self._opened.time >= self._seconds
