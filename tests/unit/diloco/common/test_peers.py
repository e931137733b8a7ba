"""What a rank learns from its peers, over real connections to their servers and to the registry."""

from collections.abc import Iterator, Mapping
from typing import Any

import pytest
import torch

from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.common.settings import TransferSettings
from elastic_train.lighthouse.members import CommitId, DonorOffer, Member, ReplicaProgress, RunChange, ServedState
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.client import Fetched, PeerClient, TransferFailed
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.snapshot import Snapshot
from tests.support.waiting import wait_until

HOST = "127.0.0.1"
TOKEN = "0123456789abcdef"
TIMEOUT_S = 30.0
TRANSFERS = TransferSettings(timeout_s=TIMEOUT_S)
ME = 2


def snapshot(outer_step: int, value: float = 0.0) -> Snapshot:
    return Snapshot({"outer_step": outer_step}, {"outer": {"anchor": torch.full((4,), value)}, "inner": {}})


class Replica:
    """A peer of one rank, as its server shows it."""

    def __init__(self, slot: int, incarnation: int) -> None:
        self.slot, self.incarnation = slot, incarnation
        self.served: list[tuple[int, str]] = []
        self.server = PeerServer(HOST, TOKEN, lambda *_: {}, self.on_served)

    def on_served(self, header: Mapping[str, Any], joiner: str) -> None:
        self.served.append((header["outer_step"], joiner))


class World:
    """A registry and the replicas that it knows."""

    def __init__(self) -> None:
        self.registry = RegistryServer(HOST, 0, TOKEN)
        self.registry_client = RegistryClient(self.registry.url, TOKEN)
        self.replicas: list[Replica] = []
        self._clients = [self.registry_client]

    def add(
        self, slot: int, outer_step: int = 0, *, incarnation: int = 0, state_hash: int = -100, load: int = 0
    ) -> Replica:
        """Add a replica that offers a state."""
        replica = Replica(slot, incarnation)
        self.replicas.append(replica)
        self.registry_client.register(slot, incarnation, [replica.server.address])
        state = ServedState(Member(slot, incarnation), CommitId(outer_step), state_hash, HOST, load)
        self.registry_client.report_served(state)
        assert self.registry_client.refresh(TIMEOUT_S)
        return replica

    def seen_with(self, progress: Mapping[int, ReplicaProgress]) -> Peers:
        """Add replicas that have reported this, and return the peers of one that knows it."""
        for slot, report in progress.items():
            self.add(slot, incarnation=report.incarnation)
            self.registry_client.report_progress(slot, report)
        assert self.registry_client.refresh(TIMEOUT_S)
        peers = self.peers()
        wait_until(lambda: peers.fetch_progress().keys() == progress.keys() - {ME})
        return peers

    def peers(self, slot: int = ME, *, rank: int = 0, transfers: TransferSettings = TRANSFERS) -> Peers:
        registry_client = RegistryClient(self.registry.url, TOKEN)
        self._clients.append(registry_client)
        return Peers(slot, rank, registry_client, PeerClient(TOKEN), transfers=transfers, host=HOST)

    def close(self) -> None:
        for replica in self.replicas:
            replica.server.close()
        for client in self._clients:
            client.close()
        self.registry.close()


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.close()


def at(outer_step: int, *, at_sync: bool = False, is_member: bool = True, incarnation: int = 0) -> ReplicaProgress:
    return ReplicaProgress(incarnation, outer_step, at_sync=at_sync, left=False, is_member=is_member)


def test_only_a_living_peer_among_the_given_slots_has_reached_an_outer_step(world: World) -> None:
    peers = world.seen_with({0: at(4), 1: at(6), ME: at(9)})

    assert [peers.has_reached(outer_step) for outer_step in (6, 7)] == [True, False]
    assert [peers.has_reached(5, among) for among in ([0, 1], [0, ME], [])] == [True, False, False]
    world.registry_client.report_ended(1, 0)
    wait_until(lambda: not peers.has_reached(5))


