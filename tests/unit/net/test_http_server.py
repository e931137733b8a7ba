"""The server under strangers of every kind, and what it keeps of them."""

import errno
import logging
import os
import queue
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from logging.handlers import QueueHandler
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.net import http_server
from elastic_train.net.http_client import Connection, RequestFailed, request_json
from elastic_train.net.http_connection import HEAD_LIMIT
from elastic_train.net.http_server import HttpRequest, TokenServer
from tests.support.identities import TOKEN
from tests.support.waiting import soon

TIMEOUT_S = 30.0
AUTHORIZED = b"Authorization: Bearer " + TOKEN.encode() + b"\r\n"


def respond(request: HttpRequest) -> None:
    match request.path:
        case "/fails":
            raise RuntimeError("no idea")
        case "/fails/later":
            request.begin_response(10, "text/plain")
            raise RuntimeError("no idea")
        case "/short":
            request.begin_response(10, "text/plain")
            request.send(memoryview(b"short"))
        case "/mute":
            return
        case "/body":
            request.answer(request.read_json())
        case "/refuses":
            request.refuse(HTTPStatus.GONE, "not here")
        case _:
            request.answer([request.method, request.path, request.arguments])


@contextmanager
def serving(answer: Callable[[HttpRequest], None] = respond) -> Iterator[TokenServer]:
    server = TokenServer("127.0.0.1", 0, TOKEN, answer)
    try:
        yield server
    finally:
        server.close()


@pytest.fixture
def server() -> Iterator[TokenServer]:
    with serving() as started:
        yield started


def connect(server: TokenServer) -> socket.socket:
    return socket.create_connection(("127.0.0.1", int(server.address.rpartition(":")[2])), TIMEOUT_S)


def read_all(connection: socket.socket) -> bytes:
    """Until the other side ends it."""
    content = b""
    try:
        while piece := connection.recv(65536):
            content += piece
    except ConnectionError:
        # Ended while something that was sent lay unread.
        return content
    return content


def send_raw(server: TokenServer, *content: bytes) -> bytes:
    with connect(server) as connection:
        for piece in content:
            connection.sendall(piece)
        return read_all(connection)


def get(peer: Connection, target: str = "/") -> None:
    with peer.request(target, deadline=soon()) as answer:
        answer.read(answer.length)


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith(("serves ", "answers "))]


def test_requests_are_answered_in_their_order(server: TokenServer) -> None:
    request = b"GET /a?b=%%20&c=%d HTTP/1.1\r\n" + AUTHORIZED + b"\r\n"
    last = b"POST /body HTTP/1.1\r\nContent-Length: 3\r\nConnection: close\r\n" + AUTHORIZED + b"\r\n[7]"
    response = send_raw(server, request % 1 + request % 2 + last)
    assert response.count(b"HTTP/1.1 200 OK\r\n") == 3
    assert response.index(b'["GET", "/a", {"b": " ", "c": "1"}]') < response.index(b'"2"') < response.index(b"[7]")


@pytest.mark.parametrize(
    ("head", "body"),
    [
        (b"PUT / HTTP/1.1", b""),
        (b"GET / HTTP/2.0", b""),
        (b"GET / ", b""),
        (b"GET /", b""),
        (b"GET  / HTTP/1.1", b""),
        (b"", b""),
        (b"GET / HTTP/1.1\r\nTransfer-Encoding: chunked", b"0\r\n\r\n"),
        (b"GET / HTTP/1.1\r\nContent-Length: many", b""),
        (b"GET / HTTP/1.1\r\nno field", b""),
        (b"POST /body HTTP/1.1\r\nContent-Length: 9999999", b""),
        (b"POST /body HTTP/1.1\r\nContent-Length: 3", b"{{{"),
        (b"POST /body HTTP/1.1\r\nContent-Length: 100000", b"[" * 100000),
    ],
)
def test_a_malformed_request_gets_400(server: TokenServer, head: bytes, body: bytes) -> None:
    response = send_raw(server, head + b"\r\nConnection: close\r\n" + AUTHORIZED + b"\r\n" + body)
    assert response.startswith(b"HTTP/1.1 400 Bad Request\r\n")


def test_an_unread_body_is_no_request(server: TokenServer) -> None:
    hidden = b"GET /hidden HTTP/1.1\r\n" + AUTHORIZED + b"\r\n"
    response = send_raw(
        server, b"POST /refuses HTTP/1.1\r\nContent-Length: %d\r\n%b\r\n%b" % (len(hidden), AUTHORIZED, hidden)
    )
    assert response.startswith(b"HTTP/1.1 410 Gone\r\n")
    assert b"hidden" not in response


