"""How a replica is found, over real connections to the registry and to its ranks."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch

from elastic_train.diloco.common.peer_endpoint import NO_STATE, PeerEndpoint
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.common.settings import EngineSettings, TransferSettings
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.lighthouse.members import CommitId, DonorOffer, ReplicaProgress
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistrationRefused, RegistryClient, RegistryUnreachable
from elastic_train.peer_ckpt.client import PeerClient
from elastic_train.peer_ckpt.snapshot import Snapshot
from tests.support.replica_groups import Alone, on_each_rank, together
from tests.support.sync_fakes import RecordedEvents
from tests.support.waiting import wait_until

HOST = "127.0.0.1"
TOKEN = "0123456789abcdef"
TIMEOUT_S = 30.0
SLOT, INCARNATION = 2, 5


class World:
    """A registry, and one replica's ranks before it."""

    def __init__(self) -> None:
        self.registry = RegistryServer(HOST, 0, TOKEN)
        self.sync_events = RecordedEvents()
        self.peer_endpoints: list[PeerEndpoint] = []
        self._clients: list[RegistryClient] = []

    def peer_endpoint(
        self, replica_group: ReplicaGroup | None = None, *, incarnation: int = INCARNATION, host: str = HOST
    ) -> PeerEndpoint:
        settings = EngineSettings(
            largest_step=1.0,
            slot=SLOT,
            incarnation=incarnation,
            host=host,
            lighthouse="",
            token=TOKEN,
            config_digest=0,
            transfers=TransferSettings(timeout_s=TIMEOUT_S),
        )
        sync_events: Any = self.sync_events
        peer_endpoint = PeerEndpoint(settings, replica_group or Alone(), self.registry_client(), sync_events)
        self.peer_endpoints.append(peer_endpoint)
        return peer_endpoint

    def registry_client(self) -> RegistryClient:
        self._clients.append(RegistryClient(self.registry.url, TOKEN))
        return self._clients[-1]

    def peers(self, *, rank: int = 0) -> Peers:
        """As another replica has them."""
        return Peers(0, rank, self.registry_client(), PeerClient(TOKEN))

    def close(self) -> None:
        for peer_endpoint in self.peer_endpoints:
            peer_endpoint.close()
        for client in self._clients:
            client.close()
        self.registry.close()


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.close()


def register(peer_endpoint: PeerEndpoint) -> None:
    peer_endpoint.register_within(TIMEOUT_S, lambda: None)


def progress_of(world: World, peer_endpoint: PeerEndpoint) -> ReplicaProgress | None:
    """Return what a peer sees once the registry has all that this endpoint has sent."""
    assert peer_endpoint._registry.refresh(TIMEOUT_S)
    return world.peers().fetch_progress().get(SLOT)


