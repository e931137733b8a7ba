"""A replica's side of a commit. It takes no state unless the registry has confirmed it (``lighthouse/commit_log.py``).

An all-reduce can succeed on one member and fail on another. If replica 2 dies in the last bucket, replica 0 may have
the whole mean while replica 1 does not. So the result stays a candidate: the ranks of a replica gather their results,
rank 0 votes for them all, and the registry answers once every participant has voted. A replica without an answer asks
again. It never concludes anything from silence, and even after giving an attempt up it waits to hear how that ended.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from elastic_train import runtime
from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.engine import LoopHooks, SyncFailed, SyncListener
from elastic_train.diloco.int_record import IntRecord
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.lighthouse.members import CommitId, CommitOutcome, Epoch, Holding, Member, Verdict, Vote, parse
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.net.http_client import RequestFailed
from elastic_train.tensors.hashes import combine

_POLL_S = 0.1
_UNDECIDED = Verdict(CommitOutcome.UNDECIDED)
_REASONS = {
    CommitOutcome.ABORTED: "a replica has given the sync up",
    CommitOutcome.MISMATCH: "replicas computed different candidates from the same data",
    CommitOutcome.STALE: "other replicas have synced without this one",
}


class HeldCommit:
    """The commit of a rank's state. On rank 0 it is reported in each new epoch, from the thread of the registry's link.

    A report is a promise to ignore the answers of earlier epochs. Without it:

    1. The registry commits outer step 8, sends its answer to replica 1, and restarts.
    2. Replica 1 reports outer step 7 to the new registry, which makes that the head.
    3. The old answer arrives, and replica 1 takes an outer step 8 that the log does not have.
    """

    def __init__(self, registry: RegistryClient, member: Member, rank: int, start: CommitId | None) -> None:
        """``start`` is the state with which all replicas begin; None: this one is a joiner."""
        self.registry = registry
        self.member = member
        self.commit = start
        self.epoch = Epoch()
        """The last for which it has reported."""
        self._rank = rank
        self._reports = 0
        self._lock = runtime.Lock()
        registry.state.listeners.append(self._on_change)
        self._on_change()

    @property
    def key(self) -> int:
        """``CommitId.quorum``; 0 without a state."""
        return 0 if self.commit is None else self.commit.quorum

    def take(self, commit: CommitId, epoch: Epoch) -> bool:
        """Take a commit that the registry has confirmed in ``epoch``. Return False if that epoch is over."""
        with self._lock:
            if epoch == self.epoch:
                self.commit = commit
            return epoch == self.epoch

    def return_to(self, commit: CommitId | None) -> None:
        """Go back to an ancestor of its commit, or to no state. An ancestor is in the log while a later commit is."""
        self.commit = commit
        self._report()

    def rename(self, member: Member) -> None:
        self.member = member
        self._report()

    def _report(self) -> None:
        """Tell the registry what this replica holds, without waiting."""
        with self._lock:
            self.epoch, self._reports = self.registry.state.epoch, self._reports + 1
            if self._rank == 0:
                self.registry.send("/holding", Holding(self.member, self.epoch, self.commit, self._reports)._asdict())

    def _on_change(self) -> None:
        if self.registry.state.epoch != self.epoch:
            self._report()


@dataclass(frozen=True, kw_only=True)
class CommitResult:
    """The end of an attempt, the same on all ranks of the replica."""

    outcome: CommitOutcome
    """A member that is no participant gets it too, but takes no state."""
    is_left_out: bool = False
    """Whether the exchange was complete, and this replica not in the average."""
    state_hash: int | None = None
    """Of the candidate over all ranks, if this replica has voted for one."""
    reason: str = ""
    """Why this replica has not committed."""
    is_in_minority: bool = False
    """After a mismatch: whether the majority computed another candidate."""

    @property
    def has_committed(self) -> bool:
        """Whether this replica must make its candidate the state."""
        return self.outcome is CommitOutcome.COMMITTED and not self.is_left_out


@dataclass(frozen=True)
class _RankResult(IntRecord):
    """One rank's result of an attempt, before the vote."""

    is_complete: bool
    rank_hash: int
    fingerprint: int


