"""Groups that connect in advance: ranks in threads, with a real registry, stores and groups. Tests form the quorums."""

import gc
import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import psutil
import pytest
import torch

from elastic_train.diloco.common import group_planner, quorum
from elastic_train.diloco.common.group_planner import GroupPlanner, likely_quorums, planner_of
from elastic_train.diloco.common.quorum import LighthouseSettings, QuorumFailed, QuorumRequest
from elastic_train.exchange.communicator import Collective, GlooCommunicator, Operation
from elastic_train.exchange.prepared_groups import PreparedState
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.members import JoinStage, Member, Readiness, ReplicaIds, replica_name
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from scripts.testbed import nccl_like
from tests.support.replica_groups import Alone
from tests.support.waiting import wait_until

HOST, TOKEN, NEVER_S = "127.0.0.1", "0123456789abcdef", 3600.0
READY, CONNECTING = PreparedState.READY, PreparedState.CONNECTING


class Rank:
    def __init__(self, run, member, rank):
        self.member, self.rank = member, rank
        self.group = Group(connect_s=run.connect_s, timeout_s=NEVER_S, library=run.library)
        self.client = RegistryClient(run.registry.url, TOKEN)
        assert self.client.refresh(60.0)
        self.planner = GroupPlanner(
            self.group.prepared, self.client, member=member, rank=rank, host=HOST, is_enabled=run.is_enabled
        )
        settings = LighthouseSettings(
            address="", member=member, token=TOKEN, connect_timeout_s=NEVER_S, sends_heartbeats=False
        )
        self.request = QuorumRequest(
            settings,
            replica_group=Alone(),
            store=run.store,
            group=self.group,
            has_gone=lambda peer: peer in run.dead,
            accepts=lambda *_: True,
        )
        assert self.request.open()

    def wait_for_states(self, *states):
        """Wait until its prepared groups are in these states, and return their addresses."""

        def matching_addresses():
            held = self.group.prepared.states
            return [set(held)] if sorted(held.values(), key=str) == sorted(states, key=str) else None

        return wait_until(matching_addresses)[0]

    def close(self):
        self.planner.close()
        self.group.abort()
        self.client.close()


class Run:
    def __init__(self, pool):
        self.pool, self.registry, self.store = pool, RegistryServer(HOST, 0, TOKEN), open_store(HOST)
        self.controller = RegistryClient(self.registry.url, TOKEN)
        self.library, self.connect_s, self.ranks = None, 60.0, []
        self.is_enabled, self.formed, self.dead = True, None, set()
        self._keys = itertools.count(1)
        self.gate = threading.Event()
        """Prepared groups connect only while it is set."""
        self.gate.set()

    def start(self, slot, incarnation=0, *, rank=0, stage=JoinStage.ANNOUNCED):
        self.ranks.append(Rank(self, Member(slot, incarnation), rank))
        self.ranks[-1].planner.enter(stage)
        return self.ranks[-1]

    def begin(self, replicas):
        """Start replicas of one rank, and commit their first sync."""
        started = [self.start(slot) for slot in range(replicas)]
        assert not self.sync(started)
        wait_until(lambda: planner_of(self.controller.state.readiness) == 0)
        return started

    def kill(self, *ranks):
        self.controller.report_ended(*ranks[0].member)
        for rank in ranks:
            self.ranks.remove(rank)
            rank.close()

    def form(self, ranks):
        """Set the Lighthouse's next answer."""
        store, ids = f"{HOST}:{self.store.port}", ReplicaIds(TOKEN)
        members = [SimpleNamespace(replica_id=ids.of(rank.member), store_address=store, data=None) for rank in ranks]
        created = SimpleNamespace(seconds=0, nanos=0)
        self.formed = SimpleNamespace(quorum_id=next(self._keys), created=created, participants=members)

    def attempt(self, ranks):
        """Sum in a new group of these ranks. Return whether it was prepared: on all, or on none."""
        self.form(ranks)

        def act(quorum_rank, rank):
            rank.planner.on_sync_started()
            rank.request.send(0)
            rank.request.take()
            rows = torch.zeros(len(ranks), 1)
            rank.group.start(Operation(Collective.ALL_GATHER, torch.tensor([float(quorum_rank)]), rows)).wait()
            return rows.flatten().tolist()

        assert list(self.pool.map(act, itertools.count(), ranks)) == [list(range(len(ranks)))] * len(ranks)
        return not any(f"group/{ranks[0].request.quorum.key}/" in name for name in self.store.list_keys())

    def sync(self, ranks, *, is_intact=True):
        was_prepared = self.attempt(ranks)
        self.commit(ranks, is_intact=is_intact)
        return was_prepared

    def commit(self, ranks, *, is_intact=True):
        for rank in ranks:
            rank.planner.on_commit([peer.member for peer in ranks], is_intact=is_intact)

    def close(self):
        self.gate.set()
        for resource in (*self.ranks, self.controller, self.registry):
            resource.close()


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(group_planner, "_UNPLANNED_S", NEVER_S)
    connect = GlooCommunicator.connect

    def behind_gate(communicator, setup):
        if "/group/" not in setup.address:
            run.gate.wait()
        connect(communicator, setup)

    monkeypatch.setattr(GlooCommunicator, "connect", behind_gate)
    lighthouse = SimpleNamespace(heartbeat=lambda *_: None, quorum=lambda **_: run.formed)
    monkeypatch.setattr(quorum, "LighthouseClient", lambda address, connect_timeout: lighthouse)
    with ThreadPoolExecutor(12) as pool, closing(Run(pool)) as run:
        yield run


