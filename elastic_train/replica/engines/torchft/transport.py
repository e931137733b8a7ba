"""The torchft engine's transport: torchft's HTTP transport, metered, at one address, with optional mutual TLS.

torchft pickles what it sends. Without TLS, use it only on a network that you trust.
"""

from __future__ import annotations

import logging
import socket
import ssl
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from torchft.checkpointing import HTTPTransport, http_transport
from torchft.checkpointing._serialization import _streaming_load

from elastic_train import runtime
from elastic_train.net.tls import Tls
from elastic_train.tensors.shards import tensor_bytes

logger = logging.getLogger(__name__)

_HANDSHAKE_S = 10.0


@dataclass(frozen=True, kw_only=True)
class TorchftTransfer:
    """One state received from a donor."""

    bytes: int
    """Bytes of tensors."""
    duration_s: float


class _StateServer(ThreadingHTTPServer):
    """Replaces torchft's server, which listens on all addresses."""

    request_queue_size = 1024

    def __init__(
        self, host: str, tls: ssl.SSLContext | None, _wildcard_address: object, handler: type[BaseHTTPRequestHandler]
    ) -> None:
        self.address_family = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][0]
        self._tls = tls
        super().__init__((host, 0), handler)

    def server_bind(self) -> None:
        # HTTPServer's own would also wait for a reverse lookup of the address.
        self.socket.bind(self.server_address)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection, in its own thread. So a slow handshake delays no other client."""
        if self._tls is None:
            super().finish_request(request, client_address)
            return
        request.settimeout(_HANDSHAKE_S)
        try:
            secured = self._tls.wrap_socket(request, server_side=True)
        except OSError as error:
            logger.debug("refused %s: %s", client_address[0], error)
            return
        with secured:
            super().finish_request(secured, client_address)


class MeteredHTTPTransport(HTTPTransport):
    """torchft's HTTPTransport with a receive callback, transfer statistics, one address and TLS."""

    def __init__(
        self,
        *,
        timeout_s: float,
        chunks: int,
        advertise_host: str,
        on_receive: Callable[[], None],
        tls: Tls | None = None,
    ) -> None:
        """
        Args:
            chunks: parts that are fetched in parallel; 0 sends the state in one piece.
            advertise_host: name or address under which peers connect, and the only one that it listens on.
            on_receive: called when a transfer to this rank begins.
            tls: None: plain text.
        """
        self._advertise_host = advertise_host
        self._on_receive = on_receive
        self.received: TorchftTransfer | None = None
        self._client_context = None if tls is None else tls.client_context()
        original = http_transport._IPv6HTTPServer
        http_transport._IPv6HTTPServer = partial(
            _StateServer, advertise_host, None if tls is None else tls.server_context()
        )
        try:
            super().__init__(timedelta(seconds=timeout_s), chunks)
        finally:
            http_transport._IPv6HTTPServer = original

    def address(self) -> str:
        port = self._server.socket.getsockname()[1]
        host = f"[{self._advertise_host}]" if ":" in self._advertise_host else self._advertise_host
        return f"{'http' if self._client_context is None else 'https'}://{host}:{port}/checkpoint/"

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        self._on_receive()
        began = runtime.monotonic()
        state = super().recv_checkpoint(src_rank, metadata, step, timeout)
        self.received = TorchftTransfer(bytes=tensor_bytes(state), duration_s=runtime.monotonic() - began)
        return state

    def _load_from_address(self, address: str, timeout: timedelta) -> Any:
        """As torchft's, which would send a request for a peer to the proxy in ``http_proxy``."""
        handlers: list[urllib.request.BaseHandler] = [urllib.request.ProxyHandler({})]
        if self._client_context is not None:
            # The address comes from a manager, over plain gRPC, and the response is unpickled.
            if not address.startswith("https://"):
                raise ConnectionError(f"the sender's address {address!r} has no TLS, so it is not of this run")
            handlers.append(urllib.request.HTTPSHandler(context=self._client_context))
        opener = urllib.request.build_opener(*handlers)
        with opener.open(address, timeout=timeout.total_seconds()) as response:
            return _streaming_load(response, weights_only=False)
