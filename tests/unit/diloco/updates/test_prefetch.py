"""What a joiner fetches while it builds, and what its heal makes of that. The donors commit and fail on cue."""

import os
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
from hypothesis import given

from elastic_train.diloco.engine import StateSource, Sync, SyncKind
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.prefetch import Prefetcher
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.diloco.updates.state_in_memory import StateInMemory, StatePart
from elastic_train.lighthouse.members import DonorOffer, Member, ReplicaProgress
from elastic_train.peer_ckpt.client import Destination, Donor, Fetched, TransferFailed
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.system_calls import memfd_create
from elastic_train.tensors.hashes import combine
from elastic_train.tensors.shards import tensor_bytes
from tests.support.healing import DONOR, TIMEOUT_S, FakePeers, HealEvents, Replica, donor_at, flip, holds
from tests.support.mutations import changed, fuzz
from tests.support.replica_groups import Alone, on_each_rank, together

FIRST = 2
ROOM = 64 << 20
Cue = Callable[["Joiner"], None]


def state_at(outer_step: int, rank: int = 0, ranks: int = 1) -> tuple[DonorOffer, Snapshot]:
    """One rank's part of the donors' state, which has other numbers at every outer step."""
    parts = [donor_at(outer_step, first=100.0 * outer_step + rank)[1] for rank in range(ranks)]
    state_hash = combine(part.header["rank_hash"] for part in parts)
    offer = DonorOffer(outer_step=outer_step, state_hash=state_hash, donors=((DONOR, 0),))
    return offer, Snapshot({**parts[rank].header, "state_hash": state_hash}, parts[rank].sections)


class Events(HealEvents):
    def on_prefetch_started(self, donors: Sequence[int], outer_step: int) -> None:
        self.calls.append(("prefetch_started", *donors, outer_step))


class Joiner(FakePeers):
    """One rank's memory file, and the donors as that rank sees them."""

    def __init__(self, replica_group: ReplicaGroup | None = None) -> None:
        super().__init__()
        self.replica_group = replica_group or Alone()
        self.file = memfd_create("rank")
        self.built = threading.Event()
        self.events = Events()
        self.transfers: list[tuple[Any, ...]] = []
        self.in_transfers: list[Cue] = []
        """What happens in the middle of each of the next transfers."""
        self.when_idle: list[Cue] = []
        """What happens each time that the prefetch finds nothing newer. After the last, the model is built."""
        self.outer_step = FIRST - 1
        self.commit()

    def commit(self) -> None:
        self.outer_step += 1
        offer, self.state = state_at(self.outer_step, self.replica_group.rank, self.replica_group.ranks)
        self.offers = {offer: self.state} | self.offers

    def find_donors(
        self, at_least: int, among: Collection[int] | None = None, avoid: Collection[Member] = ()
    ) -> DonorOffer | None:
        if at_least > self.outer_step:
            (self.when_idle.pop(0) if self.when_idle else build)(self)
        return super().find_donors(at_least, among, avoid)

    def fetch(
        self, offer: DonorOffer, sections: Sequence[str], shared: Sequence[str], *, into: Destination, **others: Any
    ) -> Fetched:
        self.transfers.append((offer.outer_step, *sections))
        fetched = super().fetch(offer, sections, shared, into=into, **others)
        if self.in_transfers:
            self.in_transfers.pop(0)(self)
        others["alive"]()
        return fetched

    def has_reached(self, at_least: int, among: object = None) -> bool:
        return self.outer_step >= at_least

    def fetch_progress(self) -> Mapping[int, ReplicaProgress]:
        return {DONOR: ReplicaProgress(0, self.outer_step, False, False)}

    def memory(self, room: int = ROOM) -> SharedMemory:
        return SharedMemory(f"/proc/self/fd/{self.file}", room=room)

    def prefetch(
        self,
        alive: Callable[[], None] = lambda: None,
        room: int = ROOM,
        has_second_state: bool = True,
        moment_lifetime: int = 1,
    ) -> list[tuple[Any, ...]]:
        """Return its transfers."""
        self.built.clear()
        self.transfers = []
        peers: Any = self
        events: Any = self.events
        Prefetcher(
            self.memory(room),
            replica_group=self.replica_group,
            peers=peers,
            listener=events,
            built=self.built,
            on_alive=alive,
            moment_lifetime=moment_lifetime,
            has_second_state=has_second_state,
            timeout_s=TIMEOUT_S,
        ).run()
        return self.transfers

    def heal(self, refusals: int = 0) -> list[tuple[Any, ...]]:
        """Return its transfers. The rank then has the newest state, and publishes it."""
        self.transfers, memory = [], self.memory()
        self.replica = replica = Replica(
            self.replica_group, previous_snapshot=memory.previous_snapshot, memory=memory, fake_peers=self
        )
        replica.committer.refusals = refusals
        assert replica.healer.heal_from_any(0, None) == Sync(kind=SyncKind.HEALED, outer_step=self.outer_step)
        assert holds(replica, self.state)
        self.shown = replica.publish(self.outer_step)
        return self.transfers

    @property
    def moments_step(self) -> int:
        """The outer step of the moments that were loaded."""
        return int(self.replica.rank.moment[0]) // 100


