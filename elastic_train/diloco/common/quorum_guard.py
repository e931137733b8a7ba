"""The guard: stops an attempt whose quorum lacks a replica that could commit elsewhere, which would split the run.

The Lighthouse forms a quorum without a replica that is late or silent. If every such quorum could commit:

1. Replicas 0 and 1 have committed outer step 7. Replica 1 stalls, and its heartbeats expire.
2. Replica 0 gets a quorum of its own, commits outer step 8, and stalls too.
3. Replica 1 wakes up, gets a quorum of its own, and commits another outer step 8. The run now has two models.

No timeout prevents this, since a stall can outlast any. So the members commit only with proof that no absent replica
can. A replica is *accounted for* if it is in the quorum, is known dead, or answers that it neither has a state nor
loads a later one, or has left without a later one. Silence accounts for nothing.

To account for every replica would make each sync wait for joiners. Voters avoid that. The *voters* of outer step k
committed it themselves, and know of each of their attempts at k + 1 that no replica has committed it. So a replica
stops being one when it loads a state, abstains, or aborts an attempt that was in doubt (``ElasticEngine._vote`` has an
example). A quorum may commit k + 1 in these cases:

1. Every registered replica is accounted for.
2. With DiLoCo and no ``diloco.grace_s``: a voter takes part, and every member of commit k is accounted for. So no
   quorum waits for a joiner.
3. With ``diloco.grace_s``: the participants include voters that are more than half of the members of commit k.

Take two attempts at k + 1. Without a grace window each includes every living voter, and two majorities share one too.
A replica makes one attempt at a time, and a voter goes on to the second only if the first has not committed. If either
attempt is of case 1, it includes every living replica that could take part in the other, or hold its commit. The others
are then behind, and do not count.

The majority is always one of the last commit, so members may retire or be left out one after the other. No case uses
the Lighthouse's memory, and a registry that has restarted never calls a living replica dead.

If all holders of a commit die, a late replica goes on by case 1, and their outer steps are committed again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.common.reports import MemberReport
from elastic_train.lighthouse.grace_window import majority_has_arrived
from elastic_train.lighthouse.members import Member, ReplicaProgress


class LiveMemberMissing(RuntimeError):
    """The quorum lacks a replica that may be alive. A commit could split the run in two."""


class LastCommit(Protocol):
    """What the guard needs of an engine's state."""

    members: list[Member]
    """The participants of the last commit; none before the first."""


