from typing import Any

import pytest

from elastic_train.lighthouse.members import (
    CommitId,
    DonorOffer,
    DonorRequest,
    LinkReport,
    Member,
    RunChange,
    ServedState,
    WaitReport,
    parse,
)
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.net.http_client import RequestRefused
from tests.support.identities import TOKEN

TIMEOUT_S = 30.0
RANKS = ("http://127.0.0.1:1", "http://127.0.0.1:2")
HASH = -(2**63)
CHANGES = {1: RunChange(number=1, vacated=(3,)), 2: RunChange(number=2, settings={"optimizer.lr": 0.5}, saves=True)}


def hold(client: RegistryClient, slot: int, outer_step: int, incarnation: int = 0) -> None:
    client.report_served(ServedState(Member(slot, incarnation), CommitId(outer_step), HASH, "a", 0))


def offer_to(client: RegistryClient, joiner: int, **fields) -> DonorOffer | None:
    return client.request_donors(DonorRequest(Member(joiner, 0), "a", 0, None, 1, None, ())._replace(**fields))


def successor_of(server: RegistryServer) -> RegistryServer:
    """Restart the registry at its port, without its state."""
    server.close()
    return RegistryServer("127.0.0.1", int(server.url.rpartition(":")[2]), TOKEN)


def test_a_joiner_gets_the_donors_with_the_newest_state(client: RegistryClient) -> None:
    for slot in (0, 1):
        client.register(slot, 2, RANKS[: slot + 1])
        hold(client, slot, slot + 4, incarnation=2)
    assert offer_to(client, 3, most_donors=2) == DonorOffer(5, HASH, (Member(1, 2),))
    assert offer_to(client, 3, at_least=6) is None


def test_a_joiner_can_restrict_its_donors(client: RegistryClient) -> None:
    for slot in range(4):
        client.register(slot, 0, RANKS)
        hold(client, slot, 4)
        hold(client, slot, 5)
    assert offer_to(client, 2, most_donors=2, avoid=[(3, 0)]).slots == [0, 1]
    assert offer_to(client, 2, most_donors=4, among=[1, 2]).slots == [1]
    assert offer_to(client, 2, at_least=4, at_most=4).outer_step == 4


def test_joiners_are_sent_to_different_donors_until_they_are_done(client: RegistryClient) -> None:
    for slot in (0, 1):
        client.register(slot, 0, RANKS)
        hold(client, slot, 4)
    assert [offer_to(client, joiner).slots for joiner in (2, 3)] == [[0], [1]]
    client.release_donors(Member(3, 0))
    assert offer_to(client, 4).slots == [1]


def test_a_dead_incarnation_is_neither_donor_nor_joiner(client: RegistryClient) -> None:
    client.register(0, 0, RANKS)
    hold(client, 0, 4)
    client.report_ended(0, 0)
    hold(client, 0, 5)
    assert offer_to(client, 1) is None
    client.register(1, 0, RANKS)
    hold(client, 1, 4)
    assert (offer_to(client, 2).slots, offer_to(client, 0)) == ([1], None)


def test_no_client_waits_for_a_registry_that_is_away(server: RegistryServer, client: RegistryClient) -> None:
    client.register(0, 0, RANKS)
    server.close()
    hold(client, 0, 4)
    client.release_donors(Member(0, 0))
    assert offer_to(client, 1) is None
    client.report_change(CHANGES[1])
    assert not client.report_links(LinkReport(Member(0, 0), 0, (1,)))
    assert client.report_wait(WaitReport(Member(0, 0), 0, 1.0)) == ()
    assert client.fetch_cut_off(Member(0, 0)) is None


def test_a_replica_learns_that_it_is_cut_off(client: RegistryClient) -> None:
    for slot in (0, 1):
        client.register(slot, 0, RANKS)
    assert client.report_links(LinkReport(Member(0, 0), 0, (1,)))
    assert [client.fetch_cut_off(Member(slot, 0)) for slot in (0, 1)] == [(), (0,)]


def test_every_client_learns_of_the_changes(keep, server: RegistryServer, client: RegistryClient) -> None:
    other = keep(RegistryClient(server.url, TOKEN))
    for reporter, number in ((client, 2), (other, 1), (client, 2)):
        reporter.report_change(CHANGES[number])
        assert reporter.refresh(TIMEOUT_S)
    assert client.fetch_membership().run_changes == other.fetch_membership().run_changes == CHANGES


def test_a_state_report_restores_donor_and_changes_in_a_restarted_registry(
    keep, server: RegistryServer, client: RegistryClient
) -> None:
    client.register(0, 1, RANKS)
    hold(client, 0, 4, incarnation=1)
    client.report_change(CHANGES[1])
    client.report_change(CHANGES[2])
    successor = successor_of(server)
    try:
        fresh = keep(RegistryClient(successor.url, TOKEN))
        hold(client, 0, 5, incarnation=1)
        assert client.refresh(TIMEOUT_S)
        assert offer_to(fresh, 1) == DonorOffer(5, HASH, (Member(0, 1),))
        assert fresh.fetch_membership().run_changes == CHANGES
    finally:
        successor.close()


def test_changes_outlive_the_registry_and_one_from_its_outage_arrives_later(
    keep, server: RegistryServer, client: RegistryClient
) -> None:
    client.report_change(CHANGES[1])
    server.close()
    client.report_change(CHANGES[2])
    successor = keep(successor_of(server))

    assert client.refresh(TIMEOUT_S)
    assert keep(RegistryClient(successor.url, TOKEN)).fetch_membership().run_changes == CHANGES