class _Question:
    """Rank 0's question to the registry. It is sent again until it has an answer of the present epoch."""

    def __init__(self, held: HeldCommit, target: str, ask: Callable[[Epoch], Vote | Holding]) -> None:
        self.was_repeated = False
        self._held = held
        self._target = target
        self._ask = ask
        self._asked: Vote | Holding | None = None
        self._answer: runtime.Future[Any] | None = None

    @property
    def is_unanswered(self) -> bool:
        return (answer := self._answer) is not None and not answer.done()

    @property
    def is_in_exchange(self) -> bool:
        """Whether it only waits for the other votes. That ends in time, so a drain does not break it off."""
        is_open = self._answer is not None and not self.was_repeated
        return is_open and isinstance(self._asked, Vote) and not self._asked.gives_up

    def poll(self, takes: CommitId | None) -> Verdict:
        """Wait briefly for the verdict. If it is a commit, the replica now holds ``takes``."""
        held, question = self._held, self._ask(self._held.epoch)
        if self._answer is None or question != self._asked:
            self.was_repeated |= self._asked is not None and (self._answer is None or self._asked.epoch != held.epoch)
            self._asked, self._answer = question, held.registry.send(self._target, question._asdict())
        if not runtime.wait([self._answer], _POLL_S).done:
            return _UNDECIDED
        answer, self._answer = self._answer, None
        try:
            verdict = parse(Verdict, answer.result())
        except (RequestFailed, ValueError):
            runtime.Event().wait(_POLL_S)
            return _UNDECIDED
        if verdict.outcome is CommitOutcome.COMMITTED and takes is not None and not held.take(takes, question.epoch):
            return _UNDECIDED
        return verdict


