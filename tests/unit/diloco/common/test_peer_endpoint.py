"""How a replica is found, over real connections to the registry and to its ranks."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch

from elastic_train.diloco.common.in_doubt import AttemptLog, AttemptReply, AttemptState
from elastic_train.diloco.common.peer_endpoint import PeerEndpoint
from elastic_train.diloco.common.peers import DonorOffer, Peers, PeerState
from elastic_train.diloco.common.settings import EngineSettings, TransferSettings
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistrationRefused, RegistryClient
from elastic_train.peer_ckpt.client import PeerClient
from elastic_train.peer_ckpt.snapshot import Snapshot
from tests.support.replica_groups import Alone, on_each_rank, together
from tests.support.sync_fakes import RecordedEvents

HOST = "127.0.0.1"
TOKEN = "0123456789abcdef"
TIMEOUT_S = 30.0
SLOT, INCARNATION = 2, 5


class World:
    """A registry, and one replica's ranks before it."""

    def __init__(self) -> None:
        self.registry = RegistryServer(HOST, 0, TOKEN)
        self.attempt_log = AttemptLog()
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
            registry=self.registry.url,
            token=TOKEN,
            config_digest=0,
            transfers=TransferSettings(timeout_s=TIMEOUT_S),
            watchdog_s=TIMEOUT_S,
        )
        sync_events: Any = self.sync_events
        peer_endpoint = PeerEndpoint(
            settings, replica_group or Alone(), self.registry_client(), self.attempt_log, sync_events
        )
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


def test_a_replica_without_a_state_is_no_donor(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.register()
    peers = world.peers()
    assert peers.may_commit_elsewhere((), (), 0) is None
    assert peers.find_newest(0) is None

    peer_endpoint.set_state(0, -77)

    assert peers.find_newest(0) == PeerState(slot=SLOT, incarnation=INCARNATION, outer_step=0, state_hash=-77)


def test_a_joiner_is_waited_for_while_it_loads_a_later_state(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.register()
    peer_endpoint.loading = 4
    peers = world.peers()

    assert [peers.may_commit_elsewhere((), (), outer_step) for outer_step in (3, 4)] == [SLOT, None]
    peer_endpoint.leave()
    assert peers.may_commit_elsewhere((), (), 3) is None


def test_peers_see_the_state_that_was_set_last(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.register()

    peer_endpoint.set_state(3, 30)
    peer_endpoint.set_state(4, 40)

    assert world.peers().find_newest(0) == PeerState(slot=SLOT, incarnation=INCARNATION, outer_step=4, state_hash=40)


def test_peers_find_a_replica_only_after_it_registers(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.set_state(3, 30)
    assert world.peers().find_newest(0) is None

    peer_endpoint.register()

    assert world.peers().find_newest(0) is not None


@pytest.mark.parametrize("ranks", [1, 3])
def test_all_ranks_are_found_in_their_order(world: World, ranks: int) -> None:
    replica_groups = together(ranks)
    peer_endpoints = [world.peer_endpoint(replica_group) for replica_group in replica_groups]

    on_each_rank(ranks, lambda rank: peer_endpoints[rank].register())

    entry = world.registry_client().fetch_peers()[SLOT]
    assert entry.incarnation == INCARNATION
    assert entry.addresses == tuple(peer_endpoint.server.address for peer_endpoint in peer_endpoints)
    assert len(set(entry.addresses)) == ranks


def test_ranks_on_several_hosts_are_found_there(world: World) -> None:
    peer_endpoints = [
        world.peer_endpoint(replica_group, host=host)
        for replica_group, host in zip(together(2), (HOST, "127.0.0.20"), strict=True)
    ]

    on_each_rank(2, lambda rank: peer_endpoints[rank].register())

    addresses = world.registry_client().fetch_peers()[SLOT].addresses
    assert [address.rpartition(":")[0] for address in addresses] == ["http://127.0.0.1", "http://127.0.0.20"]


def test_each_rank_gives_its_own_part(world: World) -> None:
    replica_groups = together(2)
    peer_endpoints = [world.peer_endpoint(replica_group) for replica_group in replica_groups]
    on_each_rank(2, lambda rank: peer_endpoints[rank].register())
    for rank, peer_endpoint in enumerate(peer_endpoints):
        peer_endpoint.server.publish(Snapshot({"outer_step": 4}, {OUTER: {"anchor": torch.full((2,), float(rank))}}))
    offer = DonorOffer(outer_step=4, state_hash=0, donors=((SLOT, INCARNATION),))

    parts = [world.peers(rank=rank).fetch(offer, [OUTER], [OUTER], alive=lambda: None) for rank in range(2)]

    assert [part.snapshot.sections[OUTER]["anchor"].tolist() for part in parts] == [[0.0, 0.0], [1.0, 1.0]]


def test_an_answer_about_an_attempt_comes_with_the_status(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.register()
    world.attempt_log.open("ab.7")
    world.attempt_log.record_doubt("ab.7")

    assert world.peers().ask(SLOT, INCARNATION, "ab.7", frozenset({3})) == AttemptReply(state=AttemptState.DOUBT)

    # The querying peer was promised that nothing comes from the dead any more.
    assert not world.attempt_log.accept("ab.7", 3, 1)
    assert world.attempt_log.accept("ab.7", 4, -99)
    assert world.peers().ask(SLOT, INCARNATION, "ab.7", frozenset()) == AttemptReply(
        state=AttemptState.COMMITTED, candidate=-99
    )


def test_a_donor_logs_when_a_joiner_has_loaded_its_state(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.register()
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

    peer_endpoint.report_snapshot({"outer_step": 4, "state_hash": -9})

    assert world.peers().find_donors(0, [SLOT]) == (
        DonorOffer(outer_step=4, state_hash=-9, donors=((SLOT, INCARNATION),)) if rank == 0 else None
    )


def test_a_member_that_was_replaced_cannot_register(world: World) -> None:
    world.peer_endpoint(incarnation=INCARNATION + 1).register()

    with pytest.raises(RegistrationRefused):
        world.peer_endpoint().register()


def test_a_registry_that_is_away_is_asked_again(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    port = int(world.registry.url.rpartition(":")[2])
    world.registry.close()
    assert not peer_endpoint.register()
    world.registry = RegistryServer(HOST, port, TOKEN)
    assert peer_endpoint.register()
    assert SLOT in world.registry_client().fetch_peers()


def test_a_replica_that_left_is_a_donor_but_not_a_live_peer(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.register()
    peer_endpoint.set_state(3, 30)
    peers = world.peers()
    assert peers.may_commit_elsewhere((), (), 3) == SLOT

    peer_endpoint.leave()

    assert peers.may_commit_elsewhere((), (), 3) is None
    assert peers.find_newest(0) == PeerState(slot=SLOT, incarnation=INCARNATION, outer_step=3, state_hash=30)


def test_a_replica_that_was_closed_does_not_answer(world: World) -> None:
    peer_endpoint = world.peer_endpoint()
    peer_endpoint.register()
    peer_endpoint.set_state(3, 30)

    peer_endpoint.close()

    assert world.peers().find_newest(0) is None