def commit(joiner: Joiner) -> None:
    joiner.commit()


def build(joiner: Joiner) -> None:
    joiner.built.set()


def nothing(joiner: Joiner) -> None: ...


def fail(joiner: Joiner) -> None:
    raise TransferFailed("no donor is left")


@pytest.fixture
def joiner() -> Iterator[Joiner]:
    joiner = Joiner()
    yield joiner
    os.close(joiner.file)


def test_heal_uses_prefetched_tensors_without_a_copy(joiner: Joiner) -> None:
    assert joiner.prefetch() == [(FIRST, INNER), (FIRST, OUTER)]
    assert joiner.events.calls == [("prefetch_started", DONOR, FIRST)]
    assert joiner.released_count == 2
    assert joiner.notified == []

    assert joiner.heal() == []

    size, full_hash = tensor_bytes(joiner.state.sections), joiner.state.header["whole_hash"]
    assert joiner.replica.sync_events.calls[1:] == [("heal_finished", DONOR, FIRST, size, full_hash)]
    assert joiner.replica.sync_events.sources == [StateSource.PEERS]
    assert joiner.notified == [DONOR]
    sections = joiner.replica.previous_snapshot.sections
    assert all(
        tensor is sections[part][name] for part in sections for name, tensor in joiner.shown.sections[part].items()
    )


@pytest.mark.parametrize(
    ("in_transfers", "when_idle", "beside_build", "after_build", "moments_step"),
    [
        ([], [commit], [(2, INNER), (2, OUTER), (3, OUTER)], [], 2),
        ([commit], [], [(2, INNER), (3, OUTER)], [], 2),
        ([nothing, commit], [], [(2, INNER), (2, OUTER), (3, OUTER)], [], 2),
        ([], [commit, commit], [(2, INNER), (2, OUTER), (3, OUTER), (4, INNER), (4, OUTER)], [], 4),
        ([build], [], [(2, INNER)], [(2, OUTER)], 2),
        ([nothing, lambda j: (build(j), commit(j))], [], [(2, INNER), (2, OUTER)], [(3, OUTER)], 2),
        ([lambda j: (commit(j), commit(j), build(j))], [], [(2, INNER)], [(4, OUTER)], 2),
        ([nothing, commit, commit], [], [(2, INNER), (2, OUTER), (3, OUTER)], [(4, INNER, OUTER)], 4),
        ([fail], [], [(2, INNER), (2, INNER), (2, OUTER)], [], 2),
        ([fail, fail], [], [(2, INNER), (2, INNER)], [(2, INNER, OUTER)], 2),
        ([nothing, fail, fail], [], [(2, INNER), (2, OUTER), (2, OUTER)], [(2, OUTER)], 2),
    ],
    ids=[
        "a commit after the fetch",
        "a commit during the moments",
        "a commit during the outer state",
        "moments grow too old",
        "built during the moments",
        "built and overtaken",
        "moments that took two intervals",
        "donors commit faster than the link",
        "one failure",
        "no moments arrive",
        "no outer state arrives",
    ],
)
def test_prefetch_and_heal_fetch_only_missing_sections(
    joiner: Joiner,
    in_transfers: list[Cue],
    when_idle: list[Cue],
    beside_build: list[tuple[Any, ...]],
    after_build: list[tuple[Any, ...]],
    moments_step: int,
) -> None:
    joiner.in_transfers, joiner.when_idle = in_transfers, when_idle

    assert joiner.prefetch() == beside_build
    assert joiner.heal() == after_build

    assert joiner.moments_step == moments_step
    # The data positions are those of the outer state.
    assert joiner.replica.rank.followed == [False] * (moments_step < joiner.outer_step)


