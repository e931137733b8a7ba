"""The Lighthouse and its client: torchft's, and the simulator's."""

from datetime import timedelta

import pytest

from elastic_train import runtime
from elastic_train.futures import in_daemon_thread
from elastic_train.lighthouse import actor, liveness
from tests.support.stages import HOST, LONG_S, SHORT_S, on_both_stages

LONG = timedelta(seconds=LONG_S)
NEVER_MS = 3_600_000


class Lighthouse:
    def __init__(self, stage, **settings):
        self.stage = stage
        defaults = {"min_replicas": 1, "join_timeout_ms": NEVER_MS, "heartbeat_timeout_ms": NEVER_MS}
        self._settings = defaults | settings | {"quorum_tick_ms": 10}
        self.port = 0
        self.start()
        self.url = f"http://{HOST}:{self.port}"

    def start(self):
        self.served = self.stage.serve(
            lambda: actor.load_native().LighthouseServer(bind=f"{HOST}:{self.port}", **self._settings),
            lambda server: server.shutdown(),
        )
        self.port = int(self.served.server.address().rpartition(":")[2])

    def client(self, timeout=LONG):
        return actor.load_native().LighthouseClient(self.url, connect_timeout=timeout)

    def hear_of(self, *slots):
        for slot in slots:
            self.client().heartbeat(str(slot), LONG)

    def replica(self, slot):
        return Replica(self.client(), slot)

    def members(self, count):
        """Return replicas which the Lighthouse has heard of."""
        self.hear_of(*range(count))
        return [self.replica(slot) for slot in range(count)]


class Replica:
    def __init__(self, client, slot):
        self.client, self.slot, self.request = client, slot, None

    def wait(self, timeout_s):
        return bool(runtime.wait([self.request], timeout_s).done)

    def result(self):
        assert self.wait(LONG_S)
        request, self.request = self.request, None
        return request.result()


def ask(*replicas, **fields):
    for replica in replicas:
        replica.request = replica.request or in_daemon_thread(
            replica.client.quorum, replica_id=str(replica.slot), timeout=LONG, **fields
        )


def summary(quorum):
    slots = tuple(int(member.replica_id) for member in quorum.participants)
    return slots, quorum.quorum_id, (quorum.created.seconds, quorum.created.nanos)


def quorum_of(*replicas):
    """Ask unless a request is pending. Return the slots of the quorum, which all must see alike, and its number."""
    ask(*replicas)
    ((slots, number, _),) = {summary(replica.result()) for replica in replicas}
    return list(slots), number


@on_both_stages
def test_a_quorum_waits_for_a_replica_with_a_heartbeat(stage):
    first, second, late = Lighthouse(stage).members(3)
    ask(first, second)
    assert not first.wait(SHORT_S)
    assert quorum_of(first, second, late) == ([0, 1, 2], 1)


@on_both_stages
def test_two_requests_of_one_replica_both_get_the_quorum(stage):
    lighthouse = Lighthouse(stage)
    (first, second), successor = lighthouse.members(2), lighthouse.replica(0)
    ask(first, successor)
    assert [first.wait(SHORT_S), successor.wait(SHORT_S)] == [False, False]
    ask(second)
    assert summary(first.result()) == summary(successor.result()) == summary(second.result())


@on_both_stages
def test_a_replica_without_heartbeats_is_dropped_after_the_timeout(stage):
    lighthouse = Lighthouse(stage, heartbeat_timeout_ms=500)
    survivor, began = lighthouse.replica(0), runtime.monotonic()
    lighthouse.hear_of(1)
    stage.cleanup.callback(liveness.Heartbeats(survivor.client, lambda: ["0"], 0.1).close)
    assert quorum_of(survivor) == ([0], 1)
    assert runtime.monotonic() - began >= 0.5


@on_both_stages
def test_heartbeats_to_another_lighthouse_do_not_count(stage):
    Lighthouse(stage).members(2)
    assert quorum_of(*Lighthouse(stage).members(1)) == ([0], 1)


