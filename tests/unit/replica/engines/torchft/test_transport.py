import socket
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest
import torch

from elastic_train.net.tls import Tls
from elastic_train.orchestrator.certificates import Authority
from elastic_train.replica.engines.torchft.transport import MeteredHTTPTransport
from tests.support.identities import identity

STATE: dict[str, Any] = {
    "theta": {"weight": torch.arange(6.0)},
    "inner": [{"step": 3, "exp_avg": torch.ones(2, dtype=torch.bfloat16)}],
}
TIMEOUT = timedelta(seconds=20)


class Ends:
    """The transports of a donor and a joiner, and how often the joiner began to receive."""

    def __init__(self, chunks: int, donor: Tls | None = None, joiner: Tls | None = None) -> None:
        self.began = 0
        self.donor = self._make(chunks, donor)
        self.joiner = self._make(chunks, joiner)

    def _make(self, chunks: int, tls: Tls | None) -> MeteredHTTPTransport:
        return MeteredHTTPTransport(
            timeout_s=20.0, chunks=chunks, advertise_host="127.0.0.1", on_receive=self._begin, tls=tls
        )

    def _begin(self) -> None:
        self.began += 1

    def close(self) -> None:
        self.donor.shutdown(wait=False)
        self.joiner.shutdown(wait=False)


@pytest.fixture(params=[0, 2], ids=["whole", "in chunks"])
def ends(request: pytest.FixtureRequest) -> Iterator[Ends]:
    transport_ends = Ends(request.param)
    yield transport_ends
    transport_ends.close()


def test_a_state_arrives_and_is_measured(ends: Ends) -> None:
    ends.donor.send_checkpoint([1], step=7, state_dict=STATE, timeout=TIMEOUT)

    received = ends.joiner.recv_checkpoint(0, ends.donor.metadata(), step=7, timeout=TIMEOUT)

    assert torch.equal(received["theta"]["weight"], STATE["theta"]["weight"])
    assert received["inner"][0]["step"] == 3
    assert ends.began == 1
    assert ends.joiner.received is not None
    assert ends.joiner.received.bytes == 6 * 4 + 2 * 2
    assert ends.joiner.received.duration_s > 0
    assert ends.donor.received is None


def test_peers_connect_to_the_host_that_was_advertised(ends: Ends) -> None:
    assert ends.donor.metadata().startswith("http://127.0.0.1:")


def test_a_transfer_that_failed_was_not_received(ends: Ends) -> None:
    ends.donor.send_checkpoint([1], step=7, state_dict=STATE, timeout=TIMEOUT)

    with pytest.raises(OSError, match="HTTP Error 400"):
        ends.joiner.recv_checkpoint(0, ends.donor.metadata(), step=8, timeout=TIMEOUT)

    assert (ends.began, ends.joiner.received) == (1, None)


def test_transport_listens_on_the_advertised_address_alone(ends: Ends) -> None:
    port = urlsplit(ends.donor.metadata()).port
    listening = [
        connection.laddr for connection in psutil.Process().net_connections() if connection.status == psutil.CONN_LISTEN
    ]
    assert [address.ip for address in listening if address.port == port] == ["127.0.0.1"]


@pytest.mark.parametrize("chunks", [0, 2])
def test_a_state_arrives_over_tls_while_another_client_stalls(chunks: int) -> None:
    authority, state = Authority(), {"weight": torch.arange(300_000.0), **STATE}
    with closing(Ends(chunks, identity(authority), identity(authority))) as ends:
        ends.donor.send_checkpoint([1], step=7, state_dict=state, timeout=TIMEOUT)
        with socket.create_connection(("127.0.0.1", urlsplit(ends.donor.metadata()).port)):
            received = ends.joiner.recv_checkpoint(0, ends.donor.metadata(), step=7, timeout=timedelta(seconds=8))
    assert torch.equal(received["weight"], state["weight"])


@pytest.mark.parametrize("outsider", ["donor", "joiner"])
@pytest.mark.parametrize("plain", [True, False], ids=["plain", "another authority"])
def test_no_state_goes_to_or_comes_from_an_outsider(outsider: str, plain: bool) -> None:
    authority = Authority()
    sides: dict[str, Tls | None] = dict.fromkeys(("donor", "joiner"), identity(authority))
    sides[outsider] = None if plain else identity(Authority(), trusts=authority)
    with closing(Ends(0, **sides)) as ends:
        ends.donor.send_checkpoint([1], step=7, state_dict=STATE, timeout=TIMEOUT)
        address = ends.donor.metadata()
        if sides["joiner"] is None:
            address = address.replace("https:", "http:")
        with pytest.raises((OSError, HTTPException)):
            ends.joiner.recv_checkpoint(0, address, step=7, timeout=TIMEOUT)
