"""How a replica takes over a peer's state; the transfer itself is the matter of ``test_peers``."""

import os
from collections.abc import Callable, Collection, Iterator
from typing import Any

import pytest
import torch

from elastic_train.diloco.engine import NoPeerState, StateSource, Sync, SyncKind
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.committed_state import history_in
from elastic_train.diloco.updates.contribution import Contribution
from elastic_train.diloco.updates.healing import CannotCatchUp
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.lighthouse.members import CommitId, DonorOffer, Member
from elastic_train.peer_ckpt.client import TransferFailed, Unwanted
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.system_calls import memfd_create
from elastic_train.tensors.hashes import combine, hash_tensors
from tests.support.healing import (
    DONOR,
    LAST,
    LEARNED,
    OWN_TOKENS,
    SIZES,
    FakePeers,
    Replica,
    commit_at,
    donor_at,
    flip,
    holds,
)
from tests.support.replica_groups import on_each_rank, together
from tests.support.reports import REPORT


def learned(replica: Replica) -> list[float]:
    """What the parameters of each fragment are above their anchor."""
    differences = []
    for parameter, fragment in zip(replica.parameters, replica.fragments, strict=True):
        values = set((parameter.detach() - fragment.committed.anchor).tolist())
        assert len(values) == 1
        differences.append(values.pop())
    return differences


def contribution(replica: Replica, fragment: int) -> Contribution:
    """All that the replica has trained so far."""
    return Contribution(
        fragment=fragment,
        report=REPORT,
        trained_tokens=replica.interval.tokens,
        progress=torch.zeros(1, 4, dtype=torch.int64),
    )


# -- catching up -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("outer_step", "carried", "averaged"),
    [
        (LAST - 3, [LEARNED, LEARNED], 0),
        (LAST - 2, [LEARNED, LEARNED], 0),
        # Of two fragments only one syncs once more: the other would keep for ever what only this replica has.
        (LAST - 1, [LEARNED if index == (LAST - 1) % 2 else 0.0 for index in range(2)], 0),
        (LAST, [0.0, 0.0], OWN_TOKENS),
    ],
)
def test_a_catch_up_carries_local_updates_only_into_fragments_that_sync_again(
    outer_step: int, carried: list[float], averaged: int
) -> None:
    replica = Replica()
    source, snapshot = donor_at(outer_step)
    replica.add_offer(snapshot, source)

    sync = replica.catch_up(source)

    left = OWN_TOKENS - averaged
    assert sync == Sync(kind=SyncKind.CAUGHT_UP, outer_step=outer_step, tokens=averaged, carried=left)
    assert holds(replica, snapshot)
    assert learned(replica) == carried
    assert replica.interval.pending_tokens == left
    assert (replica.interval.outer_step, replica.interval.done) == (outer_step, 0)
    assert replica.committed_state.state_hash == source.state_hash
    assert replica.rank.followed == [False]
    assert replica.sync_events.calls == [("caught_up", outer_step, averaged, DONOR)]
    assert replica.sync_events.transfers == 1
    # The inner optimizer's own state stays.
    assert replica.rank.moment.tolist() == [0.0] * 4
    assert replica.rank.taken == []


def test_a_catch_up_does_not_go_through_the_steps_that_remain() -> None:
    replica = Replica()
    replica.interval.schedule = OuterSchedule(steps=10**18, sync_every=4, fragments=len(SIZES))
    source, snapshot = donor_at(1)
    replica.add_offer(snapshot, source)

    replica.catch_up(source)

    assert learned(replica) == [LEARNED, LEARNED]


@pytest.mark.parametrize("fragment", [0, 1])
def test_a_catch_up_does_not_carry_a_contribution_that_the_donor_committed(fragment: int) -> None:
    replica = Replica()
    source, snapshot = donor_at(LAST - 2, joint_fragment=fragment)
    replica.add_offer(snapshot, source)
    votes = {history_in(snapshot.header)[FakePeers.slot]: contribution(replica, fragment)}
    # Trained beside the sync, so no part of what was brought to it.
    replica.train(4)

    sync = replica.catch_up(source, votes)

    assert sync is not None
    assert (sync.tokens, sync.carried) == (OWN_TOKENS, 4)
    assert holds(replica, snapshot)
    assert learned(replica) == [0.0 if index == fragment else LEARNED for index in range(2)]
    assert replica.interval.pending_tokens == 4
    # The other fragment's next sync has all of it still to come.
    assert [replica.interval.pending_tokens_of(index) for index in range(2)] == [
        4 if index == fragment else OWN_TOKENS + 4 for index in range(2)
    ]
    assert replica.rank.followed == [True]
    assert replica.sync_events.calls == [("caught_up", LAST - 2, OWN_TOKENS, DONOR)]


