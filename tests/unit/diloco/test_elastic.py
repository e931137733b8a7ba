"""How the engine goes from one outer step to the next: replicas of one rank in threads, with a real group, registry
and servers. Only the Lighthouse is played by the test; what it takes to break is the matter of the process tests."""

from __future__ import annotations

import contextlib
import itertools
import math
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from datetime import timedelta
from typing import Any, TypeVar
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from elastic_train.config import DilocoConfig
from elastic_train.diloco import fencing
from elastic_train.diloco.elastic import ElasticEngine
from elastic_train.diloco.engine import NonFinite, Outlier, Sync, SyncFailed, SyncKind
from elastic_train.diloco.group_planner import planner_of
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.outer_state import FlatFragment, flatten
from elastic_train.diloco.peers import DonorOffer, EngineSettings, Peers, TransferSettings
from elastic_train.diloco.quorum import Quorum, QuorumRequest
from elastic_train.diloco.recent_syncs import LossSpike
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.snapshot_publisher import INNER
from elastic_train.exchange.group import Group
from elastic_train.exchange.prepared import PreparedState
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.peer_ckpt.shards import load_tensors
from elastic_train.peer_ckpt.snapshot import Snapshot
from tests.support.replica_groups import Alone
from tests.support.waiting import wait_until

HOST = "127.0.0.1"
TOKEN = "0123456789abcdef"
TIMEOUT_S = 30.0
CPU = torch.device("cpu")
CONFIG = DilocoConfig(sync_every=2, outer_lr=0.7, timeout_s=TIMEOUT_S, quorum_timeout_s=TIMEOUT_S, max_retries=1)
GRACE = replace(CONFIG, grace_s=1.0)
TOKENS = (10, 30, 20)
SIZES = (5, 3)

T = TypeVar("T")


class Lighthouse:
    """Gives a quorum as soon as all expected replicas have asked."""

    def __init__(self) -> None:
        self.store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))
        self._changed = threading.Condition()
        self._expected: frozenset[int] = frozenset()
        self._asked: set[int] = set()
        self._quorum: dict[int, Quorum] = {}
        self._numbers = itertools.count(1)

    def expect(self, *slots: int) -> None:
        with self._changed:
            self._expected = frozenset(slots)
            self._look()

    def ask(self, slot: int) -> None:
        with self._changed:
            self._asked.add(slot)
            self._look()

    def answered(self, slot: int, timeout_s: float) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: slot in self._quorum, timeout_s)

    def take(self, slot: int) -> Quorum:
        with self._changed:
            return self._quorum.pop(slot)

    def _look(self) -> None:
        if self._expected and self._expected <= self._asked:
            number, slots = next(self._numbers), sorted(self._expected)
            names = tuple(f"replica_{slot}:x" for slot in slots)
            for rank, slot in enumerate(slots):
                self._quorum[slot] = Quorum(key=1000 + number, number=number, replica_ids=names, rank=rank)
            self._asked -= self._expected
            self._changed.notify_all()


class FakeRequest(QuorumRequest):
    """A quorum request to that Lighthouse. Every quorum has a group of its own."""

    def __init__(self, slot: int, lighthouse: Lighthouse, group: Group) -> None:
        self._slot, self._lighthouse, self._group = slot, lighthouse, group
        self._asking = False
        self.left = False

    @property
    def pending(self) -> bool:
        return self._asking

    @property
    def is_answered(self) -> bool:
        return self._asking and self._lighthouse.answered(self._slot, 0.0)

    def send(self, outer_step: int) -> None:
        if not self._asking:
            self._asking = True
            self._lighthouse.ask(self._slot)

    def wait(self, timeout_s: float) -> bool:
        return not self._asking or self._lighthouse.answered(self._slot, timeout_s)

    def take(self) -> Quorum:
        self._asking = False
        quorum = self._lighthouse.take(self._slot)
        address = f"{HOST}:{self._lighthouse.store.port}/{quorum.key}"
        self._group.configure(address, str(quorum.rank), quorum.rank, len(quorum.replica_ids))
        return quorum

    def rebuild_group(self, broken: bool) -> None: ...

    def shutdown(self) -> None:
        self.left = True