@pytest.mark.parametrize(("path", "message"), [("/fails/later", "cut off|closed"), ("/short", "cut off")])
def test_an_answer_that_is_too_short_ends_the_connection(server: TokenServer, path: str, message: str) -> None:
    with pytest.raises(RequestFailed, match=message):
        request_json(server.address, path, TOKEN, timeout_s=TIMEOUT_S)


@pytest.mark.parametrize("path", ["/fails", "/mute"])
def test_a_failing_or_silent_handler_gives_500(server: TokenServer, path: str) -> None:
    with Connection(server.address, TOKEN) as connection:
        for _ in range(2):
            with pytest.raises(RequestFailed, match="500 this could not be answered"):
                get(connection, path)


def test_garbage_is_refused_or_cut_off() -> None:
    with serving() as server:

        @given(junk=st.binary(max_size=300))
        def refuses(junk: bytes) -> None:
            with connect(server) as connection:
                connection.sendall(junk)
                connection.shutdown(socket.SHUT_WR)
                response = read_all(connection)
            assert not response or response.startswith((b"HTTP/1.1 400 ", b"HTTP/1.1 401 "))

        refuses()
        assert request_json(server.address, "/", TOKEN, timeout_s=TIMEOUT_S) == ["GET", "/", {}]


def test_a_wrong_token_ends_the_connection(server: TokenServer) -> None:
    wrong = b"GET / HTTP/1.1\r\nAuthorization: Bearer wrong\r\n\r\n"
    right = b"GET / HTTP/1.1\r\n" + AUTHORIZED + b"\r\n"
    response = send_raw(server, wrong + right)
    assert response.startswith(b"HTTP/1.1 401 ")
    assert response.count(b"HTTP/1.1") == 1
    # Nor is a client that had it once believed from then on.
    response = send_raw(server, right + wrong + right)
    assert response.count(b"HTTP/1.1 200 ") == 1
    assert response.count(b"HTTP/1.1 401 ") == 1


@pytest.mark.parametrize("beginning", [b"", AUTHORIZED, b"GET / HTTP/1.1\r\n" + AUTHORIZED, b"\0"])
def test_a_head_that_is_never_complete_is_not_waited_for(
    server: TokenServer, beginning: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "_HEAD_S", 0.1)
    with connect(server) as connection:
        connection.sendall(beginning)
        # Something now and then does not prolong it.
        connection.settimeout(0.02)
        for _ in range(10_000):
            try:
                connection.sendall(b"x")
                assert connection.recv(1) == b""
                break
            except TimeoutError:
                continue
            except ConnectionError:
                break
        else:
            pytest.fail("it still listens")


def test_an_endless_head_is_refused(server: TokenServer) -> None:
    assert send_raw(server, b"x" * HEAD_LIMIT)[:13] in (b"", b"HTTP/1.1 400 ")
    many = b"".join(b"f%d: x\r\n" % number for number in range(100))
    assert send_raw(server, b"GET / HTTP/1.1\r\n" + AUTHORIZED + many + b"\r\n").startswith(b"HTTP/1.1 400 ")


def test_an_idle_connection_ends(server: TokenServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "_IDLE_S", 0.05)
    assert send_raw(server, b"GET / HTTP/1.1\r\n" + AUTHORIZED + b"\r\n").startswith(b"HTTP/1.1 200 ")


def test_a_new_connection_evicts_the_oldest_unauthenticated_one(
    server: TokenServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "_MAX_UNAUTHENTICATED", 2)
    with Connection(server.address, TOKEN) as peer, connect(server) as first, connect(server) as second:
        # The peer is the third stranger, until it has shown the token.
        get(peer)
        assert read_all(first) == b""
        with connect(server) as third, connect(server):
            assert read_all(second) == b""
            get(peer)
            third.sendall(b"GET / HTTP/1.1\r\nConnection: close\r\n" + AUTHORIZED + b"\r\n")
            assert read_all(third).startswith(b"HTTP/1.1 200 ")


