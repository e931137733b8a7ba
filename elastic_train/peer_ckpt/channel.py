"""Sends chunks over a process group of donor and joiner: NCCL and RCCL use RDMA if available, gloo uses sockets.

Requests, refusals and checksums stay on the authenticated HTTP connection. Each piece's checksum is sent after the
piece. So the joiner waits on the connection, which can be interrupted, and lost, late or reordered data is rejected.

A collective library cannot cancel a single operation, so any failure closes the whole channel. After that, nothing
writes to the receive buffers.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from datetime import timedelta
from typing import Annotated, Any, NamedTuple

import torch
import torch.distributed as dist
from pydantic import Field, TypeAdapter, ValidationError

from elastic_train import runtime
from elastic_train.device import detect, side_stream
from elastic_train.exchange.communicator import Collective, Operation
from elastic_train.exchange.libraries import accelerator_library
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.session import Pending
from elastic_train.exchange.store import open_store
from elastic_train.peer_ckpt.layout import Chunk, views

DONOR, JOINER = 0, 1
"""Ranks in the group."""
PIECE_BYTES = 4 << 20
"""Maximum bytes per channel operation."""
CHECKSUMS = "application/x-checksums"
"""Content type of a response whose chunk comes over a channel."""
_MAX_IN_FLIGHT = 4
"""Operations that are started before the first one is waited for."""
_NCCL_TIMEOUT_S = 60.0
"""Timeout of NCCL operations. The first one includes NCCL's set-up."""
MIN_TIMEOUT_S = 0.002
"""Least timeout of an operation. Half of less would round to 0 ms, which a store takes as no timeout."""
_MAX_TIMEOUT_S = 30.0
_GREETING = 0x5A
_MAX_CHANNELS = 64
_FILE_AND_LINE = re.compile(r"^\[[^\]]*\] *")
_QUOTED_CHARACTERS = 160


class ChannelBroken(ConnectionError):
    """A channel could not be opened, or has failed."""


def library_of(device: torch.device) -> str:
    """The collective library that moves tensors on ``device``; "nccl" is RCCL on ROCm."""
    return "gloo" if device.type == "cpu" else "nccl"


def pieces(tensors: Sequence[torch.Tensor], chunk: Chunk) -> list[memoryview]:
    """Split a chunk into views of its section's host tensors, one per channel operation, in order.

    Raises:
        ValueError: the section ends before the chunk.
    """
    return [
        view[start : start + PIECE_BYTES]
        for view in views(tensors, chunk)
        for start in range(0, len(view), PIECE_BYTES)
    ]


