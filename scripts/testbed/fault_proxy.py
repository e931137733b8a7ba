"""A TCP proxy that injects network faults: cuts, stalls and bit flips.

A byte count triggers the fault, so it happens at the same byte on fast and slow machines.
"""

from __future__ import annotations

import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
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
    """Accepts connections at ``address`` and handles them in threads, until closed."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._is_cut = False
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=64)
        self.address = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._start(self._listen)

    def close(self) -> None:
        self._cut()
        # One that is still starting others adds them behind itself.
        for thread in self._threads:
            thread.join()
        for connection in (*self._sockets, self._listener):
            connection.close()

    @abstractmethod
    def take(self, client: socket.socket) -> None:
        """Handle a new connection, in its own thread."""

    def _listen(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            self._keep(client)
            self._start(self.take, client)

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
            shut(self._listener, *self._sockets)


class FaultProxy(TcpProxy):
    """Forwards a server's bytes over any number of connections, and injects one fault for all of them."""

    def __init__(self, target: str, act: NetworkFault, after: int) -> None:
        """
        Args:
            target: the server's address.
            after: bytes of all connections together.
        """
        self._target = urlsplit(target)
        self._act: NetworkFault | None = act
        self._left = after
        self._released = threading.Event()
        self.acted = threading.Event()
        super().__init__()

    def release(self) -> None:
        """After a stall, pass everything on."""
        self._act = None
        self._released.set()

    def close(self) -> None:
        # Before what was held back is let go, or some of it would get through.
        self._cut()
        self._released.set()
        super().close()

    def take(self, client: socket.socket) -> None:
        try:
            request = client.recv(_PIECE)
            server = self._connect()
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

    def _connect(self) -> socket.socket:
        server = socket.socket()
        self._keep(server)
        server.settimeout(_TIMEOUT_S)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SEGMENT)
        server.connect((self._target.hostname, self._target.port))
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