@pytest.mark.parametrize("other", ["quorum", "step"])
def test_a_catch_up_carries_a_contribution_that_the_donor_did_not_commit(other: str) -> None:
    replica = Replica()
    source, snapshot = donor_at(LAST - 2)
    replica.add_offer(snapshot, source)
    step, quorum = history_in(snapshot.header)[DONOR]
    voted = CommitId(step, quorum + 1) if other == "quorum" else CommitId(step - 1, quorum)

    sync = replica.catch_up(source, {voted: contribution(replica, 0)})

    assert sync == Sync(kind=SyncKind.CAUGHT_UP, outer_step=LAST - 2, tokens=0, carried=OWN_TOKENS)
    assert learned(replica) == [LEARNED, LEARNED]
    assert replica.interval.pending_tokens == OWN_TOKENS
    assert replica.rank.followed == [False]


def test_a_catch_up_to_the_last_outer_step_leaves_no_pending_tokens() -> None:
    replica = Replica()
    source, snapshot = donor_at(LAST, joint_fragment=0)
    replica.add_offer(snapshot, source)
    votes = {history_in(snapshot.header)[FakePeers.slot]: contribution(replica, 0)}
    replica.train(4)

    sync = replica.catch_up(source, votes)

    assert sync is not None
    assert sync.tokens == OWN_TOKENS + 4
    assert learned(replica) == [0.0, 0.0]
    assert [replica.interval.pending_tokens_of(index) for index in range(2)] == [0, 0]


@pytest.mark.parametrize("reason", [CannotCatchUp.SPLIT, CannotCatchUp.PREDECESSOR])
def test_a_catch_up_that_would_lose_or_repeat_samples_changes_nothing(reason: CannotCatchUp) -> None:
    replica, is_split = Replica(), reason is CannotCatchUp.SPLIT
    # Either the replica has a commit that the donor lacks, or the donor has one that this slot's predecessor made.
    source, snapshot = donor_at(LAST - 2, joint_fragment=None if is_split else 0)
    if is_split:
        replica.interval.begin(1)
        replica.committed_state.history = {FakePeers.slot: CommitId(1, 77)}
    replica.add_offer(snapshot, source)
    before = replica.everything()

    assert replica.catch_up(source) is reason

    assert replica.everything() == before
    assert replica.sync_events.calls == []
    # A confirmed state must be taken.
    assert replica.committer.asked == []


def test_a_catch_up_retires_the_replicas_own_snapshots() -> None:
    replica = Replica()
    own = replica.publish(0)
    source, snapshot = donor_at(LAST - 2)
    replica.add_offer(snapshot, source)

    replica.catch_up(source)

    assert own.is_retired(INNER)
    assert own.is_retired(OUTER)


# -- what is refused ---------------------------------------------------------------------------------------------------


def damaged(snapshot: Snapshot, name: str) -> Snapshot:
    """With one bit of an outer tensor flipped."""
    outer = {key: tensor.clone() for key, tensor in snapshot.sections[OUTER].items()}
    outer[name].view(torch.int32)[0] ^= 1
    return Snapshot(snapshot.header, {**snapshot.sections, OUTER: outer})


def lacking(snapshot: Snapshot) -> Snapshot:
    """With a fragment less."""
    outer = {key: tensor for key, tensor in snapshot.sections[OUTER].items() if not key.startswith("1.")}
    return Snapshot(snapshot.header, {**snapshot.sections, OUTER: outer})


REFUSED: dict[str, Callable[[Snapshot], Snapshot | Exception]] = {
    "anchor": lambda snapshot: damaged(snapshot, "0.anchor"),
    "momentum": lambda snapshot: damaged(snapshot, "1.momentum"),
    "lacking": lacking,
    "gone": lambda snapshot: TransferFailed("the donor is gone"),
}


