"""A rank's timer, whose waits return at once and move a clock of the test."""

import math
from types import SimpleNamespace

import pytest

from elastic_train.diloco.common import grace
from elastic_train.diloco.common.grace import GraceTimer
from elastic_train.diloco.common.quorum import Quorum
from elastic_train.lighthouse.members import Member
from tests.support.clocks import ManualClock

GRACE_S = 8.0
QUORUM = Quorum(key=1, number=1, members=(Member(0, 0), Member(1, 0), Member(2, 0)), rank=0)


class Rank:
    """It waits for nothing until the test says so."""

    def __init__(self, monkeypatch, grace_s=GRACE_S):
        self.clock, self.threads, self.until = ManualClock(), [], 0.0
        self.reports, self.reasons = [], []
        self.late, self.waits_elsewhere = lambda: (), False
        self.request = SimpleNamespace(awaits_peers=False, quorum=None, give_up=self.reasons.append)
        self.peer_group = SimpleNamespace(is_busy=False, completed_at=0.0)
        runtime = SimpleNamespace(
            monotonic=self.clock.monotonic,
            Event=self._make_event,
            Thread=lambda target, args, **_: SimpleNamespace(start=lambda: self.threads.append(lambda: target(*args))),
        )
        monkeypatch.setattr(grace, "runtime", runtime)
        self.timer = GraceTimer(
            grace_s, self.request, self.peer_group, waits_elsewhere=lambda: self.waits_elsewhere, report=self._report
        )
        self.timer.expects_peers_at = 0.0

    def run(self, seconds, thread=-1):
        """Let the timer's thread run for so long, and return what it has reported."""
        self.until, self.reports = self.clock.monotonic() + seconds, []
        self.threads[thread]()
        return self.reports

    def _make_event(self):
        event = SimpleNamespace(wait=self._wait, set=lambda: setattr(event, "wait", lambda seconds: True))
        return event

    def _wait(self, seconds):
        self.clock.advance(min(seconds, left_s := self.until - self.clock.monotonic()))
        return seconds > left_s

    def _report(self, waited_s, quorum, window_s):
        self.window_s = window_s
        assert quorum == (self.request.quorum and self.request.quorum.key)
        self.reports.append(waited_s)
        return self.late()


@pytest.fixture
def rank(monkeypatch):
    return Rank(monkeypatch)


def test_without_a_window_there_is_no_thread(monkeypatch):
    assert Rank(monkeypatch, None).threads == []


@pytest.mark.parametrize("waits_for", ["a quorum", "a collective", "the votes"])
def test_a_rank_reports_its_wait_several_times_in_a_window(rank, waits_for):
    rank.request.awaits_peers = waits_for == "a quorum"
    rank.peer_group.is_busy = waits_for == "a collective"
    rank.waits_elsewhere = waits_for == "the votes"
    assert rank.run(10) == [2, 4, 6, 8, 10]


def test_a_rank_that_hangs_elsewhere_falls_silent(rank):
    assert rank.run(20) == []


def test_an_early_request_counts_from_the_expected_time_and_a_report_comes_as_the_window_ends(rank):
    rank.request.awaits_peers, rank.timer.expects_peers_at = True, math.inf
    assert rank.run(2) == [None]
    rank.timer.expects_peers_at = 5.0
    assert rank.run(11) == [None, 1, 3, 5, 7, 8]


def test_a_completed_collective_starts_the_window_anew(rank):
    rank.peer_group.is_busy = True
    rank.run(6)
    rank.peer_group.completed_at = 6.0
    assert rank.run(4) == [2, 4]


@pytest.mark.parametrize("expects_peers_at", [0.0, math.inf], ids=["a member", "a joiner"])
def test_a_rank_gives_up_once_the_registry_names_late_members(rank, expects_peers_at):
    rank.peer_group.is_busy, rank.request.quorum, rank.timer.expects_peers_at = True, QUORUM, expects_peers_at
    rank.run(6)
    assert rank.reasons == []
    rank.late = lambda: (2, 1, 7)
    rank.run(2)
    assert rank.reasons == ["replicas 1, 2 kept the others waiting for diloco.grace_s"]
    assert rank.timer.late == [1, 2]
    rank.request.quorum = Quorum(key=2, number=2, members=QUORUM.members, rank=0)
    assert rank.timer.late == []


@pytest.mark.parametrize("quorum", [None, QUORUM], ids=["no quorum", "a quorum without it"])
def test_a_late_replica_that_is_no_member_ends_nothing(rank, quorum):
    rank.request.awaits_peers, rank.request.quorum, rank.late = True, quorum, lambda: (7,)
    assert (rank.run(20)[-1], rank.reasons) == (20, [])


@pytest.mark.parametrize("change", ["another quorum", "progress"])
def test_an_answer_that_events_have_overtaken_ends_nothing(rank, change):
    def late():
        if change == "progress":
            rank.peer_group.completed_at = rank.clock.monotonic()
        else:
            rank.request.quorum = Quorum(key=2, number=2, members=QUORUM.members, rank=0)
        return (1,)

    rank.peer_group.is_busy, rank.request.quorum = True, QUORUM
    rank.run(7)
    rank.late = late
    assert (rank.run(1), rank.reasons) == ([GRACE_S], [])


@pytest.mark.parametrize("first_s", [None, GRACE_S])
def test_a_rank_reports_by_a_new_window_and_names_it(monkeypatch, first_s):
    rank = Rank(monkeypatch, first_s)
    rank.peer_group.is_busy = True

    rank.timer.set_window(4.0)

    assert (rank.run(3), rank.window_s) == ([1, 2, 3], 4.0)


def test_a_window_has_one_thread_which_ends_when_it_is_replaced_or_taken_away(rank):
    rank.peer_group.is_busy = True
    rank.timer.set_window(GRACE_S)
    assert len(rank.threads) == 1

    rank.timer.set_window(4.0)
    rank.timer.set_window(None)

    assert (len(rank.threads), rank.run(20, thread=0), rank.run(20, thread=1)) == (2, [], [])


def test_work_of_all_participants_interrupts_the_window_and_does_not_start_it_anew(rank):
    """Or a hang would cost a window for each attempt."""
    rank.waits_elsewhere = True
    assert rank.run(4) == [2, 4]
    with rank.timer.computing(lambda: None):
        assert rank.run(6) == [None] * 3
    assert rank.run(4) == [6, 8]


def test_a_rank_that_hangs_in_that_work_falls_silent_after_a_window(rank):
    with rank.timer.computing(lambda: None) as on_progress:
        assert rank.run(20) == [None] * 3
        on_progress()
        assert rank.run(2) == [None]
