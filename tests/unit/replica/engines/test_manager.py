import contextlib
import uuid
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta

import psutil
import pytest
import torch
import torch.distributed as dist
import torchft.manager
from torchft.manager import REPLICA_ID_KEY, Manager

from elastic_train.config import DilocoConfig
from elastic_train.device import Device
from elastic_train.diloco.common.quorum import Quorum, QuorumRequest, StrangerInQuorum
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.replica.engines.manager import ManagerAddress, make_group, make_manager, slot_of
from tests.support.programs import running
from tests.support.ranks import make_incarnation
from tests.support.torchft_replicas import HOST, OUTER, lighthouse


@pytest.mark.parametrize(("replica_id", "slot"), [("replica_0:6f1c", 0), ("replica_12:a:b", 12), ("replica_3", 3)])
def test_slot_is_parsed_from_a_replica_id(replica_id: str, slot: int) -> None:
    assert slot_of(replica_id) == slot


@pytest.mark.parametrize("replica_id", ["", "train_ddp_0:6f1c", "7", "replica_-1:a", "replica_:a"])
def test_an_id_of_another_form_is_named(replica_id: str) -> None:
    with pytest.raises(StrangerInQuorum, match=f"includes '{replica_id}', which this run did not start"):
        slot_of(replica_id)


@pytest.mark.parametrize("kind", ["cpu", "cuda", "rocm"])
@pytest.mark.parametrize("backend", ["auto", "gloo"])
def test_auto_is_gloo_through_the_host_on_every_device(backend, kind):
    assert make_group(DilocoConfig(backend=backend), Device(kind), torch.device("cuda", 1)).device.type == "cpu"


def test_nccl_takes_its_tensors_from_the_accelerator(monkeypatch):
    monkeypatch.setattr("elastic_train.exchange.nccl.can_reconfigure", lambda: True)
    device = torch.device("cuda", 1)
    assert make_group(DilocoConfig(backend="nccl"), Device("cuda"), device).device == device


# -- addresses ---------------------------------------------------------------------------------------------------------


def test_a_manager_listens_at_its_hosts_address_alone() -> None:
    with lighthouse() as address, managed(address_of(address, 0)) as manager:
        assert manager._manager is not None
        port = int(manager._manager.address().rpartition(":")[2])
        listening = [c.laddr for c in psutil.Process().net_connections() if c.status == psutil.CONN_LISTEN]
        assert [where.ip for where in listening if where.port == port] == [HOST]


# -- ids ---------------------------------------------------------------------------------------------------------------


def address_of(address: str, slot: int, run: str = "run") -> ManagerAddress:
    return ManagerAddress(slot=slot, rank=0, ranks=1, lighthouse=address, host=HOST, run=run)


@contextlib.contextmanager
def managed(where: ManagerAddress) -> Iterator[Manager]:
    """A Manager, until the end of the context."""
    store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))
    group = Group(connect_s=OUTER.connect_timeout_s, timeout_s=OUTER.timeout_s)
    manager = make_manager(where, config=OUTER, min_replicas=1, store=store, group=group)
    try:
        yield manager
    finally:
        manager.shutdown(wait=False)
        group.abort()


def id_of(where: ManagerAddress) -> str:
    with managed(where) as manager:
        return str(manager._store.get(REPLICA_ID_KEY), "utf-8")


def test_a_slot_keeps_its_id_over_incarnations_and_shares_it_with_no_other() -> None:
    with lighthouse() as address:
        first, again = id_of(address_of(address, 3)), id_of(address_of(address, 3))
        other_slot, other_run = id_of(address_of(address, 4)), id_of(address_of(address, 3, "another"))

    assert first == again
    assert len({first, other_slot, other_run}) == 3
    assert [slot_of(i) for i in (first, other_slot, other_run)] == [3, 4, 3]


def test_run_id_depends_on_the_token_and_hides_it() -> None:
    first, second = (
        ManagerAddress.of(
            make_incarnation(number=number, token=token),
            rank=0,
            ranks=1,
        )
        for number, token in ((0, "secret"), (1, "another"))
    )
    assert first.run != second.run
    assert "secret" not in first.run


