"""Requests to torchft's real Lighthouse, with real stores and groups. A timeout of an hour ends no wait here."""

from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
from torchft.coordination import LighthouseClient, LighthouseServer

from elastic_train.diloco.common import quorum as quorum_module
from elastic_train.diloco.common.quorum import LighthouseSettings, QuorumFailed, QuorumRequest
from elastic_train.exchange.communicator import Collective, ExchangeError, GlooCommunicator, Operation
from elastic_train.exchange.prepared_groups import PreparedState
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import connect_store, open_store
from elastic_train.futures import in_daemon_thread
from elastic_train.lighthouse.gate import Gate
from elastic_train.lighthouse.members import Member, ReplicaIds, replica_name
from elastic_train.orchestrator.addresses import ReservedPort
from tests.support.identities import TOKEN
from tests.support.waiting import wait_until

HOST, WAIT_S, NEVER_S = "127.0.0.1", 30.0, 3600.0
WAIT = timedelta(seconds=WAIT_S)
IDS = ReplicaIds(TOKEN)


class Rank:
    def __init__(self, run, member, store, replica_group, timeout_s, sends_heartbeats):
        self.member, self.store = member, store
        self.group = Group(connect_s=WAIT_S, timeout_s=NEVER_S)
        settings = LighthouseSettings(
            address=run.address,
            member=member,
            token=TOKEN,
            connect_timeout_s=timeout_s,
            sends_heartbeats=sends_heartbeats,
        )
        self.request = QuorumRequest(
            settings,
            replica_group=replica_group,
            store=store,
            group=self.group,
            has_gone=lambda peer: peer in run.dead,
            accepts=lambda key, members: run.accepts(member, key),
        )

    def take(self):
        assert self.request.wait(WAIT_S)
        return self.request.take()

    def gather(self, world):
        """Start an exchange of the slots, and return a function that waits for them."""
        rows = torch.zeros(world, 1)
        pending = self.group.start(Operation(Collective.ALL_GATHER, torch.tensor([float(self.member.slot)]), rows))
        return lambda: (pending.wait(), rows.flatten().tolist())[1]

    def close(self):
        self.request.close()
        self.group.abort()


class Run:
    """A Lighthouse that forms a quorum as soon as two replicas ask. Its gate ends all connections in a restart."""

    def __init__(self, keep):
        self._keep = keep
        self._port = keep(ReservedPort(HOST, 0)).number
        self.address = f"http://{HOST}:{self._port}"
        self.dead, self.set_ups, self.accepts = set(), [], lambda member, key: True
        self.open()

    def open(self):
        self._server = LighthouseServer(
            bind=f"{HOST}:0", min_replicas=2, join_timeout_ms=1, quorum_tick_ms=5, heartbeat_timeout_ms=3_600_000
        )
        inner = int(self._server.address().rpartition(":")[2])
        self._gate = Gate(
            HOST, self._port, lighthouse_port=inner, tls=None, token="", on_stranger=print, kill=lambda name: False
        )

    def close(self):
        self._gate.close()
        self._server.shutdown()

    def start(self, slot, incarnation=0, *, ranks=1, timeout_s=NEVER_S, sends_heartbeats=False):
        """Return the ranks of a new replica."""
        host, started = open_store(HOST), []
        for rank in range(ranks):
            store = connect_store(f"{HOST}:{host.port}", WAIT_S) if rank else host
            group = SimpleNamespace(rank=rank, ranks=ranks)
            started.append(self._keep(Rank(self, Member(slot, incarnation), store, group, timeout_s, sends_heartbeats)))
            assert started[-1].request.open()
        return started

    def ask_and_vanish(self, replica_id, store_port):
        """Enter the next quorum under this id, without coming to its set-up."""
        client = LighthouseClient(self.address, connect_timeout=WAIT)
        in_daemon_thread(lambda: client.quorum(replica_id, WAIT, store_address=f"{HOST}:{store_port}"))


