"""Hangs and partitions of a world. Connections to Lighthouse and registry stall; those between replicas fail."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

from elastic_train.net.forwarding import LoopListener, Streams, closed_after, open_streams
from elastic_train.peer_ckpt.client import PeerClient, TransferFailed
from scripts.faults.sync.spec import HOST

_PAUSE_S = 0.01
_CHUNK_BYTES = 1 << 16


class Cable:
    """Forwards connections to a server, and holds their bytes back while it is cut."""

    def __init__(self, url: str, is_cut: Callable[[], bool]) -> None:
        self._port = urlsplit(url).port
        self._is_cut = is_cut
        self._listener = LoopListener("cable", HOST, 0, self._serve)
        self.url = f"http://{HOST}:{self._listener.port}"

    def close(self) -> None:
        self._listener.close()

    async def _serve(self, connection: socket.socket, _peer: str) -> None:
        with (
            closed_after(await open_streams(connection)) as client,
            closed_after(Streams(*await asyncio.open_connection(HOST, self._port))) as server,
        ):
            copies = [asyncio.ensure_future(self._copy(*ends)) for ends in ((client, server), (server, client))]
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
            for copy in copies:
                copy.cancel()

    async def _copy(self, source: Streams, target: Streams) -> None:
        with contextlib.suppress(OSError):
            while chunk := await source.reader.read(_CHUNK_BYTES):
                while self._is_cut():
                    await asyncio.sleep(_PAUSE_S)
                target.writer.write(chunk)


def slow_fetches(seconds: float) -> None:
    """Make each fetch of this process end that much later."""
    fetch = PeerClient.fetch

    def slow_fetch(*args: Any, **settings: Any) -> Any:
        fetched = fetch(*args, **settings)
        time.sleep(seconds)
        return fetched

    PeerClient.fetch = slow_fetch  # type: ignore[method-assign]


def cut_requests(is_cut_from: Callable[[int], bool]) -> None:
    """Make this process lose the status responses and states of the slots that it is cut from."""
    status, fetch = PeerClient.status, PeerClient.fetch

    def lossy_status(*args: Any, **settings: Any) -> Any:
        answer = status(*args, **settings)
        return None if answer is None or is_cut_from(answer["slot"]) else answer

    def lossy_fetch(client: PeerClient, donors: Any, *args: Any, **settings: Any) -> Any:
        if any(is_cut_from(donor.slot) for donor in donors):
            raise TransferFailed("the donors cannot be reached")
        return fetch(client, donors, *args, **settings)

    PeerClient.status, PeerClient.fetch = lossy_status, lossy_fetch  # type: ignore[method-assign,assignment]