def test_peers_see_the_state_that_was_set_last(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    register(peer_endpoint)

    peer_endpoint.set_state(CommitId(3, 7), 30)
    peer_endpoint.set_state(CommitId(4, 8), 40)

    assert progress_of(world, peer_endpoint) == ReplicaProgress(INCARNATION, 4, False, False, quorum=8)
    peer_endpoint.set_state(None, 0)
    assert progress_of(world, peer_endpoint) == ReplicaProgress(INCARNATION, NO_STATE, False, False)


def test_a_state_that_is_set_quietly_goes_out_with_the_next_report(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    register(peer_endpoint)

    peer_endpoint.set_state(CommitId(3), 30, tells_registry=False)

    assert progress_of(world, peer_endpoint) is None
    peer_endpoint.set_progress(at_sync=True)
    assert progress_of(world, peer_endpoint) == ReplicaProgress(INCARNATION, 3, True, False)


def test_peers_find_a_replica_only_after_it_registers(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.set_state(CommitId(3), 30)
    assert progress_of(world, peer_endpoint) is None

    register(peer_endpoint)

    assert progress_of(world, peer_endpoint) is not None


def test_a_member_tells_when_it_will_reach_its_sync(world: World) -> None:
    peer_endpoint, peers = world.peer_endpoint(), world.peers()
    register(peer_endpoint)
    peer_endpoint.set_state(CommitId(3), 30)
    peer_endpoint.expect_sync(4, 1000.0)
    assert progress_of(world, peer_endpoint) is not None
    assert peers.fetch_time_to_sync(3) == (0.0, 0.0)

    peer_endpoint.set_progress(is_member=True)

    wait_until(lambda: peers.progress[SLOT].is_member)
    assert peers.fetch_time_to_sync(3) == (pytest.approx(4000.0, rel=0.1), 1000.0)
    assert peers.fetch_time_to_sync(4) == (0.0, 0.0)


@pytest.mark.parametrize("ranks", [1, 3])
def test_all_ranks_are_found_in_their_order(world: World, ranks: int) -> None:
    replica_groups = together(ranks)
    peer_endpoints = [world.peer_endpoint(replica_group) for replica_group in replica_groups]

    on_each_rank(ranks, lambda rank: register(peer_endpoints[rank]))

    entry = world.registry_client().fetch_peers()[SLOT]
    assert entry.incarnation == INCARNATION
    assert entry.addresses == tuple(peer_endpoint.server.address for peer_endpoint in peer_endpoints)
    assert len(set(entry.addresses)) == ranks


def test_ranks_on_several_hosts_are_found_there(world: World) -> None:
    peer_endpoints = [
        world.peer_endpoint(replica_group, host=host)
        for replica_group, host in zip(together(2), (HOST, "127.0.0.20"), strict=True)
    ]

    on_each_rank(2, lambda rank: register(peer_endpoints[rank]))

    addresses = world.registry_client().fetch_peers()[SLOT].addresses
    assert [address.rpartition(":")[0] for address in addresses] == ["http://127.0.0.1", "http://127.0.0.20"]


def test_each_rank_gives_its_own_part(world: World) -> None:
    replica_groups = together(2)
    peer_endpoints = [world.peer_endpoint(replica_group) for replica_group in replica_groups]
    on_each_rank(2, lambda rank: register(peer_endpoints[rank]))
    for rank, peer_endpoint in enumerate(peer_endpoints):
        peer_endpoint.server.publish(Snapshot({"outer_step": 4}, {OUTER: {"anchor": torch.full((2,), float(rank))}}))
    offer = DonorOffer(outer_step=4, state_hash=0, donors=((SLOT, INCARNATION),))

    parts = [world.peers(rank=rank).fetch(offer, [OUTER], [OUTER], alive=lambda: None) for rank in range(2)]

    assert [part.snapshot.sections[OUTER]["anchor"].tolist() for part in parts] == [[0.0, 0.0], [1.0, 1.0]]


def test_a_donor_logs_when_a_joiner_has_loaded_its_state(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    register(peer_endpoint)
    header = {"outer_step": 4, "whole_hash": -123}
    peer_endpoint.server.publish(Snapshot(header, {INNER: {"m": torch.zeros(2)}, OUTER: {"anchor": torch.zeros(2)}}))
    peers, offer = world.peers(), DonorOffer(outer_step=4, state_hash=0, donors=((SLOT, INCARNATION),))

    fetched = peers.fetch(offer, [INNER, OUTER], [OUTER], alive=lambda: None)
    assert world.sync_events.calls == []
    peers.notify_loaded(fetched.primary, 4)

    assert world.sync_events.calls == [("on_state_served", 4, -123)]


@pytest.mark.parametrize("rank", [0, 1])
def test_rank_0_says_which_state_the_replica_holds(world: World, rank: int) -> None:
    peer_endpoint = world.peer_endpoint(together(2)[rank])
    peer_endpoint._registry.register(SLOT, INCARNATION, ["http://here:1", "http://here:2"])

    peer_endpoint.report_snapshot({"commit": [4, 8], "state_hash": -9})
    assert peer_endpoint._registry.refresh(TIMEOUT_S)

    assert world.peers().find_donors(0, [SLOT]) == (
        DonorOffer(outer_step=4, state_hash=-9, donors=((SLOT, INCARNATION),)) if rank == 0 else None
    )


def test_a_member_that_was_replaced_cannot_register(world: World) -> None:
    register(world.peer_endpoint(incarnation=INCARNATION + 1))

    with pytest.raises(RegistrationRefused):
        register(world.peer_endpoint())


def test_a_registry_that_is_away_is_asked_again_until_the_timeout(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    port = int(world.registry.url.rpartition(":")[2])
    world.registry.close()
    with pytest.raises(RegistryUnreachable, match=r"within diloco\.quorum_timeout_s"):
        peer_endpoint.register_within(0.0, lambda: None)

    def restart_once() -> None:
        if world.registry is closed:
            world.registry = RegistryServer(HOST, port, TOKEN)

    closed = world.registry
    peer_endpoint.register_within(TIMEOUT_S, restart_once)
    assert SLOT in world.registry_client().fetch_peers()


def test_a_replica_that_left_is_still_a_donor(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    register(peer_endpoint)
    peer_endpoint.report_snapshot({"commit": [3, 8], "state_hash": 30})

    peer_endpoint.set_progress(left=True)

    assert progress_of(world, peer_endpoint) == ReplicaProgress(INCARNATION, NO_STATE, False, left=True)
    assert world.peers().find_donors(0) == DonorOffer(outer_step=3, state_hash=30, donors=((SLOT, INCARNATION),))


def test_a_replica_that_was_closed_does_not_answer(world: World) -> None:
    peer_endpoint, peers = world.peer_endpoint(), world.peers()
    register(peer_endpoint)
    wait_until(lambda: peers.reaches(SLOT, TIMEOUT_S))

    peer_endpoint.close()

    assert not peers.reaches(SLOT, TIMEOUT_S)
