"""A replica's way to the Lighthouse's gate. torchft's clients speak only plain gRPC, so the tunnel adds the TLS."""

from __future__ import annotations

import asyncio
import logging
import socket
from urllib.parse import urlsplit

from elastic_train.net.forwarding import LOOPBACK, LoopListener, Streams, closed_after, open_streams, pipe
from elastic_train.net.outage import OutageLogger
from elastic_train.net.tls import Tls

logger = logging.getLogger(__name__)

_RETRY_S = 0.1


class Tunnel:
    """Listens on loopback, and carries each connection to the gate over mutual TLS."""

    def __init__(self, gate: str, tls: Tls, connect_timeout_s: float) -> None:
        """
        Args:
            gate: its address, ``http://host:port``.
            connect_timeout_s: how long a connection waits for a gate that is down.
        """
        self._gate = urlsplit(gate)
        self._context = tls.client_context()
        self._connect_timeout_s = connect_timeout_s
        self._outage = OutageLogger(f"the Lighthouse at {gate}", logger)
        self._listener = LoopListener("lighthouse tunnel", LOOPBACK, 0, self._serve)
        self.address = f"http://{LOOPBACK}:{self._listener.port}"
        """What torchft takes for the Lighthouse's address."""

    def close(self) -> None:
        """Stop listening, and end all connections."""
        self._listener.close()

    async def _serve(self, connection: socket.socket, _peer: str) -> None:
        async with asyncio.timeout(self._connect_timeout_s):
            gate = await self._connect()
        with closed_after(gate), closed_after(await open_streams(connection)) as client:
            await pipe(client, gate)

    async def _connect(self) -> Streams:
        """Retry until the gate answers.

        torchft retries a refused connection, but a closed one costs it a quorum attempt. The tunnel has accepted
        already, so it must do these retries.
        """
        while True:
            try:
                streams = Streams(
                    *await asyncio.open_connection(self._gate.hostname, self._gate.port, ssl=self._context)
                )
            except OSError as error:
                self._outage.record_failure(error)
                await asyncio.sleep(_RETRY_S)
            else:
                self._outage.record_success()
                return streams
