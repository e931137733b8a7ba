"""Requests over connections that are kept, lost and closed, to servers that mean well and to others."""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http import HTTPStatus

import pytest

from elastic_train.net import http_server
from elastic_train.net.http_client import Connection, RequestFailed, request_json
from elastic_train.net.http_server import HttpRequest, TokenServer
from tests.support.identities import TOKEN
from tests.support.waiting import soon

TIMEOUT_S = 30.0


class EchoServer:
    """Answers with what was sent; knows which thread, and so which connection, each request came over."""

    def __init__(self, port: int = 0) -> None:
        self.threads: list[threading.Thread] = []
        self.server = TokenServer("127.0.0.1", port, TOKEN, self.respond)
        self.address = self.server.address

    def respond(self, incoming: HttpRequest) -> None:
        self.threads.append(threading.current_thread())
        if incoming.path == "/none":
            incoming.refuse(HTTPStatus.NOT_FOUND, incoming.arguments.get("reason", ""))
        else:
            incoming.answer(incoming.read_json() if incoming.method == "POST" else incoming.target)


@pytest.fixture
def echo() -> Iterator[EchoServer]:
    server = EchoServer()
    yield server
    server.server.close()


@pytest.fixture
def connection(echo: EchoServer) -> Iterator[Connection]:
    with Connection(echo.address, TOKEN) as opened:
        yield opened


def get(connection: Connection, target: str, body: object = None) -> object:
    with connection.request(target, deadline=soon(), body=body) as response:
        return json.loads(response.read(response.length))