def await_group(rank):
    rank.planner.await_group(Alone(), NEVER_S, lambda: None)
    rank.planner.enter(JoinStage.ANNOUNCED)


def reports(**stages):
    return {
        slot: Readiness(incarnation=0, number=1, stage=JoinStage[name.upper()])
        for name, slots in stages.items()
        for slot in slots
    }


def slots_of(quorums):
    return [[slot for slot, _ in members] for members in quorums]


def test_a_joiner_with_its_state_does_not_wait_for_one_that_builds():
    last = [Member(slot, 0) for slot in range(5)]
    known = reports(member=[1, 2], absent=[0], announced=[5], building=[6, 7])
    assert planner_of(known) == 1
    assert slots_of(likely_quorums(known, last)) == [[1, 2], [1, 2, 5], [1, 2, 5, 6, 7]]
    assert slots_of(likely_quorums(known | reports(waiting=[7]), last))[2] == [1, 2, 5, 7]


def test_members_are_in_the_lighthouses_order():
    slots = [0, 1, 2, 10, 11, 100]
    ids = sorted(f"replica_{slot}:run" for slot in slots)
    assert [f"replica_{slot}:run" for slot in slots_of(likely_quorums(reports(member=slots), ()))[1]] == ids


@pytest.mark.parametrize("library", [None, nccl_like.library], ids=["gloo", "nccl_like"])
@pytest.mark.parametrize("victim", [0, 2], ids=["planner", "other"])
def test_neither_a_death_nor_a_join_sets_up_a_group_in_a_sync(run, library, victim):
    run.library = library
    survivors = run.begin(3)
    run.kill(survivors.pop(victim))
    joiner = run.start(victim, 1, stage=JoinStage.BUILDING)
    for rank in survivors:
        rank.wait_for_states(READY, READY)

    assert run.sync(survivors)
    await_group(joiner)
    assert run.sync(sorted([*survivors, joiner], key=lambda rank: rank.member))

    for rank in run.ranks:
        rank.wait_for_states()


def test_without_prepared_groups_a_joiner_waits_for_none(run):
    run.is_enabled = False
    run.gate.clear()
    run.sync([run.start(slot) for slot in range(2)])

    await_group(run.start(2, stage=JoinStage.BUILDING))

    assert not run.sync(run.ranks)
    assert not any(rank.group.prepared.states for rank in run.ranks)
    assert planner_of(run.controller.state.readiness) is None


def test_a_joiner_waits_for_its_group_and_the_others_sync_meanwhile(run):
    members = run.begin(2)
    run.gate.clear()
    joiner = run.start(2, stage=JoinStage.BUILDING)
    waiting = run.pool.submit(await_group, joiner)
    planned = [rank.wait_for_states(CONNECTING) for rank in run.ranks]

    run.sync(members)

    assert not waiting.done()
    run.gate.set()
    waiting.result()
    assert [rank.wait_for_states(READY) for rank in run.ranks] == planned
    assert run.sync(run.ranks)


def test_a_joiner_does_not_wait_without_a_planner(run):
    run.start(0)
    await_group(run.start(1))


def test_a_joiner_does_not_wait_for_a_planner_that_is_silent(run, monkeypatch):
    monkeypatch.setattr(group_planner, "_UNPLANNED_S", 0.05)
    run.controller.report_readiness(0, reports(member=[0])[0])
    joiner = run.start(1)
    wait_until(lambda: 0 in joiner.client.state.readiness)
    await_group(joiner)


def test_a_group_that_failed_releases_its_joiner_and_is_planned_again(run, monkeypatch):
    monkeypatch.setattr(group_planner, "_FIRST_PAUSE_S", 0.05)
    monkeypatch.setattr(group_planner, "_UNPLANNED_S", 0.01)
    is_broken, failures = False, []

    def library():
        if is_broken:
            failures.append(RuntimeError("out of memory"))
            raise failures[-1]
        return nccl_like.library()

    run.library = library
    run.begin(1)
    is_broken, joiner = True, run.start(1, stage=JoinStage.BUILDING)
    wait_until(lambda: failures)
    await_group(joiner)

    is_broken = False
    for rank in run.ranks:
        rank.wait_for_states(READY)
    assert run.sync(run.ranks)


