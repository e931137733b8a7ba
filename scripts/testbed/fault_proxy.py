"""A TCP proxy that injects network faults: cuts, stalls and bit flips.

A byte count triggers the fault, so it happens at the same byte on fast and slow machines.
"""

from __future__ import annotations

import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from enum import Enum
from urllib.parse import urlsplit

_TIMEOUT_S = 30.0
_PIECE = 64 << 10
# Keep buffers small, or the server would send everything before the fault. The kernel sizes the sender's buffer by the
# negotiated segment size.
_BUFFER = 32 << 10
_SEGMENT = 1400
_LARGE = 4096
"""Bytes that are too many to be anything but tensors, or a manifest."""
_MANIFEST = b"GET /manifest"


class NetworkFault(Enum):
    """The fault to inject when the byte count is reached."""

    CUT = "every connection ends, and no new one is taken"
    STALL = "nothing is passed on any more, but no connection ends"
    FLIP = "one bit of a tensor is flipped"
    MISLEAD = "one bit of a manifest is flipped; only bytes of manifests count"


class TcpProxy(ABC):
    """Accepts connections at several addresses and handles them in threads, until closed."""

    def __init__(self, count: int = 1) -> None:
        """
        Args:
            count: addresses.
        """
        self._guard = threading.Lock()
        self._is_cut = False
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._listeners = [socket.create_server(("127.0.0.1", 0), backlog=64) for _ in range(count)]
        self.addresses = [f"http://127.0.0.1:{listener.getsockname()[1]}" for listener in self._listeners]
        for index, listener in enumerate(self._listeners):
            self._start(self._listen, index, listener)

    @property
    def address(self) -> str:
        """The first one."""
        return self.addresses[0]

    def close(self) -> None:
        self._cut()
        # One that is still starting others adds them behind itself.
        for thread in self._threads:
            thread.join()
        for connection in (*self._sockets, *self._listeners):
            connection.close()

    @abstractmethod
    def take(self, client: socket.socket, index: int) -> None:
        """Handle a new connection, in its own thread."""

    def _listen(self, index: int, listener: socket.socket) -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            self._keep(client)
            self._start(self.take, client, index)

    def _keep(self, connection: socket.socket) -> None:
        with self._guard:
            self._sockets.append(connection)
            # It was accepted just before the cut.
            if self._is_cut:
                shut(connection)

    def _start(self, run: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=run, args=arguments, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _cut(self) -> None:
        with self._guard:
            self._is_cut = True
            shut(*self._listeners, *self._sockets)


class FaultProxy(TcpProxy):
    """Forwards the servers' bytes over any number of connections, and injects one fault for all of them."""

    def __init__(self, targets: Sequence[str], act: NetworkFault, after: int) -> None:
        """
        Args:
            targets: addresses of the servers; each gets one of ``addresses``, in this order.
            after: bytes of all servers together.
        """
        self._targets = [(parts.hostname, parts.port) for parts in map(urlsplit, targets)]
        self._act: NetworkFault | None = act
        self._left = after
        self._released = threading.Event()
        self.acted = threading.Event()
        super().__init__(len(targets))

    def release(self) -> None:
        """After a stall, pass everything on."""
        self._act = None
        self._released.set()

    def close(self) -> None:
        # Before what was held back is let go, or some of it would get through.
        self._cut()
        self._released.set()
        super().close()

    def take(self, client: socket.socket, index: int) -> None:
        try:
            # Other clients may crowd the server, so have the request ready before connecting.
            request = client.recv(_PIECE)
            server = self._connect(index)
        except OSError:
            shut(client)
            return
        of_manifest = request.startswith(_MANIFEST)
        self._start(self._pass_back, server, client, of_manifest)
        try:
            while request:
                server.sendall(request)
                request = client.recv(_PIECE)
        except OSError:
            pass
        shut(server)

    def _connect(self, index: int) -> socket.socket:
        server = socket.socket()
        self._keep(server)
        server.settimeout(_TIMEOUT_S)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SEGMENT)
        server.connect(self._targets[index])
        return server

    def _pass_back(self, server: socket.socket, client: socket.socket, of_manifest: bool) -> None:
        try:
            while data := server.recv(_PIECE):
                before, behind = self._split(data, of_manifest)
                client.sendall(before)
                if not behind:
                    continue
                act = self._act
                self.acted.set()
                if act is NetworkFault.CUT:
                    self._cut()
                    return
                self._released.wait(_TIMEOUT_S)
                client.sendall(behind)
        except OSError:
            pass
        shut(client)

    def _split(self, data: bytes, of_manifest: bool) -> tuple[bytes, bytes]:
        """Split the data into the bytes before and after the fault."""
        with self._guard:
            if self._act is None or (self._act is NetworkFault.MISLEAD and not of_manifest):
                return data, b""
            left, self._left = self._left, max(self._left - len(data), 0)
            match self._act:
                case NetworkFault.FLIP if left < len(data) and len(data) >= _LARGE and not of_manifest:
                    return self._flipped(data, len(data) // 2), b""
                case NetworkFault.MISLEAD if left < len(data):
                    return self._flipped(data, left), b""
                case NetworkFault.FLIP | NetworkFault.MISLEAD:
                    return data, b""
            return data[:left], data[left:]

    def _flipped(self, data: bytes, index: int) -> bytes:
        self._act = None
        self.acted.set()
        changed = bytearray(data)
        changed[index] ^= 4
        return bytes(changed)


def shut(*connections: socket.socket) -> None:
    """End connections from any thread."""
    for connection in connections:
        try:
            connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            continue