def test_a_peer_outside_the_members_that_asks_for_a_quorum_is_noticed(world: World) -> None:
    peers = world.seen_with({0: at(4, at_sync=True, incarnation=1), 1: at(4), ME: at(4, at_sync=True)})

    assert not peers.awaits_quorum_outside([Member(0, 1)])
    assert peers.awaits_quorum_outside([Member(0, 0)])


@pytest.mark.parametrize(
    ("progress", "reason"),
    [
        ({0: at(4, at_sync=True), 1: at(4), 3: at(4, is_member=False)}, "replica 1 has not reached the sync"),
        ({3: at(4), 1: at(4)}, "replicas 1, 3 have not reached the sync"),
        ({1: at(5)}, "they have synced without it"),
        ({1: at(4, at_sync=True)}, "a replica or the sync coordinator is silent, or fewer than"),
    ],
)
def test_only_a_member_that_still_trains_is_blamed_for_a_wait(
    world: World, progress: dict[int, ReplicaProgress], reason: str
) -> None:
    assert world.seen_with(progress).explain_wait(4).startswith(reason)


def test_each_rank_probes_the_same_rank(world: World) -> None:
    world.replicas += [Replica(0, 0), Replica(0, 0)]
    world.registry_client.register(0, 0, [part.server.address for part in world.replicas])
    world.replicas[0].server.close()
    ranks = [world.peers(rank=rank) for rank in range(2)]
    wait_until(lambda: all(peers.host_of(0) == HOST for peers in ranks))

    assert [peers.reaches(0, TIMEOUT_S) for peers in ranks] == [False, True]


def test_a_vacant_slot_counts_as_reached_only_while_it_is_vacated(world: World) -> None:
    peers = world.peers()
    assert (peers.reaches(0, TIMEOUT_S), peers.host_of(0)) == (False, "")

    world.registry_client.report_change(RunChange(number=1, vacated=(0,)))
    wait_until(lambda: peers.reaches(0, TIMEOUT_S))

    world.registry_client.report_change(RunChange(number=2, added=(0,)))
    wait_until(lambda: not peers.reaches(0, TIMEOUT_S))


def test_a_suspect_is_known_before_its_end_and_after_a_later_one(world: World) -> None:
    peers = world.peers()
    for slot in (0, 1):
        world.registry_client.report_suspect(slot, 2)
    wait_until(lambda: peers.fetch_suspects() == {0: 2, 1: 2})

    world.registry_client.report_ended(0, 3)

    assert peers.fetch_suspects() == {0: 2, 1: 2}


def test_the_registry_decides_which_peers_are_dead(world: World) -> None:
    world.add(0, incarnation=1).server.close()
    peers = world.peers()
    assert not peers.is_dead(0, 1)

    world.registry_client.report_ended(0, 1)

    wait_until(lambda: peers.is_dead(0, 1))
    assert not peers.is_dead(0, 2)


# -- what is offered ---------------------------------------------------------------------------------------------------


def test_the_registry_chooses_the_donors_of_the_newest_state(world: World) -> None:
    for slot, outer_step in ((0, 6), (1, 7), (3, 7), (4, 7)):
        world.add(slot, outer_step, state_hash=outer_step, load=int(slot == 3))

    offer = world.peers().find_donors(0)

    # The busy one is the last choice.
    assert offer == DonorOffer(outer_step=7, state_hash=7, donors=((4, 0), (1, 0)))
    assert world.peers().find_donors(0, [0]) == DonorOffer(outer_step=6, state_hash=6, donors=((0, 0),))
    assert world.peers().find_donors(8) is None


def test_there_are_no_donors_while_the_registry_is_away(world: World) -> None:
    world.add(0, 6)
    peers = world.peers()
    assert peers.find_donors(0) is not None
    world.registry.close()
    assert peers.find_donors(0) is None


def test_after_a_failure_donors_are_offered_one_at_a_time(world: World) -> None:
    for slot in (0, 1, 3):
        world.add(slot, 7, state_hash=7)
    peers = world.peers()

    assert peers.find_donors(0, None, {(3, 0)}) == DonorOffer(outer_step=7, state_hash=7, donors=((0, 0),))
    assert peers.find_donors(0, None, {(0, 0), (3, 0)}) == DonorOffer(outer_step=7, state_hash=7, donors=((1, 0),))
    assert peers.find_donors(0, None, {(0, 0), (1, 0), (3, 0)}) is None


