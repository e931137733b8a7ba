"""One kept connection carries a replica's calls and the registry's changes; the ranks share it through a mirror."""

import gc
import json
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, suppress

import psutil
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from elastic_train.lighthouse import registry_link
from elastic_train.lighthouse.members import (
    Changes,
    Epoch,
    GroupPlan,
    JoinStage,
    Member,
    Membership,
    PeerEntry,
    Readiness,
    ReplicaProgress,
    RunChange,
    parse,
)
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistrationRefused, RegistryClient, RegistryMirror
from elastic_train.lighthouse.registry_link import LinkEnd, encode
from elastic_train.lighthouse.versioned_state import VersionedState
from elastic_train.net.http_client import Connection, RequestRefused
from elastic_train.net.http_server import HttpRequest, TokenServer
from elastic_train.orchestrator.certificates import Authority
from tests.support.identities import TOKEN, identity
from tests.support.mutations import changed, damaged, fuzz
from tests.support.waiting import wait_until

HOST, WAIT_S = "127.0.0.1", 60.0
RANKS = ("http://127.0.0.1:1",)
AT_SYNC = ReplicaProgress(incarnation=0, outer_step=3, at_sync=True, left=False)
PLANNING = Readiness(
    incarnation=0,
    number=2,
    stage=JoinStage.MEMBER,
    plans=(GroupPlan(address="host:1/a", members=(Member(0, 0), Member(1, 3))),),
)


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


def connections_to(url: str) -> set[int]:
    connections = psutil.Process().net_connections("tcp")
    return {
        connection.laddr.port
        for connection in connections
        if connection.raddr and connection.raddr.port == port_of(url)
    }


def test_all_ranks_share_one_connection_and_get_changes_without_asking(keep):
    tls = identity(Authority())
    registry = keep(RegistryServer(HOST, 0, TOKEN, tls=tls))
    mirror = keep(RegistryMirror(registry.url, TOKEN, tls))
    ranks = [keep(RegistryClient(mirror.url, TOKEN, tls=tls)) for _ in range(8)]
    assert ranks[0].register(0, 0, RANKS)
    first = connections_to(registry.url)
    assert all(rank.refresh(WAIT_S) and 0 in rank.membership.peers for rank in ranks)
    assert connections_to(registry.url) == first
    assert len(first) == 1

    other = keep(RegistryClient(registry.url, TOKEN, tls=tls))
    other.register(1, 0, RANKS)
    other.report_progress(1, AT_SYNC)
    wait_until(lambda: all(rank.state.progress == {1: AT_SYNC} for rank in ranks))
    other.report_ended(1, 0)
    wait_until(lambda: all(rank.membership.is_dead(1, 0) and not rank.state.progress for rank in ranks))
    with pytest.raises(RegistrationRefused, match="409"):
        ranks[0].register(1, 0, RANKS)


def test_a_new_registry_gets_what_it_lacks_without_a_request_of_the_ranks(keep):
    registry = keep(RegistryServer(HOST, 0, TOKEN))
    mirror = keep(RegistryMirror(registry.url, TOKEN, None))
    rank = keep(RegistryClient(mirror.url, TOKEN))
    rank.register(0, 0, RANKS)
    registry.close()
    rank.report_progress(0, AT_SYNC)
    rank.report_readiness(0, PLANNING)
    assert not rank.refresh(WAIT_S)
    assert not mirror.client.report_ended(5, 1)

    keep(RegistryServer(HOST, port_of(registry.url), TOKEN))
    newcomer = keep(RegistryClient(registry.url, TOKEN))
    wait_until(lambda: newcomer.state.progress == {0: AT_SYNC} and newcomer.membership.ended == {5: 1})
    wait_until(lambda: newcomer.state.readiness == {0: PLANNING})


def test_readiness_counts_until_a_later_report_or_the_end_of_its_incarnation():
    state, successor = VersionedState(), Readiness(incarnation=1, number=1, stage=JoinStage.BUILDING)
    for report in (PLANNING, Readiness(incarnation=0, number=1, stage=JoinStage.WAITING)):
        state.apply(Changes(readiness={0: report}))
    assert state.readiness == {0: PLANNING}
    state.apply(Changes(membership=Membership(ended={0: 0})))
    assert state.readiness == {}
    for report in (successor, PLANNING):
        state.apply(Changes(readiness={0: report}))
    assert state.readiness == {0: successor}


def test_vacant_slots_are_confirmed_by_a_request_only_if_a_member_has_ended(keep, monkeypatch):
    registry = keep(RegistryServer(HOST, 0, TOKEN))
    client = keep(RegistryClient(registry.url, TOKEN))
    client.report_ended(7, 0)
    assert client.fetch_vacant_slots({1, 7}) == {7}
    registry.close()
    assert client.fetch_vacant_slots({1, 7}) == set()
    monkeypatch.delattr(RegistryClient, "send")
    assert client.fetch_vacant_slots({1, 2}) == set()


def test_a_connection_that_has_gone_silent_is_replaced(keep, monkeypatch):
    monkeypatch.setattr(registry_link, "_PING_S", 0.01)
    monkeypatch.setattr(registry_link, "_SILENCE_S", 0.02)
    monkeypatch.setattr(registry_link, "_POLL_MS", 5)
    accepted: list[socket.socket] = []

    def swallow(request: HttpRequest) -> None:
        accepted.append(keep(request.upgrade()))

    keep(RegistryClient(keep(TokenServer(HOST, 0, TOKEN, swallow)).address, TOKEN))
    wait_until(lambda: len(accepted) > 1)