@pytest.mark.parametrize("way", ["catch_up", "heal"])
def test_a_state_that_the_registry_refuses_changes_nothing(way: str) -> None:
    replica = Replica(timeout_s=0.0)
    replica.publish(0)
    source, snapshot = donor_at(LAST - 2)
    replica.add_offer(snapshot, source)
    replica.committer.refusals, before = 1, replica.everything()

    assert (replica.catch_up(source) if way == "catch_up" else replica.healer.heal_from_any(0, None)) is None

    assert replica.committer.asked == [commit_at(LAST - 2)]
    assert replica.everything() == before
    assert not [call for call in replica.sync_events.calls if call[0] != "heal_started"]


@pytest.mark.parametrize("way", ["catch_up", "heal"])
@pytest.mark.parametrize("kind", REFUSED)
@pytest.mark.parametrize("rank", [0, 1])
def test_a_bad_transfer_on_one_rank_is_refused_on_all(way: str, kind: str, rank: int) -> None:
    replica_groups = together(2)
    parts = [donor_at(LAST - 2, first=first)[1] for first in (100.0, 200.0)]
    state_hash = combine([part.header["rank_hash"] for part in parts])
    source = DonorOffer(outer_step=LAST - 2, state_hash=state_hash, donors=((DONOR, 0),))

    def refuses(own_rank: int) -> bool:
        replica = Replica(replica_groups[own_rank], timeout_s=0.0)
        replica.publish(0)
        replica.add_offer(REFUSED[kind](parts[own_rank]) if own_rank == rank else parts[own_rank], source)
        before = replica.everything()
        taken = replica.catch_up(source) if way == "catch_up" else replica.healer.heal_from_any(0, None)
        assert replica.fake_peers.fetched
        assert replica.committer.asked == []
        assert not [call for call in replica.sync_events.calls if call[0] != "heal_started"]
        return taken is None and replica.everything() == before

    assert on_each_rank(2, refuses) == [True, True]


def test_all_ranks_heal_from_the_offer_that_rank_0_found() -> None:
    replica_groups = together(2)
    parts = [donor_at(LAST - 2, first=first)[1] for first in (100.0, 200.0)]
    hashes = [part.header["rank_hash"] for part in parts]
    source = DonorOffer(outer_step=LAST - 2, state_hash=combine(hashes), donors=((DONOR, 0),))

    def takes(own_rank: int) -> bool:
        replica = Replica(replica_groups[own_rank])
        replica.add_offer(parts[own_rank], source)
        # Rank 0 finds the donor, and the others hear of it.
        taken = replica.healer.heal_from_any(0, None)
        assert bool(replica.fake_peers.looks) is (own_rank == 0)
        return taken is not None and holds(replica, parts[own_rank])

    assert on_each_rank(2, takes) == [True, True]


def test_shards_that_reach_the_wrong_ranks_are_refused() -> None:
    replica_groups = together(2)
    parts = [donor_at(LAST - 2, first=first)[1] for first in (100.0, 200.0)]
    hashes = [part.header["rank_hash"] for part in parts]
    source = DonorOffer(outer_step=LAST - 2, state_hash=combine(hashes), donors=((DONOR, 0),))

    def swapped(own_rank: int) -> Sync | None:
        replica = Replica(replica_groups[own_rank])
        replica.add_offer(parts[1 - own_rank], source)
        return replica.catch_up(source)

    assert on_each_rank(2, swapped) == [None, None]


# -- healing -----------------------------------------------------------------------------------------------------------


def test_a_heal_loads_the_full_state_and_drops_local_updates() -> None:
    replica = Replica()
    own = replica.publish(0)
    source, snapshot = donor_at(LAST - 2)
    replica.add_offer(snapshot, source)

    sync = replica.healer.heal_from_any(0, None)

    assert sync == Sync(kind=SyncKind.HEALED, outer_step=LAST - 2)
    assert holds(replica, snapshot)
    assert learned(replica) == [0.0, 0.0]
    assert torch.equal(replica.rank.moment, snapshot.sections[INNER]["exp_avg"])
    assert replica.rank.counter == 100.0
    assert [replica.interval.pending_tokens_of(index) for index in range(2)] == [0, 0]
    assert (replica.interval.outer_step, replica.interval.done, replica.interval.pending_tokens) == (LAST - 2, 0, 0)
    size = 2 * 4 * sum(SIZES) + 4 * 4
    assert replica.sync_events.calls == [
        ("heal_started", DONOR, LAST - 2),
        ("heal_finished", DONOR, LAST - 2, size, snapshot.header["whole_hash"]),
    ]
    assert own.is_retired(INNER)
    assert own.is_retired(OUTER)