def test_a_new_run_attempt_shares_no_id_with_the_previous_one() -> None:
    incarnation = make_incarnation(number=1, token="secret")
    before, after = (ManagerAddress.of(replace(incarnation, restores=number), rank=0, ranks=1) for number in (0, 1))
    assert before.run != after.run


def test_torchft_gives_other_managers_ids_as_before() -> None:
    with lighthouse() as address, managed(address_of(address, 0)):
        assert torchft.manager.uuid is uuid


def quorum_of(*requests: QuorumRequest) -> list[Quorum]:
    """The next quorum, as each of them sees it."""
    for request in requests:
        request.send(0)
    return [take_quorum(request) for request in requests]


def take_quorum(request: QuorumRequest) -> Quorum:
    assert request.wait(30), "no quorum"
    return request.take()


def later_quorum_of(*requests: QuorumRequest) -> list[Quorum]:
    """A quorum of these that is not their first, so that no member requests new groups any more."""
    quorum_of(*requests)
    for request in requests:
        request.rebuild_group(broken=False)
    return quorum_of(*requests)


def test_a_joiner_under_an_old_id_makes_a_new_quorum_for_all() -> None:
    with lighthouse(min_replicas=2) as address, managed(address_of(address, 0)) as manager:
        survivor = QuorumRequest(manager)
        with managed(address_of(address, 1)) as old:
            before = later_quorum_of(survivor, QuorumRequest(old))
        with managed(address_of(address, 1)) as new:
            after = quorum_of(survivor, QuorumRequest(new))

    assert {formed.replica_ids for formed in before} == {formed.replica_ids for formed in after}
    assert len({formed.number for formed in after}) == len({formed.key for formed in after}) == 1
    assert after[0].number > before[0].number
    assert after[0].key != before[0].key


_MEMBER = """
import sys
from datetime import timedelta
import torch.distributed as dist
from elastic_train.device import Device
from elastic_train.diloco.common.quorum import QuorumRequest
from elastic_train.replica.engines.manager import ManagerAddress, make_manager
from elastic_train.exchange.reconfigurable_group import Group
from tests.support.torchft_replicas import HOST, OUTER

store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))
where = ManagerAddress(slot=1, rank=0, ranks=1, lighthouse=sys.argv[1], host=HOST, run="run")
group = Group(connect_s=OUTER.connect_timeout_s, timeout_s=OUTER.timeout_s)
member = QuorumRequest(make_manager(where, config=OUTER, min_replicas=1, store=store, group=group))
member.send(0)
assert member.wait(60)
member.take()
print("in", flush=True)
input()
"""


@pytest.mark.slow
def test_a_quorum_waits_for_a_killed_member_until_it_returns_under_its_id() -> None:
    """With heartbeats that count for a minute, the Lighthouse takes the killed member for one that is late."""
    with (
        lighthouse(min_replicas=2, heartbeat_timeout_ms=60_000) as address,
        contextlib.ExitStack() as stack,
        running(_MEMBER, address) as member,
    ):
        survivor = QuorumRequest(stack.enter_context(managed(address_of(address, 0))))
        survivor.send(0)
        assert member.stdout is not None
        assert member.stdout.readline() == "in\n"
        before = take_quorum(survivor)
        member.kill()
        member.wait()

        # One with another id does not take its place.
        stranger = QuorumRequest(stack.enter_context(managed(address_of(address, 2))))
        survivor.send(0)
        stranger.send(0)
        assert not survivor.wait(1)
        assert not stranger.is_answered

        back = QuorumRequest(stack.enter_context(managed(address_of(address, 1))))
        back.send(0)
        after = [take_quorum(request) for request in (survivor, back, stranger)]

    assert [slot_of(i) for i in before.replica_ids] == [0, 1]
    assert {formed.replica_ids[:2] for formed in after} == {before.replica_ids}
    assert len({formed.key for formed in after}) == 1
    assert after[0].number > before.number