# -- fetching ----------------------------------------------------------------------------------------------------------


def offer_of(*replicas: Replica, outer_step: int = 5) -> DonorOffer:
    donors = tuple((replica.slot, replica.incarnation) for replica in replicas)
    return DonorOffer(outer_step=outer_step, state_hash=-100, donors=donors)


def fetch(peers: Peers, offer: DonorOffer) -> Fetched:
    return peers.fetch(offer, ["outer"], ["outer"], alive=lambda: None)


def test_each_rank_takes_the_part_of_the_same_rank(world: World) -> None:
    parts = [Replica(0, 1) for _ in range(2)]
    world.replicas += parts
    for value, part in enumerate(parts):
        part.server.publish(snapshot(5, value))
    world.registry_client.register(0, 1, [part.server.address for part in parts])
    signs: list[None] = []

    fetched = [
        world.peers(rank=rank).fetch(
            offer_of(parts[0]), ["outer", "inner"], ["outer"], alive=lambda: signs.append(None)
        )
        for rank in range(2)
    ]

    assert [part.snapshot.sections["outer"]["anchor"][0] for part in fetched] == [0.0, 1.0]
    assert set(fetched[0].snapshot.sections) == {"outer", "inner"}
    assert signs


def test_a_transfer_reports_its_progress_by_slot(world: World) -> None:
    replica = world.add(0, 5)
    replica.server.publish(snapshot(5))
    progress_reports: list[tuple[int, int, Mapping[int, int]]] = []

    world.peers().fetch(
        offer_of(replica),
        ["outer"],
        ["outer"],
        alive=lambda: None,
        on_progress=lambda *news: progress_reports.append(news),
    )

    assert progress_reports[-1] == (16, 16, {0: 16})


def test_a_member_that_is_lost_is_replaced_by_another_with_the_same_state(world: World) -> None:
    gone, other, _ = world.add(0, 5), world.add(1, 5), world.add(3, 6)
    other.server.publish(snapshot(5, 7.0))
    gone.server.close()

    fetched = fetch(world.peers(), offer_of(gone))

    assert fetched.snapshot.sections["outer"]["anchor"].tolist() == [7.0] * 4
    assert [donor.slot for donor in fetched.donors] == [1]


def test_a_lost_donor_is_not_replaced_by_a_peer_with_another_state(world: World) -> None:
    gone, other = world.add(0, 5), world.add(1, 5, state_hash=-101)
    other.server.publish(snapshot(5, 7.0))
    gone.server.close()

    with pytest.raises(TransferFailed):
        fetch(world.peers(), offer_of(gone))


def test_a_fetch_fails_at_once_if_the_donor_has_a_newer_state(world: World) -> None:
    replica = world.add(0, 5)
    replica.server.publish(snapshot(6))

    with pytest.raises(TransferFailed):
        fetch(world.peers(), offer_of(replica))


@pytest.mark.parametrize("published", [None, 4])
def test_a_fetch_times_out_if_the_donor_never_publishes_the_state(world: World, published: int | None) -> None:
    replica = world.add(0, 5)
    if published is not None:
        replica.server.publish(snapshot(published))

    with pytest.raises(TransferFailed):
        fetch(world.peers(transfers=TransferSettings(timeout_s=0.1, idle_s=0.1)), offer_of(replica))


def test_a_fetch_fails_if_the_donor_has_restarted(world: World) -> None:
    offer = offer_of(world.add(0, 5, incarnation=1))
    world.add(0, 5, incarnation=2).server.publish(snapshot(5))

    with pytest.raises(TransferFailed, match=r"replicas \[0\] are no longer registered"):
        fetch(world.peers(), offer)


def test_the_donor_hears_that_its_state_is_in_place(world: World) -> None:
    replica = world.add(0, 5)
    replica.server.publish(snapshot(5))
    peers = world.peers()
    fetched = peers.fetch(offer_of(replica), ["outer", "inner"], ["outer"], alive=lambda: None)
    assert replica.served == []

    peers.notify_loaded(fetched.primary, 5)

    assert replica.served == [(5, f"{ME}.0")]