class RecordedEvents:
    """Notes what it is told."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []

    def __getattr__(self, name: str) -> Callable[..., None]:
        def note(*values: Any) -> None:
            self.calls.append((name, *values))

        return note

    def of(self, *names: str) -> list[tuple[Any, ...]]:
        return [call for call in self.calls if call[0] in names]


class Replica:
    """A trainer of one rank with its engine. Its inner steps add what the test says to each parameter."""

    largest_step = 1.0

    def __init__(self, slot: int, lighthouse: Lighthouse, registry: str, config: DilocoConfig, steps: int) -> None:
        self.slot = slot
        self.parameters = [nn.Parameter(torch.arange(float(size))) for size in SIZES[: config.fragments]]
        self.moment = torch.full((2,), float(slot))
        self.tokens = TOKENS[slot]
        self.labels: int | None = None
        self.points: list[str] = []
        self.strike: Callable[[str], None] = lambda point: None
        self.sync_events = RecordedEvents()
        self.spared: list[tuple[str, float]] = []
        self.followed: list[bool] = []
        self.group = Group(connect_s=TIMEOUT_S, timeout_s=config.timeout_s)
        self.quorum_request = FakeRequest(slot, lighthouse, self.group)
        modules = [nn.ParameterList([parameter]) for parameter in self.parameters]
        hooks: Any = self
        sync_events: Any = self.sync_events
        self.engine = ElasticEngine(
            EngineSettings(
                slot=slot,
                incarnation=0,
                host=HOST,
                registry=registry,
                token=TOKEN,
                config_digest=0,
                transfers=TransferSettings(timeout_s=TIMEOUT_S),
                watchdog_s=TIMEOUT_S,
                largest_step=self.largest_step,
            ),
            config=config,
            schedule=OuterSchedule(steps=steps, sync_every=config.sync_every, fragments=config.fragments),
            fragments=flatten(modules, device=CPU, pin_memory=False),
            replica_group=Alone(),
            group=self.group,
            make_quorum_request=lambda: self.quorum_request,
            hooks=hooks,
            sync_events=sync_events,
        )

    # What the engine asks of a trainer.

    def on_fault_point(self, point: str) -> None:
        self.points.append(point)
        self.strike(point)

    def on_alive(self) -> None: ...

    def on_quorum_wait(self) -> None: ...

    def progress(self) -> torch.Tensor:
        return torch.full((1, 4), 10**self.slot, dtype=torch.int64)

    def moments(self) -> dict[str, torch.Tensor]:
        return {"exp_avg": self.moment}

    def counters(self) -> dict[str, Any]:
        return {}

    def load_state(self, snapshot: Snapshot) -> None:
        load_tensors(self.moments().items(), snapshot.sections[INNER])

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        self.followed.append(included)

    def checkpoint_until(self, outer_step: int) -> str:
        return f"checkpoint of {outer_step}"

    def spare_checkpoint(self, path: str, loss: float) -> None:
        self.spared.append((path, loss))

    # What a trainer does.

    def train(self, by: float, *, steps: int = CONFIG.sync_every, loss: float = 1.0, seconds: float = 1.0) -> None:
        for _ in range(steps):
            self.engine.before_optimizer()
            for parameter in self.parameters:
                parameter.data += by
            trained = Trained(
                tokens=self.tokens, labels=self.labels, seconds=seconds, loss=torch.tensor(loss), grad_norm=loss / 2
            )
            self.engine.step_ended(trained)

    def sync(self) -> Sync:
        sync = self.engine.sync()
        self.engine.settled()
        # As a trainer's next step does.
        self.engine.before_optimizer()
        return sync

    def until_committed(self, by: float = 1.0) -> list[Sync]:
        """Sync, and train on and sync again as long as it ends otherwise."""
        syncs: list[Sync] = []
        while not (syncs and syncs[-1].committed):
            while not self.engine.due:
                self.train(by, steps=1)
            syncs.append(self.sync())
        return syncs

    def values(self) -> list[list[float]]:
        return [parameter.tolist() for parameter in self.parameters]

    def anchor_hash(self) -> str:
        return self.engine.anchor_hash(lambda value: [value])

    def close(self) -> None:
        self.engine.close()
        self.group.abort()


class World:
    """A run's replicas. Those of a cold start have entered it."""

    def __init__(self, replicas: int, config: DilocoConfig = CONFIG, *, steps: int = 100) -> None:
        self.config, self.steps = config, steps
        self.lighthouse = Lighthouse()
        self.registry = RegistryServer(HOST, 0, TOKEN)
        self._pool = ThreadPoolExecutor(len(TOKENS))
        self.replicas: list[Replica] = []
        for _ in range(replicas):
            replica = self.add()
            replica.engine.open_membership()
            replica.engine.enter()
            replica.engine.before_optimizer()
        self.lighthouse.expect(*range(replicas))

    def add(self) -> Replica:
        replica = Replica(len(self.replicas), self.lighthouse, self.registry.url, self.config, self.steps)
        self.replicas.append(replica)
        return replica

    def each(self, act: Callable[[Replica], T], among: Sequence[Replica] | None = None) -> list[T]:
        """Have replicas act at the same time; their results, or the first failure."""
        futures = [self._pool.submit(act, replica) for replica in (self.replicas if among is None else among)]
        return [future.result() for future in futures]

    def interval(self) -> list[Sync]:
        """Let all train for an interval, each its own way, and sync."""
        for replica in self.replicas:
            replica.train(replica.slot + 1.0)
        return self.each(Replica.sync)

    def close(self) -> None:
        for replica in self.replicas:
            replica.close()
        self.registry.close()
        self._pool.shutdown()


@contextlib.contextmanager
def world(replicas: int, config: DilocoConfig = CONFIG, *, steps: int = 100) -> Iterator[World]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        run = World(replicas, config, steps=steps)
        try:
            yield run
        finally:
            run.close()


def test_a_group_that_has_waited_for_long_is_set_up_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_train.exchange.group._MOST_CHECKS", 0)
    with world(2) as run:
        waiting, slow = run.replicas
        rebuilds: list[bool] = []
        monkeypatch.setattr(waiting.quorum_request, "rebuild_group", lambda *, broken: rebuilds.append(broken))
        slow.strike = lambda point: point == "vote" and wait_until(lambda: waiting.group.is_worn)
        run.interval()
        monkeypatch.setattr("elastic_train.exchange.group._MOST_CHECKS", 10**9)
        slow.strike = lambda point: None
        run.interval()
    assert rebuilds == [True, False]


def test_replicas_commit_the_mean_of_what_they_learned_by_their_tokens() -> None:
    with world(2) as run:
        first, second = run.replicas
        first.train(1.0, loss=2.0)
        second.train(3.0, loss=4.0)
        assert (first.engine.due, first.engine.next_step) == (True, 2)

        syncs = run.each(Replica.sync)

        # A quarter of 2 and three quarters of 6, by 0.7 and, for Nesterov's momentum of 0.9, 1.9 times.
        moved = (0.25 * 2 + 0.75 * 6) * 0.7 * 1.9
        expected = torch.arange(5.0) + moved
        for replica, sync in zip(run.replicas, syncs, strict=True):
            assert sync.kind is SyncKind.COMMITTED
            assert (sync.outer_step, sync.participants) == (1, (0, 1))
            assert (sync.tokens, sync.all_tokens) == (2 * TOKENS[replica.slot], 2 * (TOKENS[0] + TOKENS[1]))
            assert sync.loss == pytest.approx(3.5)
            assert sync.grad_norm == pytest.approx(1.75)
            assert sync.progress is not None
            assert sync.progress.tolist() == [[11] * 4]
            torch.testing.assert_close(replica.parameters[0].detach(), expected)
            assert torch.equal(replica.engine.anchor()["0"], replica.parameters[0].detach())
            assert replica.engine.momentum()["0"].tolist() == [-5.0] * 5
            assert (replica.engine.outer_step, replica.engine.next_step, replica.engine.due) == (1, 3, False)
            assert replica.points == ["snapshot", "quorum", "reduce", "vote", "commit", "snapshot"]
        assert first.anchor_hash() == second.anchor_hash()
        assert first.engine.tokens == 2 * TOKENS[0]


