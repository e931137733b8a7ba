"""Commits at a real registry, with each rank in a thread. A timeout of an hour ends no wait here."""

import itertools
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace

import pytest

from elastic_train import runtime
from elastic_train.config import DilocoConfig
from elastic_train.diloco.common import commit as commit_module
from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.commit import CommitResult, Committer, HeldCommit
from elastic_train.diloco.common.quorum import Quorum
from elastic_train.diloco.common.reports import classify
from elastic_train.diloco.engine import SyncFailed
from elastic_train.futures import in_daemon_thread
from elastic_train.lighthouse.members import CommitId, CommitOutcome, Member, RegistryStart, ReplicaProgress, Vote
from elastic_train.lighthouse.registry import Registry, RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.tensors.hashes import combine
from tests.support.identities import TOKEN
from tests.support.replica_groups import together
from tests.support.reports import NEWEST, REPORT
from tests.support.sync_fakes import RecordedEvents
from tests.support.waiting import wait_until

HOST, WAIT_S, NEVER_S = "127.0.0.1", 30.0, 3600.0
_, COMMITTED, ABORTED, MISMATCH, STALE = CommitOutcome
PARENT, CHILD, RIVAL = CommitId(NEWEST, 5), CommitId(NEWEST + 1, 0xAB), CommitId(NEWEST + 1, 0xCD)


class Watched(Registry):
    """A registry that records the votes, and loses its answers to the ``deaf`` slots."""

    def __init__(self, start):
        super().__init__(start=start)
        self.votes, self.deaf = [], set()

    def vote(self, vote):
        answer, is_lost = super().vote(vote), vote.member.slot in self.deaf
        self.votes.append(vote)
        return Future() if is_lost else answer

    def await_vote(self, slot):
        wait_until(lambda: any(vote.member.slot == slot for vote in self.votes))


class Rank:
    def __init__(self, client, slot, replica_group, start, config):
        self.held = HeldCommit(client, Member(slot, 0), replica_group.rank, start)
        self.hooks, self.events, self.error = RecordedEvents(), RecordedEvents(), None
        self.committer = Committer(
            self.held,
            config=config,
            replica_group=replica_group,
            group=SimpleNamespace(errored=lambda: self.error),
            hooks=self.hooks,
            sync_events=self.events,
        )

    @property
    def fault_points(self):
        return [point for _, point in self.hooks.of("on_fault_point")]

    @property
    def doubts(self):
        return [call[1:3] for call in self.events.of("on_doubt_resolved")]


class Run:
    """Replicas of equally many ranks, in one attempt at ``CHILD``."""

    def __init__(self, keep, starts=(PARENT, PARENT), *, ranks=1, reports=None, **timeouts):
        """``reports``: by slot, what is not as usual in its report."""
        self._keep, self.server = keep, None
        self.members = tuple(Member(slot, 0) for slot in range(len(starts)))
        self.reports = [
            replace(REPORT, slot=slot, quorum=PARENT.quorum, **(reports or {}).get(slot, {}))
            for slot in range(len(starts))
        ]
        self._restarts = itertools.count()
        self.restart_registry()
        config = DilocoConfig(**{"timeout_s": NEVER_S, "quorum_timeout_s": NEVER_S} | timeouts)
        self.replicas = [
            [
                Rank(keep(RegistryClient(self.server.url, TOKEN)), slot, group, start, config)
                for group in together(ranks)
            ]
            for slot, start in enumerate(starts)
        ]
        wait_until(lambda: not self.registry.awaited())

    def restart_registry(self):
        port = 0
        if self.server is not None:
            port = int(self.server.url.rpartition(":")[2])
            self.server.close()
        self.registry = Watched(RegistryStart(restarts=next(self._restarts), replicas=self.members))
        self.server = self._keep(RegistryServer(HOST, port, TOKEN, registry=self.registry))

    def attempt(self, slot):
        quorum = Quorum(key=CHILD.quorum, number=1, members=self.members, rank=slot)
        return AttemptResult(quorum=quorum, reports=self.reports, statuses=classify(self.reports), complete=True)

    def vote(self, slot, *, attempts=None, hashes=None):
        """Start a replica's vote. The arguments give, by rank, what is not as usual."""
        attempts, hashes = attempts or {}, hashes or {}
        return self.start(
            slot, lambda committer, rank: committer.vote(attempts.get(rank, self.attempt(slot)), hashes.get(rank, rank))
        )

    def confirm(self, slot, commit):
        return self.start(slot, lambda committer, _: committer.confirm(commit)).result(WAIT_S)

    def start(self, slot, act):
        """Return the future of the result, which must be the same on all ranks."""

        def on_all_ranks():
            ranks = self.replicas[slot]
            started = [in_daemon_thread(act, rank.committer, number) for number, rank in enumerate(ranks)]
            (result,) = {future.result() for future in started}
            return result

        return in_daemon_thread(on_all_ranks)

    def commit_alone(self, slot, commit, parent=PARENT):
        vote = Vote(Member(slot, 0), self.registry.state.epoch, commit, parent, 1, 0, False)
        assert self.registry.vote(vote).result(0).outcome is COMMITTED

    def held(self):
        """Return each replica's commit, which must be the same on all its ranks."""
        assert all(rank.held.commit == ranks[0].held.commit for ranks in self.replicas for rank in ranks)
        return [ranks[0].held.commit for ranks in self.replicas]


