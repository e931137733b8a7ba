"""HTTP client for the run's servers, with a deadline for each whole request. It never uses a proxy."""

from __future__ import annotations

import json
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any, Self
from urllib.parse import urlsplit

from elastic_train import runtime
from elastic_train.net.bounded_json import parse_json
from elastic_train.net.http_connection import BadHead, Headers, HttpConnection
from elastic_train.net.tls import Tls

_IDLE_S = 10.0
"""Idle timeout, independent of the request's deadline."""
_JSON_LIMIT = 16 << 20
_REASON_LIMIT = 300
_STATUS_LINE = re.compile(r"(HTTP/1\.[01]) ([0-9]{3})(?: .*)?")
_CLOSED_MEANWHILE = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)


class RequestFailed(Exception):
    """A request got no valid response. The message names the server and the cause."""


class RequestRefused(RequestFailed):
    """The server responded with an error status."""


class HttpResponse:
    """A response whose body is read as it arrives."""

    def __init__(self, head: Headers, connection: HttpConnection, deadline: float, idle_s: float) -> None:
        """
        Raises:
            BadHead: the status line is invalid.
        """
        if (line := _STATUS_LINE.fullmatch(head.start)) is None:
            raise BadHead(f"{head.start[:80]!r} is not an HTTP status line")
        self._connection = connection
        self._deadline = deadline
        self._idle_s = idle_s
        self.status = int(line[2])
        self._is_last = line[1] == "HTTP/1.0" or head.is_last or "content-length" not in head.fields
        self.content_type = head.fields.get("content-type", "")
        """The content type."""
        self.length = head.length
        """Bytes that are still to be read."""

    @property
    def keeps_alive(self) -> bool:
        """Whether it was read to its end and another request may follow on its connection."""
        return not self.length and not self._is_last

    def end_connection(self) -> None:
        """Prevent reuse of the connection."""
        self._is_last = True

    def read(self, size: int) -> bytes:
        """Read exactly ``size`` bytes. Raises OSError."""
        content = bytearray(size)
        self.read_into(memoryview(content))
        return bytes(content)

    def read_into(self, target: memoryview) -> None:
        """Fill the byte view ``target``.

        Raises:
            OSError: timeout, or the response is too short.
        """
        available = target[: self.length]
        self._connection.read_into(available, self._deadline, self._idle_s)
        self.length -= len(available)
        if len(available) < len(target):
            raise ConnectionError("the answer ends too early")