@pytest.mark.parametrize("fails_once", [False, True])
@pytest.mark.parametrize(("labels", "share"), [((1, 3), 0.25), ((0, 3), 0.0)])
def test_replicas_with_equal_tokens_weigh_by_their_labels(
    labels: tuple[int, int], share: float, fails_once: bool
) -> None:
    with world(2) as run:
        first, second = run.replicas
        first.tokens = second.tokens = 10
        first.labels, second.labels = labels
        first.train(1.0, loss=2.0)
        second.train(3.0, loss=4.0)

        def strike(point: str) -> None:
            if fails_once and point == "reduce":
                first.strike = lambda point: None
                raise OSError("no memory")

        first.strike = strike
        syncs = run.each(Replica.sync)

        assert len(first.sync_events.of("on_retry")) == fails_once
        moved = (share * 2 + (1 - share) * 6) * 0.7 * 1.9
        for replica, sync in zip(run.replicas, syncs, strict=True):
            torch.testing.assert_close(replica.engine.anchor()["0"], torch.arange(5.0) + moved)
            assert (sync.tokens, sync.all_tokens) == (20, 40)
            assert sync.loss == pytest.approx(share * 2.0 + (1 - share) * 4.0)
            assert replica.engine.recent_losses() == [sync.loss]


def test_a_fragment_is_weighted_by_the_labels_since_its_own_last_sync() -> None:
    with world(2, replace(CONFIG, fragments=2)) as run:
        first, second = run.replicas
        for first.labels, second.labels in ((5, 1), (1, 1)):
            first.train(1.0, steps=1, loss=2.0)
            second.train(3.0, steps=1, loss=4.0)
            sync, _ = run.each(Replica.sync)

        torch.testing.assert_close(first.engine.anchor()["1"], torch.arange(3.0) + (0.75 * 2 + 0.25 * 6) * 0.7 * 1.9)
        assert sync.loss == pytest.approx(3.0)


@pytest.mark.parametrize("config", [CONFIG, replace(CONFIG, sync_every=6, fragments=2, overlap_steps=1)])
def test_labels_that_equal_the_tokens_change_no_bit(config: DilocoConfig) -> None:
    with world(2, config) as plain, world(2, config) as labelled:
        for replica in labelled.replicas:
            replica.labels = replica.tokens

        def end_of(replica: Replica) -> tuple[list[float | None], str]:
            return [replica.until_committed(0.1 + replica.slot / 7)[-1].loss for _ in range(4)], replica.anchor_hash()

        assert labelled.each(end_of) == plain.each(end_of)


@pytest.mark.parametrize("overlap_steps", [0, 2])
def test_one_that_had_less_time_brings_less_and_keeps_no_member_waiting(overlap_steps: int) -> None:
    with world(2, replace(CONFIG, sync_every=4, overlap_steps=overlap_steps)) as run:
        first, second = run.replicas
        first.engine.leave_out(9)
        least = 1 + overlap_steps
        assert first.engine.steps_to_sync == least

        first.train(1.0, steps=least)
        second.train(1.0, steps=4)
        assert first.engine.due

        syncs = run.each(Replica.sync)
        assert [sync.tokens for sync in syncs] == [TOKENS[0], (4 - overlap_steps) * TOKENS[1]]
        assert first.engine.steps_to_sync == 4


def test_a_replica_is_given_up_once_all_members_know_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    known: dict[int, tuple[int, ...]] = {0: (), 1: (), 2: ()}
    monkeypatch.setattr(Peers, "retired", property(lambda peers: known[peers.slot]))
    with world(2) as run:
        known[0] = (7, 5)
        assert [sync.retired for sync in run.interval()] == [(), ()]

        known[1] = (7,)
        assert [sync.retired for sync in run.interval()] == [(7,), (7,)]

        known[1] = (7, 5)
        assert [sync.retired for sync in run.interval()] == [(5,), (5,)]
        assert [sync.retired for sync in run.interval()] == [(), ()]
        # A later joiner takes it over with the state.
        late = run.add()
        late.engine.join()
        assert late.engine._committed_state.retired == (7, 5)


def test_a_run_goes_on_to_its_end_and_leaves_the_membership() -> None:
    with world(2, steps=5) as run:
        kinds = [[sync.kind for sync in run.interval()] for _ in range(2)]
        assert not run.replicas[0].quorum_request.left
        for replica in run.replicas:
            replica.train(1.0, steps=1)
        run.each(Replica.sync)

        assert kinds == [[SyncKind.COMMITTED] * 2] * 2
        assert [replica.engine.outer_step for replica in run.replicas] == [3, 3]
        assert [replica.quorum_request.left for replica in run.replicas] == [True, True]
        assert len({replica.anchor_hash() for replica in run.replicas}) == 1