class Committer:
    """Asks the registry for one rank. All ranks of a replica call each method together.

    Both raise SyncFailed if the registry gives no answer within ``diloco.quorum_timeout_s``.
    """

    def __init__(
        self,
        held: HeldCommit,
        *,
        config: DilocoConfig,
        replica_group: ReplicaGroup,
        group: Group,
        hooks: LoopHooks,
        sync_events: SyncListener,
    ) -> None:
        self._question: _Question | None = None
        self._held = held
        self._config = config
        self._replica_group = replica_group
        self._group = group
        self._hooks = hooks
        self._sync_events = sync_events

    @property
    def is_waiting(self) -> bool:
        """Whether this rank's last question has no answer yet. Any thread may read it."""
        return self._question is not None and self._question.is_unanswered

    def vote(self, attempt: AttemptResult, rank_hash: int) -> CommitResult:
        """Vote on an attempt, and return its end. ``rank_hash`` is that of this rank's candidate."""
        ranks = self._replica_group.gather_records(_RankResult(attempt.complete, rank_hash, _fingerprint(attempt)))
        if not all(rank.is_complete for rank in ranks) or len({rank.fingerprint for rank in ranks}) > 1:
            self._give_up(attempt)
            return CommitResult(outcome=CommitOutcome.ABORTED, reason="another rank of this replica lacks data")
        self._hooks.on_fault_point("vote")
        if not attempt.is_participant:
            outcome = self._await_votes(attempt, None).outcome if attempt.participants else CommitOutcome.ABORTED
            return CommitResult(outcome=outcome, is_left_out=True, reason="it was left out of the average")
        state_hash = combine([rank.rank_hash for rank in ranks])
        outcome, common_hash = self._await_votes(attempt, state_hash)
        if outcome is CommitOutcome.COMMITTED:
            self._hooks.on_fault_point("commit")
            return CommitResult(outcome=outcome, state_hash=state_hash)
        return CommitResult(
            outcome=outcome,
            state_hash=state_hash,
            reason=str(self._group.errored() or _REASONS[outcome]),
            is_in_minority=outcome is CommitOutcome.MISMATCH and state_hash != common_hash,
        )

    def confirm(self, commit: CommitId) -> bool:
        """Return whether this replica may take the copy of a commit that has arrived. If so, it must.

        Its donors may have died since, and the others gone on from an earlier commit.
        """
        question = _Question(self._held, "/confirm", lambda epoch: Holding(self._held.member, epoch, commit))
        return self._await(question, commit).outcome is CommitOutcome.COMMITTED

    def _await_votes(self, attempt: AttemptResult, state_hash: int | None) -> Verdict:
        began = runtime.monotonic()
        participants, gives_up = [Member(report.slot, report.incarnation) for report in attempt.participants], False

        def ask(epoch: Epoch) -> Vote:
            nonlocal gives_up
            waited_s, is_dead = runtime.monotonic() - began, self._held.registry.membership.is_dead
            gives_up |= self._group.errored() is not None or waited_s > self._config.timeout_s
            gives_up |= waited_s > _POLL_S and any(is_dead(*member) for member in participants)
            return self._make_vote(attempt, epoch, state_hash, gives_up=gives_up)

        question = _Question(self._held, "/vote", ask)
        verdict = self._await(question, None if state_hash is None else attempt.commit, lambda: self._give_up(attempt))
        if question.was_repeated and state_hash is not None and verdict.outcome is not CommitOutcome.STALE:
            outcome = "commit" if verdict.outcome is CommitOutcome.COMMITTED else "abort"
            self._sync_events.on_doubt_resolved(attempt.outer_step + 1, outcome, runtime.monotonic() - began)
        return verdict

    def _await(
        self, question: _Question, takes: CommitId | None, on_leaving: Callable[[], None] = lambda: None
    ) -> Verdict:
        before, self._question = self._held.commit, question
        group, deadline = self._replica_group, runtime.monotonic() + self._config.quorum_timeout_s
        try:
            while True:
                verdict = question.poll(takes) if group.rank == 0 else _UNDECIDED
                message = [*verdict, runtime.monotonic() > deadline, question.is_in_exchange]
                outcome, state_hash, is_overdue, is_in_exchange = group.broadcast(message).wait()
                if outcome != CommitOutcome.UNDECIDED:
                    break
                if is_overdue:
                    raise SyncFailed("the sync coordinator did not answer within diloco.quorum_timeout_s")
                self._sync_events.on_wait("the commit", lambda: "a replica or the sync coordinator is silent")
                (self._hooks.on_alive if is_in_exchange else self._hooks.on_wait)()
        except BaseException:
            # The registry must not count on a replica that leaves without its answer.
            on_leaving()
            self._held.return_to(before)
            raise
        finally:
            self._sync_events.on_wait_ended()
        if outcome == CommitOutcome.COMMITTED and takes is not None and group.rank != 0:
            self._held.commit = takes
        return Verdict(CommitOutcome(outcome), state_hash)

    def _give_up(self, attempt: AttemptResult) -> None:
        """End the wait of the other participants, without waiting for an answer."""
        if self._replica_group.rank == 0 and attempt.is_participant:
            self._held.registry.send("/vote", self._make_vote(attempt, self._held.epoch, None, gives_up=True)._asdict())

    def _make_vote(self, attempt: AttemptResult, epoch: Epoch, state_hash: int | None, *, gives_up: bool) -> Vote:
        parent = attempt.parent if state_hash is None else self._held.commit
        assert parent is not None, "a participant has a state"
        return Vote(self._held.member, epoch, attempt.commit, parent, len(attempt.participants), state_hash, gives_up)


def _fingerprint(attempt: AttemptResult) -> int:
    """Return a checksum that differs between ranks with different quorums or reports."""
    key = attempt.quorum.key if attempt.quorum is not None else 0
    # The first commit of a standing quorum has compared its reports.
    reports = [] if attempt.commits_since else [report.to_ints() for report in attempt.reports]
    return zlib.crc32(repr((key, reports)).encode())
