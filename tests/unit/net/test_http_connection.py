"""Heads of messages, as they come in over a socket, in pieces, from any client."""

import contextlib
import socket
import time
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.net.http_connection import FIELD_LIMIT, HEAD_LIMIT, BadHead, Headers, HttpConnection
from tests.support.waiting import soon

TIMEOUT_S = 30.0


@pytest.fixture
def ends() -> Iterator[tuple[HttpConnection, socket.socket]]:
    local, remote = socket.socketpair()
    connection = HttpConnection(local)
    yield connection, remote
    connection.close()
    remote.close()


def test_a_head_is_its_first_line_and_its_fields() -> None:
    head = Headers.parse(b"POST /held HTTP/1.1\r\nContent-Length: 12\r\nHOST:a:1 \r\nConnection: Close")
    assert head.start == "POST /held HTTP/1.1"
    assert head.fields == {"content-length": "12", "host": "a:1", "connection": "Close"}
    assert head.length == 12
    assert head.is_last
    assert not Headers.parse(b"GET / HTTP/1.1").is_last
    assert Headers.parse(b"").length == 0


@pytest.mark.parametrize(
    "field",
    [
        b"no colon",
        b": no name",
        b"a name: x",
        b" folded: x",
        b"Content-Length: -1",
        b"Content-Length: ",
        b"Content-Length: 0x10",
        b"Content-Length: \xb2",
        b"Content-Length: 1\r\nContent-Length: 1",
        b"Content-Length: " + b"9" * 5000,
        b"Transfer-Encoding: chunked",
        b"\r\n".join(b"f%d: x" % number for number in range(FIELD_LIMIT + 1)),
    ],
)
def test_an_ambiguous_head_is_refused(field: bytes) -> None:
    with pytest.raises(BadHead):
        Headers.parse(b"GET / HTTP/1.1\r\n" + field)


@given(content=st.binary(max_size=200))
def test_any_bytes_parse_as_a_head_or_raise_bad_head(content: bytes) -> None:
    try:
        assert Headers.parse(content).length >= 0
    except BadHead:
        return


@given(pieces=st.lists(st.integers(1, 40), max_size=8), body=st.binary(max_size=50))
def test_messages_arrive_whole_in_whatever_pieces_they_come(pieces: list[int], body: bytes) -> None:
    message = b"GET /a HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    left = message + message
    local, remote = socket.socketpair()
    with local, remote:
        connection = HttpConnection(local)
        for size in pieces:
            remote.sendall(left[:size])
            left = left[size:]
        remote.sendall(left)
        for _ in range(2):
            assert connection.wait(TIMEOUT_S)
            head = connection.read_head(soon(), TIMEOUT_S)
            assert head.start == "GET /a HTTP/1.1"
            received = bytearray(head.length)
            connection.read_into(memoryview(received), soon(), TIMEOUT_S)
            assert received == body


def test_reading_a_head_times_out_and_can_be_resumed(ends: tuple[HttpConnection, socket.socket]) -> None:
    connection, remote = ends
    remote.sendall(b"GET / HTTP/1.1\r\n")
    with pytest.raises(TimeoutError):
        connection.read_head(soon(), 0.01)
    with pytest.raises(TimeoutError):
        connection.read_head(time.monotonic(), TIMEOUT_S)
    remote.sendall(b"\r\n")
    assert connection.read_head(soon(), TIMEOUT_S).start == "GET / HTTP/1.1"


def test_a_head_above_the_limit_is_refused(ends: tuple[HttpConnection, socket.socket]) -> None:
    connection, remote = ends
    remote.sendall(b"x" * HEAD_LIMIT)
    with pytest.raises(BadHead, match="more than"):
        connection.read_head(soon(), TIMEOUT_S)


def test_reading_from_a_closed_connection_raises(ends: tuple[HttpConnection, socket.socket]) -> None:
    connection, remote = ends
    remote.sendall(b"GET / HTTP/1.1\r\n")
    remote.close()
    with pytest.raises(ConnectionError):
        connection.read_head(soon(), TIMEOUT_S)
    with pytest.raises(ConnectionError):
        connection.read_into(memoryview(bytearray(100)), soon(), TIMEOUT_S)


def test_wait_returns_false_on_timeout_or_close(ends: tuple[HttpConnection, socket.socket]) -> None:
    connection, remote = ends
    assert not connection.wait(0.01)
    remote.close()
    assert not connection.wait(TIMEOUT_S)


def test_a_cut_off_connection_neither_sends_nor_receives(ends: tuple[HttpConnection, socket.socket]) -> None:
    connection, remote = ends
    connection.cut_off()
    connection.cut_off()
    with pytest.raises(ConnectionError):
        connection.send(b"x", soon(), TIMEOUT_S)
    with pytest.raises(ConnectionError):
        connection.read_head(soon(), TIMEOUT_S)
    assert remote.recv(1) == b""


@pytest.mark.parametrize("extra", [0, 1])
def test_a_head_may_have_as_many_bytes_as_the_limit(extra: int) -> None:
    near, far = socket.socketpair()
    with near, far:
        connection = HttpConnection(near)
        # The head arrives in two pieces, each below the limit.
        far.sendall(b"x")
        assert connection.wait(60.0)
        far.sendall(b"x" * (HEAD_LIMIT - 5 + extra) + b"\r\n\r\n")
        with pytest.raises(BadHead) if extra else contextlib.nullcontext():
            connection.read_head(time.monotonic() + 60.0, 60.0)
