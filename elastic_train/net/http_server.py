"""An HTTP server that requires the run's token. The peer servers and the registry use it.

It runs inside training processes, and untrusted clients can reach it. So unauthenticated connections are limited in
number (a new one evicts the oldest), time and size. Together they cause at most one log line a second.
"""

from __future__ import annotations

import hmac
import json
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Protocol
from urllib.parse import parse_qsl

from elastic_train import runtime
from elastic_train.net.bounded_json import parse_json
from elastic_train.net.http_connection import BadHead, Headers, HttpConnection
from elastic_train.net.tls import Tls

logger = logging.getLogger(__name__)

_MAX_UNAUTHENTICATED = 64
"""Maximum of unauthenticated connections, each with its thread."""
_HEAD_S = 5.0
"""How long the head of a request may take, with TLS's handshake if there is one."""
_SILENCE_S = 30.0
"""How long the other side may take for the body of its request, or for a piece of the answer."""
_IDLE_S = 30.0
"""How long a connection is kept for the next request."""
BODY_LIMIT = 1 << 20
# Large enough for a burst of peers, or for a peer behind many unauthenticated clients.
_BACKLOG = 1024
_POLL_S = 0.05
_CLOSE_S = 1.0
_QUIET_S = 1.0


class BadRequest(ValueError):
    """A request is malformed."""


class Closeable(Protocol):
    """An object with ``close``."""

    def close(self) -> None: ...


class HttpRequest:
    """One authenticated request, with the methods to respond."""

    def __init__(
        self, connection: HttpConnection, peer: str, head: Headers, connection_state: dict[str, Closeable]
    ) -> None:
        """
        Args:
            peer: the client's address, for the log.
            connection_state: state shared by the requests of this connection.

        Raises:
            BadRequest: the request line is invalid.
        """
        match head.start.split(" "):
            case ["GET" | "POST" as method, target, "HTTP/1.0" | "HTTP/1.1" as version]:
                pass
            case _:
                raise BadRequest("expected a GET or POST of HTTP/1.1")
        self.method = method
        self.target = target
        self.connection_state = connection_state
        """Objects kept for later requests on this connection; closed with the connection."""
        self._connection = connection
        self._peer = peer
        self._unread = head.length
        self._unsent: int | None = None
        self._is_last = version == "HTTP/1.0" or head.is_last

    @property
    def path(self) -> str:
        """The path without the query, such as ``/status``."""
        return self.target.partition("?")[0]

    @property
    def arguments(self) -> dict[str, str]:
        """The query parameters."""
        return dict(parse_qsl(self.target.partition("?")[2], keep_blank_values=True))

    @property
    def has_begun(self) -> bool:
        """Whether an answer was begun."""
        return self._unsent is not None

    @property
    def keeps_alive(self) -> bool:
        """Whether all was read and answered, and another request may follow."""
        return self._unsent == 0 and not self._is_last

    def read_json(self) -> Any:
        """Read the JSON body. Raises BadRequest."""
        if self._unread > BODY_LIMIT:
            raise BadRequest(f"a body of {self._unread} bytes, above the limit of {BODY_LIMIT}")
        body = bytearray(self._unread)
        self._connection.read_into(memoryview(body), runtime.monotonic() + _SILENCE_S, _SILENCE_S)
        self._unread = 0
        try:
            return parse_json(body)
        except ValueError as error:
            raise BadRequest(f"the body is not JSON: {error}") from error

    def answer(self, value: object) -> None:
        """Answer with JSON."""
        self._send_response(HTTPStatus.OK, "application/json", json.dumps(value).encode())

    def refuse(self, status: HTTPStatus, text: str) -> None:
        """Respond with an error status and a message."""
        self._send_response(status, "text/plain; charset=utf-8", text.encode())

    def upgrade(self) -> socket.socket:
        """Answer, and take the connection over for a protocol in which the client speaks first."""
        self.answer({})
        self._is_last = True
        return self._connection.detach()

    def begin_response(self, length: int, content_type: str) -> None:
        """Begin a response of ``length`` bytes, to be sent with ``send``. A short body ends the connection.

        Raises:
            OSError: as for ``send``.
        """
        self._transmit(self._start_response(length, content_type, HTTPStatus.OK))

    def send(self, content: memoryview) -> None:
        """Send bytes of the response without a copy.

        Raises:
            OSError: the connection is closed or timed out.
        """
        self._transmit(content)
        self._unsent = (self._unsent or 0) - len(content)

    @property
    def prefers_sendfile(self) -> bool:
        """Whether ``send_file`` saves anything. Raises OSError."""
        return self._connection.prefers_sendfile

    def send_file(self, file: int, start: int, size: int) -> None:
        """Send bytes of a file in the response, without a copy.

        They can change until received, so a checksum must follow (``HttpConnection.send_file``).

        Args:
            file: descriptor.

        Raises:
            OSError: as for ``send``.
        """
        self._connection.send_file(file, start, size, float("inf"), _SILENCE_S)
        self._unsent = (self._unsent or 0) - size

    def cut_off(self) -> None:
        """End the connection from another thread.

        Later writes to memory are never sent, except in file pages that are already in transit.
        """
        self._connection.cut_off()

    def _send_response(self, status: HTTPStatus, content_type: str, body: bytes) -> None:
        self._transmit(self._start_response(len(body), content_type, status) + body)
        self._unsent = 0

    def _start_response(self, length: int, content_type: str, status: HTTPStatus) -> bytes:
        logger.debug("%s: %s %s: %d", self._peer, self.method, self.target, status)
        # An unread body would be parsed as the next request.
        self._is_last = self._is_last or self._unread > 0
        self._unsent = length
        return _response_head(status, content_type, length, self._is_last)

    def _transmit(self, content: bytes | memoryview) -> None:
        self._connection.send(content, float("inf"), _SILENCE_S)


