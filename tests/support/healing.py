"""A rank with a real healer and publisher, and fake peers that offer it states."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from elastic_train.diloco.common.settings import TransferSettings
from elastic_train.diloco.engine import StateSource, Sync
from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.committed_state import CommittedState
from elastic_train.diloco.updates.contribution import Contribution
from elastic_train.diloco.updates.healing import CannotCatchUp, Healer
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER, SnapshotPublisher
from elastic_train.lighthouse.members import CommitId, DonorOffer, Member
from elastic_train.peer_ckpt.client import Destination, Donor, Fetched
from elastic_train.peer_ckpt.layout import Layout
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import combine
from elastic_train.tensors.shards import load_tensors, tensor_bytes
from tests.support.replica_groups import Alone

TIMEOUT_S = 30.0
SIZES = (3, 2)
LEARNED = 0.5
SCHEDULE = OuterSchedule(steps=12, sync_every=4, fragments=len(SIZES))
LAST = SCHEDULE.outer_steps
DONOR = 1
OWN_TOKENS = 30


class HealEvents:
    """Records the events of heals, and checks that their byte counts agree."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.sources: list[StateSource] = []
        self.transfers = 0

    def on_heal_started(self, donors: Sequence[int], outer_step: int) -> None:
        self.calls.append(("heal_started", *donors, outer_step))

    def on_transfer_started(self) -> None:
        self.transfers += 1

    def on_transfer_progress(self, received: int, total: int, donors: Mapping[int, int]) -> None:
        assert received <= total == sum(donors.values())

    def on_heal_finished(
        self,
        primary: int,
        donors: Mapping[int, int],
        outer_step: int,
        duration_s: float,
        rank_hash: int,
        source: StateSource = StateSource.PEERS,
    ) -> None:
        assert primary in (*donors, FakePeers.slot)
        self.sources.append(source)
        self.calls.append(("heal_finished", primary, outer_step, sum(donors.values()), rank_hash))

    def on_caught_up(self, outer_step: int, tokens: int, donor: int) -> None:
        self.calls.append(("caught_up", outer_step, tokens, donor))


class Rank:
    """Trainer hooks that also publish, and keep their snapshots."""

    def __init__(self, value: float) -> None:
        self.moment = torch.full((4,), value)
        self.counter = value
        self.followed: list[bool] = []
        self.taken: list[Snapshot] = []
        self.lives = 0
        self.after_take: Callable[[], None] = lambda: None
        self.shown: list[Snapshot] = []

    def on_fault_point(self, point: str) -> None: ...

    def on_alive(self) -> None: ...

    def on_wait(self) -> None:
        self.lives += 1

    def on_quorum_wait(self) -> None: ...

    def moments(self) -> dict[str, torch.Tensor]:
        return {"exp_avg": self.moment}

    def counters(self) -> dict[str, Any]:
        return {"counter": self.counter}

    def load_state(self, snapshot: Snapshot) -> None:
        load_tensors(self.moments().items(), snapshot.sections[INNER])
        self.counter = snapshot.header["extra"]["counter"]
        self.taken.append(snapshot)
        self.after_take()

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        self.followed.append(included)

    def publish(self, snapshot: Snapshot) -> None:
        self.shown.append(snapshot)


class FakePeers:
    """The peers of a rank: states to be had, or not, in the order in which they are preferred."""

    slot = 9

    def __init__(self) -> None:
        self.offers: dict[DonorOffer, Snapshot | Exception] = {}
        self.fetched: list[int] = []
        self.notified: list[int] = []
        self.primary: Member | None = None
        self.released_count = 0
        self.looks: list[tuple[int, Sequence[int] | None]] = []

    def find_donors(
        self, at_least: int, among: Collection[int] | None = None, avoid: Collection[Member] = ()
    ) -> DonorOffer | None:
        self.looks.append((at_least, list(among) if among is not None else None))
        fit = [
            offer
            for offer in self.offers
            if offer.outer_step >= at_least and (among is None or offer.donors[0][0] in among)
        ]
        return next((offer for offer in fit if offer.donors[0] not in avoid), None)

    def fetch(
        self,
        offer: DonorOffer,
        sections: Sequence[str],
        shared: Sequence[str],
        *,
        alive: Callable[[], None],
        on_progress: Callable[[int, int, Mapping[int, int]], None],
        into: Destination,
    ) -> Fetched:
        assert shared == [OUTER]
        alive()
        (slot, incarnation), *_ = offer.donors
        self.fetched.append(slot)
        offered = self.offers[offer]
        if isinstance(offered, Exception):
            raise offered
        received = {section: {} for section in sections}
        for spec in Layout.of(offered, sections, 1 << 20).specs:
            received[spec.section][spec.name] = into(spec).copy_(offered.sections[spec.section][spec.name])
        snapshot = Snapshot(offered.header, received)
        size = tensor_bytes(snapshot.sections)
        on_progress(size, size, {slot: size})
        slot, incarnation = self.primary or (slot, incarnation)
        donor = Donor(slot=slot, incarnation=incarnation, address="")
        return Fetched(snapshot=snapshot, primary=donor, donors={donor: size}, refetched=0)

    def has_reached(self, at_least: int, among: Collection[int] | None = None) -> bool:
        return any(offer.outer_step >= at_least and (among is None or offer.slots[0] in among) for offer in self.offers)

    def release_donors(self) -> None:
        self.released_count += 1

    def notify_loaded(self, primary: Donor, outer_step: int) -> None:
        self.notified.append(primary.slot)


class FakeCommitter:
    """Confirms every commit, once it has refused ``refusals``."""

    def __init__(self) -> None:
        self.refusals = 0
        self.asked: list[CommitId] = []

    def confirm(self, commit: CommitId) -> bool:
        self.asked.append(commit)
        return len(self.asked) > self.refusals