@pytest.fixture
def run(keep, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(quorum_module, "_RETRY_S", 0.01)
    run, connect = keep(Run(keep)), GlooCommunicator.connect

    def record(communicator, setup):
        run.set_ups.append(setup.address)
        connect(communicator, setup)

    monkeypatch.setattr(GlooCommunicator, "connect", record)
    return run


def meet(ranks, *, offering=()):
    """Return the quorum of these ranks, once each has exchanged data in its group."""
    for rank in ranks:
        if rank in offering:
            rank.request.keep_group()
        rank.request.send(0)
    quorums = [rank.take() for rank in ranks]
    ((_, _, members),) = {(quorum.key, quorum.number, quorum.members) for quorum in quorums}
    assert [members[quorum.rank] for quorum in quorums] == [rank.member for rank in ranks]
    for gathered in [rank.gather(len(members)) for rank in ranks]:
        assert gathered() == [member.slot for member in members]
    return quorums[0]


def test_a_quorum_that_the_registry_refuses_is_replaced_and_one_without_its_answer_is_kept(run):
    pair = run.start(0) + run.start(1)
    asked = {rank.member: [] for rank in pair}

    def accepts(member, key):
        asked[member].append(key)
        return (False, None, True)[len(asked[member]) - 1]

    run.accepts = accepts
    quorum = meet(pair)

    for refused, *rest in asked.values():
        assert refused != quorum.key
        assert rest == [quorum.key] * 2


def test_a_request_is_pending_until_its_quorum_is_taken(run):
    first, second = pair = run.start(2, 3) + run.start(10)
    request = first.request
    assert (request.pending, request.is_answered, request.wait(0)) == (False, False, True)

    request.send(3)
    request.send(4)
    assert (request.pending, request.is_answered, request.wait(0), request.quorum) == (True, False, False, None)
    assert request.awaits_peers
    second.request.send(3)
    assert (request.wait(WAIT_S), request.pending, request.is_answered) == (True, True, True)
    assert not request.awaits_peers
    quorums = [rank.take() for rank in pair]

    assert (request.pending, request.is_answered, request.wait(0), request.quorum) == (False, False, True, quorums[0])
    assert (quorums[0].members, quorums[0].rank) == ((Member(10, 0), Member(2, 3)), 1)
    # A key travels in a signed 64-bit integer, where 0 stands for no quorum.
    assert 0 < quorums[0].key < 2**63


def test_a_group_is_kept_only_if_all_its_members_offer_it(run):
    pair, keys, set_ups = run.start(0) + run.start(1), set(), []
    for offering in (pair, pair, pair, pair[:1], pair, pair[1:], []):
        run.set_ups.clear()
        keys.add(meet(pair, offering=offering).key)
        set_ups.append(len(run.set_ups))
    assert set_ups == [2, 0, 0, 2, 0, 2, 2]
    assert len(keys) == 7


def test_members_that_offer_different_groups_set_up_a_new_one(run):
    first, second, third = run.start(0) + run.start(1) + run.start(2)
    meet([first, second])
    meet([first, third], offering=[first])
    meet([first, second], offering=[first, second])
    assert len(run.set_ups) == 6


def test_a_new_incarnation_has_a_group_with_the_survivor_at_once(run):
    survivor, lost = run.start(0) + run.start(1)
    before = meet([survivor, lost])
    after = meet([survivor, *run.start(1, 1)], offering=[survivor])
    assert (after.members, after.number) == ((Member(0, 0), Member(1, 1)), before.number + 1)


def test_a_request_and_a_kept_group_outlive_the_lighthouse_and_keys_stay_unique(run):
    first, second = pair = run.start(0) + run.start(1)
    before = meet(pair)
    first.request.keep_group()
    first.request.send(1)

    run.close()
    run.open()

    after = meet(pair, offering=[second])
    assert (after.number, len(run.set_ups)) == (before.number, 2)
    assert after.key != before.key


def test_a_replica_is_no_member_while_the_lighthouse_does_not_answer(run):
    (rank,) = run.start(0)
    run.close()
    assert not rank.request.open()
    run.open()
    wait_until(rank.request.open)


@pytest.mark.parametrize("sends_heartbeats", [False, True])
def test_only_rank_0_sends_heartbeats_and_only_if_the_registry_sends_none(run, monkeypatch, sends_heartbeats):
    senders = []

    def heartbeats(client, replica_ids, period_s):
        senders.append(replica_ids())
        return SimpleNamespace(close=senders.clear)

    monkeypatch.setattr(quorum_module, "Heartbeats", heartbeats)
    first, _ = run.start(3, 1, ranks=2, sends_heartbeats=sends_heartbeats)
    assert senders == [[IDS.of(Member(3, 1))]] * sends_heartbeats
    first.request.close()
    assert senders == []


def test_each_rank_has_a_group_with_the_same_rank_and_the_stores_do_not_grow(run):
    ranks, sizes = run.start(0, ranks=3) + run.start(1, ranks=3), []
    stores = [ranks[0].store, ranks[3].store]
    stores[0].set("another", "kept")
    for _ in range(5):
        meet(ranks)
        sizes.append([store.num_keys() for store in stores])
    assert len(set(run.set_ups)) == 5 * 3
    assert sizes[0] < sizes[-1] == sizes[1]
    assert stores[0].get("another") == b"kept"


@pytest.mark.parametrize(
    "stranger", [ReplicaIds("another").of(Member(1, 0)), "\x1b[2J" + "x" * 1000], ids=["another run", "any text"]
)
def test_a_stranger_is_named_before_its_store_is_dialled(run, keep, stranger):
    ranks = run.start(2, ranks=2)
    run.ask_and_vanish(stranger, keep(ReservedPort(HOST, 0)).number)
    for rank in ranks:
        rank.request.send(0)
    for rank in ranks:
        with pytest.raises(QuorumFailed, match="which this run did not start") as raised:
            rank.take()
        assert repr(stranger[:80]) in str(raised.value)
        assert "replica_2" not in str(raised.value)


def in_set_up(run, rank):
    """Have a rank wait in a set-up for replica 1, which does not come."""
    run.ask_and_vanish(IDS.of(Member(1, 0)), rank.store.port)
    rank.request.send(0)
    wait_until(lambda: rank.request.quorum)


@pytest.mark.parametrize(
    ("end", "reason"),
    [
        (lambda run, rank: run.dead.add(Member(1, 0)), "was not set up: replica 1 ended first"),
        (lambda run, rank: rank.request.give_up("it is late"), "^it is late$"),
    ],
    ids=["a known death", "giving up"],
)
def test_a_set_up_ends_without_its_timeout_and_the_next_one_succeeds(run, end, reason):
    (rank,) = run.start(0)
    in_set_up(run, rank)
    assert not rank.request.is_answered

    end(run, rank)

    with pytest.raises(QuorumFailed, match=reason):
        rank.take()
    meet([rank, *run.start(1, 1)])
    assert len(run.set_ups) == 2


def test_a_member_that_does_not_come_is_named_although_it_came_to_the_last_set_up(run):
    first, _ = pair = run.start(0, timeout_s=1.0) + run.start(1)
    meet(pair)
    in_set_up(run, first)
    with pytest.raises(QuorumFailed, match=r": replica 1 did not come within diloco\.connect_timeout_s = 1$"):
        first.take()


def test_a_store_that_died_with_its_member_is_not_waited_for(run):
    (rank,) = run.start(1)
    with closing(ReservedPort(HOST, 0)) as port:
        run.ask_and_vanish(IDS.of(Member(0, 0)), port.number)
        rank.request.send(0)
        with pytest.raises(QuorumFailed, match="Connection refused"):
            rank.take()


def test_giving_up_ends_the_running_operation(run):
    first, _ = pair = run.start(0) + run.start(1)
    meet(pair)
    gathered = first.gather(2)
    first.request.give_up("it is late")
    with pytest.raises(ExchangeError, match="it is late"):
        gathered()


@pytest.mark.parametrize("is_answered", [False, True])
def test_no_member_waits_for_a_replica_that_has_left_with_a_request_pending(run, is_answered):
    leaves, stays = run.start(0) + run.start(1)
    leaves.request.send(0)
    if is_answered:
        stays.request.send(0)
        assert leaves.request.wait(WAIT_S)

    leaves.request.close()
    run.dead.add(Member(0, 0))

    stays.request.send(0)
    with pytest.raises((QuorumFailed, ExchangeError)):
        in_daemon_thread(lambda: stays.take() and stays.gather(2)()).result(WAIT_S)


@pytest.mark.parametrize(("holders", "set_ups"), [(2, 0), (1, 2)])
def test_a_prepared_group_is_taken_only_if_all_have_it(run, holders, set_ups):
    pair, store = run.start(0) + run.start(1), open_store(HOST)
    address = f"{HOST}:{store.port}/prepared"
    for number, rank in enumerate(pair):
        rank.group.prepared.start(address, [replica_name(0), replica_name(1)], number, lambda: None)
    wait_until(lambda: all(rank.group.prepared.states[address] is PreparedState.READY for rank in pair))
    for rank in pair[holders:]:
        rank.group.prepared.abandon(address)
    run.set_ups.clear()

    meet(pair)

    assert len(run.set_ups) == set_ups
