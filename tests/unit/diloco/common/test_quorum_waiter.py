"""How a replica waits for a quorum and finds out that a peer will not come to it."""

import logging
import threading
import time
from typing import Any

import pytest

from elastic_train.diloco.common.peers import PeerState
from elastic_train.diloco.common.quorum import PeerPoller, QuorumRequest, QuorumWaiter
from elastic_train.diloco.engine import SyncFailed
from elastic_train.diloco.replica_group import Broadcast
from tests.support.replica_groups import Alone
from tests.support.waiting import soon, wait_until

TIMEOUT_S = 30.0


AHEAD = PeerState(slot=1, incarnation=0, outer_step=5, state_hash=1)


def test_a_poller_keeps_the_peer_that_it_found_and_survives_errors(caplog: pytest.LogCaptureFixture) -> None:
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


def test_a_stopped_poller_ends_its_thread() -> None:
    poller = PeerPoller(lambda: None, 0.001)

    poller.stop()

    wait_until(lambda: not poller._thread.is_alive())


def test_a_poller_waits_one_period_before_its_first_poll() -> None:
    poller = PeerPoller(lambda: AHEAD, 3600.0)

    poller.stop()
    wait_until(lambda: not poller._thread.is_alive())

    assert poller.peer_ahead is None


class Follower(Alone):
    """A rank that is not the first, and hears what it is given."""

    def __init__(self, *messages: list[int]) -> None:
        super().__init__()
        self.rank, self._messages = 1, list(messages)

    def broadcast(self, row: Any) -> Broadcast:
        import torch

        return Broadcast(torch.tensor(self._messages.pop(0)), None)


class ScriptedRequest(QuorumRequest):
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

    assert waiter.wait(ScriptedRequest(False, False, True), 4, soon()) is None
    assert waiter.poll(ScriptedRequest(False), 4) == (False, None)
    assert waiter.poll(ScriptedRequest(True), 4) == (True, None)


@pytest.mark.parametrize(
    ("replica_group", "quorum_request"),
    [
        (Alone(), ScriptedRequest(False, False, True)),
        (Follower([0, 0, 0, -1, 0], [0, 0, 0, -1, 0], [1, 0, 0, -1, 0]), ScriptedRequest(False)),
    ],
    ids=["rank 0", "another rank"],
)
def test_every_rank_calls_its_hook_while_it_waits_for_the_quorum(
    replica_group: Alone, quorum_request: ScriptedRequest
) -> None:
    turns: list[bool] = []

    assert QuorumWaiter(replica_group, lambda: None, lambda: turns.append(True)).wait(quorum_request, 4, soon()) is None

    assert len(turns) == 2


def test_a_peer_that_is_ahead_ends_the_wait() -> None:
    waiter = QuorumWaiter(Alone(), lambda: AHEAD)
    waiter.start(0.001)

    assert waiter.wait(ScriptedRequest(False), 4, soon()) == AHEAD
    assert waiter.poll(ScriptedRequest(False), 4) == (False, AHEAD)
    # By now this replica is there itself.
    assert waiter.poll(ScriptedRequest(False), 5) == (False, None)
    waiter.stop()
    assert waiter.poll(ScriptedRequest(False), 4) == (False, None)


def test_the_wait_for_a_quorum_times_out() -> None:
    with pytest.raises(SyncFailed, match=r"the replicas did not meet within diloco\.quorum_timeout_s"):
        QuorumWaiter(Alone(), lambda: None).wait(ScriptedRequest(False), 4, time.monotonic() - 1)


def test_all_ranks_follow_the_decision_of_rank_0() -> None:
    quorum_request = ScriptedRequest(True)

    assert (
        QuorumWaiter(Follower([0, 0, 0, -1, 0], [1, 0, 0, -1, 0]), lambda: AHEAD).wait(quorum_request, 4, soon())
        is None
    )
    assert QuorumWaiter(Follower([2, *AHEAD.to_ints()]), lambda: None).wait(quorum_request, 4, soon()) == AHEAD
    assert QuorumWaiter(Follower([0, *AHEAD.to_ints()]), lambda: None).poll(quorum_request, 4) == (False, AHEAD)