@pytest.mark.parametrize("merge_alpha", [0.0, 0.5])
def test_a_sync_beside_the_inner_steps_takes_in_what_was_learned_before(merge_alpha: float) -> None:
    config = replace(CONFIG, sync_every=3, overlap_steps=1, merge_alpha=merge_alpha)
    with world(2, config) as run:
        for replica in run.replicas:
            replica.train(1.0, steps=2)
            replica.train(50.0, steps=1)

        syncs = run.each(Replica.sync)

        anchor = torch.arange(5.0) + 2 * 0.7 * 1.9
        for replica, sync in zip(run.replicas, syncs, strict=True):
            assert sync.committed
            torch.testing.assert_close(replica.engine.anchor()["0"], anchor)
            kept = torch.lerp(torch.arange(5.0) + 52, anchor, 1 - merge_alpha)
            torch.testing.assert_close(replica.parameters[0].detach(), kept)


def test_the_optimizer_and_the_attempt_wait_for_the_stored_pseudo_gradient(monkeypatch: pytest.MonkeyPatch) -> None:
    compute, release = FlatFragment.write_pseudo_gradient, threading.Event()

    def compute_late(fragment: FlatFragment, out: torch.Tensor, start: int = 0) -> None:
        assert threading.current_thread() is threading.main_thread() or release.wait(TIMEOUT_S)
        compute(fragment, out, start)

    monkeypatch.setattr(FlatFragment, "write_pseudo_gradient", compute_late)
    with world(1, replace(CONFIG, sync_every=3, overlap_steps=1)) as run, ThreadPoolExecutor(1) as trainer:
        (replica,) = run.replicas
        replica.train(1.0, steps=2)
        step = trainer.submit(replica.train, 50.0, steps=1)
        try:
            assert not wait([step], timeout=0.3).done, "the optimizer did not wait"
            assert replica.quorum_request.is_answered, "the attempt took its quorum without waiting"
        finally:
            release.set()
        step.result(TIMEOUT_S)

        assert replica.sync().committed
        torch.testing.assert_close(replica.engine.anchor()["0"], torch.arange(5.0) + 2 * 0.7 * 1.9)


def test_fragments_take_turns() -> None:
    with world(2, replace(CONFIG, fragments=2)) as run:
        before = run.replicas[0].engine.anchor()["1"].clone()
        for replica in run.replicas:
            replica.train(1.0, steps=1)
        run.each(Replica.sync)
        anchors = run.replicas[0].engine.anchor()

        assert not torch.equal(anchors["0"], torch.arange(5.0))
        assert torch.equal(anchors["1"], before)
        # It is not touched where it did not sync.
        assert torch.equal(run.replicas[0].parameters[1].detach(), before + 1)


def test_an_attempt_that_fails_is_made_again_with_the_same_contribution() -> None:
    with world(2) as run, world(2) as undisturbed:
        first, _ = run.replicas

        def strike(point: str) -> None:
            if point == "reduce":
                first.strike = lambda point: None
                raise OSError("no memory")

        first.strike = strike
        syncs = run.interval()
        undisturbed.interval()

        assert [sync.kind for sync in syncs] == [SyncKind.COMMITTED] * 2
        assert [call[1:4] for call in first.sync_events.of("on_retry")] == [(1, 1, "no memory")]
        assert first.anchor_hash() == undisturbed.replicas[0].anchor_hash()


def test_a_replica_that_fails_again_and_again_gives_up() -> None:
    def strike(point: str) -> None:
        if point == "reduce":
            raise OSError("no memory")

    with world(1, replace(CONFIG, max_retries=2)) as run:
        (replica,) = run.replicas
        replica.strike = strike
        replica.train(1.0)

        with pytest.raises(SyncFailed, match="3 attempts at outer step 1 failed, the last: no memory"):
            replica.sync()

        assert [call[2] for call in replica.sync_events.of("on_retry")] == [1, 2, 3]
        assert torch.equal(replica.engine.anchor()["0"], torch.arange(5.0))
        assert replica.values() == [[2.0, 3.0, 4.0, 5.0, 6.0]]


def test_a_replica_that_must_leave_makes_no_further_attempt_even_if_the_quorum_comes_at_once() -> None:
    with world(1) as run:
        (orphan,) = run.replicas

        def strike(point: str) -> None:
            if point == "reduce":
                orphan.on_quorum_wait = mock.Mock(side_effect=InterruptedError)
                raise OSError("the group was aborted")

        orphan.strike = strike
        orphan.train(1.0)

        with pytest.raises(InterruptedError):
            orphan.sync()

        assert orphan.points.count("quorum") == 1


@pytest.mark.parametrize("config", [CONFIG, GRACE], ids=["plain", "grace"])
@pytest.mark.parametrize("intervals_before", [0, 1])
def test_a_peer_that_lives_on_is_waited_for_without_new_quorums(intervals_before: int, config: DilocoConfig) -> None:
    with world(2, replace(config, max_retries=0)) as run:
        for _ in range(intervals_before):
            run.interval()
        first, second = run.replicas
        first.train(1.0)
        second.train(1.0)
        first.sync_events.calls.clear()
        run.lighthouse.expect(0)

        def sync(replica: Replica) -> Sync:
            if replica is second:
                _, _, explain = wait_until(lambda: first.sync_events.of("on_wait")[2:])[0]
                assert explain() == "replica 1 has not reached the sync"
                run.lighthouse.expect(0, 1)
            return replica.sync()

        syncs = run.each(sync)

        assert [sync.participants for sync in syncs] == [(0, 1)] * 2
        assert first.sync_events.of("on_retry", "on_quorum") == [("on_quorum", intervals_before + 2, [0, 1])]
        assert first.anchor_hash() == second.anchor_hash()


def test_the_wait_for_a_peer_that_lives_on_has_a_bound() -> None:
    with world(2, replace(CONFIG, quorum_timeout_s=0.1)) as run:
        run.lighthouse.expect(0)
        run.replicas[0].train(1.0)
        with pytest.raises(SyncFailed, match="did not reach this one"):
            run.replicas[0].sync()


