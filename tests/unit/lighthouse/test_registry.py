import logging
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from elastic_train.lighthouse.members import Membership, PeerEntry
from elastic_train.lighthouse.registry import IncarnationEnded, Registry, RegistryServer
from elastic_train.lighthouse.registry_client import RegistrationRefused, RegistryClient
from elastic_train.net.http_client import RequestFailed, request_json

TOKEN = "0123456789abcdef"
TIMEOUT_S = 30.0
RANKS = ("http://127.0.0.1:1", "http://127.0.0.1:2")


def entry(incarnation: int) -> PeerEntry:
    return PeerEntry(incarnation=incarnation, addresses=RANKS)


@pytest.fixture
def server() -> Iterator[RegistryServer]:
    made = RegistryServer("127.0.0.1", 0, TOKEN)
    yield made
    made.close()


@pytest.fixture
def directory(server: RegistryServer) -> RegistryClient:
    return RegistryClient(server.url, TOKEN)


def test_the_dead_cannot_register() -> None:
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


def test_replicas_find_each_other(server: RegistryServer, directory: RegistryClient) -> None:
    other = RegistryClient(server.url, TOKEN)
    directory.register(0, 0, RANKS)
    other.register(1, 4, RANKS[:1])
    expected = {0: entry(0), 1: PeerEntry(incarnation=4, addresses=RANKS[:1])}
    assert directory.fetch_peers() == other.fetch_peers() == expected


def test_an_end_reaches_every_client(server: RegistryServer, directory: RegistryClient) -> None:
    directory.register(0, 2, RANKS)
    assert not directory.fetch_membership().is_dead(0, 2)
    assert directory.fetch_membership().is_dead(0, 1)
    assert RegistryClient(server.url, TOKEN).report_ended(0, 2)
    assert directory.fetch_membership().is_dead(0, 2)
    assert directory.fetch_peers() == {}


def test_the_retired_stay_in_the_order_in_which_they_were_told() -> None:
    registry = Registry()
    for slot in (3, 1, 3, 2):
        registry.record_retired(slot)
    assert registry.membership.retired == (3, 1, 2)


def test_a_newer_incarnation_proves_that_the_older_is_gone(server: RegistryServer, directory: RegistryClient) -> None:
    directory.register(0, 2, RANKS)
    RegistryClient(server.url, TOKEN).register(0, 3, RANKS)
    assert directory.fetch_membership().is_dead(0, 2)
    assert not directory.fetch_membership().is_dead(0, 3)


def test_an_unknown_replica_is_not_dead(directory: RegistryClient) -> None:
    assert not directory.fetch_membership().is_dead(5, 0)


def test_what_was_known_holds_while_the_registry_is_away(server: RegistryServer, directory: RegistryClient) -> None:
    directory.register(0, 1, RANKS)
    directory.register(1, 0, RANKS)
    directory.report_ended(1, 0)
    server.close()
    assert directory.fetch_peers() == {0: entry(1)}
    assert directory.fetch_membership().is_dead(1, 0)
    assert not directory.fetch_membership().is_dead(0, 1)
    assert not directory.report_ended(0, 1)
    directory.register(0, 1, RANKS)


def test_a_registry_that_starts_anew_revives_no_replica(server: RegistryServer, directory: RegistryClient) -> None:
    directory.register(0, 1, RANKS)
    directory.report_ended(1, 0)
    port = int(server.url.rpartition(":")[2])
    server.close()
    successor = RegistryServer("127.0.0.1", port, TOKEN)
    try:
        assert directory.fetch_membership().ended == {1: 0}
        assert directory.fetch_peers() == {0: entry(1)}
        assert RegistryClient(server.url, TOKEN).fetch_membership().ended == {1: 0}
    finally:
        successor.close()


def test_one_that_was_given_what_is_known_says_it_from_the_beginning() -> None:
    roll = Membership(peers={0: entry(1)}, ended={0: 0, 2: 5}, retired=(3, 2))
    server = RegistryServer("127.0.0.1", 0, TOKEN, membership=roll)
    try:
        newcomer = RegistryClient(server.url, TOKEN)
        assert newcomer.fetch_membership() == roll
        assert newcomer.fetch_membership().is_dead(2, 5)
        with pytest.raises(RegistrationRefused):
            newcomer.register(2, 5, RANKS)
    finally:
        server.close()