def results(*votes):
    return [vote.result(WAIT_S) for vote in votes]


def outcomes(*votes):
    return [result.outcome for result in results(*votes)]


@pytest.mark.parametrize("ranks", [1, 3])
def test_replicas_with_equal_candidates_commit(keep, ranks):
    run = Run(keep, ranks=ranks)

    ends = results(run.vote(0), run.vote(1))

    assert ends == [CommitResult(outcome=COMMITTED, state_hash=combine(range(ranks)))] * 2
    assert ends[0].has_committed
    assert run.held() == [CHILD] * 2
    assert sorted(vote.member.slot for vote in run.registry.votes) == [0, 1]
    for rank in itertools.chain(*run.replicas):
        assert (rank.fault_points, rank.doubts) == (["vote", "commit"], [])


def test_all_ranks_show_signs_of_life_while_a_vote_is_missing(keep):
    run = Run(keep, ranks=2)
    first = run.vote(0)

    wait_until(lambda: all(rank.hooks.of("on_alive") for rank in run.replicas[0]))

    # So a drain lets the exchange end.
    assert not any(rank.hooks.of("on_wait") for rank in run.replicas[0])
    assert run.held() == [PARENT] * 2
    wait_until(lambda: [rank.committer.is_waiting for rank in run.replicas[0]] == [True, False])
    assert outcomes(first, run.vote(1)) == [COMMITTED] * 2
    assert not run.replicas[0][0].committer.is_waiting


@pytest.mark.parametrize("fault", ["incomplete", "no reports", "another quorum", "other reports"])
@pytest.mark.parametrize("rank", [0, 1])
def test_a_replica_with_a_rank_that_lacks_data_lets_no_member_commit(keep, fault, rank):
    run = Run(keep, ranks=2)
    usual = run.attempt(1)
    attempt = {
        "incomplete": replace(usual, complete=False),
        "no reports": AttemptResult(),
        "another quorum": replace(usual, quorum=replace(usual.quorum, key=RIVAL.quorum)),
        "other reports": replace(usual, reports=[replace(report, tokens=3) for report in usual.reports]),
    }[fault]
    sound = run.vote(0)

    (lacking,) = results(run.vote(1, attempts={rank: attempt}))

    assert lacking == CommitResult(outcome=ABORTED, reason="another rank of this replica lacks data")
    if rank == 0 and fault in ("no reports", "another quorum"):
        # Rank 0 cannot name its peer's attempt. That peer gives up when the engine aborts the group.
        for peer in run.replicas[0]:
            peer.error = RuntimeError("a peer is gone")
    assert outcomes(sound) == [ABORTED]
    assert run.held() == [PARENT] * 2
    assert not any("commit" in rank.fault_points for rank in itertools.chain(*run.replicas))


