"""The Lighthouse and the Manager: torchft's, and the simulator's."""

from datetime import timedelta

import pytest

from elastic_train import runtime
from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.quorum import QuorumRequest
from elastic_train.exchange import store
from elastic_train.lighthouse import actor, liveness
from elastic_train.replica.engines import manager
from tests.support.stages import HOST, LONG_S, SHORT_S, on_both_stages

CONFIG = DilocoConfig(connect_timeout_s=LONG_S)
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

    def address(self, slot, rank=0, ranks=1):
        return manager.ManagerAddress(slot=slot, rank=rank, ranks=ranks, lighthouse=self.url, host=HOST, run="run")

    def hear_of(self, *slots):
        assert all(manager.send_heartbeat(self.address(slot), CONFIG) for slot in slots)

    def replica(self, slot, ranks=1):
        own = store.open_store(HOST)
        return [Rank(self.stage, self.address(slot, rank, ranks), own) for rank in range(ranks)]

    def members(self, count):
        """Return replicas of one rank, which the Lighthouse has heard of."""
        self.hear_of(*range(count))
        return [self.replica(slot)[0] for slot in range(count)]


class Rank(QuorumRequest):
    """Also its own group, which records its set-ups."""

    def __init__(self, stage, address, own_store):
        self.store, self.setups, self.fails = own_store, [], False
        made = manager.make_manager(address, config=CONFIG, min_replicas=1, store=own_store, group=self)
        super().__init__(made)
        # Only the end of torchft's server frees a thread whose request a failed test has left pending.
        stage.cleanup.callback(setattr, made, "_manager", None)
        stage.cleanup.callback(self.shutdown)

    def configure(self, *arguments):
        self.setups.append(arguments)
        if self.fails:
            raise RuntimeError("no connection")

    def result(self):
        assert self.wait(LONG_S)
        return self.take()


def ask(*ranks, outer_step=0):
    for rank in ranks:
        rank.send(outer_step)


def quorum_of(*ranks):
    """Ask unless a request is pending. Return the slots of the quorum, which all must see alike, and its number."""
    ask(*ranks)
    quorums = [rank.result() for rank in ranks]
    ((ids, number, _),) = {(quorum.replica_ids, quorum.number, quorum.key) for quorum in quorums}
    assert [quorum.rank for quorum in quorums] == list(range(len(ranks)))
    return [manager.slot_of(name) for name in ids], number


@on_both_stages
def test_a_quorum_waits_for_a_replica_with_a_heartbeat(stage):
    first, second, late = Lighthouse(stage).members(3)
    ask(first, second)
    assert not first.wait(SHORT_S)
    assert quorum_of(first, second, late) == ([0, 1, 2], 1)


@on_both_stages
def test_two_requests_of_one_replica_both_get_the_quorum(stage):
    lighthouse = Lighthouse(stage)
    (first, second), (successor,) = lighthouse.members(2), lighthouse.replica(0)
    ask(first, successor)
    assert [first.wait(SHORT_S), successor.wait(SHORT_S)] == [False, False]
    ask(second)
    assert first.result().replica_ids == successor.result().replica_ids == second.result().replica_ids


@on_both_stages
def test_a_replica_without_heartbeats_is_dropped_after_the_timeout(stage):
    lighthouse = Lighthouse(stage, heartbeat_timeout_ms=500)
    (survivor,), began = lighthouse.replica(0), runtime.monotonic()
    lighthouse.hear_of(1)
    assert quorum_of(survivor) == ([0], 1)
    assert runtime.monotonic() - began >= 0.5


@on_both_stages(is_slow=True)
def test_a_manager_sends_heartbeats_until_its_shutdown(stage):
    survivor, other = Lighthouse(stage, heartbeat_timeout_ms=3000).members(2)
    ask(survivor)
    assert not survivor.wait(4.0)
    other.shutdown()
    assert quorum_of(survivor) == ([0], 1)
    with pytest.raises(RuntimeError):
        ask(other)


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
    (first,) = lighthouse.replica(0)
    ask(first)
    assert not first.wait(SHORT_S)
    assert quorum_of(first, *lighthouse.replica(1)) == ([0, 1], 1)