def healer_connections(
    replica_group: ReplicaGroup,
    peers: FakePeers,
    sync_events: HealEvents,
    *,
    previous_snapshot: Snapshot | None = None,
    timeout_s: float = TIMEOUT_S,
) -> Any:
    """Return what a ``Healer`` uses of its ``Connections``."""
    return SimpleNamespace(
        replica_group=replica_group,
        peers=peers,
        committer=FakeCommitter(),
        sync_events=sync_events,
        settings=SimpleNamespace(transfers=TransferSettings(timeout_s=timeout_s)),
        memory=SimpleNamespace(previous_snapshot=previous_snapshot),
    )


def commit_at(outer_step: int) -> CommitId:
    return CommitId(outer_step, 1000 + outer_step)


class Replica:
    """One rank of a replica that has trained a little since its anchor."""

    def __init__(
        self,
        replica_group: ReplicaGroup | None = None,
        *,
        first: float = 0.0,
        timeout_s: float = TIMEOUT_S,
        previous_snapshot: Snapshot | None = None,
        memory: SharedMemory | None = None,
        fake_peers: FakePeers | None = None,
    ) -> None:
        self.replica_group = replica_group or Alone()
        self.previous_snapshot = previous_snapshot
        self.parameters = [nn.Parameter(torch.arange(float(size)) + first) for size in SIZES]
        modules = [nn.ParameterList([parameter]) for parameter in self.parameters]
        self.fragments = flatten(
            modules,
            device=torch.device("cpu"),
            pin_memory=False,
            allocate=memory and memory.allocate,
            blank=previous_snapshot is not None,
            received=previous_snapshot.sections.get(OUTER)
            if previous_snapshot is not None and memory is not None
            else None,
        )
        self.committed_state = CommittedState(self.fragments, self.replica_group)
        self.interval = Interval(SCHEDULE)
        self.rank, self.sync_events, self.fake_peers = Rank(first), HealEvents(), fake_peers or FakePeers()
        hooks: Any = self.rank
        self.publisher = SnapshotPublisher(hooks, self.fragments, hooks, memory=memory)
        connections = healer_connections(
            self.replica_group,
            self.fake_peers,
            self.sync_events,
            previous_snapshot=previous_snapshot,
            timeout_s=timeout_s,
        )
        self.committer: FakeCommitter = connections.committer
        self.healer = Healer(
            connections,
            committed_state=self.committed_state,
            interval=self.interval,
            publisher=self.publisher,
            hooks=hooks,
        )
        for parameter in self.parameters:
            parameter.data += LEARNED
        self.train(OWN_TOKENS)

    def train(self, tokens: int) -> None:
        self.interval.add(Trained(tokens=tokens, seconds=1.0))

    def publish(self, outer_step: int) -> Snapshot:
        self.publisher.publish(self.committed_state.header(commit_at(outer_step)))
        self.publisher.wait_until_published()
        return self.rank.shown[-1]

    def add_offer(self, snapshot: Snapshot | Exception, source: DonorOffer) -> None:
        self.fake_peers.offers[source] = snapshot

    def catch_up(
        self, source: DonorOffer, votes: Mapping[CommitId, Contribution] | None = None
    ) -> Sync | CannotCatchUp | None:
        return self.healer.catch_up(source, votes or {}, merge_alpha=0.0)

    def everything(self) -> tuple[Any, ...]:
        """What must be the same where nothing was taken over."""
        return (
            [parameter.tolist() for parameter in self.parameters],
            [fragment.committed.hash() for fragment in self.fragments],
            self.committed_state.header(commit_at(0)),
            self.rank.moment.tolist(),
            self.rank.counter,
            (self.rank.followed, self.rank.taken),
            (self.interval.outer_step, self.interval.done, self.interval.pending_tokens),
            [(shown.is_retired(INNER), shown.is_retired(OUTER)) for shown in self.rank.shown],
        )


def donor_at(
    outer_step: int, *, slot: int = DONOR, first: float = 100.0, joint_fragment: int | None = None
) -> tuple[DonorOffer, Snapshot]:
    """A peer of one rank and what it shows; each fragment has an outer step behind it.

    The slot of ``FakePeers`` took part in that of ``joint_fragment``.
    """
    replica = Replica(first=first)
    for index, fragment in enumerate(replica.fragments):
        fragment.candidate.anchor.copy_(fragment.committed.anchor + 10 * (index + 1))
        fragment.candidate.momentum.fill_(index + 1.0)
        part = fragment.candidate.hash()
        state_hash = combine([replica.committed_state.rank_hash_with(index, part)])
        at = outer_step - len(SIZES) + 1 + index
        members = [Member(slot, 0), *[Member(FakePeers.slot, 0)] * (index == joint_fragment)]
        replica.committed_state.commit(
            commit_at(at), index, candidate_hash=part, state_hash=state_hash, members=members
        )
    state = DonorOffer(outer_step=outer_step, state_hash=replica.committed_state.state_hash, donors=((slot, 0),))
    return state, replica.publish(outer_step)


def holds(replica: Replica, snapshot: Snapshot) -> bool:
    """Whether the outer state is that of the snapshot."""
    outer = snapshot.sections[OUTER]
    return replica.committed_state.is_sound() and all(
        torch.equal(fragment.committed.anchor, outer[f"{index}.anchor"])
        and torch.equal(fragment.committed.momentum, outer[f"{index}.momentum"])
        for index, fragment in enumerate(replica.fragments)
    )


def flip(tensor: torch.Tensor) -> None:
    tensor.view(torch.int32)[1] ^= 1 << 9