def test_a_client_that_does_not_read_delays_no_other_and_gets_the_latest_state_later(keep):
    registry = keep(RegistryServer(HOST, 0, TOKEN))
    stopped = keep(keep(Connection(registry.url, TOKEN)).upgrade("/link", deadline=float("inf")))
    stopped.sendall(registry_link.PING)
    client, rounds = keep(RegistryClient(registry.url, TOKEN)), 100
    for incarnation in range(rounds):
        assert client.register(0, incarnation, ["x" * 1000] * 500)
    stopped.settimeout(WAIT_S)
    seen = []
    with stopped.makefile("rb") as lines:
        while rounds - 1 not in seen:
            peers = json.loads(lines.readline()).get("changes", {}).get("membership", {}).get("peers", {})
            seen += [entry["incarnation"] for entry in peers.values()]
    assert len(seen) < rounds / 2


def test_a_client_that_is_dropped_leaves_no_thread_and_no_connection(keep):
    registry, before = keep(RegistryServer(HOST, 0, TOKEN)), set(threading.enumerate())
    assert RegistryClient(registry.url, TOKEN).refresh(WAIT_S)
    gc.collect()
    wait_until(lambda: not connections_to(registry.url) and set(threading.enumerate()) <= before)


SLOTS, NUMBERS = st.integers(0, 3), st.integers(0, 3)
CHANGES = st.builds(
    Changes,
    membership=st.builds(
        Membership,
        peers=st.dictionaries(SLOTS, st.builds(PeerEntry, incarnation=NUMBERS, addresses=st.just(RANKS)), max_size=2),
        ended=st.dictionaries(SLOTS, NUMBERS, max_size=1),
        run_changes=st.sets(st.integers(1, 4)).map(
            lambda numbers: {n: RunChange(number=n, added=(n,)) for n in numbers}
        ),
    ),
    progress=st.dictionaries(
        SLOTS, st.builds(ReplicaProgress, NUMBERS, NUMBERS, st.booleans(), st.booleans(), st.booleans(), NUMBERS)
    ),
    epoch=st.builds(Epoch, NUMBERS, NUMBERS),
    readiness=st.dictionaries(
        SLOTS, st.builds(Readiness, incarnation=NUMBERS, number=NUMBERS, plans=st.sampled_from([(), PLANNING.plans]))
    ),
)


@fuzz()
@given(st.lists(st.tuples(CHANGES, st.booleans())))
@example(
    [
        (Changes(progress={2: AT_SYNC._replace(incarnation=3)}), True),
        (Changes(progress={2: AT_SYNC._replace(incarnation=2)}), False),
        (Changes(membership=Membership(peers={2: PeerEntry(incarnation=3, addresses=RANKS)})), True),
    ]
)
def test_the_changes_add_up_to_the_whole_however_many_are_sent_at_once(steps):
    original, copy, version = VersionedState(), VersionedState(), 0
    for changes, is_sent in steps:
        original.apply(changes)
        if is_sent:
            version, delta = original.since(version)
            copy.apply(parse(Changes, json.loads(encode(delta.to_json()))))
            assert (copy.membership, copy.progress) == (original.membership, original.progress)
            assert (copy.readiness, copy.epoch) == (original.readiness, original.epoch)
            assert original.since(version) == (version, Changes(epoch=original.epoch))


def test_a_change_names_only_its_own_slot():
    state = VersionedState(Membership(peers=dict.fromkeys(range(100), PeerEntry(incarnation=0, addresses=RANKS))))
    version, change = state.version, Changes(membership=Membership(ended={4: 0}), progress={9: AT_SYNC})
    state.apply(change)
    assert state.since(version)[1] == change


@fuzz()
@given(
    changed(
        {
            "membership": {
                "peers": {},
                "ended": {"0": 3},
                "run_changes": {"1": RunChange(number=1, vacated=(2,)).to_json()},
                "suspects": {},
            },
            "epoch": [1, 2],
            "progress": {"1": list(AT_SYNC)},
            "readiness": {"1": PLANNING.to_json()},
        }
    )
)
def test_changes_are_usable_or_refused(value):
    with suppress(ValueError):
        VersionedState().apply(parse(Changes, value))


@fuzz()
@given(damaged(encode({"id": 1, "target": "/roll", "body": None}) * 2))
def test_any_bytes_are_messages_or_end_the_link(content):
    local_end, remote_end = socket.socketpair()
    with local_end, remote_end, suppress(ValueError):
        remote_end.sendall(content[:4096])
        assert all(isinstance(message, dict) for message in LinkEnd(local_end, 1000).receive())


@pytest.fixture(scope="module")
def linked() -> Iterator[RegistryClient]:
    with closing(RegistryServer(HOST, 0, TOKEN)) as registry, closing(RegistryClient(registry.url, TOKEN)) as client:
        yield client


@fuzz()
@given(
    target=st.sampled_from(["/progress", "/readiness", "/ended", "/other"]),
    body=changed({"slot": 1, **AT_SYNC._asdict(), **PLANNING.to_json()}),
)
def test_a_call_is_answered_or_refused(linked, target, body):
    assert isinstance(linked.send(target, body).exception(WAIT_S), RequestRefused | None)