class TokenServer:
    """Listens from construction until ``close``, with one thread per connection."""

    def __init__(
        self, host: str, port: int, token: str, respond: Callable[[HttpRequest], None], *, tls: Tls | None = None
    ) -> None:
        """
        Args:
            host: name or address to listen at, and under which others connect.
            port: 0: any that is free.
            respond: called in the connection's thread; must answer or refuse the request.
            tls: None: plain text, for private networks.

        Raises:
            OSError: it cannot listen there.
            ValueError: the token is empty, or the TLS files are invalid.
        """
        if not token:
            raise ValueError("a server needs a token, or it would accept any client")
        self._token = f"Bearer {token}".encode()
        self._respond = respond
        self._context = None if tls is None else tls.server_context()
        self._connections = _Connections()
        self._rejections = _RejectionLog()
        self._closing = runtime.Event()
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        self._listener = socket.create_server((host, port), family=family, backlog=_BACKLOG)
        # ``close`` interrupts ``accept`` by a shutdown. This is for kernels that ignore it.
        self._listener.settimeout(_CLOSE_S)
        name = f"[{host}]" if ":" in host else host
        scheme = "http" if tls is None else "https"
        self.address = f"{scheme}://{name}:{self._listener.getsockname()[1]}"
        self._thread = runtime.Thread(target=self._listen, name=f"serves {self.address}", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening and cut off every connection. Idempotent."""
        self._closing.set()
        self._connections.cut_off_all()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        # A handler may stay busy for longer: do not wait for it.
        self._connections.wait_until_gone(_CLOSE_S)
        self._rejections.flush()

    def _listen(self) -> None:
        while not self._closing.is_set():
            try:
                sock, address = self._listener.accept()
            except TimeoutError:
                continue
            except OSError as error:
                if self._closing.is_set():
                    return
                # Usually a temporary lack of file descriptors. Free an unauthenticated connection's first.
                self._rejections.note(f"a connection could not be accepted: {error}")
                self._connections.cut_off_oldest()
                self._closing.wait(_POLL_S)
                continue
            self._accept(sock, str(address[0]))

    def _accept(self, sock: socket.socket, peer: str) -> None:
        try:
            if self._context is not None:
                sock = self._context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except OSError as error:
            sock.close()
            self._rejections.note(f"a connection of {peer} ended at once: {error}")
            return
        connection = HttpConnection(sock)
        if not self._connections.admit(connection):
            connection.close()
            return
        thread = runtime.Thread(
            target=self._run_connection, args=(connection, peer), name=f"answers {peer}", daemon=True
        )
        try:
            thread.start()
        except RuntimeError as error:
            self._rejections.note(f"a connection of {peer} gets no thread: {error}")
            self._connections.remove(connection)

    def _run_connection(self, connection: HttpConnection, peer: str) -> None:
        try:
            self._serve_connection(connection, peer)
        except OSError as error:
            if self._connections.is_authenticated(connection):
                logger.info("a connection of %s broke: %r", peer, error)
            else:
                self._rejections.note(f"{peer} did not show the token of the run: {error}")
        finally:
            self._connections.remove(connection)

    def _serve_connection(self, connection: HttpConnection, peer: str) -> None:
        connection_state: dict[str, Closeable] = {}
        try:
            self._answer_requests(connection, peer, connection_state)
        finally:
            for resource in connection_state.values():
                resource.close()

    def _answer_requests(self, connection: HttpConnection, peer: str, connection_state: dict[str, Closeable]) -> None:
        deadline = runtime.monotonic() + _HEAD_S
        connection.handshake(deadline, _HEAD_S)
        while True:
            try:
                head = connection.read_head(deadline, _HEAD_S)
                if not self._has_token(head):
                    self._rejections.note(f"{peer} does not have the token of the run")
                    _reject(connection, HTTPStatus.UNAUTHORIZED, "this needs the token of the run")
                    return
                request = HttpRequest(connection, peer, head, connection_state)
            except (BadHead, BadRequest) as error:
                self._rejections.note(f"{peer} sent an invalid request")
                _reject(connection, HTTPStatus.BAD_REQUEST, str(error))
                return
            self._connections.mark_authenticated(connection)
            self._serve(request)
            if not request.keeps_alive or not connection.wait(_IDLE_S):
                return
            deadline = runtime.monotonic() + _HEAD_S

    def _has_token(self, head: Headers) -> bool:
        authorization = head.fields.get("authorization", "").encode("iso-8859-1")
        return hmac.compare_digest(authorization, self._token)

    def _serve(self, request: HttpRequest) -> None:
        try:
            self._respond(request)
        except BadRequest as error:
            request.refuse(HTTPStatus.BAD_REQUEST, str(error))
        except OSError:
            raise
        except Exception:
            logger.exception("%s could not be answered", request.path)
        if not request.has_begun:
            request.refuse(HTTPStatus.INTERNAL_SERVER_ERROR, "this could not be answered")


class _Connections:
    """The open connections, and the unauthenticated ones in order of arrival."""

    def __init__(self) -> None:
        self._open: set[HttpConnection] = set()
        self._unauthenticated: dict[HttpConnection, None] = {}
        self._is_closed = False
        self._changed = runtime.Condition()

    def admit(self, connection: HttpConnection) -> bool:
        """Add a connection. Return False if the server is closed.

        At the limit, evict the oldest unauthenticated connection and wait for its thread. A peer sends the token in its
        first bytes, so it is rarely the oldest.
        """
        with self._changed:
            while len(self._unauthenticated) >= _MAX_UNAUTHENTICATED and not self._is_closed:
                self.cut_off_oldest()
                self._changed.wait()
            if not self._is_closed:
                self._open.add(connection)
                self._unauthenticated[connection] = None
            return not self._is_closed

    def mark_authenticated(self, connection: HttpConnection) -> None:
        """Mark a connection as authenticated."""
        with self._changed:
            self._unauthenticated.pop(connection, None)
            self._changed.notify_all()

    def is_authenticated(self, connection: HttpConnection) -> bool:
        with self._changed:
            return connection not in self._unauthenticated

    def remove(self, connection: HttpConnection) -> None:
        """Close and remove a connection."""
        with self._changed:
            # Under the lock, so that no thread shuts down a descriptor that has been reused.
            connection.close()
            self._open.discard(connection)
            self._unauthenticated.pop(connection, None)
            self._changed.notify_all()

    def cut_off_oldest(self) -> None:
        """Evict the oldest unauthenticated connection, if any."""
        with self._changed:
            for connection in self._unauthenticated:
                connection.cut_off()
                return

    def cut_off_all(self) -> None:
        """Shut down all connections, and reject new ones."""
        with self._changed:
            self._is_closed = True
            for connection in self._open:
                connection.cut_off()
            self._changed.notify_all()

    def wait_until_gone(self, timeout_s: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._open, timeout_s)


class _RejectionLog:
    """Logs rejected connections, at most one line a second."""

    def __init__(self) -> None:
        self._quiet_until = 0.0
        self._suppressed = 0
        self._lock = runtime.Lock()

    def note(self, text: str) -> None:
        """Log this, or count it."""
        with self._lock:
            now = runtime.monotonic()
            if now < self._quiet_until:
                self._suppressed += 1
                return
            self._quiet_until = now + _QUIET_S
            suppressed, self._suppressed = self._suppressed, 0
        logger.info("%s%s", text, f"; {suppressed} like that before" if suppressed else "")

    def flush(self) -> None:
        """Log how many were only counted since the last line."""
        with self._lock:
            suppressed, self._suppressed = self._suppressed, 0
        if suppressed:
            logger.info("%d more clients did not show the token of the run", suppressed)


def _reject(connection: HttpConnection, status: HTTPStatus, text: str) -> None:
    body = text.encode()
    head = _response_head(status, "text/plain; charset=utf-8", len(body), is_last=True)
    connection.send(head + body, float("inf"), _HEAD_S)


def _response_head(status: HTTPStatus, content_type: str, length: int, is_last: bool) -> bytes:
    """Return the status line and headers of a response."""
    lines = [f"HTTP/1.1 {status.value} {status.phrase}", f"Content-Type: {content_type}", f"Content-Length: {length}"]
    if status is HTTPStatus.UNAUTHORIZED:
        lines.append("WWW-Authenticate: Bearer")
    if is_last:
        lines.append("Connection: close")
    return "".join(f"{line}\r\n" for line in [*lines, ""]).encode()
