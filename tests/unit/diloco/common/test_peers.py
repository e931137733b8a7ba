"""What a rank learns from its peers, over real connections to their servers and to the registry."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.in_doubt import AttemptLog, AttemptReply, AttemptState
from elastic_train.diloco.common.peer_endpoint import NO_STATE, status_of
from elastic_train.diloco.common.peers import NO_OFFER, DonorOffer, Peers, PeerState
from elastic_train.diloco.common.settings import TransferSettings
from elastic_train.lighthouse.members import Member, ReplicaProgress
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

    def __init__(self, slot: int, incarnation: int, outer_step: int) -> None:
        self.slot, self.incarnation, self.outer_step = slot, incarnation, outer_step
        self.attempt_log = AttemptLog()
        self.left = False
        self.asked = 0
        self.nonsense: dict[str, Any] = {}
        self.state_hash = -(100 + slot)
        self.served: list[tuple[int, str]] = []
        self.server = PeerServer(HOST, TOKEN, self.status, self.on_served)

    def on_served(self, header: Mapping[str, Any], joiner: str) -> None:
        self.served.append((header["outer_step"], joiner))

    def status(self, attempt: str, dead: frozenset[int]) -> Mapping[str, Any]:
        self.asked += 1
        reply = self.attempt_log.answer(attempt, dead)
        status = status_of(
            slot=self.slot,
            incarnation=self.incarnation,
            outer_step=self.outer_step,
            state_hash=self.state_hash,
            left=self.left,
            at_sync=False,
            reply=reply,
        )
        return {**status, **self.nonsense}


class World:
    """A registry and the replicas that it knows."""

    def __init__(self) -> None:
        self.registry = RegistryServer(HOST, 0, TOKEN)
        self.registry_client = RegistryClient(self.registry.url, TOKEN)
        self.replicas: list[Replica] = []
        self._clients = [self.registry_client]

    def add(self, slot: int, outer_step: int = 0, *, incarnation: int = 0) -> Replica:
        replica = Replica(slot, incarnation, outer_step)
        self.replicas.append(replica)
        self.registry_client.register(slot, incarnation, [replica.server.address])
        return replica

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


def newest(peers: Peers, at_least: int = 0, among: Sequence[int] | None = None) -> tuple[int, int] | None:
    newest_peer = peers.find_newest(at_least, among)
    return (newest_peer.slot, newest_peer.outer_step) if newest_peer is not None else None


@given(
    st.builds(
        PeerState,
        **dict.fromkeys(["slot", "incarnation", "outer_step"], st.integers(0, 9)),
        state_hash=st.integers(-(2**63), 2**63 - 1),
    )
)
def test_a_peer_state_survives_a_round_trip(state: PeerState) -> None:
    assert PeerState.from_ints(state.to_ints()) == state


def test_a_state_is_confirmed_by_a_donor_that_has_it_now(world: World) -> None:
    donors = [world.add(slot, 4, incarnation=2) for slot in (0, 3)]
    for donor in donors:
        donor.state_hash = 7
    peers = world.peers()
    offer = DonorOffer(outer_step=4, state_hash=7, donors=((0, 2), (3, 2)))
    assert peers.find_confirming_donor(offer) == (0, 2)

    # The registry's word is older than what the first one says.
    donors[0].outer_step = 5
    assert peers.find_confirming_donor(offer) == (3, 2)
    donors[1].state_hash = 8
    assert peers.find_confirming_donor(offer) is None
    # Others have it, but they are not the offered donors.
    world.add(4, 4, incarnation=1).state_hash = 7
    assert peers.find_confirming_donor(offer) is None
    assert peers.find_confirming_donor(DonorOffer(outer_step=4, state_hash=7, donors=((4, 0), (9, 0)))) is None
    assert peers.find_confirming_donor(DonorOffer(outer_step=4, state_hash=7, donors=((4, 1),))) == (4, 1)


def test_a_donor_that_is_gone_confirms_nothing(world: World) -> None:
    donor = world.add(0, 4)
    peers = world.peers()
    offer = DonorOffer(outer_step=4, state_hash=donor.state_hash, donors=((0, 0),))
    assert peers.find_confirming_donor(offer) == (0, 0)
    donor.server.close()
    assert peers.find_confirming_donor(offer) is None


def test_find_newest_returns_the_state_of_the_peer_with_the_highest_outer_step(world: World) -> None:
    world.add(0, 4)
    world.add(3, 6, incarnation=2)
    world.add(4, 5)

    assert world.peers().find_newest(0) == PeerState(slot=3, incarnation=2, outer_step=6, state_hash=-103)


def test_a_replica_is_not_its_own_peer(world: World) -> None:
    world.add(ME, 9)
    assert newest(world.peers()) is None
    world.add(0, 1)
    assert newest(world.peers()) == (0, 1)


def test_a_search_skips_peers_below_the_wanted_outer_step(world: World) -> None:
    world.add(0, 4)

    assert newest(world.peers(), at_least=4) == (0, 4)
    assert newest(world.peers(), at_least=5) is None


def test_a_search_skips_peers_without_a_state(world: World) -> None:
    world.add(0, -1)

    assert newest(world.peers()) is None


def test_a_search_considers_only_the_given_slots(world: World) -> None:
    world.add(0, 4)
    world.add(1, 6)
    world.add(3, 5)

    assert newest(world.peers(), among=[0, 3]) == (3, 5)
    assert newest(world.peers(), among=[ME, 7]) is None
    assert newest(world.peers(), among=[]) is None


@pytest.mark.parametrize(("asker", "asked"), [(0, 1), (1, 3), (2, 3), (3, 4), (4, 1), (9, 1)])
def test_searches_of_different_slots_spread_over_equal_peers(world: World, asker: int, asked: int) -> None:
    world.add(0, 4)
    for slot in (4, 1, 3):
        world.add(slot, 5)

    assert newest(world.peers(asker)) == (asked, 5)


def test_a_peer_that_does_not_answer_is_passed_over(world: World) -> None:
    world.add(0, 9).server.close()
    world.add(1, 4)

    assert newest(world.peers()) == (1, 4)


def crowd(world: World, *, training: int) -> list[Replica]:
    """Twelve peers at outer step 4, all but one at the sync, as the registry knows."""
    replicas = [world.add(slot, 4) for slot in range(3, 15)]
    for replica in replicas:
        world.registry_client.report_progress(replica.slot, ReplicaProgress(0, 4, replica.slot != training, False))
    assert world.registry_client.refresh(TIMEOUT_S)
    return replicas


def test_a_search_asks_one_peer_of_many(world: World) -> None:
    replicas, peers = crowd(world, training=9), world.peers()
    members = [(replica.slot, 0) for replica in replicas]
    assert peers.still_training(members, confirm=False) == [9]
    assert sum(replica.asked for replica in replicas) == 0
    assert peers.still_training(members) == [9]
    assert peers.find_newest(5) is None
    replicas[0].outer_step = 5
    world.registry_client.report_progress(3, ReplicaProgress(0, 5, False, False))
    assert world.registry_client.refresh(TIMEOUT_S)
    assert newest(peers, 5) == (3, 5)
    assert sum(replica.asked for replica in replicas) == 3


@pytest.mark.parametrize("away", [True, False])
def test_a_peer_that_is_further_than_the_registry_knows_is_found_in_the_end(world: World, away: bool) -> None:
    replicas, peers = crowd(world, training=9), world.peers()
    peers.fetch_registered()
    if away:
        world.registry.close()
    assert peers.find_newest(5) is None
    assert sum(replica.asked for replica in replicas) <= 4
    replicas[7].outer_step = 5
    wait_until(lambda: newest(peers, 5) == (10, 5))


def test_a_member_that_does_not_answer_is_not_waited_for_whatever_it_reported(world: World) -> None:
    crowd(world, training=3)[0].server.close()
    assert world.peers().still_training([(3, 0)]) == []


@pytest.mark.parametrize("silence", ["no answer", "another incarnation", "malformed", "not registered"])
def test_a_silent_member_may_commit_elsewhere_until_it_is_known_dead(world: World, silence: str) -> None:
    peers, members = world.peers(), [Member(0, 1), Member(ME, 0)]
    if silence != "not registered":
        replica = world.add(0, NO_STATE, incarnation=1)
        assert peers.may_commit_elsewhere({ME}, members, 4) is None
        if silence == "no answer":
            replica.server.close()
        replica.nonsense = {"incarnation": 2} if silence == "another incarnation" else {"loading": None}

    assert peers.may_commit_elsewhere({ME}, members, 4) == 0
    assert peers.may_commit_elsewhere({ME}, members, 4, only_members=True) == 0
    assert peers.may_commit_elsewhere({0, ME}, members, 4) is None
    world.registry_client.report_ended(0, 1)
    wait_until(lambda: peers.may_commit_elsewhere({ME}, members, 4) is None)


@pytest.mark.parametrize("outer_step", [3, 4, 5])
def test_any_living_holder_may_commit_elsewhere_unless_only_members_count(world: World, outer_step: int) -> None:
    world.add(0, outer_step)
    peers, members = world.peers(), [Member(ME, 0)]

    assert peers.may_commit_elsewhere({ME}, members, 4) == 0
    assert peers.may_commit_elsewhere({ME}, members, 4, only_members=True) is None


def test_a_peer_that_left_counts_as_live_only_for_replicas_without_its_last_commit(world: World) -> None:
    replica = world.add(0, 4)
    replica.left = True

    assert [world.peers().may_commit_elsewhere({ME}, (), outer_step) for outer_step in (3, 4)] == [0, None]
    assert newest(world.peers()) == (0, 4)


def test_a_peer_answers_about_an_attempt_and_receives_the_dead_slots(world: World) -> None:
    replica = world.add(0, 4, incarnation=1)
    replica.attempt_log.open("7f.5")
    replica.attempt_log.record_doubt("7f.5")
    peers = world.peers()

    assert peers.ask(0, 1, "7f.5", frozenset({3, 12})) == AttemptReply(state=AttemptState.DOUBT)
    assert not replica.attempt_log.accept("7f.5", 12, 1)
    assert replica.attempt_log.accept("7f.5", 4, -99)
    assert peers.ask(0, 1, "7f.5", frozenset()) == AttemptReply(state=AttemptState.COMMITTED, candidate=-99)
    assert peers.ask(0, 1, "other", frozenset()) == AttemptReply(state=AttemptState.UNKNOWN)


def test_another_incarnations_answer_is_none(world: World) -> None:
    world.add(0, 4, incarnation=1)
    replaced = world.add(0, 4, incarnation=2)
    replaced.attempt_log.open("7f.5")
    replaced.attempt_log.record_novote("7f.5")
    peers = world.peers()

    assert peers.ask(0, 1, "7f.5", frozenset()) is None
    assert peers.ask(0, 2, "7f.5", frozenset()) == AttemptReply(state=AttemptState.NOVOTE)
    assert peers.ask(1, 0, "7f.5", frozenset()) is None
    replaced.server.close()
    assert peers.ask(0, 2, "7f.5", frozenset()) is None


@pytest.mark.parametrize("nonsense", [{"word": "perhaps"}, {"word": None}, {"candidate": "1"}, {"candidate": 2**63}])
def test_a_malformed_reply_counts_as_no_reply(world: World, nonsense: dict[str, Any]) -> None:
    world.add(0, 4).nonsense = nonsense

    assert world.peers().ask(0, 0, "7f.5", frozenset()) is None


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


def test_an_offer_survives_a_round_trip() -> None:
    offer = DonorOffer(outer_step=5, state_hash=-9, donors=((1, 0), (3, 2)))

    assert len(offer.to_ints()) == len(NO_OFFER)
    assert DonorOffer.from_ints(offer.to_ints()) == offer
    assert DonorOffer.from_ints(NO_OFFER) is None


def test_the_registry_chooses_the_donors_of_the_newest_state(world: World) -> None:
    for slot, outer_step in ((0, 6), (1, 7), (3, 7), (4, 7)):
        world.add(slot, outer_step)
        world.registry_client.report_state(
            slot, 0, outer_step=outer_step, state_hash=outer_step, host=HOST, load=int(slot == 3)
        )

    offer = world.peers().find_donors(0)

    # The busy one is the last choice.
    assert offer == DonorOffer(outer_step=7, state_hash=7, donors=((4, 0), (1, 0)))
    assert world.peers().find_donors(0, [0]) == DonorOffer(outer_step=6, state_hash=6, donors=((0, 0),))
    assert world.peers().find_donors(8) is None


@pytest.mark.parametrize("away", [True, False])
def test_donors_are_found_among_the_peers_if_the_registry_offers_none(world: World, away: bool) -> None:
    for slot, outer_step in ((0, 6), (1, 7), (3, 7)):
        world.add(slot, outer_step).state_hash = outer_step
    world.replicas[2].state_hash = 8
    peers = world.peers()
    peers.find_newest(0)
    if away:
        world.registry.close()

    # One state from those that have it: another hash is another state.
    assert peers.find_donors(0) == DonorOffer(outer_step=7, state_hash=8, donors=((3, 0),))
    assert peers.find_donors(0, [0, 1]) == DonorOffer(outer_step=7, state_hash=7, donors=((1, 0),))


@pytest.mark.parametrize("is_announced", [True, False])
def test_after_a_failure_donors_are_offered_one_at_a_time(world: World, is_announced: bool) -> None:
    for slot in (0, 1, 3):
        world.add(slot, 7).state_hash = 7
        if is_announced:
            world.registry_client.report_state(slot, 0, outer_step=7, state_hash=7, host=HOST)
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
    parts = [Replica(0, 1, 5) for _ in range(2)]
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
    gone, other, newer = world.add(0, 5), world.add(1, 5), world.add(3, 5)
    other.state_hash = newer.state_hash = gone.state_hash = -100
    other.server.publish(snapshot(5, 7.0))
    gone.server.close()

    fetched = fetch(world.peers(), offer_of(gone))

    assert fetched.snapshot.sections["outer"]["anchor"].tolist() == [7.0] * 4
    assert [donor.slot for donor in fetched.donors] == [1]


def test_a_lost_donor_is_not_replaced_by_a_peer_with_another_state(world: World) -> None:
    gone, other = world.add(0, 5), world.add(1, 5)
    other.state_hash = -101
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
