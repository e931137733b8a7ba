"""The server's side of all links (``registry_link``): one thread answers their calls and pushes the changes."""

from __future__ import annotations

import logging
import selectors
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, NamedTuple

from elastic_train import runtime
from elastic_train.lighthouse.registry_link import LINK_ROUTE, PING, LinkEnd, encode
from elastic_train.lighthouse.versioned_state import VersionedState
from elastic_train.net.http_client import RequestRefused
from elastic_train.net.http_server import BODY_LIMIT, HttpRequest, TokenServer
from elastic_train.net.tls import Tls

logger = logging.getLogger(__name__)

_MEMBERSHIP_PACE_S = 0.0002
_PROGRESS_PACE_S = 0.002
"""Least seconds between two pushes, for each link. So pushes take the same share of a core with any number of links."""
REPORTS = ("/progress", "/readiness", "/served", "/taken", "/quorum", "/vote", "/waiting")
"""Frequent calls, whose answers bring no changes. So clients stay at one version, and share its encoding."""
_SWEEP_S = 30.0
"""Interval of the check for vanished clients."""

Answer = Callable[[str, Any], "runtime.Future[Any]"]
"""Gets a call's target and body, and must not block. Its future may fail with RequestRefused."""


@dataclass(eq=False)
class _Client:
    end: LinkEnd
    version: int | None = None
    """Of the state, as far as it was sent. None: the client has not spoken yet."""
    awaits_writable: bool = False


class _EncodedChanges(NamedTuple):
    version: int
    line: bytes


class LinkListener:
    """Opens a link for each client that has the token, and serves it until ``close``. It has no other route."""

    def __init__(
        self, host: str, port: int, token: str, tls: Tls | None, *, state: VersionedState, answer: Answer
    ) -> None:
        """The first four arguments and the errors are those of ``TokenServer``, the others those of ``LinkServer``."""
        self._links = LinkServer(state, answer)
        try:
            self._server = TokenServer(host, port, token, self._respond, tls=tls)
        except (OSError, ValueError):
            self._links.close()
            raise
        self.url = self._server.address

    def close(self) -> None:
        """Stop listening, and end all links. Idempotent."""
        self._server.close()
        self._links.close()

    def _respond(self, request: HttpRequest) -> None:
        if (request.method, request.path) == ("GET", LINK_ROUTE):
            self._links.adopt(request.upgrade())
        else:
            request.refuse(HTTPStatus.NOT_FOUND, f"the registry has only GET {LINK_ROUTE}")


