"""Receives chunks from one donor, over a connection and optionally a channel.

Each response states which of the two carries the chunk. The donor closes an idle channel, so the joiner must accept the
connection at any time.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence

import torch
import xxhash

from elastic_train.net.bounded_json import parse_json
from elastic_train.net.http_client import Connection, HttpResponse
from elastic_train.peer_ckpt.channel import CHECKSUMS, JOINER, Channel, ChannelBroken, Invitation, library_of, pieces
from elastic_train.peer_ckpt.layout import CHECKSUM_BYTES, Chunk, LayoutError, views
from elastic_train.peer_ckpt.shared_memory import prefault

logger = logging.getLogger(__name__)

_PIECE_BYTES = 1 << 20
"""Bytes: still in the processor's cache when their checksum is computed."""
_INVITATION_BYTES = 4096


class ChunkStream:
    """A connection and its optional channel. One thread uses and closes it."""

    def __init__(self, connection: Connection, deadline: float, name: str) -> None:
        """
        Args:
            connection: owned by the caller, which may close it from any thread to abort the stream.
            deadline: on ``runtime.monotonic()``, for everything.
            name: of the donor, for the log.
        """
        self._connection = connection
        self._deadline = deadline
        self._name = name
        self._channel: Channel | None = None
        self.arrived = 0
        """Bytes received, including discarded ones."""
        self.by_channel = 0
        """Those of them that came over the channel."""

    def close(self) -> None:
        """End the channel, if there is one."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def open_channel(self, target: str, device: torch.device, bound_s: float) -> None:
        """Open a channel for all further chunks.

        Args:
            target: of the request.
            device: where the channel's tensors are.
            bound_s: timeout of one operation. Connecting gets half of it.

        Raises:
            RequestFailed: the donor offers no working channel.
        """
        body = {"library": library_of(device), "bound_s": bound_s}
        with self._connection.request(target, deadline=self._deadline, body=body) as response:
            invitation = Invitation.from_json(parse_json(response.read(min(response.length, _INVITATION_BYTES))))
            try:
                self._channel = Channel(invitation, device, JOINER)
            except ChannelBroken:
                # The donor's thread may still be waiting for this side, and would not answer meanwhile.
                response.end_connection()
                raise

    def fetch(self, target: str, tensors: Sequence[torch.Tensor], chunk: Chunk) -> None:
        """Fetch a chunk into its tensors. Nothing writes to them after this returns or raises.

        Args:
            target: of the request for that chunk.
            tensors: of its section.

        Raises:
            RequestFailed: the chunk did not arrive, or is corrupt.
        """
        if self._channel is not None:
            target += "&by=channel"
        with self._connection.request(target, deadline=self._deadline) as response:
            if self._channel is not None and response.content_type == CHECKSUMS:
                self._receive(response, self._channel, tensors, chunk)
                return
            if self._channel is not None:
                logger.info("%s has closed its end of a channel: chunks come over the connection", self._name)
                self.close()
            self._read(response, tensors, chunk)

    def _read(self, response: HttpResponse, tensors: Sequence[torch.Tensor], chunk: Chunk) -> None:
        """Read a chunk and its trailing checksum from the connection."""
        if response.length != chunk.size + CHECKSUM_BYTES:
            raise LayoutError(f"the chunk has {response.length} bytes")
        digest = xxhash.xxh3_64()
        for view in views(tensors, chunk):
            for start in range(0, len(view), _PIECE_BYTES):
                piece = view[start : start + _PIECE_BYTES]
                prefault(piece)
                response.read_into(piece)
                digest.update(piece)
                self.arrived += len(piece)
        if response.read(CHECKSUM_BYTES) != digest.digest():
            raise _damaged(chunk)

    def _receive(self, response: HttpResponse, channel: Channel, tensors: Sequence[torch.Tensor], chunk: Chunk) -> None:
        """Receive a chunk from the channel. A checksum on the connection announces each sent piece."""
        buffers = pieces(tensors, chunk)
        if response.length != CHECKSUM_BYTES * len(buffers):
            raise LayoutError(f"the chunk comes in {response.length / CHECKSUM_BYTES:g} pieces, not in {len(buffers)}")
        checksums: deque[bytes] = deque()

        def check(piece: memoryview) -> None:
            self.arrived += len(piece)
            self.by_channel += len(piece)
            if xxhash.xxh3_64_digest(piece) != checksums.popleft():
                raise _damaged(chunk)

        channel.receive(buffers, lambda: checksums.append(response.read(CHECKSUM_BYTES)), check)


def _damaged(chunk: Chunk) -> LayoutError:
    return LayoutError(f"bytes {chunk.start} to {chunk.stop} of {chunk.section} arrived damaged")
