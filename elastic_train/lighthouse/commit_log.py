"""The commit log: the one place that decides whether an outer step has happened.

Its last commit is the *head*. It keeps one invariant: the state of every living replica is the head or an ancestor.
``docs/design.md`` has the argument, and ``scripts/commit_model.pml`` a model of it. The rules, and where they are:

1. An attempt commits if all its participants vote for one hash, and its parent is the head (``vote``).
2. A replica takes a state, its own candidate or a peer's copy, only once that is confirmed (``vote``, ``confirm``).
3. After a restart, and when no living replica holds the head, a new *epoch* begins. The log confirms nothing until
   every replica has reported its commit or is known dead. The newest of them is then the head (``_begin_epoch``).
4. A replica that has reported for an epoch ignores the answers of earlier ones (``diloco/common/commit.py``).

No rule uses a clock, or depends on which replicas a quorum has.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from elastic_train import runtime
from elastic_train.lighthouse.members import (
    CommitId,
    CommitOutcome,
    Epoch,
    Holding,
    Holdings,
    Member,
    Verdict,
    Vote,
    is_guest,
    own_slot,
)

logger = logging.getLogger(__name__)

_KEPT_COMMITS = 1 << 14
"""A joiner that asks for an older one fetches a newer state."""


@dataclass
class _Attempt:
    """The votes on a child of the head."""

    hashes: dict[Member, int] = field(default_factory=dict)
    answers: list[runtime.Future[Verdict]] = field(default_factory=list)
    refusal: Verdict | None = None


class CommitLog:
    """Decides the commits of a run. Its callers must not be known dead, and must not call it at the same time."""

    def __init__(self, restarts: int, replicas: Iterable[Member], on_epoch: Callable[[Epoch], None]) -> None:
        """
        Args:
            restarts: of the registry so far.
            replicas: all that may have taken a state from an earlier registry.
            on_epoch: tells the replicas of a new epoch.
        """
        self.epoch = Epoch(restarts, 0)
        self.head: CommitId | None = None
        """None while the replicas report, and if none of them has a state."""
        self.holders: set[Member] = set()
        """The living replicas that have the head, or will as soon as they get their answer."""
        self.unreported: set[Member] = set()
        """The living replicas that have not reported in this epoch."""
        self._on_epoch = on_epoch
        self._commits: dict[int, CommitId] = {}
        """By outer step."""
        self._attempts: dict[CommitId, _Attempt] = {}
        self._replicas = set(replicas)
        self._reports: dict[Member, Holding] = {}
        """The last of this epoch."""
        self._postponed: list[runtime.Future[Verdict]] = []
        self._begin_epoch()

    def admits(self, commit: CommitId) -> bool:
        """Return whether a replica may take a copy of that commit. If no replica has a state, any one will do."""
        return not self.unreported and (self.head is None or self._has(commit))

    def vote(self, vote: Vote) -> runtime.Future[Verdict]:
        """Count a vote, and answer once its attempt is decided. The same vote may come any number of times."""
        if (postponed := self._postpone(vote.member, vote.epoch)) is not None:
            return postponed
        if self._has(vote.commit):
            if vote.state_hash is not None and vote.commit == self.head:
                self.holders.add(vote.member)
            return _answered(CommitOutcome.COMMITTED)
        if vote.parent != self.head:
            return _answered(CommitOutcome.STALE)
        attempt, answer = self._attempts.setdefault(vote.commit, _Attempt()), runtime.Future[Verdict]()
        attempt.answers.append(answer)
        if vote.state_hash is not None:
            attempt.hashes[vote.member] = vote.state_hash
        if vote.gives_up:
            attempt.refusal = attempt.refusal or Verdict(CommitOutcome.ABORTED)
        if attempt.refusal is None and len(attempt.hashes) == vote.participants:
            self._decide(vote.commit, attempt)
        if attempt.refusal is not None:
            _answer_all(attempt.answers, attempt.refusal)
        return answer

    def confirm(self, holding: Holding) -> runtime.Future[Verdict]:
        """Answer whether a replica may take the copy that it has fetched."""
        if (postponed := self._postpone(holding.member, holding.epoch)) is not None:
            return postponed
        if holding.commit is None or not self.admits(holding.commit):
            return _answered(CommitOutcome.STALE)
        self._record_holder(holding.member, holding.commit)
        return _answered(CommitOutcome.COMMITTED)

    def report(self, holding: Holding) -> None:
        """Record what a replica holds: at the start of an epoch, and when that changes without an answer from here."""
        self._count_on(holding.member)
        # A restarted log may wait for a successor that is still a guest. That stays one until a step has committed.
        member = Member(own_slot(holding.member.slot), holding.member.incarnation)
        if holding.epoch != self.epoch or member not in self._replicas or holding == self._reports.get(member):
            return
        self._reports[member] = holding
        if self.unreported:
            self.unreported.discard(member)
            self._rebuild_if_reported()
        else:
            self._record_holder(member, holding.commit)

    def remove_dead(self, is_dead: Callable[[int, int], bool]) -> None:
        """Stop counting on the replicas of which no process is left."""
        dead = {member for member in self._replicas if is_dead(*member)}
        self._replicas -= dead
        self.holders -= dead
        self._reports = {member: report for member, report in self._reports.items() if member not in dead}
        if self.unreported:
            self.unreported -= dead
            self._rebuild_if_reported()
        else:
            self._check_head()

    def holdings(self) -> Holdings:
        steps = {member.slot: report.commit.outer_step for member, report in self._reports.items() if report.commit}
        return Holdings(
            holders=tuple(sorted(member.slot for member in self.holders)),
            reported=tuple(sorted(steps.items())),
            head_step=0 if self.head is None else self.head.outer_step,
        )

    def _has(self, commit: CommitId) -> bool:
        return self._commits.get(commit.outer_step) == commit

    def _count_on(self, member: Member) -> None:
        """Have later epochs wait for that member's report, unless it is a guest: that never takes a commit."""
        if not is_guest(member.slot):
            self._replicas.add(member)

    def _postpone(self, member: Member, epoch: Epoch) -> runtime.Future[Verdict] | None:
        """Return an answer that has the replica ask again, unless it asks in this epoch and the head is known."""
        self._count_on(member)
        if epoch != self.epoch:
            return _answered(CommitOutcome.UNDECIDED)
        if not self.unreported:
            return None
        self._postponed.append(answer := runtime.Future[Verdict]())
        return answer

    def _decide(self, commit: CommitId, attempt: _Attempt) -> None:
        """Commit or refuse an attempt on which all participants have voted."""
        counts = Counter(attempt.hashes[member] for member in sorted(attempt.hashes))
        # The lowest slot breaks a tie.
        state_hash = max(counts, key=counts.__getitem__)
        if len(counts) > 1:
            attempt.refusal = Verdict(CommitOutcome.MISMATCH, state_hash)
            return
        logger.debug("%s follows %s, with the hash %x of %s", commit, self.head, state_hash, attempt.hashes.keys())
        self._append(commit, self._replicas.intersection(attempt.hashes))
        _answer_all(attempt.answers, Verdict(CommitOutcome.COMMITTED))
        self._end_attempts(CommitOutcome.STALE)

    def _append(self, commit: CommitId, holders: Iterable[Member]) -> None:
        self._commits[commit.outer_step] = self.head = commit
        self._commits.pop(commit.outer_step - _KEPT_COMMITS, None)
        self.holders = set(holders)

    def _end_attempts(self, outcome: CommitOutcome) -> None:
        attempts, self._attempts = self._attempts, {}
        for attempt in attempts.values():
            _answer_all(attempt.answers, Verdict(outcome))

    def _record_holder(self, member: Member, commit: CommitId | None) -> None:
        if self.head is None and commit is not None:
            self._append(commit, ())
        (self.holders.add if commit is not None and commit == self.head else self.holders.discard)(member)
        self._check_head()

    def _check_head(self) -> None:
        if self.head is not None and not self.holders:
            self._begin_epoch()

    def _begin_epoch(self) -> None:
        """Forget the log, and ask every replica what it holds.

        No timeout may end that wait. Say replica 1 alone has committed outer step 8, and stalls. If the log went on
        from replica 0's outer step 7, there would be a second outer step 8 when replica 1 wakes up.
        """
        self.epoch = Epoch(self.epoch.restarts, self.epoch.number + 1)
        self.head, self.holders, self._commits = None, set(), {}
        self.unreported, self._reports = set(self._replicas), {}
        self._on_epoch(self.epoch)
        self._end_attempts(CommitOutcome.UNDECIDED)

    def _rebuild_if_reported(self) -> None:
        """By the invariant all reported commits are of one log, so the newest has all others before it."""
        if self.unreported:
            return
        held = {member: report.commit for member, report in self._reports.items() if report.commit is not None}
        self._commits = {commit.outer_step: commit for commit in sorted(held.values())}
        self.head = max(held.values(), default=None)
        self.holders = {member for member, commit in held.items() if commit == self.head}
        logger.info("in %s the head is %s, which %d replicas hold", self.epoch, self.head, len(self.holders))
        _answer_all(self._postponed, Verdict(CommitOutcome.UNDECIDED))


def _answered(outcome: CommitOutcome) -> runtime.Future[Verdict]:
    answer = runtime.Future[Verdict]()
    answer.set_result(Verdict(outcome))
    return answer


def _answer_all(answers: list[runtime.Future[Verdict]], verdict: Verdict) -> None:
    while answers:
        answers.pop().set_result(verdict)