def test_one_that_starts_anew_is_told_again_by_its_clients(server: RegistryServer, directory: RegistryClient) -> None:
    directory.register(0, 1, RANKS)
    directory.report_ended(1, 0)
    for slot in (3, 2):
        directory.report_retired(slot)
    port = int(server.url.rpartition(":")[2])
    server.close()
    assert not directory.refresh()
    assert not directory.report_ended(1, 4)
    successor = RegistryServer("127.0.0.1", port, TOKEN)
    try:
        assert directory.refresh()
        assert RegistryClient(server.url, TOKEN).fetch_membership() == Membership(
            peers={0: entry(1)}, ended={1: 4}, retired=(3, 2)
        )
    finally:
        successor.close()


def test_an_end_is_kept_locally_if_its_report_fails(server: RegistryServer, directory: RegistryClient) -> None:
    server.close()
    assert not directory.report_ended(1, 0)
    assert directory.fetch_membership().is_dead(1, 0)
    assert not directory.fetch_membership().is_dead(1, 1)


def test_a_replica_that_cannot_register_learns_why(server: RegistryServer) -> None:
    with pytest.raises(RegistrationRefused, match=r"replica 0 could not be registered: .*401"):
        RegistryClient(server.url, "another").register(0, 0, RANKS)
    directory = RegistryClient(server.url, TOKEN)
    directory.report_ended(0, 3)
    with pytest.raises(RegistrationRefused, match="409 incarnation 3 of replica 0 has ended"):
        directory.register(0, 3, RANKS)
    server.close()
    assert not directory.register(0, 4, RANKS)


def test_a_registry_that_is_away_is_a_line_and_not_a_flood(
    server: RegistryServer, directory: RegistryClient, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="elastic_train.lighthouse")
    port = int(server.url.rpartition(":")[2])
    server.close()
    for _ in range(20):
        directory.fetch_membership()
        directory.request_donors(0, 0, "a", at_least=0, count=1)
    successor = RegistryServer("127.0.0.1", port, TOKEN)
    try:
        for _ in range(3):
            directory.fetch_membership()
    finally:
        successor.close()
    told = [record.getMessage() for record in caplog.records if record.name.endswith("registry_client")]
    assert [text.partition(" of the replicas ")[2].split(",")[0].split(":")[0] for text in told] == [
        "does not answer; retrying",
        "answers again",
    ]


@pytest.mark.parametrize("target", ["/roll", "/register", "/ended"])
def test_without_the_token_nothing_is_told_or_taken(
    server: RegistryServer, directory: RegistryClient, target: str
) -> None:
    body = None if target == "/roll" else {"slot": 0, "incarnation": 0, "addresses": []}
    with pytest.raises(RequestFailed, match="401"):
        request_json(server.url, target, "another", timeout_s=TIMEOUT_S, body=body)
    assert directory.fetch_membership().to_json() == {"peers": {}, "ended": {}, "retired": ()}


@pytest.mark.parametrize(
    "body",
    [
        [],
        {},
        {"slot": 0},
        {"slot": -1, "incarnation": 0, "addresses": []},
        {"slot": 0, "incarnation": True, "addresses": []},
        {"slot": "0", "incarnation": 0, "addresses": []},
        {"slot": 0, "incarnation": 0},
        {"slot": 0, "incarnation": 0, "addresses": "http://a:1"},
        {"slot": 0, "incarnation": 0, "addresses": [1]},
        {"slot": 0, "incarnation": 0, "addresses": ["x" * (2 << 20)]},
    ],
)
def test_what_makes_no_sense_is_refused(server: RegistryServer, directory: RegistryClient, body: Any) -> None:
    with pytest.raises(RequestFailed):
        request_json(server.url, "/register", TOKEN, timeout_s=TIMEOUT_S, body=body)
    assert directory.fetch_peers() == {}


def test_there_is_nothing_else(server: RegistryServer) -> None:
    with pytest.raises(RequestFailed, match="404"):
        request_json(server.url, "/roll", TOKEN, timeout_s=TIMEOUT_S, body={})
    with pytest.raises(RequestFailed, match="404"):
        request_json(server.url, "/ended", TOKEN, timeout_s=TIMEOUT_S)


def test_it_listens_where_it_was_told_to() -> None:
    with pytest.raises(OSError, match="assign requested address"):
        RegistryServer("192.0.2.1", 0, TOKEN)


def test_a_server_without_a_token_does_not_start() -> None:
    with pytest.raises(ValueError, match="token"):
        RegistryServer("127.0.0.1", 0, "")