def test_the_server_accepts_again_after_a_lack_of_descriptors(
    server: TokenServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    failing = iter(range(3))
    accept = socket.socket.accept

    def accept_in_the_end(self: socket.socket) -> Any:
        if next(failing, None) is not None:
            raise OSError(errno.EMFILE, "Too many open files")
        return accept(self)

    with caplog.at_level(logging.INFO), connect(server) as stranger:
        request_json(server.address, "/", TOKEN, timeout_s=TIMEOUT_S)
        monkeypatch.setattr(socket.socket, "accept", accept_in_the_end)
        # The first may still be accepted by a call that began before.
        for _ in range(2):
            assert request_json(server.address, "/", TOKEN, timeout_s=TIMEOUT_S) == ["GET", "/", {}]
        assert next(failing, None) is None
        assert read_all(stranger) == b""
    assert {record.levelno for record in caplog.records} == {logging.INFO}
    assert "Too many open files" in caplog.text


def test_the_server_serves_again_after_a_lack_of_threads(server: TokenServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        assert send_raw(server) == b""
    assert request_json(server.address, "/", TOKEN, timeout_s=TIMEOUT_S) == ["GET", "/", {}]


def test_strangers_are_counted_rather_than_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(http_server, "_QUIET_S", 3600.0)
    with caplog.at_level(logging.INFO), serving() as server:
        for _ in range(5):
            send_raw(server, b"GET / HTTP/1.1\r\nAuthorization: Bearer secret\r\n\r\n")
    assert [record.levelno for record in caplog.records] == [logging.INFO] * 2
    assert "127.0.0.1 does not have the token of the run" in caplog.text
    assert "4 more" in caplog.text
    assert "secret" not in caplog.text


def test_a_closed_server_leaves_no_thread() -> None:
    before = set(threads())
    with serving() as server, connect(server) as silent, Connection(server.address, TOKEN) as peer:
        get(peer)
        server.close()
        left = set(threads()) - before
        for thread in left:
            thread.join(TIMEOUT_S)
        assert not [thread for thread in left if thread.is_alive()]
        assert read_all(silent) == b""


STRANGERS: list[Callable[[], bytes]] = [
    lambda: b"",
    lambda: random.randbytes(200),
    lambda: b"\r\n\r\n",
    lambda: b"GET /a HTTP/1.1\r\nAuthor",
    lambda: b"GET /a HTTP/1.1\r\n\r\n",
    lambda: b"GET /a HTTP/1.1\r\nAuthorization: Bearer wrong\r\n\r\n",
    lambda: b"POST /a HTTP/1.1\r\nAuthorization: Bearer\r\nContent-Length: 1000000\r\n\r\n" + b"x" * 2000,
    lambda: b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    lambda: b"x" * 20_000,
]


def withstand(strangers: int) -> dict[str, float]:
    """Hold the connections of so many strangers while peers ask, and look at what the server spends on them.

    By hand, with more file descriptors than strangers, from the root of the repository:
    ``python -c "import runpy; print(runpy.run_path('tests/unit/net/test_http_server.py')['withstand'](10_000))"``

    Returns:
        strangers, answers that peers got, most_threads, seconds.
    """
    lines: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    handler = QueueHandler(lines)
    http_server.logger.addHandler(handler)
    level = http_server.logger.level
    http_server.logger.setLevel(logging.INFO)
    failures: list[RequestFailed] = []
    answers = most_threads = most_files = 0
    flooded = threading.Event()
    files_before = len(os.listdir("/proc/self/fd"))
    began = time.monotonic()

    def be_a_peer(server: TokenServer) -> None:
        nonlocal answers
        with Connection(server.address, TOKEN) as kept:
            while not flooded.is_set():
                try:
                    assert request_json(server.address, "/", TOKEN, timeout_s=TIMEOUT_S) == ["GET", "/", {}]
                    get(kept)
                except RequestFailed as failure:
                    failures.append(failure)
                answers += 2

    with ExitStack() as held, serving() as server:
        peer = threading.Thread(target=be_a_peer, args=(server,))
        peer.start()
        held.callback(peer.join)
        held.callback(flooded.set)
        crowd: list[socket.socket] = []
        for number in range(strangers):
            stranger = held.enter_context(connect(server))
            crowd.append(stranger)
            # One that came earlier says a little more, if it is still there.
            for client, content in ((stranger, STRANGERS[number % len(STRANGERS)]()), (crowd[number // 2], b"x")):
                with suppress(ConnectionError):
                    client.sendall(content)
            if number % 10 == 0:
                most_threads = max(most_threads, len(threads()))
                most_files = max(most_files, len(os.listdir("/proc/self/fd")) - len(crowd) - files_before)
        flooded.set()
        peer.join()
        for stranger in crowd:
            response = read_all(stranger)
            assert not response or response.startswith((b"HTTP/1.1 400 ", b"HTTP/1.1 401 ")), response
    took = time.monotonic() - began
    http_server.logger.removeHandler(handler)
    http_server.logger.setLevel(level)

    assert not failures
    assert answers
    # An evicted connection may need a moment more to be gone.
    assert most_threads <= http_server._MAX_UNAUTHENTICATED * 3 // 2
    assert most_files <= http_server._MAX_UNAUTHENTICATED * 3 // 2
    assert lines.qsize() <= took / http_server._QUIET_S + 2
    assert all(lines.get().levelno <= logging.INFO for _ in range(lines.qsize()))
    return {"strangers": strangers, "answers": answers, "most_threads": most_threads, "seconds": round(took, 1)}


def test_a_crowd_of_strangers_keeps_no_peer_out(monkeypatch: pytest.MonkeyPatch) -> None:
    # The last of them stay until their time is up.
    monkeypatch.setattr(http_server, "_HEAD_S", 1.5)
    withstand(300)
