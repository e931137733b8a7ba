"""The guard: stops an attempt whose quorum lacks a replica that could commit elsewhere, which would split the run.

The Lighthouse forms a quorum without a replica that is late. Only the members can decide whether that quorum may
commit. ``MemberGuard`` waits for every absent member of the last commit that answers and is not behind.

With ``diloco.grace_s``, safety depends on no clock and no report. The *voters* of outer step k committed it themselves,
and have since neither abstained nor loaded a state. ``MajorityGuard`` lets a quorum commit k + 1 in two cases:

1. Its participants include voters that are more than half of the members of commit k.
2. It has every registered replica, except those that are known dead, or that answer that they have no state or have
   left without a later one. It does not pass over a silent replica.

Take two attempts at k + 1. If both are of case 1, they share a voter. A replica makes one attempt at a time, and the
first needs its yes. It goes on to the second only if it knows that no survivor has committed the first: the vote was
refused, or its doubt was resolved as an abort (``in_doubt``). A majority never resolves a doubt. A member that abstains
learns no such thing, which is why it stops being a voter.

If the later attempt is of case 2, it includes every living holder of the earlier commit, so the others are behind and
do not count. If only the earlier one is, it included all voters of the later one, and each has committed or abstained.
The majority is always one of the last commit, so members may retire or be left out one after the other. Neither case
uses the Lighthouse's memory, and a registry that has restarted never calls a living replica dead.

If all members of a commit die, a late replica goes on by case 2, and their outer steps are committed again. Where two
states of one outer step meet, that of the voters wins.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from elastic_train.diloco.peers import Peers
from elastic_train.diloco.votes_and_weights import (
    MemberReport,
    participants_of,
)
from elastic_train.lighthouse.grace_window import majority_has_arrived
from elastic_train.lighthouse.members import Member, ReplicaProgress


class LiveMemberMissing(RuntimeError):
    """The quorum lacks a live member of the last commit. A commit would split the run in two."""


class LastCommit(Protocol):
    """What the guard needs of an engine's state."""

    members: list[Member]
    """The participants of the last commit; none before the first."""


class MemberGuard:
    """Prevents a commit without a live member of the last one, which would split the run in two."""

    def __init__(self, last_commit: LastCommit, peers: Peers, rank: int) -> None:
        self._last_commit = last_commit
        self._peers = peers
        self._rank = rank

    def check(self, reports: list[MemberReport], outer_step: int) -> None:
        """Raise ``LiveMemberMissing`` on rank 0 if an absent member is alive at ``outer_step`` or a later one."""
        if self._rank != 0:
            return
        for slot, incarnation in self._absent(reports):
            if self._peers.is_dead(slot, incarnation):
                continue
            peer_step = self._peers.live_outer_step(slot, incarnation, outer_step)
            if peer_step is not None:
                raise LiveMemberMissing(f"replica {slot} is not in this quorum but is alive at outer step {peer_step}")

    def still_training(self, reports: Sequence[MemberReport]) -> list[int]:
        """Return the slots of absent members that have not reached the sync yet."""
        return self._peers.still_training(self._absent(reports))

    def should_hold_back(self, reports: Sequence[MemberReport], slot: int) -> bool:
        """Return on rank 0 whether the absent members wait for a quorum, and make a majority with the lower slots."""
        if self._rank != 0 or self.still_training(reports):
            return False
        absent = sum(not self._peers.is_dead(*member) for member in self._absent(reports))
        return absent > 0 and 2 * (absent + sum(report.slot < slot for report in reports)) > absent + len(reports)

    def wait_reason(self) -> str:
        """Return why the quorum has not formed yet, for the log."""
        slots = " ".join(map(str, self._peers.still_training(self._absent(()), confirm=False)))
        if not slots:
            return "a replica or the Lighthouse does not answer, or fewer than lighthouse.min_replicas have asked"
        return f"{f'replicas {slots} have' if ' ' in slots else f'replica {slots} has'} not reached the sync"

    def _absent(self, reports: Sequence[MemberReport]) -> list[Member]:
        """Return the last commit's members that sent no report. Before the first commit, consider all replicas."""
        present = {report.slot for report in reports}
        members = self._last_commit.members or self._peers.fetch_registered()
        return [Member(slot, incarnation) for slot, incarnation in members if slot not in present]


class MajorityGuard(MemberGuard):
    """The guard with ``diloco.grace_s``. A quorum needs a majority of the last commit, or else every living replica."""

    def check(self, reports: list[MemberReport], outer_step: int) -> None:
        """Raise ``LiveMemberMissing`` on rank 0 if it has neither."""
        members = self._last_commit.members
        # A member that is behind does not know the last commit, and has no vote.
        if (
            self._rank != 0
            or outer_step < max(report.outer_step for report in reports)
            or has_majority(reports, len(members))
        ):
            return
        slot = self._peers.may_commit_elsewhere({report.slot for report in reports}, members, outer_step)
        if slot is not None:
            raise LiveMemberMissing(f"this quorum lacks replica {slot}, and has no majority of the last commit")

    def still_training(self, reports: Sequence[MemberReport]) -> list[int]:
        """Return the absent slots that have not reached the sync, silent ones too; none once a majority has."""
        progress_by_slot = self._peers.fetch_progress()
        if majority_has_arrived(progress_by_slot.values()):
            return []
        return sorted(slot for slot, _ in _needed(progress_by_slot, reports) if not progress_by_slot[slot].at_sync)

    def _absent(self, reports: Sequence[MemberReport]) -> list[Member]:
        return _needed(self._peers.fetch_progress(), reports)


def has_majority(reports: Sequence[MemberReport], voters: int) -> bool:
    """Return whether a quorum's participants include a strict majority of the last commit's ``voters``.

    A member that abstains does not count: it would not learn of the commit, and could be part of a second majority.
    """
    present = sum(report.is_voter for report in participants_of(reports))
    return 0 < voters < 2 * present


def _needed(progress_by_slot: Mapping[int, ReplicaProgress], reports: Sequence[MemberReport]) -> list[Member]:
    """Return the replicas that a quorum without a majority lacks: all that hold a state and have not left."""
    present = {report.slot for report in reports}
    return [
        Member(slot, progress.incarnation)
        for slot, progress in progress_by_slot.items()
        if slot not in present and progress.outer_step >= 0 and not progress.left
    ]