@pytest.mark.parametrize("kind", REFUSED)
def test_after_one_donor_failed_another_is_asked(kind: str) -> None:
    replica = Replica()
    bad, bad_snapshot = donor_at(LAST - 2, slot=3)
    good, good_snapshot = donor_at(LAST - 2, slot=4, first=300.0)
    replica.add_offer(REFUSED[kind](bad_snapshot), bad)
    replica.add_offer(good_snapshot, good)

    sync = replica.healer.heal_from_any(0, None)

    assert sync == Sync(kind=SyncKind.HEALED, outer_step=LAST - 2)
    assert replica.fake_peers.fetched == [3, 4]
    assert holds(replica, good_snapshot)
    assert [call[:2] for call in replica.sync_events.calls] == [
        ("heal_started", 3),
        ("heal_started", 4),
        ("heal_finished", 4),
    ]


@pytest.mark.parametrize("offered", [False, True])
def test_the_search_for_a_donor_has_a_bound(offered: bool) -> None:
    replica = Replica(timeout_s=0.0)
    before = replica.everything()
    if offered:
        replica.add_offer(TransferFailed("gone"), donor_at(LAST - 2)[0])

    assert replica.healer.heal_from_any(0, None) is None

    assert replica.everything() == before
    assert bool(replica.fake_peers.fetched) is offered
    assert replica.rank.lives >= 1


def test_the_search_for_a_donor_goes_on_until_one_is_there() -> None:
    replica = Replica()
    source, snapshot = donor_at(LAST - 2)
    # It lets itself be seen at the third look.
    looks = replica.fake_peers.looks

    def appears(at_least: int, among: Collection[int] | None = None, avoid: Collection[Member] = ()) -> Any:
        if len(looks) == 2:
            replica.add_offer(snapshot, source)
        return FakePeers.find_donors(replica.fake_peers, at_least, among, avoid)

    replica.fake_peers.find_donors = appears  # type: ignore[method-assign]

    assert replica.healer.heal_from_any(0, None) is not None
    assert looks == [(0, None)] * 3


def test_only_a_donor_that_fits_is_asked() -> None:
    replica = Replica(timeout_s=0.0)
    for slot, outer_step in ((1, LAST - 2), (3, LAST - 3)):
        source, snapshot = donor_at(outer_step, slot=slot)
        replica.add_offer(snapshot, source)

    assert replica.healer.heal_from_any(LAST - 2, [3]) is None
    assert replica.healer.find_donors(LAST - 3, [3]) is not None
    assert replica.fake_peers.fetched == []
    assert replica.healer.heal_from_any(LAST - 2, [1, 3]) is not None
    assert replica.fake_peers.fetched == [1]


def test_a_heal_raises_if_the_loaded_state_differs_from_the_donors() -> None:
    replica = Replica()
    source, snapshot = donor_at(LAST - 2)
    replica.add_offer(snapshot, source)

    def flip() -> None:
        replica.rank.moment.view(torch.int32)[0] ^= 1

    replica.rank.after_take = flip

    with pytest.raises(NoPeerState, match="differs from the sender's"):
        replica.healer.heal_from_any(0, None)

    assert [call[0] for call in replica.sync_events.calls] == ["heal_started"]


def test_moments_that_were_damaged_on_the_way_are_found() -> None:
    replica = Replica()
    source, snapshot = donor_at(LAST - 2)
    inner = {name: tensor.clone() for name, tensor in snapshot.sections[INNER].items()}
    inner["exp_avg"].view(torch.int32)[2] ^= 1
    replica.add_offer(Snapshot(snapshot.header, {**snapshot.sections, INNER: inner}), source)

    with pytest.raises(NoPeerState, match="differs from the sender's"):
        replica.healer.heal_from_any(0, None)


