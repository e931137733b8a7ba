"""The real ``CommitLog`` and ``HeldCommit`` in random histories, with a network that delays and loses messages."""

from collections import deque
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.commit import HeldCommit
from elastic_train.lighthouse.commit_log import CommitLog
from elastic_train.lighthouse.members import Changes, CommitId, CommitOutcome, Holding, Member, Vote
from elastic_train.lighthouse.versioned_state import VersionedState
from tests.support.mutations import fuzz

START = CommitId(0)
REPLICAS, EVENTS = 3, 600


class Forked(AssertionError):
    """Two living replicas have states that are not of one log."""


class Replica:
    """A rank 0, which also stands in for its link to the registry."""

    def __init__(self, member, start):
        self.member, self.is_alive = member, True
        self.state = VersionedState()
        self.sent = deque()
        self.last_report = None
        self.question = None
        """Its vote, or the copy that it wants to take."""
        self.answers = []
        self.held = HeldCommit(self, member, 0, start)

    def send(self, target, body):
        self.last_report = Holding(**body)
        self.sent.append((CommitLog.report, self.last_report))


class History:
    """Each event happens to one replica. A dead replica's last messages may arrive until its death is known."""

    def __init__(self, seed):
        self.chance = Random(seed)
        self.replicas = [Replica(Member(slot, 0), START) for slot in range(REPLICAS)]
        self.parents = {}
        self.copies = [START]
        """Every state that a replica has ever had."""
        self.restarts = -1
        self.restart_registry(None)

    def run(self):
        weights = {
            self.begin_attempt: 10,
            self.fetch_copy: 2,
            self.ask: 20,
            self.deliver: 40,
            self.receive: 15,
            self.learn_epoch: 15,
            self.reconnect: 1,
            self.drop_state: 0.3,
            self.die: 0.6,
            self.restart_registry: 1.5,
        }
        for event in self.chance.choices(list(weights), list(weights.values()), k=EVENTS):
            replica = self.chance.choice(self.replicas)
            if replica.is_alive or event == self.deliver:
                event(replica)
            elif self.chance.random() < 0.3:
                self.replace(replica)
            self.check()

    def check(self):
        held = sorted({replica.held.commit for replica in self.replicas if replica.is_alive} - {None})
        commit = held[-1] if held else None
        for earlier in reversed(held):
            while commit.outer_step > earlier.outer_step:
                commit = self.parents[commit]
            if commit != earlier:
                raise Forked(held)

    def begin_attempt(self, replica):
        """Any idle replicas with one state may form a quorum, also while another one votes."""
        if (parent := replica.held.commit) is None:
            return
        idle = [peer for peer in self.replicas if peer.question is None and peer.held.commit == parent]
        participants = [peer for peer in idle if self.chance.random() < 0.6]
        commit = CommitId(parent.outer_step + 1, len(self.parents) + 1)
        self.parents[commit] = parent
        for peer in participants:
            state_hash = int(self.chance.random() < 0.05)
            peer.question = Vote(peer.member, None, commit, parent, len(participants), state_hash, False)

    def fetch_copy(self, replica):
        replica.question = replica.question or Holding(replica.member, None, self.chance.choice(self.copies[-3:]))

    def ask(self, replica):
        if isinstance(question := replica.question, Vote):
            replica.question = question._replace(gives_up=question.gives_up or self.chance.random() < 0.15)
            replica.sent.append((CommitLog.vote, replica.question._replace(epoch=replica.held.epoch)))
        elif question is not None:
            replica.sent.append((CommitLog.confirm, question._replace(epoch=replica.held.epoch)))

    def deliver(self, replica):
        if replica.sent:
            call, message = replica.sent.popleft()
            if (answer := call(self.log, message)) is not None:
                replica.answers.append((message, answer))

    def receive(self, replica):
        """Answers come in any order, also those of a registry that is gone."""
        if not (ready := [pair for pair in replica.answers if pair[1].done()]):
            return
        asked, answer = self.chance.choice(ready)
        replica.answers.remove((asked, answer))
        outcome = answer.result().outcome
        if replica.question is None or asked.commit != replica.question.commit or outcome is CommitOutcome.UNDECIDED:
            return
        if outcome is CommitOutcome.COMMITTED:
            if not replica.held.take(asked.commit, asked.epoch):
                return
            self.copies.append(asked.commit)
        replica.question, replica.answers = None, []

    def learn_epoch(self, replica):
        replica.state.apply(Changes(epoch=self.log.epoch))

    def reconnect(self, replica):
        """What was under way is lost, and the client resends its last report."""
        replica.answers = []
        replica.sent = deque([(CommitLog.report, replica.last_report)] if replica.last_report else [])

    def drop_state(self, replica):
        if replica.question is None:
            replica.held.return_to(None)

    def die(self, replica):
        replica.is_alive = False

    def replace(self, replica):
        slot, incarnation = replica.member
        self.log.remove_dead(lambda *member: member == replica.member)
        self.replicas[slot] = Replica(Member(slot, incarnation + 1), None)

    def restart_registry(self, _):
        self.restarts += 1
        self.log = CommitLog(self.restarts, [replica.member for replica in self.replicas], lambda epoch: None)


@fuzz()
@given(st.integers(0, 2**32))
def test_the_states_of_all_living_replicas_are_commits_of_one_log(seed):
    History(seed).run()


def ignore_the_parent(monkeypatch):
    vote = CommitLog.vote
    monkeypatch.setattr(CommitLog, "vote", lambda log, cast: vote(log, cast._replace(parent=log.head)))


def confirm_every_copy(monkeypatch):
    monkeypatch.setattr(CommitLog, "admits", lambda log, commit: True)


def wait_for_no_report(monkeypatch):
    start = CommitLog.__init__
    monkeypatch.setattr(CommitLog, "__init__", lambda log, restarts, _, on_epoch: start(log, restarts, [], on_epoch))


def take_answers_of_any_epoch(monkeypatch):
    take = HeldCommit.take
    monkeypatch.setattr(HeldCommit, "take", lambda held, commit, epoch: take(held, commit, held.epoch))


@pytest.mark.parametrize(
    "break_rule", [ignore_the_parent, confirm_every_copy, wait_for_no_report, take_answers_of_any_epoch]
)
def test_some_history_forks_without_any_one_of_the_rules(monkeypatch, break_rule):
    break_rule(monkeypatch)
    with pytest.raises(Forked):
        [History(seed).run() for seed in range(100)]