class LinkServer:
    """Serves the connections that it is given, until ``close``."""

    def __init__(self, state: VersionedState, answer: Answer) -> None:
        self._state = state
        self._answer = answer
        self._clients: set[_Client] = set()
        self._tasks: runtime.SimpleQueue[Callable[[], None]] = runtime.SimpleQueue()
        self._selector = selectors.DefaultSelector()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_writer.setblocking(False)
        self._selector.register(self._wake_reader, selectors.EVENT_READ)
        self._encoded: dict[int, _EncodedChanges] = {}
        """The last changes that were encoded, by the version that they begin after."""
        self._pushed_version, self._pushed_at = state.version, 0.0
        self._is_closed = False
        self._thread = runtime.Thread(target=self._run, name="links", daemon=True)
        state.listeners.append(self._wake)
        self._thread.start()

    def adopt(self, connection: socket.socket) -> None:
        """Serve an authenticated connection, and close it in the end."""
        self._call_soon(partial(self._add, connection))

    def close(self) -> None:
        """End all links. Idempotent."""
        self._is_closed = True
        self._wake()
        self._thread.join()

    def _call_soon(self, task: Callable[[], None]) -> None:
        self._tasks.put(task)
        self._wake()

    def _wake(self) -> None:
        if runtime.current_thread() is not self._thread:
            # The socket is full of wake-ups already, or closed.
            with suppress(OSError):
                self._wake_writer.send(b".")

    def _run(self) -> None:
        sweep_at = runtime.monotonic() + _SWEEP_S
        with self._selector, self._wake_reader, self._wake_writer:
            while not self._is_closed:
                for key, events in self._selector.select(min(self._push_at(), sweep_at) - runtime.monotonic()):
                    if key.data is None:
                        self._wake_reader.recv(4096)
                    else:
                        self._serve(key.data, events)
                self._run_tasks()
                if (now := runtime.monotonic()) >= self._push_at():
                    self._pushed_version, self._pushed_at = self._state.version, now
                    for client in self._clients:
                        self._push(client)
                if now >= sweep_at:
                    sweep_at = now + _SWEEP_S
                    # A client that only listens sends nothing. But the kernel ends a connection that takes no bytes.
                    for client in self._clients:
                        self._push(client, PING)
            self._run_tasks()
            for client in self._clients:
                client.end.close()

    def _run_tasks(self) -> None:
        while not self._tasks.empty():
            self._tasks.get()()

    def _push_at(self) -> float:
        if self._state.version == self._pushed_version:
            return float("inf")
        pace_s = _MEMBERSHIP_PACE_S if self._state.membership_version > self._pushed_version else _PROGRESS_PACE_S
        return self._pushed_at + pace_s * len(self._clients)

    def _add(self, connection: socket.socket) -> None:
        client = _Client(LinkEnd(connection, BODY_LIMIT))
        self._clients.add(client)
        self._selector.register(client.end.descriptor, selectors.EVENT_READ, client)

    def _serve(self, client: _Client, events: int) -> None:
        if events & selectors.EVENT_WRITE:
            self._send(client, b"")
            self._push(client)
        try:
            messages = client.end.receive() if events & selectors.EVENT_READ else []
        except (OSError, ValueError) as error:
            logger.debug("a link has ended: %s", error)
            self._clients.remove(client)
            self._selector.unregister(client.end.descriptor)
            client.end.close()
            return
        for message in messages:
            if not isinstance(target := message.get("target"), str):
                self._send(client, self._take_changes(client) + PING)
                continue
            reply = partial(self._reply, client, message.get("id"), target)
            if (future := self._answer(target, message.get("body"))).done():
                reply(future)
            else:
                future.add_done_callback(partial(self._reply_soon, reply))

    def _reply_soon(self, reply: Callable[[runtime.Future[Any]], None], future: runtime.Future[Any]) -> None:
        self._call_soon(partial(reply, future))

    def _reply(self, client: _Client, call_id: Any, target: str, future: runtime.Future[Any]) -> None:
        if (error := future.exception()) is None:
            result = {"answer": future.result()}
        else:
            result = {"refused" if isinstance(error, RequestRefused) else "failed": str(error)}
        if client in self._clients:
            changes = b"" if target in REPORTS else self._take_changes(client)
            self._send(client, changes + encode({"id": call_id, **result}))

    def _push(self, client: _Client, more: bytes = b"") -> None:
        # A client that does not read costs no memory: it gets all that it has missed at once, later.
        if client.version is not None and not client.end.has_unsent and (lines := self._take_changes(client) + more):
            self._send(client, lines)

    def _take_changes(self, client: _Client) -> bytes:
        """Return the line with the changes that the client lacks, which then count as sent."""
        current, since = self._state.version, client.version or 0
        if client.version == current:
            return b""
        if self._encoded and next(iter(self._encoded.values())).version != current:
            self._encoded.clear()
        if since not in self._encoded:
            version, changes = self._state.since(since)
            self._encoded[since] = _EncodedChanges(version, encode({"changes": changes.to_json()}))
        client.version, line = self._encoded[since]
        return line

    def _send(self, client: _Client, lines: bytes) -> None:
        client.end.send(lines)
        if client.end.has_unsent != client.awaits_writable:
            client.awaits_writable = client.end.has_unsent
            # Its calls wait until it has read the last answers.
            events = selectors.EVENT_WRITE if client.awaits_writable else selectors.EVENT_READ
            self._selector.modify(client.end.descriptor, events, client)
