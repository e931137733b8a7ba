"""HTTP and the registry's link: over sockets, and on the simulated network."""

import os
import signal
from contextlib import closing, contextmanager, nullcontext

import pytest
import torch

from elastic_train import runtime
from elastic_train.lighthouse import registry
from elastic_train.lighthouse.registry_client import RegistrationRefused, RegistryClient, RegistryMirror
from elastic_train.net import http_client
from elastic_train.net.http_client import RequestFailed, RequestRefused
from elastic_train.peer_ckpt.client import Donor, PeerClient, TransferFailed, Unwanted
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.snapshot import Snapshot
from scripts.explore.stand_ins.network import NETWORK
from tests.support.identities import TOKEN
from tests.support.programs import running
from tests.support.stages import HOST, LONG_S, SHORT_S, is_pending, on_both_stages, start, wait_until

OUTER = torch.arange(1000.0)


def closed_at_end(stage, thing):
    return stage.cleanup.enter_context(closing(thing))


def serve_peer(stage, status=lambda attempt, dead: {"attempt": attempt, "dead": sorted(dead)}, **settings):
    return closed_at_end(stage, PeerServer(HOST, TOKEN, status, part_bytes=1024, **settings))


def publish(server, slot, outer_step=3):
    sections = {"outer": {"anchor": OUTER}, "inner": {"moment": torch.full((300,), float(slot))}}
    server.publish(Snapshot({"outer_step": outer_step, "slot": slot}, sections))
    return Donor(slot=slot, incarnation=0, address=server.address)


def fetch(*donors):
    sections = ["inner", "outer"]
    return PeerClient(TOKEN).fetch(donors, sections, want=3, timeout_s=LONG_S, shared=["outer"], joiner="9.0")


def held(stage):
    """Return a server that holds its status back, an event that is set once it is asked, and one that releases it."""

    def status(attempt, dead):
        asked.set()
        release.wait(2 * LONG_S)
        return {}

    asked, release, server = runtime.Event(), runtime.Event(), serve_peer(stage, status)
    stage.cleanup.callback(release.set)
    return server, asked, release


@on_both_stages
def test_a_request_is_answered_refused_or_finds_the_server_closed(stage):
    server = serve_peer(stage)
    assert PeerClient(TOKEN).status(server.address, "a b", [2, 1], LONG_S) == {"attempt": "a b", "dead": [1, 2]}
    for target, reason in (("/none", "404 there is no"), ("/status?dead=x", "400 dead=x"), ("/manifest", "503")):
        with pytest.raises(RequestRefused, match=reason):
            http_client.request_json(server.address, target, TOKEN, timeout_s=LONG_S)
    server.close()
    with pytest.raises(RequestFailed) as failed:
        http_client.request_json(server.address, "/status", TOKEN, timeout_s=LONG_S)
    assert not isinstance(failed.value, RequestRefused)


@on_both_stages
def test_a_silent_server_costs_the_timeout(stage):
    (server, _, _), began = held(stage), runtime.monotonic()
    assert PeerClient(TOKEN).status(server.address, timeout_s=SHORT_S) is None
    assert 0.9 * SHORT_S <= runtime.monotonic() - began < LONG_S


@on_both_stages
def test_a_server_that_is_closed_sends_no_answer_that_it_had_begun(stage):
    server, asked, release = held(stage)
    status = start(PeerClient(TOKEN).status, server.address, "", (), LONG_S)
    assert asked.wait(LONG_S)
    server.close()
    release.set()
    assert status.result(LONG_S) is None


@on_both_stages
def test_closing_a_connection_ends_its_request(stage):
    def ask():
        with connection.request("/status", deadline=runtime.monotonic() + 2 * LONG_S):
            pass

    server, asked, _ = held(stage)
    connection = http_client.Connection(server.address, TOKEN, idle_s=2 * LONG_S)
    pending = start(ask)
    assert asked.wait(LONG_S)
    connection.close()
    assert isinstance(pending.exception(LONG_S), RequestFailed)


@on_both_stages
def test_a_snapshot_comes_whole_from_the_living_donors_once_it_is_published(stage):
    served = []
    dead, living = serve_peer(stage), serve_peer(stage, on_served=lambda header, joiner: served.append(joiner))
    donors = publish(dead, 0), publish(living, 1, outer_step=2)
    dead.close()
    pending = start(fetch, *donors)
    assert is_pending(pending)
    publish(living, 1)

    fetched = pending.result(LONG_S)
    assert (fetched.primary, fetched.donors) == (donors[1], {donors[1]: 5200})
    assert torch.equal(fetched.snapshot.sections["outer"]["anchor"], OUTER)
    assert fetched.snapshot.sections["inner"]["moment"].tolist() == [1.0] * 300
    assert [PeerClient(TOKEN).taken(donors[1], 3, "9.0", LONG_S) for _ in range(2)] == [True, False]
    assert served == ["9.0"]