def test_a_peer_that_has_left_is_not_waited_for_and_still_gives_its_state() -> None:
    with world(2, replace(CONFIG, max_retries=0)) as run:
        run.interval()
        first, second = run.replicas
        second.engine.leave()
        run.lighthouse.expect(0)
        late = run.add()
        assert second.quorum_request.left

        late.engine.join()
        assert late.anchor_hash() == second.anchor_hash()
        first.train(1.0)
        sync = first.sync()

        assert (sync.kind, sync.outer_step, sync.participants) == (SyncKind.COMMITTED, 2, (0,))
        assert first.sync_events.of("on_retry") == []


def test_a_commit_of_a_peer_that_has_left_is_not_made_again() -> None:
    with world(2) as run:
        run.interval()
        gone, behind = run.replicas
        run.lighthouse.expect(0)
        # As a peer that it is right to leave behind, for the sake of the test.
        gone.engine._committed_state.members = [(0, 0)]
        gone.train(1.0)
        gone.sync()
        gone.engine.leave()
        run.lighthouse.expect(1)
        behind.train(3.0)

        syncs = behind.until_committed()

        assert [(sync.kind, sync.outer_step) for sync in syncs] == [(SyncKind.CAUGHT_UP, 2), (SyncKind.COMMITTED, 3)]
        assert syncs[0].carried == 2 * TOKENS[1]
        assert syncs[1].tokens >= syncs[0].carried


def test_one_that_no_peer_mends_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    with world(3) as run:
        run.interval()
        broken = run.replicas[1]
        for replica in run.replicas:
            replica.train(1.0)
        broken.parameters[0].data[2] = math.nan
        monkeypatch.setattr(broken.engine._healer, "heal_from_any", lambda at_least, among: None)

        def sync(replica: Replica) -> str:
            if replica is not broken:
                return replica.sync().kind.value
            with pytest.raises(NonFinite) as raised:
                replica.sync()
            return str(raised.value)

        message = run.each(sync)[1]

        assert "no peer's state healed it" in message
        assert broken.sync_events.of("on_fenced", "on_heal_failed") == [
            ("on_fenced", "non_finite", 1, None),
            ("on_heal_failed", "non_finite", message),
        ]


def test_one_whose_parameters_are_no_numbers_is_mended_in_place() -> None:
    with world(3) as run:
        run.interval()
        for replica in run.replicas:
            replica.train(1.0)
        broken = run.replicas[1]
        broken.parameters[0].data[2] = math.nan

        syncs = run.each(Replica.sync)

        assert [sync.kind for sync in syncs] == [SyncKind.COMMITTED, SyncKind.HEALED, SyncKind.COMMITTED]
        assert [syncs[0].participants, syncs[2].participants] == [(0, 2)] * 2
        assert broken.sync_events.of("on_fenced") == [("on_fenced", "non_finite", 1, None)]
        assert torch.equal(broken.parameters[0].detach(), broken.engine.anchor()["0"])
        assert bool(torch.isfinite(broken.parameters[0]).all())
        # It has the moments of its primary donor.
        assert broken.moment[0] in (0.0, 2.0)


def test_if_all_parameters_are_no_numbers_the_run_says_what_to_change() -> None:
    with world(2) as run:
        for replica in run.replicas:
            replica.train(math.inf)

        def sync(replica: Replica) -> str:
            with pytest.raises(NonFinite) as raised:
                replica.sync()
            return str(raised.value)

        assert all("lower optimizer.lr" in message for message in run.each(sync))


@pytest.mark.parametrize("kind", ["anchor", "momentum"])
def test_one_whose_memory_changed_takes_a_peers_state(kind: str) -> None:
    with world(3) as run:
        run.interval()
        struck = run.replicas[2]
        for replica in run.replicas:
            replica.train(1.0)
        held = struck.engine.anchor() if kind == "anchor" else struck.engine.momentum()
        held["0"].view(torch.int32)[1] ^= 1 << 20

        syncs = run.each(Replica.until_committed)

        assert [[sync.kind for sync in of_one] for of_one in syncs] == [
            [SyncKind.COMMITTED],
            [SyncKind.COMMITTED],
            [SyncKind.HEALED, SyncKind.COMMITTED],
        ]
        assert {of_one[-1].participants for of_one in syncs} == {(0, 1, 2)}
        assert struck.sync_events.of("on_fenced") == [("on_fenced", "diverged", 1, None)]
        assert struck.sync_events.of("on_joined") == [("on_joined", 1, 3)]
        assert len({replica.anchor_hash() for replica in run.replicas}) == 1
        # No other replica takes a peer's state for it.
        assert not any(replica.sync_events.of("on_fenced") for replica in run.replicas[:2])


def test_a_joiner_takes_a_peers_state_and_is_in_the_next_sync() -> None:
    with world(2) as run:
        run.interval()
        late = run.add()
        run.lighthouse.expect(0, 1, 2)
        for replica in run.replicas[:2]:
            replica.train(1.0)

        def act(replica: Replica) -> list[Sync]:
            if replica is not late:
                return replica.until_committed()
            healed = replica.engine.join()
            replica.engine.settled()
            return [healed, *replica.until_committed(1.0)]

        syncs = run.each(act)

        assert [[sync.kind for sync in of_one] for of_one in syncs] == [
            [SyncKind.COMMITTED],
            [SyncKind.COMMITTED],
            [SyncKind.HEALED, SyncKind.COMMITTED],
        ]
        assert {of_one[-1].participants for of_one in syncs} == {(0, 1, 2)}
        assert len({replica.anchor_hash() for replica in run.replicas}) == 1
        # With the steps that it had done when the quorum was there.
        assert syncs[2][-1].tokens in (TOKENS[2], 2 * TOKENS[2])
        assert len(late.sync_events.of("on_heal_finished")) == 1