@pytest.mark.parametrize(
    "report",
    [{"outer_step": NEWEST - 1}, {"finite": False}, {"state_hash": 2}],
    ids=["behind", "non-finite", "diverged"],
)
def test_a_member_outside_the_average_learns_of_the_commit_and_takes_nothing(keep, report):
    run = Run(keep, [PARENT] * 3, ranks=2, reports={2: report})

    *ends, left_out = results(*map(run.vote, range(3)))

    assert [end.has_committed for end in ends] == [True] * 2
    assert (left_out.outcome, left_out.is_left_out, left_out.has_committed) == (COMMITTED, True, False)
    assert run.held() == [CHILD, CHILD, PARENT]
    assert run.replicas[2][0].fault_points == ["vote"]


def test_a_member_outside_the_average_that_lacks_data_does_not_stop_the_others(keep):
    run = Run(keep, [PARENT] * 3, reports={2: {"finite": False}})
    assert outcomes(run.vote(2, attempts={0: replace(run.attempt(2), complete=False)})) == [ABORTED]
    assert run.replicas[2][0].held.registry.refresh(WAIT_S)
    assert outcomes(run.vote(0), run.vote(1)) == [COMMITTED] * 2


def test_an_attempt_without_participants_is_aborted_without_a_vote(keep):
    run = Run(keep, [PARENT], reports={0: {"finite": False}})
    assert (outcomes(run.vote(0)), run.registry.votes) == ([ABORTED], [])


@pytest.mark.parametrize(("replicas", "other", "minority"), [(3, 0, [0]), (3, 1, [1]), (2, 1, [1]), (2, 0, [1])])
def test_differing_candidates_are_committed_by_no_member(keep, replicas, other, minority):
    run = Run(keep, [PARENT] * replicas, ranks=2)

    ends = results(*(run.vote(slot, hashes={1: 99} if slot == other else {}) for slot in range(replicas)))

    assert {(end.outcome, end.reason) for end in ends} == {
        (MISMATCH, "replicas computed different candidates from the same data")
    }
    assert [slot for slot, end in enumerate(ends) if end.is_in_minority] == minority
    assert run.held() == [PARENT] * replicas


def test_a_replica_learns_that_others_have_synced_without_it(keep):
    run = Run(keep)
    waiting = run.vote(0)
    run.registry.await_vote(0)
    run.commit_alone(1, RIVAL)
    assert [(end.outcome, end.reason) for end in results(waiting)] == [
        (STALE, "other replicas have synced without this one")
    ]
    assert run.held()[0] == PARENT


@pytest.mark.parametrize("has_committed", [False, True])
@pytest.mark.parametrize("cause", ["death", "broken group", "timeout"])
def test_a_replica_gives_up_and_still_learns_how_the_attempt_has_ended(keep, monkeypatch, cause, has_committed):
    run, skipped_s = Run(keep, timeout_s=NEVER_S / 2), 0.0
    monkeypatch.setattr(
        commit_module,
        "runtime",
        SimpleNamespace(**vars(runtime) | {"monotonic": lambda: runtime.monotonic() + skipped_s}),
    )
    run.registry.deaf = {0}
    waiting = run.vote(0)
    run.registry.await_vote(0)
    if has_committed:
        assert outcomes(run.vote(1)) == [COMMITTED]
    run.registry.deaf = set()

    if cause == "death":
        run.registry.record_ended(1, 0)
    elif cause == "timeout":
        skipped_s = NEVER_S / 2
    else:
        run.replicas[0][0].error = RuntimeError("a peer is gone")

    assert outcomes(waiting) == [COMMITTED if has_committed else ABORTED]
    assert run.registry.votes[-1].gives_up
    assert run.held()[0] == (CHILD if has_committed else PARENT)


@pytest.mark.parametrize("has_committed", [False, True])
def test_a_replica_asks_a_restarted_registry_again(keep, has_committed):
    run = Run(keep, ranks=2)
    run.registry.deaf = {0}
    waiting = run.vote(0)
    run.registry.await_vote(0)
    if has_committed:
        assert outcomes(run.vote(1)) == [COMMITTED]

    run.restart_registry()

    assert outcomes(waiting, *([] if has_committed else [run.vote(1)]))[0] is COMMITTED
    assert run.held() == [CHILD] * 2
    assert run.replicas[0][0].doubts == [(NEWEST + 1, "commit")]