class MemberGuard:
    """Prevents a commit without a replica that could commit elsewhere, and tells what the quorum waits for."""

    def __init__(self, last_commit: LastCommit, peers: Peers, rank: int) -> None:
        self._last_commit = last_commit
        self._peers = peers
        self._rank = rank
        self._missing: int | None = None
        """The slot for which the last attempt was stopped."""

    def check(self, attempt: AttemptResult) -> None:
        """Raise ``LiveMemberMissing`` on rank 0 of a participant, unless its quorum may commit."""
        if self._rank != 0 or not attempt.is_participant:
            return
        self._missing = self._find_missing(attempt, voters=sum(report.is_voter for report in attempt.participants))
        if self._missing is not None:
            raise LiveMemberMissing(f"this sync lacks replica {self._missing}, which is not known to be dead")

    def _find_missing(self, attempt: AttemptResult, voters: int) -> int | None:
        """Return the slot of a replica that is not accounted for, but must be."""
        return self._find_unaccounted(attempt, only_members=voters > 0)

    def _find_unaccounted(self, attempt: AttemptResult, *, only_members: bool) -> int | None:
        present, members = {report.slot for report in attempt.reports}, self._last_commit.members
        return self._peers.may_commit_elsewhere(present, members, attempt.outer_step, only_members=only_members)

    def still_training(self, reports: Sequence[MemberReport]) -> list[int]:
        """Return the slots of absent members that have not reached the sync yet."""
        return self._peers.still_training(self._absent(reports))

    def should_hold_back(self, reports: Sequence[MemberReport], slot: int) -> bool:
        """Return on rank 0 whether the absent members wait for a quorum, and make a majority with the lower slots."""
        if self._rank != 0 or self.still_training(reports):
            return False
        absent = sum(not self._peers.is_dead(*member) for member in self._absent(reports))
        return absent > 0 and 2 * (absent + sum(report.slot < slot for report in reports)) > absent + len(reports)

    def tolerated_failures(self, own: Member, max_retries: int) -> int:
        """Return how many attempts in a row may fail for this replica, given ``diloco.max_retries``.

        Syncs fail on all replicas at once. They give up in turn, so that one keeps the run's state. A joiner is first
        while a member lives: the members have synced without it, so it is the likely cause.
        """
        members = sorted(self._last_commit.members)
        if own in members:
            return max_retries + members.index(own)
        member_lives = self._rank == 0 and not all(self._peers.is_dead(*member) for member in members)
        return tolerated_by_joiner(max_retries) if member_lives else max_retries + own.slot

    def wait_reason(self, outer_step: int | None = None) -> str:
        """Return why the quorum has not formed yet, for the log. ``outer_step``: its own, if peers can get ahead."""
        slots = ", ".join(map(str, self._peers.still_training(self._absent(()), confirm=False)))
        if outer_step is not None and self._peers.has_reached(outer_step + 1):
            return "they have synced without it"
        if not slots and self._missing is not None:
            return f"replica {self._missing} does not take part, but is not known to be dead"
        if not slots:
            return "a replica or the sync coordinator is silent, or fewer than lighthouse.min_replicas are there"
        return f"{f'replicas {slots} have' if ',' in slots else f'replica {slots} has'} not reached the sync"

    def _absent(self, reports: Sequence[MemberReport]) -> list[Member]:
        """Return the last commit's members that sent no report. Before the first commit, consider all replicas."""
        present = {report.slot for report in reports}
        members = self._last_commit.members or self._peers.fetch_registered()
        return [Member(slot, incarnation) for slot, incarnation in members if slot not in present]


class HolderGuard(MemberGuard):
    """The guard with averaged gradients. It passes over no replica with a state, as that one could not catch up."""

    def _find_missing(self, attempt: AttemptResult, voters: int) -> int | None:
        return self._find_unaccounted(attempt, only_members=False)


class MajorityGuard(MemberGuard):
    """The guard with ``diloco.grace_s``. A quorum needs a majority of the last commit, or else every living replica."""

    def _find_missing(self, attempt: AttemptResult, voters: int) -> int | None:
        if is_majority(voters, len(self._last_commit.members)):
            return None
        # A majority of the others may have committed, passed that to a joiner, and died.
        return self._find_unaccounted(attempt, only_members=False)

    def still_training(self, reports: Sequence[MemberReport]) -> list[int]:
        """Return the absent slots that have not reached the sync, silent ones too; none once a majority has."""
        progress_by_slot = self._peers.fetch_progress()
        if majority_has_arrived(progress_by_slot.values()):
            return []
        return sorted(slot for slot, _ in _needed(progress_by_slot, reports) if not progress_by_slot[slot].at_sync)

    def _absent(self, reports: Sequence[MemberReport]) -> list[Member]:
        return _needed(self._peers.fetch_progress(), reports)


def tolerated_by_joiner(max_retries: int) -> int:
    """Return how many attempts in a row may fail for a joiner, given ``diloco.max_retries``."""
    return max_retries // 2


def is_majority(voters: int, members: int) -> bool:
    """Return whether so many voters are a strict majority of the last commit's ``members``."""
    return 0 < members < 2 * voters


def _needed(progress_by_slot: Mapping[int, ReplicaProgress], reports: Sequence[MemberReport]) -> list[Member]:
    """Return the replicas that a quorum without a majority lacks: all that hold a state and have not left."""
    present = {report.slot for report in reports}
    return [
        Member(slot, progress.incarnation)
        for slot, progress in progress_by_slot.items()
        if slot not in present and progress.outer_step >= 0 and not progress.left
    ]