def join_after(run: World, peers_steps: int) -> tuple[Replica, Replica]:
    """Return the only replica, that many slow steps into its second interval, and one that has then joined it."""
    peer, joiner = run.replicas[0], run.add()
    peer.train(1.0, steps=run.config.sync_every, seconds=1e3)
    peer.sync()
    peer.train(1.0, steps=peers_steps, seconds=1e3)
    # A snapshot is published in the background. With the one before, the joiner would be behind.
    peers = joiner.engine._peers
    wait_until(lambda: (offer := peers.find_donors(0)) is not None and offer.outer_step == 1)
    wait_until(lambda: peers.time_to_sync(1)[1] > 0)
    run.lighthouse.expect(0, 1)
    joiner.engine.join()
    joiner.engine.settled()
    return peer, joiner


@pytest.mark.parametrize(("peers_steps", "is_due"), [(0, False), (3, False), (4, True)])
def test_a_joiner_begins_no_step_that_its_peers_would_wait_for(peers_steps: int, is_due: bool) -> None:
    with world(1, replace(CONFIG, sync_every=5)) as run:
        _, joiner = join_after(run, peers_steps)
        assert joiner.quorum_request.pending != is_due
        joiner.train(1.0, steps=1)
        assert joiner.engine.due == is_due
        assert {syncs[-1].participants for syncs in run.each(Replica.until_committed)} == {(0, 1)}


@pytest.mark.parametrize("overlap_steps", [0, 1])
def test_a_joiner_whose_first_step_does_not_fit_brings_it_to_the_sync_after(overlap_steps: int) -> None:
    with world(1, replace(CONFIG, sync_every=5, overlap_steps=overlap_steps)) as run:
        peer, joiner = join_after(run, 4 - overlap_steps)
        assert not joiner.quorum_request.pending
        run.lighthouse.expect(0)
        assert peer.until_committed()[-1].participants == (0,)

        run.lighthouse.expect(0, 1)
        while not joiner.engine.due:
            joiner.train(1.0, steps=1)
        caught_up = joiner.sync()
        assert (caught_up.kind, caught_up.carried) == (SyncKind.CAUGHT_UP, joiner.engine.tokens)
        committed = run.each(Replica.until_committed)[1][-1]
        assert committed.participants == (0, 1)
        assert committed.tokens > caught_up.carried > 0


def test_a_joiner_is_no_member_before_its_group_is_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_train.diloco.group_planner._UNPLANNED_S", TIMEOUT_S)
    with world(1) as run:
        run.interval()
        joiner, states = run.add(), []
        wait_until(lambda: planner_of(joiner.engine._peers._registry.state.readiness) == 0)
        monkeypatch.setattr(
            joiner.quorum_request, "send", lambda _: states.extend(joiner.group.prepared.states.values())
        )
        joiner.engine.join()
    assert states == [PreparedState.READY]


