"""Most clusters set `http_proxy` for downloads. Traffic inside a run must not go there."""

import urllib.request
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta

import pytest

from elastic_train.lighthouse.liveness import is_responding
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.replica.engines.torchft.transport import MeteredHTTPTransport
from tests.support.canned_server import CannedServer

TIMEOUT = timedelta(seconds=60)


@pytest.fixture(autouse=True)
def broken_proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with closing(CannedServer(b"")) as proxy:
        for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
            for spelling in (name, name.upper()):
                monkeypatch.setenv(spelling, "" if name == "no_proxy" else proxy.address)
        # urllib reads the environment only for its first request.
        monkeypatch.setattr(urllib.request, "_opener", None)
        yield


def test_the_registry_client_ignores_proxy_variables(keep) -> None:
    server = RegistryServer("127.0.0.1", 0, "token")
    try:
        assert keep(RegistryClient(server.url, "token")).register(0, 0, ["http://127.0.0.1:1"])
    finally:
        server.close()


def test_the_liveness_probe_ignores_proxy_variables() -> None:
    with closing(CannedServer(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")) as lighthouse:
        assert is_responding(lighthouse.address, TIMEOUT.total_seconds())


@pytest.mark.parametrize("chunks", [0, 2])
def test_torchfts_transport_ignores_proxy_variables(chunks: int) -> None:
    transport = MeteredHTTPTransport(timeout_s=60.0, chunks=chunks, advertise_host="127.0.0.1", on_receive=lambda: None)
    try:
        transport.send_checkpoint([1], step=7, state_dict={"a": 1, "b": 2}, timeout=TIMEOUT)
        assert transport.recv_checkpoint(0, transport.metadata(), step=7, timeout=TIMEOUT) == {"a": 1, "b": 2}
    finally:
        transport.shutdown(wait=False)
