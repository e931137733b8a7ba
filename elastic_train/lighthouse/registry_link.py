"""A client's one connection to the registry. It carries the client's calls, and the changes that the registry pushes.

It begins as ``GET /link``, which checks token and certificate. Then both sides send lines of JSON:

- ``{"id", "target", "body"}``: a call. ``RegistryServer`` knows the targets, and ``members`` their bodies.
- ``{"id", "answer"}``, ``{"id", "refused"}`` or ``{"id", "failed"}``: its result, after the membership that it left.
- ``{"changes"}``: what has changed since the last such line. The first has everything.
- ``{}``: the client's first line, and its ping. The server returns it.
"""

from __future__ import annotations

import itertools
import json
import select
import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from elastic_train import runtime
from elastic_train.net.bounded_json import parse_json
from elastic_train.net.http_client import Connection, RequestFailed, RequestRefused
from elastic_train.net.outage import OutageLogger
from elastic_train.net.tls import Tls

LINK_ROUTE = "/link"
PING = b"{}\n"


_PING_S = 5.0
_SILENCE_S = 10.0
"""Without a response for so long, connect again. After a partition, TCP alone would take up to minutes to resume."""
_CONNECT_S = 5.0
_FIRST_PAUSE_S = 0.1
_LONGEST_PAUSE_S = 2.0
_POLL_MS = 1000
_LINE_LIMIT = 64 << 20
_CHUNK_BYTES = 1 << 16
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Call(NamedTuple):
    """A request to the registry."""

    target: str
    body: Any


class _PendingCall(NamedTuple):
    line: bytes
    future: runtime.Future[Any]


def encode(message: object) -> bytes:
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


class LinkEnd:
    """One end of a link. It never blocks. Any thread may send, and one receives."""

    def __init__(self, connection: socket.socket, limit: int) -> None:
        """
        Args:
            limit: bytes of a line that is received.
        """
        connection.setblocking(False)
        self.descriptor = connection.fileno()
        self.received_at = runtime.monotonic()
        self._connection = connection
        self._limit = limit
        self._received = bytearray()
        self._unsent = bytearray()
        # OpenSSL allows one call at a time.
        self._lock = runtime.Lock()

    @property
    def has_unsent(self) -> bool:
        """Whether bytes wait for the next ``send``."""
        return bool(self._unsent)

    def send(self, lines: bytes = b"") -> None:
        """Send as much as the kernel takes, and keep the rest. The receiving thread learns of an error."""
        with self._lock:
            self._unsent += lines
            try:
                while self._unsent:
                    del self._unsent[: self._connection.send(self._unsent[:_CHUNK_BYTES])]
            except _WOULD_BLOCK:
                return
            except OSError:
                self._unsent.clear()
                self._shut_down()

    def receive(self) -> list[dict[str, Any]]:
        """Return the next messages, if any are complete. Call it when the descriptor is readable.

        Raises:
            OSError: the connection has ended.
            ValueError: a line is too long, or no JSON object.
        """
        with self._lock:
            try:
                # More than a TLS record, so that nothing stays behind in OpenSSL.
                chunk = self._connection.recv(_CHUNK_BYTES)
            except _WOULD_BLOCK:
                return []
        if not chunk:
            raise ConnectionAbortedError("the other side has closed the link")
        self.received_at = runtime.monotonic()
        self._received += chunk
        if len(self._received) > self._limit:
            raise ValueError(f"a line of more than {self._limit} bytes")
        if b"\n" not in chunk:
            return []
        *lines, self._received = self._received.split(b"\n")
        messages = [parse_json(line) for line in lines]
        if not all(isinstance(message, dict) for message in messages):
            raise ValueError("a line is no JSON object")
        return messages

    def cut_off(self) -> None:
        """End the connection from any thread."""
        with self._lock:
            self._shut_down()

    def close(self) -> None:
        """Release the descriptor, in the receiving thread."""
        with self._lock:
            self._connection.close()

    def _shut_down(self) -> None:
        with suppress(OSError):
            # Not TLS's own shutdown, after which the socket would send plain text.
            socket.socket.shutdown(self._connection, socket.SHUT_RDWR)