@pytest.mark.parametrize("knows", ["on_wait", "votes"])
def test_one_that_is_behind_catches_up_with_what_it_has_learned(knows: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with world(2) as run:
        run.interval()
        ahead, behind = run.replicas
        run.lighthouse.expect(0)
        # As a peer that it is right to leave behind, for the sake of the test.
        ahead.engine._committed_state.members = [(0, 0)]
        ahead.train(1.0)
        ahead.sync()
        behind.train(1.0)
        if knows == "votes":
            # It hears of it from the metadata, before it looks for itself.
            ahead.train(1.0)
            run.lighthouse.expect(0, 1)
            look, published = behind.engine._healer.find_donors, threading.Event()

            def look_late(*arguments: Any) -> DonorOffer | None:
                assert published.wait(TIMEOUT_S)
                return look(*arguments)

            def sync(replica: Replica) -> Sync:
                ended = replica.sync()
                published.set()
                return ended

            monkeypatch.setattr(behind.engine._healer, "find_donors", look_late)
            syncs = run.each(sync)
            assert syncs[0].participants == (0,)
            caught_up = syncs[1]
        else:
            run.lighthouse.expect()
            caught_up = behind.sync()

        assert caught_up.kind is SyncKind.CAUGHT_UP
        assert caught_up.outer_step == ahead.engine.outer_step
        assert behind.followed == [False]
        assert behind.anchor_hash() == ahead.anchor_hash()
        learned = behind.parameters[0].detach() - behind.engine.anchor()["0"]
        torch.testing.assert_close(learned, torch.full((5,), 2.0))


def test_replicas_of_different_speed_get_intervals_of_the_same_time() -> None:
    with world(2, replace(CONFIG, sync_every=6, interval="time")) as run:
        first, second = run.replicas
        first.train(1.0, steps=6, seconds=0.1)
        second.train(1.0, steps=6, seconds=0.2)
        run.each(Replica.sync)

        steps = []
        for replica in run.replicas:
            done = 0
            while not replica.engine.due:
                replica.train(1.0, steps=1)
                done += 1
            steps.append(done)

        assert steps == [8, 4]


def train_sick(replica: Replica, steps: int = CONFIG.sync_every) -> None:
    replica.parameters[0].data[2] = 1e30
    replica.train(1.0, steps=steps)


@pytest.mark.parametrize("intervals_before", [0, 1])
@pytest.mark.parametrize(
    "config",
    [CONFIG, replace(CONFIG, compression="int8"), replace(CONFIG, overlap_steps=1, merge_alpha=0.5)],
    ids=["plain", "int8", "overlap"],
)
def test_an_outlier_among_two_leaves_no_trace_and_heals(config: DilocoConfig, intervals_before: int) -> None:
    with world(2, config) as run:
        for _ in range(intervals_before):
            run.interval()
        sick, sound = run.replicas
        train_sick(sick)
        sound.train(1.0)

        syncs = run.each(Replica.sync)

        assert [(sync.kind, sync.participants) for sync in syncs] == [(SyncKind.HEALED, ()), (SyncKind.COMMITTED, (1,))]
        ((_, cause, outer_step, excess),) = sick.sync_events.of("on_fenced")
        assert (cause, outer_step, excess.size) == ("outlier", intervals_before, pytest.approx(1e30))
        assert all(abs(value) < 100 for replica in run.replicas for value in replica.values()[0])
        assert sick.moment[0] == 1.0
        assert sound.sync_events.of("on_fenced", "on_retry") == []


def notes_of(replica: Replica) -> list[str]:
    for thread in threading.enumerate():
        if thread.name == "last good checkpoint":
            thread.join(TIMEOUT_S)
    return [note for _, note in replica.sync_events.of("note")]


@pytest.mark.parametrize(("largest_step", "is_fenced"), [(1.0, True), (100.0, False)])
def test_one_number_may_move_as_far_as_the_inner_optimizer_can_move_it(
    largest_step: float, is_fenced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Replica, "largest_step", largest_step)
    monkeypatch.setattr(sys.modules[__name__], "SIZES", (10_000,))
    with world(2) as run:
        run.replicas[0].parameters[0].data[0] += 100

        run.interval()

        assert bool(run.replicas[0].sync_events.of("on_fenced")) == is_fenced


def test_a_large_update_that_the_data_causes_is_fenced_once_and_then_averaged() -> None:
    with world(2) as run:
        run.interval()
        reader, peer = run.replicas

        def until_both_count(by: float) -> None:
            def train(replica: Replica) -> None:
                # A healed replica may have to catch up with its donor's commit first.
                while replica.until_committed(by if replica is reader else 1.0)[-1].participants != (0, 1):
                    pass

            run.each(train)

        until_both_count(22.0)
        assert len(reader.sync_events.of("on_fenced")) == 1
        (note,) = notes_of(reader)
        assert note.startswith("the update of replica 0 at step")
        until_both_count(1.0)
        # Past that data the limit is the usual one again, and the large update has not become the usual size.
        until_both_count(22.0)
        assert [cause for _, cause, *_ in reader.sync_events.of("on_fenced")] == ["outlier"] * 2
        assert peer.sync_events.of("on_fenced") == []


def test_a_corrupt_anchor_is_named_although_it_looks_like_an_outlier() -> None:
    with world(2) as run:
        run.interval()
        run.replicas[1].engine.anchor()["0"][1] = 1e30

        run.interval()

        assert run.replicas[1].sync_events.of("on_fenced") == [("on_fenced", "diverged", 1, None)]


def test_an_outlier_alone_trains_the_interval_again() -> None:
    with world(1) as run, world(1) as undisturbed:
        (replica,) = run.replicas
        run.interval()
        train_sick(replica)
        replica.moment += 5

        assert replica.sync().kind is SyncKind.HEALED
        assert (replica.engine.steps_to_sync, replica.moment[0]) == (CONFIG.sync_every, 0.0)
        run.interval()

        undisturbed.interval()
        undisturbed.interval()
        assert replica.anchor_hash() == undisturbed.replicas[0].anchor_hash()


def test_alone_a_large_update_that_repeats_is_averaged_and_garbage_is_not() -> None:
    with world(1) as run:
        (replica,) = run.replicas
        run.interval()

        assert [sync.kind for sync in replica.until_committed(20.0)] == [SyncKind.HEALED, SyncKind.COMMITTED]
        (note,) = notes_of(replica)
        assert "step 4 were at least 20 times" in note
        assert note.endswith("--resume checkpoint of 1")

        with pytest.raises(Outlier, match="trained the interval twice"):
            replica.until_committed(1e30)


@pytest.mark.parametrize(("forgiven_after", "gives_up"), [(100, True), (1, False)])
def test_one_that_is_sick_again_and_again_gives_up(
    forgiven_after: int, gives_up: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fencing, "_FORGIVEN_AFTER", forgiven_after)
    with world(2) as run:
        sick, sound = run.replicas

        def fall_sick(replica: Replica) -> Sync | Outlier:
            if replica is sick:
                train_sick(sick)
            else:
                sound.train(1.0)
            try:
                return replica.sync()
            except Outlier as error:
                return error

        def recover(replica: Replica) -> None:
            while 0 not in replica.until_committed()[-1].participants:
                pass

        for _ in range(2):
            run.each(fall_sick)
            run.each(recover)
        last, _ = run.each(fall_sick)

        assert len(sick.sync_events.of("on_fenced")) == 3
        assert isinstance(last, Outlier) == gives_up
        assert ("was fenced 3 times" in str(last)) == gives_up


@pytest.mark.parametrize("checkpoint", ["checkpoint of 3", "checkpoint of 4", None])
def test_one_replica_says_that_all_have_spiked_and_no_sync_waits_for_the_disk(
    monkeypatch: pytest.MonkeyPatch, checkpoint: str | None
) -> None:
    synced, lookups = threading.Event(), queue.SimpleQueue[threading.Thread]()

    def checkpoint_until(_: Replica, outer_step: int) -> str | None:
        lookups.put(threading.current_thread())
        assert synced.wait(TIMEOUT_S)
        if checkpoint is None:
            raise OSError("Stale file handle")
        return checkpoint if outer_step >= int(checkpoint[-1]) else None

    monkeypatch.setattr(Replica, "checkpoint_until", checkpoint_until)
    with world(2) as run:
        for loss in (3.0, 3.0, 3.0, 3.0, 7.0, 7.0):
            for replica in run.replicas:
                replica.train(1.0, loss=loss)
            run.each(Replica.sync)
        synced.set()
        lookups.get(timeout=TIMEOUT_S).join(TIMEOUT_S)

        spike = LossSpike(loss=7.0, usual_loss=3.0, good_outer_step=3)
        call = [replica.sync_events.of("on_loss_spike", "on_fenced") for replica in run.replicas]
        assert call == [[("on_loss_spike", 5, 10, spike, checkpoint)], []]
        assert [replica.spared for replica in run.replicas] == [[(checkpoint, 3.0)] if checkpoint else [], []]


@pytest.mark.parametrize("config", [CONFIG, GRACE], ids=["plain", "grace"])
def test_stopped_attempts_that_outlast_the_join_timeout_do_not_go_on_for_ever(
    config: DilocoConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    join_timeout_s, asked_at = 0.3, {}
    with world(3, config) as run:
        # The first sync has no majority that could commit by itself.
        if config.grace_s is None:
            run.interval()
        lighthouse, ask, take = run.lighthouse, run.lighthouse.ask, run.lighthouse.take

        def ask_as_torchft(slot: int) -> None:
            with lighthouse._changed:
                asked_at[slot] = time.monotonic()
                waiting = lighthouse._asked | {slot}
                if len(waiting) > 1 and asked_at[slot] - min(map(asked_at.get, waiting)) > join_timeout_s:
                    lighthouse.expect(*waiting)
                ask(slot)
                lighthouse.expect(0, 1, 2)

        def set_up_slowly(slot: int) -> Quorum:
            threading.Event().wait(2 * join_timeout_s)
            return take(slot)

        monkeypatch.setattr(lighthouse, "take", set_up_slowly)
        # The first quorum lacks a member.
        lighthouse.expect(0, 1)
        early, late = run.replicas[:2], run.replicas[2]
        for replica in run.replicas:
            replica.train(1.0)
        syncs = [run._pool.submit(replica.sync) for replica in early]
        wait_until(lambda: lighthouse._quorum)
        lighthouse.expect(0, 1, 2)
        monkeypatch.setattr(lighthouse, "ask", ask_as_torchft)

        assert late.sync().participants == (0, 1, 2)
        assert all(sync.result().committed for sync in syncs)


def test_a_commit_that_left_a_member_out_asks_for_a_new_group(monkeypatch: pytest.MonkeyPatch) -> None:
    with world(2) as run:
        sound, sick = run.replicas
        rebuilds: list[bool] = []
        monkeypatch.setattr(sound.quorum_request, "rebuild_group", lambda *, broken: rebuilds.append(broken))
        sound.train(1.0)
        sick.train(math.nan)
        assert run.each(Replica.sync)[0].participants == (0,)
    assert rebuilds == [True]


def commit_without_the_last(run: World) -> Replica:
    """Let all three train, and two of them sync. Return the late one."""
    run.interval()
    for replica in run.replicas:
        replica.train(1.0)
    run.lighthouse.expect(0, 1)
    assert all(sync.committed for sync in run.each(Replica.sync, run.replicas[:2]))
    return run.replicas[2]


def test_a_replica_is_not_at_the_sync_while_it_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    with world(3, GRACE) as run:
        late, fetch, seen = commit_without_the_last(run), Peers.fetch, []

        def fail_once(peers: Peers, *arguments: Any, **settings: Any) -> Any:
            seen.append(peers.fetch_progress()[late.slot].at_sync)
            if len(seen) == 1:
                late.strike = lambda point: point == "quorum" and seen.append(peers.fetch_progress()[late.slot].at_sync)
                raise OSError("the donor is gone")
            return fetch(peers, *arguments, **settings)

        monkeypatch.setattr(Peers, "fetch", fail_once)
        assert late.sync().kind is SyncKind.CAUGHT_UP
        # Its request is still pending.
        assert [*seen, late.engine._peers.fetch_progress()[late.slot].at_sync] == [False, True, False, True]


def test_the_wait_for_absent_members_ends_when_a_majority_has_arrived() -> None:
    with world(3, GRACE) as run:
        run.interval()
        first, second, _ = run.replicas
        first.train(1.0)
        second.train(1.0)
        first.sync_events.calls.clear()
        run.lighthouse.expect(0)
        waiting = run._pool.submit(first.sync)
        wait_until(lambda: first.sync_events.of("on_wait")[2:])
        run.lighthouse.expect(0, 1)

        assert second.sync().participants == waiting.result().participants == (0, 1)
        assert first.sync_events.of("on_retry", "on_quorum") == [("on_quorum", 3, [0, 1])]


def test_a_joiner_that_is_left_alone_trains_before_it_commits() -> None:
    with world(1, GRACE) as run:
        run.interval()
        # No inner step fits before this replica's sync.
        run.replicas[0].train(1.0, steps=1)
        joiner = run.add()
        joiner.engine.join()
        joiner.engine.settled()
        run.replicas[0].engine.leave()
        run.lighthouse.expect(joiner.slot)

        committed = joiner.until_committed()[-1]

        assert (committed.outer_step, committed.tokens) == (2, GRACE.sync_every * joiner.tokens)
        assert joiner.sync_events.of("on_retry") == []


def test_the_last_fragments_sync_without_inner_steps_under_a_window() -> None:
    with world(1, replace(GRACE, fragments=2), steps=1) as run:
        assert [len(run.replicas[0].until_committed()) for _ in range(2)] == [1, 1]


@pytest.mark.parametrize("has_caught_up", [False, True])
def test_a_late_replica_is_deserted_once_all_members_of_the_last_commit_have_left(has_caught_up: bool) -> None:
    with world(3, GRACE) as run:
        late = commit_without_the_last(run)
        if has_caught_up:
            assert late.sync().carried
        for member in run.replicas[:2]:
            late.engine._peers.fetch_progress()
            assert not late.engine.is_deserted
            member.engine.leave()
            member.engine._peers.fetch_progress()
        wait_until(lambda: late.engine.is_deserted)


def test_a_replica_that_made_the_last_commit_alone_is_not_deserted() -> None:
    with world(1, GRACE) as run:
        run.interval()
        assert not run.replicas[0].engine.is_deserted
