"""The store and the collectives: torch's over gloo, and the simulator's."""

from contextlib import suppress

import pytest
import torch
from torch.distributed import DistError

from elastic_train import runtime
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.exchange import store
from elastic_train.exchange.communicator import Collective, ExchangeError, Operation
from elastic_train.exchange.reconfigurable_group import Group
from tests.support.stages import HOST, LONG_S, SHORT_S, is_pending, on_both_stages, start, together


class Members:
    def __init__(self, stage, count, *, connect_s=LONG_S, timeout_s=2 * LONG_S):
        self.store = store.open_store(HOST)
        self.groups = [Group(connect_s=connect_s, timeout_s=timeout_s) for _ in range(count)]
        for group in self.groups:
            stage.cleanup.callback(group.abort)

    def configure(self, rank, world, name):
        self.groups[rank].configure(f"{HOST}:{self.store.port}/{name}", str(rank), rank, world)

    def connect(self, world, name="first"):
        together(lambda rank: self.configure(rank, world, name), world)
        return self

    def run(self, rank, operation):
        self.groups[rank].start(operation).wait()
        return operation.result.tolist()

    def sum(self, rank):
        return self.run(rank, Operation(Collective.ALL_REDUCE, torch.tensor([rank + 1.0])))


@on_both_stages
def test_a_store_keeps_counts_lists_and_deletes(stage):
    own = store.open_store(HOST)
    client = store.connect_store(f"{HOST}:{own.port}", LONG_S)
    read = start(client.get, "key")
    assert is_pending(read)
    own.set("key", "value")
    assert read.result(LONG_S) == b"value"
    assert [client.add("count", 2), own.add("count", 1), client.add("count", 0)] == [2, 3, 3]
    assert (client.check(["key", "count"]), client.check(["key", "other"])) == (True, False)
    assert {"key", "count"} <= set(own.list_keys())
    assert (own.delete_key("key"), own.delete_key("key"), client.check(["key"])) == (True, False, False)


@on_both_stages(is_slow=True)
def test_a_store_times_out_on_a_key_that_is_never_set(stage):
    own = store.open_store(HOST)
    with pytest.raises(DistError):
        store.connect_store(f"{HOST}:{own.port}", 3.0).get("key")


@on_both_stages
def test_a_store_that_is_gone_fails_old_and_new_clients(stage):
    served = stage.serve(lambda: store.open_store(HOST))
    address = f"{HOST}:{served.server.port}"
    client = store.connect_store(address, LONG_S)
    served.kill()
    with pytest.raises(DistError):
        client.add("count", 1)
    with pytest.raises((OSError, DistError)):
        store.connect_store(address, LONG_S).add("count", 1)


@on_both_stages
def test_each_operation_gives_its_result(stage):
    def run_all(rank):
        own = torch.arange(3.0) + 10 * rank
        return [
            members.run(rank, Operation(Collective.ALL_GATHER, own, torch.empty(3, 3))),
            members.run(rank, Operation(Collective.ALL_TO_ALL, own, torch.empty(3))),
            members.run(rank, Operation(Collective.ALL_REDUCE, own)),
        ]

    members, rows = Members(stage, 3).connect(3), [[0, 1, 2], [10, 11, 12], [20, 21, 22]]
    assert together(run_all, 3) == [[rows, [row[rank] for row in rows], [30, 33, 36]] for rank in range(3)]


@on_both_stages
def test_an_abort_ends_the_operation_of_all_and_the_next_set_up_works(stage):
    members = Members(stage, 3).connect(3)
    sums = [start(members.sum, rank) for rank in range(2)]
    assert is_pending(sums[0])
    members.groups[2].abort()

    # Long before the group's timeout.
    assert [type(pending.exception(LONG_S)) for pending in sums] == [ExchangeError] * 2
    assert all(group.errored() for group in members.groups)
    with pytest.raises(ExchangeError):
        members.sum(0)
    assert together(members.connect(2, "second").sum, 2) == [[3.0]] * 2


@on_both_stages
def test_an_operation_without_a_peer_times_out_and_fails_the_late_peer_too(stage):
    members, began = Members(stage, 2, timeout_s=0.5).connect(2), runtime.monotonic()
    with pytest.raises(ExchangeError, match=r"(?i)timed out"):
        members.sum(0)
    assert runtime.monotonic() - began >= 0.5
    # The part that was sent may still complete one.
    with suppress(ExchangeError):
        members.sum(1)
    with pytest.raises(ExchangeError):
        members.sum(1)


@on_both_stages
def test_a_set_up_fails_if_a_member_never_comes(stage):
    members = Members(stage, 2, connect_s=SHORT_S)
    with pytest.raises(ExchangeError, match="set-up"):
        members.configure(0, 2, "first")


def exchange_until_a_rank_ends():
    group, hasty = ReplicaGroup(2 * LONG_S), ReplicaGroup(5.0)
    rank = group.rank
    assert group.gather([rank, 7]) == [[0, 7], [1, 7]]
    assert group.gather_texts("ab"[: rank + 1]) == ["a", "ab"]
    assert group.broadcast([rank + 5]).wait() == [5]
    assert group.sum(torch.tensor([rank + 1])).tolist() == [3]
    assert (group.any(rank == 1), group.all(rank == 1)) == (True, False)
    if rank == 0:
        with pytest.raises(ReplicaBroken, match=r"(?i)timed out"):
            hasty.barrier()
        with pytest.raises(ReplicaBroken):
            hasty.broadcast([1]).wait()
    group.barrier()
    if rank == 0:
        began = runtime.monotonic()
        with pytest.raises(ReplicaBroken):
            group.barrier()
        assert runtime.monotonic() - began < 2 * LONG_S


@on_both_stages(is_slow=True)
def test_the_ranks_of_a_replica_exchange_and_notice_a_silent_or_ended_one(stage):
    stage.on_ranks(2, exchange_until_a_rank_ends)
