"""The grace window of ``diloco.grace_s``: when a quorum stops waiting for late replicas.

It decides only when a quorum forms. Whether that quorum may commit is up to its members (``diloco/grace.py``), so a
stale report can cost time but not split the run.
"""

from __future__ import annotations

from collections.abc import Collection

from elastic_train.lighthouse.members import ReplicaProgress


class GraceWindow:
    """Opens when a strict majority of the last commit's members has reached the sync."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._opened: tuple[int, float] | None = None
        """The outer step, and the time."""

    def is_over(self, reports: Collection[ReplicaProgress], now: float) -> bool:
        """Return whether the majority has waited long enough, by the reports of the living replicas."""
        newest = max((report.outer_step for report in reports), default=-1)
        arrived = [
            report
            for report in reports
            if report.outer_step == newest and report.at_sync and report.voters and not report.left
        ]
        if not arrived or 2 * len(arrived) <= arrived[0].voters:
            self._opened = None
            return False
        if self._opened is None or self._opened[0] != newest:
            self._opened = (newest, now)
        return now - self._opened[1] >= self._seconds