@pytest.mark.parametrize(
    ("commits", "transfers", "primary", "source"),
    [
        (0, [], DONOR, StateSource.MEMORY),
        (1, [(3, OUTER)], FakePeers.slot, StateSource.PEERS),
        (2, [(4, INNER), (4, OUTER)], DONOR, StateSource.PEERS),
    ],
)
def test_the_next_incarnation_keeps_its_own_moments_for_an_interval_and_needs_no_more_pages(
    joiner: Joiner, commits: int, transfers: list[tuple[Any, ...]], primary: int, source: StateSource
) -> None:
    joiner.heal()
    pages = os.fstat(joiner.file).st_blocks
    for _ in range(commits):
        joiner.commit()

    assert joiner.prefetch() == transfers
    assert joiner.heal() == []

    assert joiner.replica.sync_events.calls[-1][1] == primary
    assert joiner.replica.sync_events.sources == [source]
    assert os.fstat(joiner.file).st_blocks == pages


@pytest.mark.parametrize(("has_second_state", "states"), [(True, 2), (False, 1)])
def test_the_pages_of_the_engines_second_state_are_made_in_advance(
    joiner: Joiner, has_second_state: bool, states: int
) -> None:
    size = 16 << 20
    (offer,) = joiner.offers
    outer = {"0.anchor": torch.zeros(size, dtype=torch.uint8)}
    joiner.offers[offer] = Snapshot(joiner.state.header, {**joiner.state.sections, OUTER: outer})

    for _ in range(2):
        joiner.prefetch(has_second_state=has_second_state)
        assert os.fstat(joiner.file).st_blocks * 512 // size == states


@pytest.mark.parametrize(("later", "after_build"), [(2, [(6, OUTER)]), (3, [(7, INNER, OUTER)])])
def test_a_long_build_costs_the_donors_three_outer_states(joiner: Joiner, later: int, after_build: list[Any]) -> None:
    joiner.when_idle = [commit] * 8

    assert joiner.prefetch(moment_lifetime=4) == [(2, INNER), (2, OUTER), (3, OUTER), (4, OUTER)]

    for _ in range(later):
        joiner.commit()
    assert joiner.heal() == after_build


def test_without_a_prefetch_older_moments_are_not_used(joiner: Joiner) -> None:
    joiner.heal()
    joiner.commit()

    assert joiner.heal() == [(3, INNER, OUTER)]


def test_a_snapshot_without_moments_makes_the_prefetch_fetch_them(joiner: Joiner) -> None:
    memory = joiner.memory()
    memory.keep(Snapshot(joiner.state.header, {INNER: {}, OUTER: {}}))
    joiner.commit()

    assert joiner.prefetch() == [(3, INNER), (3, OUTER)]


def test_a_prefetch_that_starts_between_a_commit_and_its_snapshot_fetches_that_one(joiner: Joiner) -> None:
    old = next(iter(joiner.offers))
    joiner.commit()
    joiner.offers = {old: joiner.offers.pop(old)} | joiner.offers

    assert joiner.prefetch() == [(3, INNER), (3, OUTER)]


def test_the_moments_outlast_a_failed_fetch_of_the_rest(joiner: Joiner) -> None:
    joiner.prefetch()
    joiner.commit()
    joiner.in_transfers = [fail]

    assert joiner.heal() == [(3, OUTER), (3, OUTER)]


