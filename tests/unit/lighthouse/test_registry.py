import logging
import threading
from typing import Any

import pytest

from elastic_train.lighthouse.members import TEXT_LIMIT, Member, Membership, PeerEntry, RegistryStart, RunChange
from elastic_train.lighthouse.registry import IncarnationEnded, Registry, RegistryServer
from elastic_train.lighthouse.registry_client import RegistrationRefused, RegistryClient
from elastic_train.net.http_client import RequestFailed, RequestRefused, request_json
from elastic_train.net.http_server import BODY_LIMIT
from tests.support.identities import TOKEN

TIMEOUT_S = 30.0
RANKS = ("http://127.0.0.1:1", "http://127.0.0.1:2")
CHANGES = {1: RunChange(number=1, vacated=(3,)), 2: RunChange(number=2, added=(2,), settings={"optimizer.lr": 0.5})}


def entry(incarnation: int) -> PeerEntry:
    return PeerEntry(incarnation=incarnation, addresses=RANKS)


def test_a_dead_incarnation_cannot_register() -> None:
    registry = Registry()
    registry.record_ended(0, 1)
    with pytest.raises(IncarnationEnded, match="incarnation 1 of replica 0"):
        registry.register(0, entry(1))
    registry.register(0, entry(2))
    with pytest.raises(IncarnationEnded):
        registry.register(0, entry(1))
    assert registry.membership.peers == {0: entry(2)}