def test_a_replica_still_holds_the_head_after_its_link_has_reconnected(keep):
    run = Run(keep)
    assert outcomes(run.vote(0), run.vote(1)) == [COMMITTED] * 2
    epoch, clients = run.registry.state.epoch, [ranks[0].held.registry for ranks in run.replicas]
    for slot, client in enumerate(clients):
        assert client.register(slot, 0, ["http://a:1"])
        client.report_progress(slot, ReplicaProgress(0, CHILD.outer_step, at_sync=False, left=False, is_member=True))

    run.server.close()
    keep(RegistryServer(HOST, int(run.server.url.rpartition(":")[2]), TOKEN, registry=run.registry))

    for client in clients:
        wait_until(client.refresh)
    assert (run.registry.state.epoch, run.registry.awaited()) == (epoch, list(run.members))


def test_a_silent_registry_fails_the_sync_and_no_rank_takes_a_state(keep):
    run = Run(keep, ranks=2, quorum_timeout_s=0.01)
    run.server.close()
    for act in (
        lambda committer, rank: committer.vote(run.attempt(0), 0),
        lambda committer, _: committer.confirm(CHILD),
    ):
        for failed in [in_daemon_thread(act, rank.committer, 0) for rank in run.replicas[0]]:
            with pytest.raises(SyncFailed, match=r"did not answer within diloco\.quorum_timeout_s"):
                failed.result(WAIT_S)
    assert run.held() == [PARENT] * 2


def leave():
    raise InterruptedError


def test_a_replica_that_leaves_during_its_vote_ends_the_attempt(keep):
    run = Run(keep)
    run.replicas[0][0].hooks.on_alive = leave
    with pytest.raises(InterruptedError):
        results(run.vote(0))
    assert run.replicas[0][0].held.registry.refresh(WAIT_S)
    assert outcomes(run.vote(1)) == [ABORTED]


def test_a_commit_whose_only_holder_leaves_without_its_answer_does_not_block_the_others(keep):
    run = Run(keep, reports={1: {"finite": False}}, timeout_s=0.2)
    run.registry.deaf, run.replicas[0][0].hooks.on_wait = {0}, leave
    before = run.registry.state.epoch
    with pytest.raises(InterruptedError):
        results(run.vote(0))
    wait_until(lambda: run.registry.state.epoch > before and not run.registry.awaited())
    run.commit_alone(1, RIVAL)


# -- copies ------------------------------------------------------------------------------------------------------------


def test_a_joiner_takes_a_copy_only_if_the_log_has_it(keep):
    run = Run(keep, [CHILD, None], ranks=2)
    assert not run.confirm(1, RIVAL)
    assert (run.held()[1], run.replicas[1][0].held.key) == (None, 0)
    assert run.confirm(1, CHILD)
    assert (run.held()[1], run.replicas[1][0].held.key) == (CHILD, CHILD.quorum)


def test_a_confirmation_that_arrives_after_the_report_for_a_new_epoch_is_ignored(keep, monkeypatch):
    run, answers = Run(keep, [PARENT, PARENT, None]), []
    run.commit_alone(1, CHILD)
    run.commit_alone(1, CommitId(NEWEST + 2, 1), CHILD)

    def confirm_before_the_donor_dies(holding):
        answers.append(Registry.confirm(run.registry, holding))
        run.registry.record_ended(1, 0)
        return answers[-1]

    monkeypatch.setattr(run.registry, "confirm", confirm_before_the_donor_dies)

    assert not run.confirm(2, CHILD)
    assert answers[0].result(0).outcome is COMMITTED
    assert run.held()[2] is None


def test_a_replica_that_drops_the_head_lets_the_others_go_on_from_their_commit(keep):
    run = Run(keep, [PARENT, CHILD])
    before = run.registry.state.epoch
    run.replicas[1][0].held.return_to(None)
    wait_until(lambda: run.registry.state.epoch > before)
    assert not run.confirm(1, CHILD)
    run.commit_alone(0, RIVAL)
