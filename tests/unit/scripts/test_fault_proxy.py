"""The proxy that disturbs transfers in tests strikes at the byte that it is given."""

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from scripts.testbed.fault_proxy import FaultProxy, NetworkFault
from tests.support.canned_server import CannedServer


@pytest.fixture
def answers() -> Iterator[CannedServer]:
    with closing(CannedServer(b"x" * 20_000)) as server:
        yield server


def passed_on(answers: CannedServer, act: NetworkFault, after: int, request: bytes) -> bytes:
    with closing(FaultProxy(answers.address, act, after)) as proxy:
        port = int(proxy.address.rpartition(":")[2])
        with socket.create_connection(("127.0.0.1", port), 30.0) as connection:
            connection.sendall(request)
            received = b""
            while data := connection.recv(65536):
                received += data
    return received


@pytest.mark.parametrize(
    ("act", "request_line", "wrong"),
    [
        (NetworkFault.FLIP, b"GET /part", 1),
        (NetworkFault.FLIP, b"GET /manifest", 0),
        (NetworkFault.MISLEAD, b"GET /manifest", 1),
        (NetworkFault.MISLEAD, b"GET /part", 0),
    ],
)
def test_a_bit_is_flipped_where_it_should_be(
    answers: CannedServer, act: NetworkFault, request_line: bytes, wrong: int
) -> None:
    received = passed_on(answers, act, 100, request_line)
    assert len(received) == 20_000
    assert len(received) - received.count(b"x") == wrong
    assert act is NetworkFault.FLIP or received.find(b"|") == (100 if wrong else -1)


def test_a_cut_comes_after_as_many_bytes_as_it_should(answers: CannedServer) -> None:
    assert passed_on(answers, NetworkFault.CUT, 12_345, b"GET /part") == b"x" * 12_345