def test_a_prefetched_state_that_the_registry_refuses_is_not_loaded(joiner: Joiner) -> None:
    joiner.prefetch()

    assert joiner.heal(refusals=1) == [(FIRST, INNER, OUTER)]


@pytest.mark.parametrize("section", [INNER, OUTER])
def test_a_section_that_is_being_overwritten_is_not_in_the_index(joiner: Joiner, section: str) -> None:
    joiner.heal()
    for _ in range(2 if section == INNER else 1):
        joiner.commit()
    snapshots: list[Snapshot | None] = []
    joiner.in_transfers = [lambda joiner: snapshots.append(joiner.memory().previous_snapshot)]

    joiner.prefetch()

    assert [list(snapshot.sections) if snapshot else [] for snapshot in snapshots] == [[INNER] * (section == OUTER)]


def test_the_log_says_once_that_a_built_rank_waits_for_its_transfer(joiner: Joiner) -> None:
    polled = threading.Semaphore(0)

    def build_and_wait(joiner: Joiner) -> None:
        build(joiner)
        for _ in range(2):
            assert polled.acquire(timeout=TIMEOUT_S)

    joiner.in_transfers = [build_and_wait]

    joiner.prefetch(alive=lambda: polled.release() if joiner.built.is_set() else None)

    assert joiner.events.calls == [("prefetch_started", DONOR, FIRST), ("heal_started", DONOR, FIRST)]


def test_with_a_full_memory_file_the_heal_fetches_everything(joiner: Joiner) -> None:
    assert joiner.prefetch(room=0) == [(FIRST, INNER), (FIRST, INNER)]
    assert joiner.heal() == [(FIRST, INNER, OUTER)]


@pytest.mark.parametrize("cause", ["sound", "a moment", "an anchor", "none", "another donor", "another outer step"])
def test_all_ranks_use_their_prefetch_or_none_does(cause: str) -> None:
    joiners = [Joiner(replica_group) for replica_group in together(2)]
    assert on_each_rank(2, lambda rank: joiners[rank].prefetch()) == [[(FIRST, INNER), (FIRST, OUTER)]] * 2
    memory = joiners[1].memory()
    state_in_memory = StateInMemory.of(memory.previous_snapshot)
    moments = state_in_memory.moments
    match cause:
        case "a moment":
            flip(memory.previous_snapshot.sections[INNER]["exp_avg"])
        case "an anchor":
            flip(memory.previous_snapshot.sections[OUTER]["0.anchor"])
        case "none":
            memory.forget(memory.previous_snapshot)
        case "another donor":
            moments = replace(moments, primary=Donor(slot=4, incarnation=0, address=""))
            memory.keep(replace(state_in_memory, moments=moments).to_snapshot())
        case "another outer step":
            older = Snapshot({**moments.snapshot.header, "outer_step": FIRST - 1}, moments.snapshot.sections)
            memory.keep(replace(state_in_memory, moments=replace(moments, snapshot=older)).to_snapshot())

    fetched = {"sound": [], "an anchor": [(FIRST, OUTER)]}.get(cause, [(FIRST, INNER, OUTER)])
    assert on_each_rank(2, lambda rank: joiners[rank].heal()) == [fetched] * 2
    for joiner in joiners:
        os.close(joiner.file)


SECTIONS: dict[str, dict[str, torch.Tensor]] = {INNER: {}, OUTER: {}}
HEADER = {"outer_step": 3, "state_hash": 4, "rank_hash": 5, "whole_hash": 6}
PART = StatePart(
    snapshot=Snapshot(HEADER, SECTIONS), primary=Donor(slot=1, incarnation=0, address="a"), donor_bytes={1: 8}
)


@fuzz()
@given(changed(dict(StateInMemory(moments=PART, outer=PART, usable_until=4).to_snapshot().header)) | changed(HEADER))
def test_any_header_gives_a_state_or_none_under_fuzzing(header: Any) -> None:
    if isinstance(header, dict) and (state_in_memory := StateInMemory.of(Snapshot(header, SECTIONS))) is not None:
        assert StateInMemory.of(state_in_memory.to_snapshot()).moments.outer_step == state_in_memory.moments.outer_step