@on_both_stages
def test_a_transfer_fails_if_its_donor_has_gone_on_or_is_closed(stage):
    server = serve_peer(stage)
    donor = publish(server, 0, outer_step=4)
    with pytest.raises(Unwanted):
        fetch(donor)
    server.close()
    with pytest.raises(TransferFailed):
        fetch(donor)


class Registry:
    """A registry, and the address at which ranks reach it."""

    def __init__(self, stage, is_mirrored):
        self._stage, self._port = stage, 0
        self.start()
        self.direct = self.served.server.url
        self._port = int(self.direct.rpartition(":")[2])
        self._url = closed_at_end(stage, RegistryMirror(self.direct, TOKEN, None)).url if is_mirrored else self.direct

    def start(self):
        self.served = self._stage.serve(
            lambda: registry.RegistryServer(HOST, self._port, TOKEN), lambda server: server.close()
        )

    def client(self, url=None):
        return closed_at_end(self._stage, RegistryClient(url or self._url, TOKEN))


mirrored = pytest.mark.parametrize("is_mirrored", [False, True], ids=["direct", "mirrored"])


@mirrored
@on_both_stages
def test_changes_are_pushed_to_all_and_precede_the_answer(stage, is_mirrored):
    run = Registry(stage, is_mirrored)
    caller, listener = run.client(), run.client()
    assert listener.refresh(LONG_S)
    for incarnation in range(3):
        assert caller.register(1, incarnation, ["address"])
        assert caller.membership.peers[1].incarnation == incarnation
    wait_until(lambda: listener.membership == caller.membership)
    assert listener.report_ended(1, 2)
    with pytest.raises(RegistrationRefused, match="409"):
        caller.register(1, 2, ["address"])


@mirrored
@on_both_stages
def test_calls_fail_while_the_registry_is_dead_and_its_successor_is_told_again(stage, is_mirrored):
    run = Registry(stage, is_mirrored)
    client = run.client()
    assert client.register(0, 4, ["address"])
    assert client.report_ended(1, 0)
    run.served.kill()
    assert isinstance(client.send("/roll").exception(LONG_S), RequestFailed)
    assert not client.report_ended(2, 0)
    run.start()

    witness = run.client(run.direct)
    # A mirror's client has lost no connection, so only the mirror's own knowledge is sent again.
    wait_until(lambda: client.refresh() and witness.membership.ended.get(1) == 0 and 0 in witness.membership.peers)
    if not is_mirrored:
        wait_until(lambda: 2 in witness.membership.ended)


@on_both_stages
def test_a_closed_link_fails_its_calls(stage):
    run = Registry(stage, is_mirrored=False)
    closed = run.client()
    assert closed.refresh(LONG_S)
    closed.close()
    assert isinstance(closed.send("/roll").exception(LONG_S), RequestFailed)


REGISTRY = """
import sys
from elastic_train.lighthouse.registry import RegistryServer
print(RegistryServer(sys.argv[1], 0, sys.argv[2]).url, flush=True)
input()
"""


def real_registry(stage):
    """Return the address of a registry in a process of its own, and a context in which that is paused."""

    @contextmanager
    def paused():
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        yield
        process.send_signal(signal.SIGCONT)

    process = stage.cleanup.enter_context(running(REGISTRY, HOST, TOKEN))
    return process.stdout.readline().strip(), paused


def simulated_registry(stage):
    url = Registry(stage, is_mirrored=False).direct
    return url, lambda: nullcontext(NETWORK.listener(url).process.pause(LONG_S))


@on_both_stages(is_slow=True)
def test_a_link_to_a_paused_registry_fails_its_calls_and_connects_again(stage):
    url, paused = (real_registry if stage.is_real else simulated_registry)(stage)
    client = closed_at_end(stage, RegistryClient(url, TOKEN))
    assert client.refresh(LONG_S)
    with paused():
        began = runtime.monotonic()
        assert isinstance(client.send("/roll").exception(2 * LONG_S), RequestFailed)
        assert runtime.monotonic() - began > 5.0
    wait_until(client.refresh)
