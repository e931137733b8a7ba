"""Members meet before they set up a group. A timeout of an hour shows that it is not what ends a wait."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from elastic_train.diloco.common.quorum import Quorum, QuorumFailed, await_members
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from elastic_train.orchestrator.addresses import ReservedPort

HOST = "127.0.0.1"


def arrive(port, quorum_rank, *, key=1, rank=0, dead=(), timeout_s=3600.0):
    quorum = Quorum(key=key, number=1, replica_ids=("a", "b"), rank=quorum_rank)
    await_members(quorum, f"{HOST}:{port}", rank=rank, ended=lambda members: dead, timeout_s=timeout_s)


@pytest.mark.parametrize("other", [{"key": 2}, {"rank": 1}])
def test_arrivals_at_one_rendezvous_do_not_count_for_another_group(other):
    store = open_store(HOST)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda quorum_rank: arrive(store.port, quorum_rank), (0, 1)))
    with pytest.raises(QuorumFailed, match=r"^b did not come"):
        arrive(store.port, 0, timeout_s=0.5, **other)


def test_a_store_keeps_the_keys_of_two_groups_only():
    store, group, sizes = open_store(HOST), Group(connect_s=60.0, timeout_s=60.0), []
    store.set("manager_addr", "kept")
    for key in range(1, 6):
        quorum, address = Quorum(key=key, number=key, replica_ids=("a",), rank=0), f"{HOST}:{store.port}"
        await_members(quorum, address, rank=0, ended=lambda members: (), timeout_s=60.0, own_store=store)
        group.configure(f"{address}/torchft/{key}/0", "a", 0, 1)
        sizes.append(store.num_keys())
    group.abort()
    assert sizes[0] < sizes[1] == sizes[-1]
    assert store.get("manager_addr") == b"kept"


def test_a_known_death_ends_the_wait():
    store = open_store(HOST)
    with pytest.raises(QuorumFailed, match=r"^b ended"):
        arrive(store.port, 0, dead=["b"])


@pytest.mark.parametrize("stranger", ["replica_1:another", "\x1b[2J" + "x" * 1000], ids=["another run", "any text"])
def test_a_stranger_is_named_before_its_store_is_dialled(stranger):
    quorum = Quorum(key=1, number=1, replica_ids=(stranger, "replica_0:run", "replica_2:run"), rank=1)
    with pytest.raises(QuorumFailed, match="which this run did not start") as raised:
        await_members(quorum, "no address", rank=0, ended=lambda members: (), timeout_s=3600.0, run="run")
    assert repr(stranger[:80]) in str(raised.value)
    assert "replica_2" not in str(raised.value)


def test_a_store_that_died_with_its_member_is_not_waited_for():
    with closing(ReservedPort(HOST, 0)) as port, pytest.raises(ConnectionRefusedError):
        arrive(port.number, 0)