@on_both_stages
def test_half_of_the_living_are_no_quorum_even_after_the_join_timeout(stage):
    first, second, third, _ = Lighthouse(stage, join_timeout_ms=10).members(4)
    ask(first, second)
    assert not first.wait(SHORT_S)
    assert quorum_of(first, second, third) == ([0, 1, 2], 1)


@on_both_stages
def test_a_majority_waits_for_the_join_timeout(stage):
    first, second, _ = Lighthouse(stage, join_timeout_ms=400).members(3)
    began = runtime.monotonic()
    assert quorum_of(first, second) == ([0, 1], 1)
    assert runtime.monotonic() - began >= 0.4


@on_both_stages
def test_the_last_members_get_a_quorum_at_once_even_as_a_minority(stage):
    lighthouse = Lighthouse(stage)
    members = lighthouse.members(2)
    quorum_of(*members)
    lighthouse.hear_of(2, 3, 4)
    assert quorum_of(*members)[0] == [0, 1]


@on_both_stages
def test_fewer_than_min_replicas_are_no_quorum(stage):
    lighthouse = Lighthouse(stage, min_replicas=2)
    first = lighthouse.replica(0)
    ask(first)
    assert not first.wait(SHORT_S)
    assert quorum_of(first, lighthouse.replica(1)) == ([0, 1], 1)


@on_both_stages
def test_the_number_changes_only_with_the_members_and_the_time_with_each_quorum(stage):
    lighthouse = Lighthouse(stage, heartbeat_timeout_ms=500)
    first, second, seen = lighthouse.replica(0), lighthouse.replica(1), []
    for replica in (first, first, second):
        # Only now does the first one's heartbeat expire.
        if replica is second:
            stage.cleanup.callback(liveness.Heartbeats(second.client, lambda: ["1"], 0.1).close)
        ask(replica)
        seen.append(summary(replica.result()))

    assert [quorum[:2] for quorum in seen] == [((0,), 1), ((0,), 1), ((1,), 2)]
    assert len({created for *_, created in seen}) == 3


@on_both_stages
def test_each_member_gets_what_all_have_sent(stage):
    first, second = Lighthouse(stage).members(2)
    ask(first, store_address="a:1", step=7, world_size=2, data={"group": 2**55})
    ask(second, store_address="b:2", step=5, world_size=2, data=None)

    for replica in (first, second):
        sent = [(member.store_address, member.step, member.data) for member in replica.result().participants]
        assert sent == [("a:1", 7, {"group": 2**55}), ("b:2", 5, None)]


@on_both_stages
def test_a_request_that_was_left_out_stays_pending_until_its_replica_has_heartbeats_again(stage):
    lighthouse = Lighthouse(stage, heartbeat_timeout_ms=1000, min_replicas=2)
    late, first, second = map(lighthouse.replica, range(3))
    ask(late)
    assert not late.wait(1.5)
    assert quorum_of(first, second)[0] == [1, 2]
    assert not late.wait(SHORT_S)
    lighthouse.hear_of(0)
    assert quorum_of(late, first, second)[0] == [0, 1, 2]


@on_both_stages
def test_a_client_outlasts_a_restart_of_the_lighthouse_which_forgets_the_dead(stage):
    lighthouse = Lighthouse(stage)
    survivor, _ = lighthouse.members(2)
    ask(survivor)
    assert not survivor.wait(SHORT_S)
    lighthouse.served.kill()
    with pytest.raises((RuntimeError, TimeoutError)):
        survivor.result()
    lighthouse.start()
    assert quorum_of(survivor) == ([0], 1)


@on_both_stages
def test_a_dead_lighthouse_fails_probes_heartbeats_and_new_clients(stage):
    lighthouse = Lighthouse(stage)
    client = lighthouse.client()
    assert liveness.is_responding(lighthouse.url, LONG_S)
    lighthouse.served.kill()

    assert not liveness.is_responding(lighthouse.url, LONG_S)
    with pytest.raises((RuntimeError, TimeoutError)):
        client.heartbeat("0", LONG)
    with pytest.raises(RuntimeError):
        lighthouse.client(timedelta(seconds=SHORT_S))