@contextmanager
def scripted(*scripts: Callable[[socket.socket], None]) -> Iterator[str]:
    """A server that does this with the first connection, that with the second, and takes no further one."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        with listener:
            listener.settimeout(TIMEOUT_S)
            for script in scripts:
                accepted, _ = listener.accept()
                with accepted:
                    accepted.settimeout(TIMEOUT_S)
                    script(accepted)

    thread = threading.Thread(target=serve)
    thread.start()
    yield f"http://127.0.0.1:{listener.getsockname()[1]}"
    thread.join()


def responding(content: bytes) -> Callable[[socket.socket], None]:
    def script(accepted: socket.socket) -> None:
        accepted.recv(65536)
        accepted.sendall(content)

    return script


def test_several_requests_go_over_one_connection(echo: EchoServer, connection: Connection) -> None:
    assert get(connection, "/a?b=c") == "/a?b=c"
    assert get(connection, "/", {"ä": [1, None]}) == {"ä": [1, None]}
    with pytest.raises(RequestFailed, match="404 not here"):
        get(connection, "/none?reason=not+here")
    assert get(connection, "/again") == "/again"
    assert len(set(echo.threads)) == 1


def test_an_answer_that_was_not_read_is_not_taken_for_the_next(echo: EchoServer, connection: Connection) -> None:
    with connection.request("/first", deadline=soon()) as response:
        response.read(1)
    assert get(connection, "/second") == "/second"
    with pytest.raises(RequestFailed, match="404"):
        get(connection, "/none?reason=" + "x" * 1000)
    assert get(connection, "/third") == "/third"
    assert len(set(echo.threads)) == 3


def test_a_connection_stays_usable_after_its_reader_raises(echo: EchoServer, connection: Connection) -> None:
    with pytest.raises(KeyError), connection.request("/first", deadline=soon()):
        raise KeyError
    with pytest.raises(RequestFailed, match="disk full"), connection.request("/first", deadline=soon()):
        raise OSError("disk full")
    assert get(connection, "/second") == "/second"


def test_a_connection_that_was_closed_meanwhile_is_made_again(
    echo: EchoServer, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "_IDLE_S", 0.0)
    assert get(connection, "/a") == "/a"
    echo.threads[0].join(TIMEOUT_S)
    assert get(connection, "/b", ["b"]) == ["b"]
    assert len(set(echo.threads)) == 2


def test_a_server_that_was_started_anew_is_found_again(echo: EchoServer, connection: Connection) -> None:
    assert get(connection, "/a") == "/a"
    echo.server.close()
    with pytest.raises(RequestFailed):
        get(connection, "/b")
    successor = EchoServer(int(echo.address.rpartition(":")[2]))
    assert get(connection, "/b") == "/b"
    successor.server.close()


def test_a_request_on_a_new_connection_is_not_retried() -> None:
    with (
        scripted(lambda accepted: None) as address,
        Connection(address, TOKEN) as connection,
        pytest.raises(RequestFailed, match=r"(?i)connection|pipe"),
    ):
        get(connection, "/")


def test_an_answer_of_the_old_protocol_ends_its_connection() -> None:
    old = responding(b"HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\n7")
    last = responding(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nConnection: close\r\n\r\n8")
    with scripted(old, last) as address, Connection(address, TOKEN) as connection:
        assert [get(connection, "/"), get(connection, "/")] == [7, 8]


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"nonsense\r\n\r\n",
        b"HTTP/1.1\r\n\r\n",
        b"HTTP/1.1 \xb2\xb2\xb2\r\n\r\n",
        b"HTTP/2.0 200 OK\r\nContent-Length: 1\r\n\r\n1",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n1\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\n\r\n1",
        b"HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n1",
        b"HTTP/1.1 204 No Content\r\n\r\n",
        b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{",
        b"x" * 100_000,
    ],
)
def test_an_invalid_response_fails_the_request(content: bytes) -> None:
    with scripted(responding(content)) as address, pytest.raises(RequestFailed, match=address):
        request_json(address, "/", TOKEN, timeout_s=TIMEOUT_S)


@pytest.mark.parametrize("beginning", [b"", b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n"])
def test_a_trickling_response_times_out_at_the_deadline(beginning: bytes) -> None:
    def dribble(accepted: socket.socket) -> None:
        accepted.sendall(beginning)
        try:
            for _ in range(10_000):
                accepted.sendall(b"x")
                accepted.settimeout(0.01)
                try:
                    if not accepted.recv(65536):
                        return
                except TimeoutError:
                    continue
        except ConnectionError:
            return

    with scripted(dribble) as address, pytest.raises(RequestFailed, match="timed out"):
        request_json(address, "/", TOKEN, timeout_s=0.2)


def wait_for_the_end(accepted: socket.socket) -> None:
    try:
        while accepted.recv(65536):
            continue
    except ConnectionError:
        return


def test_a_silent_server_hits_the_idle_timeout() -> None:
    with (
        scripted(wait_for_the_end) as address,
        Connection(address, TOKEN, idle_s=0.05) as connection,
        pytest.raises(RequestFailed, match="timed out"),
    ):
        get(connection, "/")


def test_a_request_past_its_deadline_times_out(connection: Connection) -> None:
    with pytest.raises(RequestFailed, match="timed out"), connection.request("/", deadline=time.monotonic()):
        pass


def test_closing_from_another_thread_aborts_a_request() -> None:
    asked = threading.Event()

    def hold(accepted: socket.socket) -> None:
        accepted.recv(65536)
        asked.set()
        wait_for_the_end(accepted)

    with scripted(hold) as address:
        connection = Connection(address, TOKEN)

        def close() -> None:
            asked.wait(TIMEOUT_S)
            connection.close()

        closer = threading.Thread(target=close)
        closer.start()
        with pytest.raises(RequestFailed, match="closed connection"):
            get(connection, "/")
        closer.join()
        with pytest.raises(RequestFailed, match="this side has closed it"):
            get(connection, "/")
        connection.close()


def test_closing_from_another_thread_aborts_a_connect() -> None:
    # A full queue of connections that are never accepted: the next one is not answered.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, ExitStack() as waiting:
        for _ in range(3):
            queued = waiting.enter_context(socket.socket())
            queued.setblocking(False)
            queued.connect_ex(listener.getsockname())
        connection = Connection(f"http://127.0.0.1:{listener.getsockname()[1]}", TOKEN, idle_s=TIMEOUT_S)
        failures: list[RequestFailed] = []

        def ask_in_vain() -> None:
            try:
                get(connection, "/")
            except RequestFailed as failure:
                failures.append(failure)

        asker = threading.Thread(target=ask_in_vain)
        asker.start()
        while asker.is_alive() and connection._connection is None:
            asker.join(0.01)
        connection.close()
        asker.join(TIMEOUT_S)
        assert len(failures) == 1


@pytest.mark.parametrize(
    "address",
    ["", "nonsense", "127.0.0.1:80", "http://", "http://127.0.0.1", "http://127.0.0.1:x", "ftp://a:1", "http://["],
)
def test_an_invalid_address_fails_the_request(address: str) -> None:
    with pytest.raises(RequestFailed):
        request_json(address, "/", TOKEN, timeout_s=TIMEOUT_S)


def test_read_into_fills_the_given_buffer(echo: EchoServer) -> None:
    target = bytearray(b"." * 8)
    with (
        Connection(echo.address, TOKEN) as connection,
        connection.request("/abc", deadline=time.monotonic() + TIMEOUT_S) as response,
    ):
        assert response.length == 6
        response.read_into(memoryview(target)[1:3])
        response.read_into(memoryview(target)[3:7])
        assert response.length == 0
        with pytest.raises(ConnectionError, match="too early"):
            response.read(1)
    assert target == b'."/abc".'