class Link:
    """Keeps the connection in a thread, and makes it again whenever it is lost; thread-safe."""

    def __init__(
        self,
        url: str,
        token: str,
        tls: Tls | None,
        *,
        on_changes: Callable[[Any, bool], Iterable[Call]],
        outage: OutageLogger,
    ) -> None:
        """
        Args:
            on_changes: called in the link's thread with the JSON of changes, and whether they are a connection's first.
                It returns the calls that must precede all others, and may raise ValueError.
        """
        self._url = url
        self._token = token
        self._tls = tls
        self._on_changes = on_changes
        self._outage = outage
        self._call_ids = itertools.count(1)
        self._calls: dict[int, _PendingCall] = {}
        """The unanswered calls, in their order."""
        self._end: LinkEnd | None = None
        self._is_closed = False
        self._call_waiting = runtime.Event()
        self._lock = runtime.Lock()
        runtime.Thread(target=self._keep_connected, name="registry link", daemon=True).start()

    def call(self, target: str, body: Any = None) -> runtime.Future[Any]:
        """Send a call. If the connection is lost, it is repeated on the next, so it must be idempotent.

        The future fails with RequestRefused, or with RequestFailed once an attempt to connect has failed.
        """
        future: runtime.Future[Any] = runtime.Future()
        with self._lock:
            if self._is_closed:
                future.set_exception(RequestFailed(f"the link to {self._url} is closed"))
                return future
            call_id = next(self._call_ids)
            line = encode({"id": call_id, "target": target, "body": body})
            self._calls[call_id] = _PendingCall(line, future)
            if self._end is None:
                self._call_waiting.set()
            else:
                self._end.send(line)
        return future

    def close(self) -> None:
        """End the connection and its thread, without waiting. Idempotent."""
        # No lock: the garbage collector may call this in a thread that holds one.
        self._is_closed = True
        if (end := self._end) is not None:
            runtime.Thread(target=end.cut_off, daemon=True).start()

    def _keep_connected(self) -> None:
        pause_s = _FIRST_PAUSE_S
        while not self._is_closed:
            with self._lock:
                self._call_waiting.clear()
                tried = list(self._calls)
            began = runtime.monotonic()
            try:
                self._serve(self._connect())
            except (RequestFailed, OSError, ValueError) as error:
                failure = error if isinstance(error, RequestFailed) else RequestFailed(f"{self._url}: {error}")
            with self._lock:
                was_linked, self._end = self._end is not None, None
            if was_linked:
                # A call that two connections did not answer may be what ends them.
                self._fail(tried, failure)
                pause_s = _FIRST_PAUSE_S
                if self._calls or runtime.monotonic() - began > _FIRST_PAUSE_S:
                    continue
            elif not self._is_closed:
                self._outage.record_failure(failure)
                self._fail(tried, failure)
            # The jitter spreads the handshakes.
            self._call_waiting.wait(pause_s * runtime.chance.uniform(0.5, 1.0))
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        with self._lock:
            unanswered = list(self._calls)
        self._fail(unanswered, RequestFailed(f"the link to {self._url} is closed"))

    def _connect(self) -> LinkEnd:
        with Connection(self._url, self._token, tls=self._tls) as connection:
            return LinkEnd(connection.upgrade(LINK_ROUTE, deadline=runtime.monotonic() + _CONNECT_S), _LINE_LIMIT)

    def _serve(self, end: LinkEnd) -> None:
        """Receive until the connection fails, which always raises."""
        poller, pinged_at = select.poll(), runtime.monotonic()
        try:
            end.send(PING)
            while not self._is_closed:
                poller.register(end.descriptor, select.POLLIN | (select.POLLOUT if end.has_unsent else 0))
                if poller.poll(_POLL_MS):
                    end.send()
                    for message in end.receive():
                        self._handle_message(message, end)
                elif pinged_at < end.received_at < runtime.monotonic() - _PING_S:
                    pinged_at = runtime.monotonic()
                    end.send(PING)
                elif end.received_at <= pinged_at < runtime.monotonic() - (_SILENCE_S - _PING_S):
                    raise TimeoutError("no response")
            raise ConnectionAbortedError("this side has closed the link")
        finally:
            end.close()

    def _handle_message(self, message: dict[str, Any], end: LinkEnd) -> None:
        if "changes" in message:
            is_first = self._end is None
            urgent = self._on_changes(message["changes"], is_first)
            end.send(b"".join(encode({"id": 0, "target": target, "body": body}) for target, body in urgent))
            if is_first:
                self._outage.record_success()
                with self._lock:
                    self._end = end
                    end.send(b"".join(call.line for call in self._calls.values()))
        elif type(call_id := message.get("id")) is int and (future := self._pop(call_id)) is not None:
            if "refused" in message:
                future.set_exception(RequestRefused(f"{self._url} refuses the call: {message['refused']!s:.300}"))
            elif "answer" in message:
                future.set_result(message["answer"])
            else:
                future.set_exception(RequestFailed(f"{message.get('failed')!s:.300}"))

    def _pop(self, call_id: int) -> runtime.Future[Any] | None:
        with self._lock:
            call = self._calls.pop(call_id, None)
        return None if call is None else call.future

    def _fail(self, call_ids: Iterable[int], error: RequestFailed) -> None:
        for call_id in call_ids:
            if (future := self._pop(call_id)) is not None:
                future.set_exception(type(error)(str(error)))