class Connection:
    """A keep-alive connection to one server. One thread sends requests at a time; any thread may close it."""

    def __init__(self, address: str, token: str, *, idle_s: float = _IDLE_S, tls: Tls | None = None) -> None:
        """Connects with the first request.

        Args:
            address: ``http://host:port``, or ``https://host:port``, for which ``tls`` is needed.
            idle_s: idle timeout during a request.
        """
        self._address = address
        self._token = token
        self._idle_s = idle_s
        self._tls = tls
        self._connection: HttpConnection | None = None
        self._in_request = False
        self._closed = False
        self._lock = runtime.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close permanently. A request in another thread fails at once. Idempotent."""
        with self._lock:
            self._closed = True
            if self._connection is None:
                return
            self._connection.cut_off()
            if not self._in_request:
                self._connection.close()
                self._connection = None

    @contextmanager
    def request(self, target: str, *, deadline: float, body: object = None) -> Iterator[HttpResponse]:
        """Request ``target``. Reconnect and retry if the server has closed the connection since the last request.

        An answer that is not read to its end closes the connection, and the next request makes a new one.

        Args:
            deadline: on ``runtime.monotonic()``, from connecting to the last byte of the response.
            body: sent along as JSON, by POST; None: a GET.

        Raises:
            RequestRefused: the answer is an error.
            RequestFailed: no connection, no response, or a timeout. Also wraps an OSError or ValueError from the
                ``with`` block.
        """
        with self._lock:
            self._in_request = True
        response = None
        try:
            response = self._send(self._message(target, body), deadline)
            if response.status != HTTPStatus.OK:
                reason = response.read(min(response.length, _REASON_LIMIT)).decode(errors="replace")
                raise RequestRefused(f"{self._address}{target} is refused: {response.status} {reason}")
            yield response
        except (OSError, ValueError) as error:
            raise RequestFailed(f"{self._address}{target}: {str(error) or type(error).__name__}") from error
        finally:
            with self._lock:
                self._in_request = False
                if self._connection is not None and (self._closed or response is None or not response.keeps_alive):
                    self._connection.close()
                    self._connection = None

    def upgrade(self, target: str, *, deadline: float) -> socket.socket:
        """Request ``target``, and take the connection over for another protocol. Errors as for ``request``."""
        with self.request(target, deadline=deadline) as response:
            response.read(min(response.length, _REASON_LIMIT))
            response.end_connection()
            assert self._connection is not None, "it is kept during a request"
            return self._connection.detach()

    def _message(self, target: str, body: object) -> bytes:
        host = urlsplit(self._address).netloc
        head = f"Host: {host}\r\nAuthorization: Bearer {self._token}\r\n"
        if body is None:
            return f"GET {target} HTTP/1.1\r\n{head}\r\n".encode("iso-8859-1")
        content = json.dumps(body).encode()
        head += f"Content-Type: application/json\r\nContent-Length: {len(content)}\r\n"
        return f"POST {target} HTTP/1.1\r\n{head}\r\n".encode("iso-8859-1") + content

    def _send(self, message: bytes, deadline: float) -> HttpResponse:
        if self._connection is not None:
            try:
                return self._round_trip(self._connection, message, deadline)
            except _CLOSED_MEANWHILE:
                # A server may close an idle connection while a request is on its way.
                self._drop_connection()
        connection = self._connect(deadline)
        connection.handshake(deadline, self._idle_s)
        return self._round_trip(connection, message, deadline)

    def _round_trip(self, connection: HttpConnection, message: bytes, deadline: float) -> HttpResponse:
        connection.send(message, deadline, self._idle_s)
        return HttpResponse(connection.read_head(deadline, self._idle_s), connection, deadline, self._idle_s)

    def _connect(self, deadline: float) -> HttpConnection:
        parts = urlsplit(self._address)
        scheme = "http" if self._tls is None else "https"
        if parts.scheme != scheme or not parts.hostname or not parts.port:
            raise ValueError(f"expected an address of the form {scheme}://host:port")
        context = None if self._tls is None else self._tls.client_context()
        failure = OSError("the host has no address")
        for family, kind, protocol, _, address in socket.getaddrinfo(
            parts.hostname, parts.port, type=socket.SOCK_STREAM
        ):
            sock = socket.socket(family, kind, protocol)
            if context is not None:
                sock = context.wrap_socket(sock, do_handshake_on_connect=False)
            connection = self._set_connection(HttpConnection(sock))
            try:
                connection.connect(address, deadline, self._idle_s)
            except OSError as error:
                self._drop_connection()
                failure = error
                continue
            return connection
        raise failure

    def _set_connection(self, connection: HttpConnection) -> HttpConnection:
        with self._lock:
            if self._closed:
                connection.close()
                raise ConnectionAbortedError("this side has closed it")
            self._connection = connection
            return connection

    def _drop_connection(self) -> None:
        with self._lock:
            if self._connection is not None:
                self._connection.close()
                self._connection = None


def request_json(
    address: str, target: str, token: str, *, timeout_s: float, body: object = None, tls: Tls | None = None
) -> Any:
    """Send a single request to ``address``, which is as for ``Connection``, and return the JSON response.

    Args:
        timeout_s: from connecting to the last byte of the response. The idle timeout is ten seconds.
        body: sent along as JSON, by POST; None: a GET.

    Raises:
        RequestFailed: no connection, no response, an error status, a timeout, or a response that is not JSON.
    """
    deadline = runtime.monotonic() + timeout_s
    with (
        Connection(address, token, tls=tls) as connection,
        connection.request(target, deadline=deadline, body=body) as response,
    ):
        if response.length > _JSON_LIMIT:
            raise ValueError(f"an answer of {response.length} bytes, above the limit of {_JSON_LIMIT}")
        return parse_json(response.read(response.length))