def test_a_sync_does_not_wait_for_a_group_that_is_half_finished(run):
    *survivors, victim = run.begin(3)
    run.gate.clear()
    run.kill(victim)
    for rank in survivors:
        rank.wait_for_states(CONNECTING)
    assert not run.sync(survivors)


@pytest.mark.parametrize("spoil", ["lost", "another"])
def test_a_group_that_one_member_does_not_offer_is_used_by_none(run, spoil):
    ranks, names = [run.start(slot) for slot in range(3)], [replica_name(slot) for slot in range(3)]
    for rank in ranks:
        rank.planner.close()
    first, second = (f"{HOST}:{run.store.port}/{name}" for name in "ab")
    for address in (first, second):
        for quorum_rank, rank in enumerate(ranks):
            rank.group.prepared.start(address, names, quorum_rank, lambda: None)
    for rank in ranks:
        rank.wait_for_states(READY, READY)
    for address in (first, second) if spoil == "lost" else (first,):
        ranks[1].group.prepared.abandon(address)
    assert not run.attempt(ranks)


def test_a_group_that_was_offered_in_a_failed_rendezvous_is_not_used_later(run):
    *survivors, victim = run.begin(3)
    run.kill(victim)
    survivors[0].wait_for_states(READY)
    run.form(survivors)
    run.dead.add(survivors[1].member)
    request = survivors[0].request
    request.send(0)
    with pytest.raises(QuorumFailed):
        request.take()
    assert survivors[0].group.prepared.take(request.quorum.key) is None


def test_a_prepared_group_stays_available_to_ranks_slower_than_the_planner(run):
    ranks = [[run.start(slot, rank=rank) for slot in range(3)] for rank in range(2)]
    for same in ranks:
        run.attempt(same)
    for same in ranks:
        run.commit(same)
    run.kill(*(same.pop() for same in ranks))
    for rank in run.ranks:
        rank.wait_for_states(READY)

    assert run.attempt(ranks[0])
    # The plan for a joiner shows that the planner has looked at its plans again.
    run.gate.clear()
    run.start(2, 1, stage=JoinStage.BUILDING)
    for rank in ranks[1]:
        rank.wait_for_states(READY, CONNECTING)
    assert run.attempt(ranks[1])


def test_a_group_that_must_be_replaced_is_prepared_too(run):
    members = run.begin(2)
    seen = set()
    for _ in range(2):
        run.commit(members, is_intact=False)
        for rank in members:
            wait_until(
                lambda rank=rank: not seen.intersection(rank.group.prepared.states) and rank.wait_for_states(READY)
            )
        seen.update(members[0].wait_for_states(READY))
        assert run.attempt(members)


def test_plans_go_on_after_a_restart_of_the_registry(run):
    *survivors, victim = run.begin(3)
    run.registry.close()
    run.registry = RegistryServer(HOST, int(run.registry.url.rpartition(":")[2]), TOKEN)
    run.kill(victim)
    await_group(joiner := run.start(2, 1, stage=JoinStage.BUILDING))
    joiner.wait_for_states(READY)
    for rank in survivors:
        rank.wait_for_states(READY, READY)


@pytest.mark.slow
def test_abandoned_groups_leave_nothing_behind(run, monkeypatch):
    def held():
        return process.num_fds(), process.num_threads(), run.store.num_keys()

    run.library = nccl_like.library
    members, chance, process = run.begin(3), random.Random(0), psutil.Process()
    # A set-up whose peer has given up ends only at its library's timeout. gloo waits five times as long as it is told.
    run.connect_s = 1.0
    monkeypatch.setattr(nccl_like, "_FOR_EVER", timedelta(seconds=run.connect_s))
    for rank in members:
        rank.wait_for_states()
        rank.group._connect_s = run.connect_s
    gc.collect()
    # A trainer collects garbage rarely.
    gc.disable()
    try:
        before, threads = held(), set(threading.enumerate())
        for incarnation in range(20):
            joiner = run.start(3, incarnation, stage=JoinStage.BUILDING)
            wait_until(lambda joiner=joiner: joiner.group.prepared.states)
            if chance.random() < 0.3:
                joiner.wait_for_states(READY)
            run.kill(joiner)
        del joiner
        wait_until(lambda: threads.issuperset(threading.enumerate()))
        wait_until(lambda: all(now <= then for now, then in zip(held(), before, strict=True)))
    finally:
        gc.enable()