@pytest.mark.parametrize("same", [True, False])
def test_moments_come_from_one_replica_for_all_ranks(same: bool) -> None:
    replica_groups = together(2)
    parts = [donor_at(LAST - 2, first=first)[1] for first in (100.0, 200.0)]
    hashes = [part.header["rank_hash"] for part in parts]
    source = DonorOffer(outer_step=LAST - 2, state_hash=combine(hashes), donors=((DONOR, 0), (4, 0)))

    def takes(own_rank: int) -> bool:
        replica = Replica(replica_groups[own_rank], timeout_s=0.0)
        replica.add_offer(parts[own_rank], source)
        replica.fake_peers.primary = (DONOR, 0) if same or own_rank == 0 else (4, 0)
        return replica.healer.heal_from_any(0, None) is not None

    assert on_each_rank(2, takes) == [same, same]


def test_a_donor_that_has_committed_again_does_not_count_as_failed() -> None:
    replica = Replica()
    older, _ = donor_at(LAST - 3)
    newer, snapshot = donor_at(LAST - 2)
    replica.add_offer(Unwanted("it has gone on", LAST - 2), older)

    def offers(
        at_least: int, among: Collection[int] | None = None, avoid: Collection[Member] = ()
    ) -> DonorOffer | None:
        assert not avoid
        return older if not replica.fake_peers.fetched else newer

    replica.fake_peers.find_donors = offers  # type: ignore[method-assign]
    replica.add_offer(snapshot, newer)

    assert replica.healer.heal_from_any(0, None) == Sync(kind=SyncKind.HEALED, outer_step=LAST - 2)


# -- what an earlier incarnation has left ------------------------------------------------------------------------------


class LeftInMemory:
    """What the ranks of an earlier incarnation left in memory, a donor's state on each."""

    def __init__(self, ranks: int) -> None:
        self.files = [memfd_create("rank") for _ in range(ranks)]
        self.memories = [SharedMemory(self.path(rank), room=64 << 20) for rank in range(ranks)]
        self.donors = [donor_at(LAST - 2, first=100.0 * (rank + 1)) for rank in range(ranks)]
        self.parts = [self._moved(rank, snapshot) for rank, (_, snapshot) in enumerate(self.donors)]
        hashes = [part.header["rank_hash"] for part in self.parts]
        self.offer = DonorOffer(outer_step=LAST - 2, state_hash=combine(hashes), donors=((DONOR, 0), (4, 0)))

    def _moved(self, rank: int, snapshot: Snapshot) -> Snapshot:
        memory = self.memories[rank]
        return Snapshot(
            snapshot.header,
            {
                section: {
                    name: memory.allocate(tuple(tensor.shape), tensor.dtype).copy_(tensor)
                    for name, tensor in tensors.items()
                }
                for section, tensors in snapshot.sections.items()
            },
        )

    def path(self, rank: int) -> str:
        return f"/proc/{os.getpid()}/fd/{self.files[rank]}"

    def keep(self, *ranks: int) -> None:
        """Let those ranks have shown it before they died, under the hash of the whole replica's state."""
        for rank in ranks:
            part = self.parts[rank]
            header = {**part.header, "state_hash": self.offer.state_hash}
            self.memories[rank].keep(Snapshot(header, part.sections))

    def close(self) -> None:
        for file in self.files:
            os.close(file)


@pytest.fixture
def left() -> Iterator[LeftInMemory]:
    left = LeftInMemory(2)
    yield left
    left.close()


def heal(left: LeftInMemory, rank: int, replica_group: ReplicaGroup, refusals: int = 0) -> Replica:
    """One rank of the next incarnation, after it has healed."""
    replica = Replica(replica_group, previous_snapshot=SharedMemory(left.path(rank)).previous_snapshot)
    # Over the network comes a state with other moments.
    part = left.donors[rank][1]
    inner = {name: tensor + 1 for name, tensor in part.sections[INNER].items()}
    full_hash = combine([part.header["rank_hash"], hash_tensors(inner)])
    replica.add_offer(Snapshot({**part.header, "whole_hash": full_hash}, {**part.sections, INNER: inner}), left.offer)
    replica.committer.refusals = refusals
    assert replica.healer.heal_from_any(0, None) == Sync(kind=SyncKind.HEALED, outer_step=LAST - 2)
    assert holds(replica, part)
    assert learned(replica) == [0.0, 0.0]
    assert replica.rank.counter == 100.0 * (rank + 1)
    return replica