@on_both_stages
def test_number_and_group_change_only_after_a_failure(stage):
    first, second = members = Lighthouse(stage).members(2)
    seen = []
    for is_broken in (True, False, True):
        first.rebuild_group(broken=False)
        second.rebuild_group(broken=is_broken)
        seen.append((quorum_of(*members)[1], len(first.setups), len(second.setups)))
    assert seen == [(1, 1, 1), (1, 1, 1), (2, 2, 2)]


@on_both_stages
def test_the_number_changes_with_the_members(stage):
    lighthouse = Lighthouse(stage, heartbeat_timeout_ms=500)
    (first,) = lighthouse.replica(0)
    first.rebuild_group(broken=False)
    assert quorum_of(first) == ([0], 1)
    first.shutdown()
    (second,) = lighthouse.replica(1)
    second.rebuild_group(broken=False)
    assert quorum_of(second) == ([1], 2)


@on_both_stages
def test_a_failed_set_up_fails_only_its_own_request(stage):
    (rank,) = Lighthouse(stage).members(1)
    rank.fails = True
    with pytest.raises(RuntimeError, match=r"was not set up: no connection"):
        quorum_of(rank)
    rank.fails = False
    rank.rebuild_group(broken=True)
    assert quorum_of(rank) == ([0], 2)


@on_both_stages
def test_all_ranks_must_ask_and_each_meets_at_a_store_of_the_newest_replicas(stage):
    lighthouse = Lighthouse(stage, min_replicas=3)
    replicas = [lighthouse.replica(slot, ranks=2) for slot in range(3)]
    *early, (last, _) = asking = [
        (rank, step) for ranks, step in zip(replicas, (5, 7, 7), strict=True) for rank in ranks
    ]
    for rank, _ in asking:
        rank.rebuild_group(broken=False)
    for rank, step in early:
        rank.send(step)
    assert not replicas[0][0].wait(SHORT_S)
    last.send(7)

    (key,) = {rank.result().key for rank, _ in asking}
    for slot, ranks in enumerate(replicas):
        for number, rank in enumerate(ranks):
            address = f"{HOST}:{replicas[1 + number][0].store.port}/torchft/{key}/{number}"
            members = [number, 2 + number, 4 + number]
            assert rank.setups == [(address, f"replica_{slot}", slot, 3, key, number, 2, members)]


@on_both_stages
def test_a_request_outlasts_a_restart_of_the_lighthouse_which_forgets_the_dead(stage):
    lighthouse = Lighthouse(stage)
    survivor, dead = lighthouse.members(2)
    assert [quorum_of(survivor, dead)[1] for _ in range(2)] == [1, 2]
    dead.shutdown()
    ask(survivor)
    assert not survivor.wait(SHORT_S)
    lighthouse.served.kill()
    assert not survivor.wait(SHORT_S)
    lighthouse.start()
    assert quorum_of(survivor) == ([0], 1)


@on_both_stages
def test_a_dead_lighthouse_fails_probes_heartbeats_and_new_managers(stage):
    lighthouse, hasty = Lighthouse(stage), DilocoConfig(connect_timeout_s=SHORT_S)
    client = manager.LighthouseClient(lighthouse.url, connect_timeout=timedelta(seconds=LONG_S))
    assert liveness.is_responding(lighthouse.url, LONG_S)
    lighthouse.served.kill()

    assert not liveness.is_responding(lighthouse.url, LONG_S)
    assert not manager.send_heartbeat(lighthouse.address(0), hasty)
    # What ``HeartbeatRelay`` handles.
    with pytest.raises((RuntimeError, TimeoutError)):
        client.heartbeat("replica_0:run", timedelta(seconds=LONG_S))
    with pytest.raises(RuntimeError):
        manager.make_manager(
            lighthouse.address(0), config=hasty, min_replicas=1, store=store.open_store(HOST), group=None
        )