def test_nothing_is_lost_when_several_register_at_once() -> None:
    registry, start = Registry(), threading.Barrier(8)

    def register(slot: int) -> None:
        start.wait()
        for incarnation in range(50):
            registry.register(slot, entry(incarnation))
            registry.record_ended(slot, incarnation)

    threads = [threading.Thread(target=register, args=(slot,)) for slot in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert registry.membership.ended == dict.fromkeys(range(8), 49)


def test_replicas_find_each_other(keep, server: RegistryServer, client: RegistryClient) -> None:
    other = keep(RegistryClient(server.url, TOKEN))
    client.register(0, 0, RANKS)
    other.register(1, 4, RANKS[:1])
    expected = {0: entry(0), 1: PeerEntry(incarnation=4, addresses=RANKS[:1])}
    assert client.fetch_peers() == other.fetch_peers() == expected


def test_an_end_reaches_every_client(keep, server: RegistryServer, client: RegistryClient) -> None:
    client.register(0, 2, RANKS)
    assert not client.fetch_membership().is_dead(0, 2)
    assert client.fetch_membership().is_dead(0, 1)
    assert keep(RegistryClient(server.url, TOKEN)).report_ended(0, 2)
    assert client.fetch_membership().is_dead(0, 2)
    assert client.fetch_peers() == {}


def test_changes_count_by_their_numbers_in_whichever_order_they_are_reported() -> None:
    registry, known = Registry(), []
    for number in (2, 2, 1, 2):
        registry.record_change(CHANGES[number])
        known.append(registry.membership.known_changes)
    assert (known, registry.membership.run_changes) == ([0, 0, 2, 2], CHANGES)


def test_a_newer_incarnation_proves_that_the_older_is_gone(
    keep, server: RegistryServer, client: RegistryClient
) -> None:
    client.register(0, 2, RANKS)
    keep(RegistryClient(server.url, TOKEN)).register(0, 3, RANKS)
    assert client.fetch_membership().is_dead(0, 2)
    assert not client.fetch_membership().is_dead(0, 3)


def test_an_unknown_replica_is_not_dead(client: RegistryClient) -> None:
    assert not client.fetch_membership().is_dead(5, 0)


def test_the_local_membership_stays_valid_during_an_outage(server: RegistryServer, client: RegistryClient) -> None:
    client.register(0, 1, RANKS)
    client.register(1, 0, RANKS)
    client.report_ended(1, 0)
    server.close()
    assert client.fetch_peers() == {0: entry(1)}
    assert client.fetch_membership().is_dead(1, 0)
    assert not client.fetch_membership().is_dead(0, 1)
    assert not client.report_ended(0, 1)
    client.register(0, 1, RANKS)


def test_a_registry_that_starts_anew_revives_no_replica(keep, server: RegistryServer, client: RegistryClient) -> None:
    client.register(0, 1, RANKS)
    client.report_ended(1, 0)
    port = int(server.url.rpartition(":")[2])
    server.close()
    successor = RegistryServer("127.0.0.1", port, TOKEN)
    try:
        assert client.fetch_membership().ended == {1: 0}
        assert client.fetch_peers() == {0: entry(1)}
        assert keep(RegistryClient(server.url, TOKEN)).fetch_membership().ended == {1: 0}
    finally:
        successor.close()


def test_a_registry_serves_its_initial_membership(keep) -> None:
    membership = Membership(peers={0: entry(1)}, ended={0: 0, 2: 5}, run_changes=CHANGES)
    server = RegistryServer("127.0.0.1", 0, TOKEN, registry=Registry(start=RegistryStart(membership=membership)))
    try:
        newcomer = keep(RegistryClient(server.url, TOKEN))
        assert newcomer.fetch_membership() == membership
        assert newcomer.fetch_membership().is_dead(2, 5)
        with pytest.raises(RegistrationRefused):
            newcomer.register(2, 5, RANKS)
    finally:
        server.close()


def test_clients_resend_the_membership_to_a_restarted_registry(
    keep, server: RegistryServer, client: RegistryClient
) -> None:
    client.register(0, 1, RANKS)
    client.report_ended(1, 0)
    for change in CHANGES.values():
        client.report_change(change)
    port = int(server.url.rpartition(":")[2])
    server.close()
    assert not client.refresh()
    client.report_suspect(1, 3)
    assert not client.report_ended(1, 4)
    successor = RegistryServer("127.0.0.1", port, TOKEN)
    try:
        assert client.refresh()
        assert keep(RegistryClient(server.url, TOKEN)).fetch_membership() == Membership(
            peers={0: entry(1)}, ended={1: 4}, run_changes=CHANGES, suspects={1: 3}
        )
    finally:
        successor.close()


def test_an_end_is_kept_locally_if_its_report_fails(server: RegistryServer, client: RegistryClient) -> None:
    server.close()
    assert not client.report_ended(1, 0)
    assert client.fetch_membership().is_dead(1, 0)
    assert not client.fetch_membership().is_dead(1, 1)


def test_a_replica_that_cannot_register_learns_why(keep, server: RegistryServer) -> None:
    with pytest.raises(RegistrationRefused, match=r"replica 0 could not be registered: .*401"):
        keep(RegistryClient(server.url, "another")).register(0, 0, RANKS)
    client = keep(RegistryClient(server.url, TOKEN))
    client.report_ended(0, 3)
    with pytest.raises(RegistrationRefused, match="409 incarnation 3 of replica 0 has ended"):
        client.register(0, 3, RANKS)
    server.close()
    assert not client.register(0, 4, RANKS)


def test_an_outage_of_the_registry_logs_two_lines(
    server: RegistryServer, client: RegistryClient, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="elastic_train.lighthouse")
    port = int(server.url.rpartition(":")[2])
    server.close()
    for _ in range(20):
        client.fetch_membership()
        client.fetch_cut_off(Member(0, 0))
    successor = RegistryServer("127.0.0.1", port, TOKEN)
    try:
        for _ in range(3):
            client.fetch_membership()
    finally:
        successor.close()
    messages = [record.getMessage() for record in caplog.records if record.name.endswith("registry_client")]
    assert [text.partition(" of the replicas ")[2].split(",")[0].split(":")[0] for text in messages] == [
        "does not answer; retrying",
        "answers again",
    ]


REGISTRATION = {"slot": 0, "incarnation": 0, "addresses": list(RANKS)}


@pytest.mark.parametrize("target", ["/roll", "/register", "/ended", "/served", "/donors", "/taken", "/change", "/vote"])
def test_a_client_without_the_token_gets_401(keep, server: RegistryServer, client: RegistryClient, target: str) -> None:
    with pytest.raises(RequestRefused, match="401"):
        keep(RegistryClient(server.url, "another")).send(target, REGISTRATION).result(TIMEOUT_S)
    assert client.refresh(TIMEOUT_S)
    assert client.membership == Membership()


@pytest.mark.parametrize(
    "body",
    [
        None,
        [],
        {},
        {"slot": 0},
        {"slot": 0, "incarnation": 0},
        REGISTRATION | {"slot": -1},
        REGISTRATION | {"slot": "0"},
        REGISTRATION | {"slot": 0.0},
        REGISTRATION | {"incarnation": True},
        REGISTRATION | {"addresses": []},
        REGISTRATION | {"addresses": "http://a:1"},
        REGISTRATION | {"addresses": [1]},
        REGISTRATION | {"addresses": ["http://a:1\n"]},
        REGISTRATION | {"addresses": ["x" * (TEXT_LIMIT + 1)]},
    ],
)
def test_an_invalid_registration_is_refused(client: RegistryClient, body: Any) -> None:
    with pytest.raises(RequestRefused, match="400"):
        client.send("/register", body).result(TIMEOUT_S)
    assert client.fetch_peers() == {}


def test_a_call_that_is_too_long_ends_only_its_own_link(keep, server: RegistryServer, client: RegistryClient) -> None:
    call = keep(RegistryClient(server.url, TOKEN)).send("/register", REGISTRATION | {"padding": "x" * BODY_LIMIT * 2})
    assert isinstance(call.exception(TIMEOUT_S), RequestFailed)
    assert client.refresh(TIMEOUT_S)
    assert client.membership == Membership()


@pytest.mark.parametrize(("target", "body"), [("/roll", None), ("/register", REGISTRATION), ("/link", {})])
def test_the_only_route_is_the_one_that_opens_a_link(server: RegistryServer, target: str, body: Any) -> None:
    with pytest.raises(RequestRefused, match="404"):
        request_json(server.url, target, TOKEN, timeout_s=TIMEOUT_S, body=body)


def test_the_registry_binds_only_the_given_address() -> None:
    with pytest.raises(OSError, match="assign requested address"):
        RegistryServer("192.0.2.1", 0, TOKEN)


def test_a_server_without_a_token_does_not_start() -> None:
    with pytest.raises(ValueError, match="token"):
        RegistryServer("127.0.0.1", 0, "")