@dataclass(frozen=True, kw_only=True)
class Invitation:
    """The address at which a donor waits for one joiner. Sent only to clients with the run's token."""

    library: str
    host: Annotated[str, Field(pattern=r"^[^/\s\x00]+$", max_length=255)]
    port: Annotated[int, Field(strict=True, gt=0, lt=1 << 16)]
    secret: Annotated[str, Field(pattern=r"^[0-9A-Za-z]+$", max_length=255)]
    """Random prefix in the store. It prevents accidental joins, but any client of the store can find it."""
    bound_s: Annotated[float, Field(strict=True, ge=MIN_TIMEOUT_S, le=_MAX_TIMEOUT_S)]
    """Timeout of one operation. Connecting gets half of it."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, value: object) -> Invitation:
        """Parse the output of ``to_json``. Raises ValueError."""
        try:
            return TypeAdapter(cls).validate_python(value)
        except ValidationError:
            # Not chained: pydantic's message may quote the secret.
            raise ValueError("invalid channel invitation") from None


class _PieceInFlight(NamedTuple):
    pending: Pending
    memory: torch.Tensor
    """What the library reads or writes: the piece itself, or its staging buffer."""
    piece: memoryview


class Channel:
    """One end of a channel, used by one thread at a time."""

    def __init__(
        self,
        invitation: Invitation,
        device: torch.device,
        rank: int,
        *,
        store: dist.TCPStore | None = None,
        on_close: Callable[[], None] = lambda: None,
    ) -> None:
        """Connect to the other side, and verify the channel with one byte.

        Args:
            device: the CPU for gloo, which uses the pieces' memory directly; an accelerator for NCCL, which stages a
                few pieces there.
            rank: DONOR or JOINER.
            store: belongs to the channel from now on.
            on_close: called once, also if there is no channel.

        Raises:
            ChannelBroken: the other side did not connect, or the library cannot create the group.
        """
        self._device = device
        self._peer = JOINER if rank == DONOR else DONOR
        self._store = store
        self._on_close: Callable[[], None] | None = on_close
        self._in_flight: deque[_PieceInFlight] = deque()
        self._staging: torch.Tensor | None = None
        self._next_buffer = 0
        self._group: Group | None = None
        with self._closed_on_failure():
            if library_of(device) != invitation.library:
                raise ChannelBroken(f"the other side has {invitation.library}, this one {library_of(device)}")
            group = self._group = _make_group(device, invitation.bound_s)
            host = f"[{invitation.host}]" if ":" in invitation.host else invitation.host
            with _as_channel_error("no channel could be made"):
                group.configure(f"{host}:{invitation.port}/{invitation.secret}", str(rank), rank, 2)
                if device.type != "cpu":
                    self._staging = torch.empty((_MAX_IN_FLIGHT, PIECE_BYTES), dtype=torch.uint8, device=device)
            self._greet(rank)

    def send(self, content: Iterable[memoryview], sent: Callable[[], None]) -> None:
        """Send pieces, in order.

        Args:
            content: pieces of at most ``PIECE_BYTES``. They must be writable, but are only read.
            sent: called after each piece is sent, in order. An exception closes the channel.

        Raises:
            ChannelBroken: the other side is gone, or the send timed out.
        """
        with self._closed_on_failure():
            for piece in content:
                if len(self._in_flight) == _MAX_IN_FLIGHT:
                    self._finish(is_sender=True)
                    sent()
                self._begin(piece, is_sender=True)
            while self._in_flight:
                self._finish(is_sender=True)
                sent()

    def receive(
        self, into: Iterable[memoryview], announced: Callable[[], None], arrived: Callable[[memoryview], None]
    ) -> None:
        """Receive pieces of the sizes in which they are sent. If this raises, nothing touches their memory any more.

        Args:
            announced: called for each piece, in order; must block until the other side has sent it. Later pieces may
                arrive meanwhile. An exception in either callback closes the channel.
            arrived: called with each received piece.

        Raises:
            ChannelBroken: the other side is gone, or the receive timed out.
        """

        def finish() -> None:
            announced()
            arrived(self._finish(is_sender=False))

        with self._closed_on_failure():
            for piece in into:
                if len(self._in_flight) == _MAX_IN_FLIGHT:
                    finish()
                self._begin(piece, is_sender=False)
            while self._in_flight:
                finish()

    def close(self) -> None:
        """Close the channel, from the thread that uses it. Idempotent."""
        self._in_flight.clear()
        group, self._group = self._group, None
        if group is not None:
            group.abort()
        self._store = self._staging = None
        on_close, self._on_close = self._on_close, None
        if on_close is not None:
            on_close()

    def _greet(self, rank: int) -> None:
        greeting = bytearray([_GREETING if rank == DONOR else 0])
        self._begin(memoryview(greeting), is_sender=rank == DONOR)
        self._finish(is_sender=rank == DONOR)
        if greeting[0] != _GREETING:
            raise ChannelBroken("the other side sent a wrong greeting byte")

    def _begin(self, piece: memoryview, *, is_sender: bool) -> None:
        if self._group is None:
            raise ChannelBroken("it is closed")
        memory = torch.frombuffer(piece, dtype=torch.uint8)
        with _as_channel_error("the channel broke"):
            if self._staging is not None:
                # The buffer of the operation that was finished longest ago.
                staged = self._staging[self._next_buffer][: len(piece)]
                self._next_buffer = (self._next_buffer + 1) % _MAX_IN_FLIGHT
                if is_sender:
                    staged.copy_(memory)
                memory = staged
            operation = Operation(Collective.SEND if is_sender else Collective.RECEIVE, memory, peer=self._peer)
            self._in_flight.append(_PieceInFlight(self._group.start(operation), memory, piece))

    def _finish(self, *, is_sender: bool) -> memoryview:
        """Wait for the oldest operation and return its piece."""
        pending, memory, piece = self._in_flight.popleft()
        with _as_channel_error("the channel broke"):
            pending.wait()
        if self._staging is not None and not is_sender:
            torch.frombuffer(piece, dtype=torch.uint8).copy_(memory)
        return piece

    @contextmanager
    def _closed_on_failure(self) -> Iterator[None]:
        try:
            with side_stream(self._device, after_main=False):
                yield
        except BaseException:
            self.close()
            raise


class Channels:
    """The channels of one donor, up to a limit."""

    def __init__(self, host: str, device: torch.device, limit: int = _MAX_CHANNELS) -> None:
        """
        Args:
            host: name or address at which it waits for joiners, and under which they find it.
            device: as for :class:`Channel`.
            limit: channels that may be open at once.
        """
        self._host = host
        self._device = device
        self._limit = limit
        self._lock = runtime.Lock()
        self._count = 0
        self.library = library_of(device)

    @property
    def count(self) -> int:
        """Channels that are open now, with those that wait for their joiners."""
        return self._count

    def open(self, bound_s: float, invite: Callable[[Invitation], None]) -> Channel:
        """Wait for a joiner.

        Args:
            bound_s: as in :class:`Invitation`; 30 s at most.
            invite: sends the invitation to the joiner.

        Raises:
            ChannelBroken: the limit is reached, or the joiner did not connect.
            OSError: listening failed, or ``invite`` raised it.
        """
        with self._lock:
            if self._count >= self._limit:
                raise ChannelBroken(f"{self._count} channels are open, and no more can be")
            self._count += 1
        try:
            bound_s = min(bound_s, _MAX_TIMEOUT_S)
            with _as_channel_error("no channel could be made"):
                store = open_store(self._host, timedelta(seconds=bound_s / 2))
            invitation = Invitation(
                library=self.library, host=self._host, port=store.port, secret=runtime.token_hex(16), bound_s=bound_s
            )
            invite(invitation)
        except BaseException:
            self._on_channel_closed()
            raise
        return Channel(invitation, self._device, DONOR, store=store, on_close=self._on_channel_closed)

    def _on_channel_closed(self) -> None:
        with self._lock:
            self._count -= 1


def _make_group(device: torch.device, bound_s: float) -> Group:
    if device.type == "cpu":
        return Group(connect_s=bound_s / 2, timeout_s=bound_s)
    library = accelerator_library(detect().kind, device)
    return Group(connect_s=bound_s / 2, timeout_s=_NCCL_TIMEOUT_S, library=library, device=device)


@contextmanager
def _as_channel_error(context: str) -> Iterator[None]:
    """Convert a collective library's errors to ChannelBroken."""
    try:
        yield
    except RuntimeError as error:
        reason = _FILE_AND_LINE.sub("", str(error)).partition("\n")[0]
        raise ChannelBroken(f"{context}: {reason[:_QUOTED_CHARACTERS]}") from error
