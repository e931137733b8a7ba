"""The members and the result of an attempt at an outer step, and the exchange of reports that begins it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch

from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.quorum import Quorum, QuorumNumbering, name_replicas
from elastic_train.diloco.common.reports import (
    Excess,
    MemberReport,
    MemberStatus,
    classify,
    excess,
)
from elastic_train.diloco.engine import IncompatibleReplica
from elastic_train.lighthouse.members import CommitId, own_slot


@dataclass(kw_only=True)
class AttemptResult:
    """The result of an attempt on this rank, partial if the attempt failed."""

    quorum: Quorum | None = None
    reports: list[MemberReport] = field(default_factory=list)
    statuses: list[MemberStatus] = field(default_factory=list)
    commits_since: int = 0
    """Commits since the reports. With averaged gradients, one quorum makes many."""
    progress: torch.Tensor | None = None
    """The sum of the participants' ``Contribution.progress``."""
    candidate_hash: int = 0
    """Hash of this rank's part of the candidate."""
    complete: bool = False
    """Whether all data has arrived and, on a participant, the candidate is computed."""
    error: Exception | None = None
    wait_s: float = 0.0
    ready_at: float = 0.0
    """Monotonic time in seconds from which the replica waited only for this attempt."""

    @property
    def commit(self) -> CommitId:
        """What the attempt becomes if it commits. Like ``parent``, it is the same on all members."""
        assert self.quorum is not None
        return CommitId(self.outer_step + 1, self.quorum.key)

    @property
    def parent(self) -> CommitId:
        """The commit that the participants have."""
        return CommitId(self.outer_step, self.commit.quorum if self.commits_since else self.participants[0].quorum)

    @property
    def is_participant(self) -> bool:
        """Whether the reports have arrived, and this replica counts in the average."""
        return bool(self.statuses) and self.status is MemberStatus.OK

    @property
    def status(self) -> MemberStatus:
        """This replica's status."""
        assert self.quorum is not None
        return self.statuses[self.quorum.rank]

    @property
    def participants(self) -> list[MemberReport]:
        """The reports of the participants: the members that count in the average."""
        return self._with_status(MemberStatus.OK)

    @property
    def compared(self) -> list[MemberReport]:
        """The reports of participants and outliers: the members with the newest anchor and a finite update."""
        return self._with_status(MemberStatus.OK, MemberStatus.OUTLIER)

    @property
    def excess(self) -> Excess:
        """How this replica's update compares with the usual."""
        assert self.quorum is not None
        return excess(self.reports[self.quorum.rank], self.compared)

    @property
    def outer_step(self) -> int:
        """The participants' outer step."""
        return max(report.outer_step for report in self.reports) + self.commits_since

    def _with_status(self, *wanted: MemberStatus) -> list[MemberReport]:
        return [report for report, status in zip(self.reports, self.statuses, strict=True) if status in wanted]


def exchange_reports(
    attempt: AttemptResult,
    report: MemberReport,
    peer_group: PeerGroup,
    numbering: QuorumNumbering,
    classify: Callable[[Sequence[MemberReport]], list[MemberStatus]] = classify,
) -> int:
    """Fill in the reports and statuses of an attempt that has its quorum. Return the quorum's display number.

    Raises:
        IncompatibleReplica: this replica is foreign.
        RuntimeError: another member is, or the exchange failed.
    """
    assert attempt.quorum is not None
    peer_group.set_members(attempt.quorum.rank, len(attempt.quorum.members))
    numbering.record(attempt.quorum)
    # The base is no part of the report, on which a replica's ranks must agree. Each learns of a restart by itself.
    rows = peer_group.gather_ints([numbering.base, *report.to_ints()])
    attempt.reports = [MemberReport.from_ints(row[1:]) for row in rows]
    peer_group.names = tuple(f"{report.slot}.{report.incarnation}" for report in attempt.reports)
    number = numbering.agree([row[0] for row in rows])
    attempt.statuses = classify(attempt.reports)
    foreign = [
        report.slot
        for report, status in zip(attempt.reports, attempt.statuses, strict=True)
        if status is MemberStatus.FOREIGN
    ]
    if report.slot in foreign:
        peers = sorted({own_slot(peer.slot) for peer in attempt.reports if peer.slot not in foreign})
        raise IncompatibleReplica(
            f"{name_replicas([report.slot])} has another config or other parameter shapes than most of its peers "
            f"({peers}), or its device rounds otherwise "
            "or has another NCCL (compare `arithmetic` in the ranks' logs): start all replicas from one config"
        )
    if foreign:
        raise RuntimeError(
            f"replicas {[own_slot(slot) for slot in foreign]} run another config or model and are kept out"
        )
    return number