def test_a_current_state_is_loaded_from_the_hosts_memory(left: LeftInMemory) -> None:
    left.keep(0, 1)
    replica_groups = together(2)

    replicas = on_each_rank(2, lambda rank: heal(left, rank, replica_groups[rank]))

    for rank, replica in enumerate(replicas):
        assert replica.fake_peers.fetched == replica.fake_peers.notified == []
        assert replica.fake_peers.released_count == 1
        assert replica.committer.asked == [commit_at(LAST - 2)]
        assert torch.equal(replica.rank.moment, torch.full((4,), 100.0 * (rank + 1)))
        full_hash = left.parts[rank].header["whole_hash"]
        assert replica.sync_events.calls[1:] == [("heal_finished", DONOR, LAST - 2, 0, full_hash)]
        assert replica.sync_events.sources == [StateSource.MEMORY]


@pytest.mark.parametrize("cause", ["refused", "another state", "one rank has none", "an anchor", "a moment", "index"])
def test_all_ranks_fetch_if_the_state_in_memory_is_stale_or_damaged(left: LeftInMemory, cause: str) -> None:
    left.keep(*((0,) if cause == "one rank has none" else (0, 1)))
    replica_groups = together(2)
    match cause:
        case "another state":
            left.parts[1] = Snapshot({**left.parts[1].header, "outer_step": LAST - 3}, left.parts[1].sections)
            left.memories[1].forget(SharedMemory(left.path(1)).previous_snapshot)
            left.keep(1)
        case "an anchor":
            flip(left.parts[1].sections[OUTER]["1.anchor"])
        case "a moment":
            flip(left.parts[0].sections[INNER]["exp_avg"])
        case "index":
            os.pwrite(left.files[1], b"x", 30)

    def act(rank: int) -> tuple[bool, list[int], list[StateSource]]:
        replica = heal(left, rank, replica_groups[rank], refusals=int(cause == "refused"))
        moved = torch.equal(replica.rank.moment, torch.full((4,), 100.0 * (rank + 1) + 1))
        return moved, replica.fake_peers.fetched, replica.sync_events.sources

    # Sound moments stay, whatever becomes of the outer state.
    are_fetched = cause != "an anchor"
    assert on_each_rank(2, act) == [(are_fetched, [DONOR], [StateSource.PEERS])] * 2


def test_the_state_in_memory_is_dropped_after_an_offer_that_it_does_not_fit(left: LeftInMemory) -> None:
    left.memories[0].keep(left.parts[0])
    replica = Replica(previous_snapshot=SharedMemory(left.path(0)).previous_snapshot)
    offer, snapshot = donor_at(LAST - 2, first=100.0)
    replica.add_offer(TransferFailed("gone"), DonorOffer(outer_step=LAST - 1, state_hash=1, donors=((3, 0),)))
    # This one would fit.
    replica.add_offer(snapshot, offer)

    assert replica.healer.heal_from_any(0, None) == Sync(kind=SyncKind.HEALED, outer_step=LAST - 2)

    assert replica.fake_peers.fetched == [3, DONOR]
    assert replica.sync_events.sources == [StateSource.PEERS]


def test_a_fetched_state_is_published_from_the_tensors_that_received_it() -> None:
    replica = Replica()
    source, snapshot = donor_at(LAST - 2)
    replica.add_offer(snapshot, source)

    replica.healer.heal_from_any(0, None)

    received, shown = replica.rank.taken[0].sections, replica.publish(LAST - 2).sections
    assert all(tensor is shown[section][name] for section in shown for name, tensor in received[section].items())


def test_incarnations_hand_a_state_on_in_the_same_pages(left: LeftInMemory) -> None:
    source, snapshot = donor_at(LAST - 2)
    sources, blocks = [], set()
    for _ in range(4):
        memory = SharedMemory(left.path(0))
        replica = Replica(previous_snapshot=memory.previous_snapshot, memory=memory)
        replica.add_offer(snapshot, source)
        replica.healer.heal_from_any(0, None)
        assert replica.publish(LAST - 2).header["whole_hash"] == snapshot.header["whole_hash"]
        assert holds(replica, snapshot)
        sources += replica.sync_events.sources
        blocks.add(os.fstat(left.files[0]).st_blocks)

    assert sources == [StateSource.PEERS, *[StateSource.MEMORY] * 3]
    assert len(blocks) == 1
