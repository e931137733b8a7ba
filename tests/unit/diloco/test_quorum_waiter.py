"""How a replica waits for a quorum and finds out that a peer will not come to it."""

import logging
import threading
import time
from typing import Any

import pytest

from elastic_train.diloco.engine import SyncFailed
from elastic_train.diloco.peers import PeerState
from elastic_train.diloco.quorum import PeerPoller, QuorumRequest, QuorumWaiter
from elastic_train.diloco.replica_group import Broadcast
from tests.support.replica_groups import Alone
from tests.support.waiting import wait_until

TIMEOUT_S = 30.0


def soon() -> float:
    return time.monotonic() + TIMEOUT_S


AHEAD = PeerState(slot=1, incarnation=0, outer_step=5, state_hash=1)


def test_a_watch_keeps_what_it_found(caplog: pytest.LogCaptureFixture) -> None:
    looks: list[Any] = [None, OSError("no network"), AHEAD, None]
    over = threading.Event()

    def look() -> PeerState | None:
        if not looks:
            over.set()
            return None
        seen = looks.pop(0)
        if isinstance(seen, Exception):
            raise seen
        assert seen is None or isinstance(seen, PeerState)
        return seen

    with caplog.at_level(logging.ERROR):
        poller = PeerPoller(look, 0.001)
        assert over.wait(TIMEOUT_S)
        poller.stop()

    assert poller.peer_ahead == AHEAD
    assert "polling for a peer that is ahead failed" in caplog.text


def test_a_watch_that_was_stopped_ends() -> None:
    poller = PeerPoller(lambda: None, 0.001)

    poller.stop()

    wait_until(lambda: not poller._thread.is_alive())


def test_the_first_look_is_not_at_once() -> None:
    poller = PeerPoller(lambda: AHEAD, 3600.0)

    poller.stop()
    wait_until(lambda: not poller._thread.is_alive())

    assert poller.peer_ahead is None


class Led(Alone):
    """A rank that is not the first, and hears what it is given."""

    def __init__(self, *words: list[int]) -> None:
        super().__init__()
        self.rank, self._words = 1, list(words)

    def broadcast(self, row: Any) -> Broadcast:
        import torch

        return Broadcast(torch.tensor(self._words.pop(0)), None)


class FakeRequest(QuorumRequest):
    """A request that is answered when the test says so."""

    def __init__(self, *answers: bool) -> None:
        self._answers = list(answers)

    @property
    def is_answered(self) -> bool:
        return self._answers[0]

    def wait(self, timeout_s: float) -> bool:
        return self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]


def test_a_quorum_ends_the_wait() -> None:
    waiter = QuorumWaiter(Alone(), lambda: None)

    assert waiter.wait(FakeRequest(False, False, True), 4, soon()) is None
    assert waiter.poll(FakeRequest(False), 4) == (False, None)
    assert waiter.poll(FakeRequest(True), 4) == (True, None)


@pytest.mark.parametrize(
    ("replica_group", "quorum_request"),
    [
        (Alone(), FakeRequest(False, False, True)),
        (Led([0, 0, 0, -1, 0], [0, 0, 0, -1, 0], [1, 0, 0, -1, 0]), FakeRequest(False)),
    ],
    ids=["rank 0", "another rank"],
)
def test_a_rank_that_waits_shows_that_it_does(replica_group: Alone, quorum_request: FakeRequest) -> None:
    turns: list[bool] = []

    assert QuorumWaiter(replica_group, lambda: None, lambda: turns.append(True)).wait(quorum_request, 4, soon()) is None

    assert len(turns) == 2


def test_a_peer_that_is_ahead_ends_the_wait() -> None:
    waiter = QuorumWaiter(Alone(), lambda: AHEAD)
    waiter.start(0.001)

    assert waiter.wait(FakeRequest(False), 4, soon()) == AHEAD
    assert waiter.poll(FakeRequest(False), 4) == (False, AHEAD)
    # By now this replica is there itself.
    assert waiter.poll(FakeRequest(False), 5) == (False, None)
    waiter.stop()
    assert waiter.poll(FakeRequest(False), 4) == (False, None)


def test_the_wait_has_a_bound() -> None:
    with pytest.raises(SyncFailed, match=r"no quorum within diloco\.quorum_timeout_s"):
        QuorumWaiter(Alone(), lambda: None).wait(FakeRequest(False), 4, time.monotonic() - 1)


def test_the_other_ranks_go_by_rank_0() -> None:
    quorum_request = FakeRequest(True)

    assert QuorumWaiter(Led([0, 0, 0, -1, 0], [1, 0, 0, -1, 0]), lambda: AHEAD).wait(quorum_request, 4, soon()) is None
    assert QuorumWaiter(Led([2, *AHEAD.to_ints()]), lambda: None).wait(quorum_request, 4, soon()) == AHEAD
    assert QuorumWaiter(Led([0, *AHEAD.to_ints()]), lambda: None).poll(quorum_request, 4) == (False, AHEAD)
