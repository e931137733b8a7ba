"""The torchft engine's transport: torchft's HTTP transport, metered.

torchft pickles what it sends and neither authenticates nor encrypts: use it on a network that you trust.
"""

from __future__ import annotations

import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from torchft.checkpointing import HTTPTransport
from torchft.checkpointing._serialization import _streaming_load

from elastic_train.peer_ckpt.shards import tensor_bytes


@dataclass(frozen=True, kw_only=True)
class TorchftTransfer:
    """One state received from a donor."""

    bytes: int
    """Bytes of tensors."""
    duration_s: float


class MeteredHTTPTransport(HTTPTransport):
    """torchft's HTTPTransport with a receive callback, transfer statistics and a configurable host name."""

    def __init__(self, *, timeout_s: float, chunks: int, advertise_host: str, on_receive: Callable[[], None]) -> None:
        """
        Args:
            chunks: parts that are fetched in parallel; 0 sends the state in one piece.
            advertise_host: name or address under which peers connect.
            on_receive: called when a transfer to this rank begins.
        """
        self._advertise_host = advertise_host
        self._on_receive = on_receive
        self.received: TorchftTransfer | None = None
        super().__init__(timedelta(seconds=timeout_s), chunks)

    def address(self) -> str:
        port = self._server.socket.getsockname()[1]
        return f"http://{self._advertise_host}:{port}/checkpoint/"

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        self._on_receive()
        began = time.monotonic()
        state = super().recv_checkpoint(src_rank, metadata, step, timeout)
        self.received = TorchftTransfer(bytes=tensor_bytes(state), duration_s=time.monotonic() - began)
        return state

    @classmethod
    def _load_from_address(cls, address: str, timeout: timedelta) -> Any:
        """As torchft's, which would send a request for a peer to the proxy in ``http_proxy``."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(address, timeout=timeout.total_seconds()) as response:
            return _streaming_load(response, weights_only=False)