def test_a_replica_resends_the_changes_that_it_has_only_heard_of(
    keep, server: RegistryServer, client: RegistryClient
) -> None:
    server.registry.record_change(CHANGES[1])
    assert client.fetch_membership().known_changes == 1
    successor = keep(successor_of(server))
    successor.registry.record_change(CHANGES[2])

    assert client.refresh(TIMEOUT_S)
    assert keep(RegistryClient(successor.url, TOKEN)).fetch_membership().run_changes == CHANGES


MEMBER = {"slot": 1, "incarnation": 0}
GOOD_REQUEST = DonorRequest(Member(1, 0), "a", 0, None, 1, None, ())._asdict()
GOOD_STATE = {"member": [1, 0], "commit": [1, 5], "state_hash": 1, "host": "a b.é", "load": 0}
GOOD_HOLDING = {"member": [1, 0], "epoch": [0, 1], "commit": [1, 5], "number": 1}
GOOD_VOTE = GOOD_HOLDING | {"parent": [0, 0], "participants": 1, "state_hash": None, "gives_up": False}
GOOD_WAIT = {"member": [1, 0], "rank": 0, "waited_s": None, "quorum": None, "window_s": 2.0}
GOOD_LINKS = {"member": [1, 0], "rank": 0, "unreached": []}
GOOD_PROGRESS = MEMBER | {"outer_step": -1, "at_sync": True, "left": False, "is_member": True, "quorum": 0}


@pytest.mark.parametrize(
    ("target", "body"),
    [
        ("/donors", GOOD_REQUEST),
        ("/served", GOOD_STATE),
        ("/holding", GOOD_HOLDING),
        ("/confirm", GOOD_HOLDING),
        ("/vote", GOOD_VOTE),
        ("/waiting", GOOD_WAIT),
        ("/links", GOOD_LINKS),
        ("/progress", GOOD_PROGRESS),
    ],
)
def test_a_valid_request_body_is_accepted(client: RegistryClient, target: str, body: Any) -> None:
    assert client.send(target, body).exception(TIMEOUT_S) is None


@pytest.mark.parametrize(
    ("target", "body"),
    [
        ("/served", []),
        ("/served", {**GOOD_STATE, "member": [-1, 0]}),
        ("/served", {**GOOD_STATE, "commit": [-1, 5]}),
        ("/served", {**GOOD_STATE, "host": "a\0b"}),
        ("/served", {**GOOD_STATE, "state_hash": 2**63}),
        ("/served", {**GOOD_STATE, "state_hash": "1"}),
        ("/served", {**GOOD_STATE, "host": None}),
        ("/served", {**GOOD_STATE, "load": True}),
        ("/donors", {**GOOD_REQUEST, "most_donors": 0}),
        ("/donors", {**GOOD_REQUEST, "most_donors": 9}),
        ("/donors", {**GOOD_REQUEST, "at_least": None}),
        ("/donors", {**GOOD_REQUEST, "at_most": "x"}),
        ("/donors", {**GOOD_REQUEST, "among": 3}),
        ("/donors", {**GOOD_REQUEST, "among": ["0"]}),
        ("/donors", {**GOOD_REQUEST, "avoid": None}),
        ("/donors", {**GOOD_REQUEST, "avoid": [[0]]}),
        ("/donors", {**GOOD_REQUEST, "avoid": [[0, "x"]]}),
        ("/taken", {"slot": 0}),
        ("/change", 3),
        ("/change", CHANGES[1].to_json() | {"number": 0}),
        ("/change", CHANGES[1].to_json() | {"vacated": [None]}),
        ("/change", CHANGES[1].to_json() | {"added": [-1]}),
        ("/change", CHANGES[1].to_json() | {"settings": []}),
        ("/change", CHANGES[1].to_json() | {"saves": 1}),
        ("/waiting", {**GOOD_WAIT, "window_s": 0}),
        ("/holding", {**GOOD_HOLDING, "epoch": None}),
        ("/confirm", {**GOOD_HOLDING, "member": [1]}),
        ("/vote", {**GOOD_VOTE, "participants": 0}),
        ("/vote", {**GOOD_VOTE, "parent": None}),
        ("/vote", {**GOOD_VOTE, "gives_up": 0}),
        ("/waiting", {**GOOD_WAIT, "waited_s": -1}),
        ("/links", {**GOOD_LINKS, "unreached": [-1]}),
        ("/cut_off", {"slot": 0}),
        ("/progress", {**GOOD_PROGRESS, "outer_step": -2}),
        ("/progress", {**GOOD_PROGRESS, "at_sync": 1}),
        ("/progress", {**GOOD_PROGRESS, "left": "false"}),
        ("/other", MEMBER),
    ],
)
def test_an_invalid_request_body_is_refused(client: RegistryClient, target: str, body: Any) -> None:
    with pytest.raises(RequestRefused, match="400"):
        client.send(target, body).result(TIMEOUT_S)


@pytest.mark.parametrize(
    "value",
    [
        None,
        [],
        {},
        {"donors": None},
        {"donors": [], "outer_step": 1, "state_hash": 1},
        {"donors": [[0]], "outer_step": 1, "state_hash": 1},
        {"donors": [[slot, 0] for slot in range(9)], "outer_step": 1, "state_hash": 1},
    ],
)
def test_an_invalid_offer_is_refused(value: Any) -> None:
    with pytest.raises(ValueError, match="invalid DonorOffer"):
        parse(DonorOffer, value)
