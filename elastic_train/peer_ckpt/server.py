"""A rank's server for its peers: serves its status, and its snapshots to joiners."""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any, NamedTuple

import torch
import xxhash

from elastic_train import runtime
from elastic_train.device import side_stream
from elastic_train.net.http_server import BadRequest, HttpRequest, TokenServer
from elastic_train.net.tls import Tls
from elastic_train.peer_ckpt.channel import CHECKSUMS, MIN_TIMEOUT_S, Channel, ChannelBroken, Channels, pieces
from elastic_train.peer_ckpt.layout import (
    CHECKSUM_BYTES,
    CHUNK_BYTES,
    Chunk,
    Layout,
    chunk_bytes_of,
    encode_manifest,
    spans,
)
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Retired, Snapshot
from elastic_train.tensors.shards import raw_bytes

Status = Callable[[str, frozenset[int]], Mapping[str, Any]]
"""Returns this rank's status, given an attempt ("" for none) and the slots known to be dead in it."""

Served = Callable[[Mapping[str, Any], str], None]
"""Called with a snapshot's header and a joiner ("<slot>.<incarnation>") that has loaded it."""

MakeSnapshot = Callable[[int, str, str, float], Snapshot | None]
"""Returns the snapshot of an outer step that has a section, for a joiner, within some seconds; None if it cannot."""

_WAIT_S = 60.0
"""The longest that a peer may wait here for a state which is not published yet."""
_NUMBER = re.compile(r"[0-9]{1,18}")
_JOINER = re.compile(r"[0-9]{1,9}\.[0-9]{1,9}")
_MAX_SERVED_HEADERS = 64
_BYTES = "application/octet-stream"
_PIECE_BYTES = 1 << 20
"""Bytes: still in the processor's cache when they are sent, after their checksum was computed."""
_CHANNEL = "channel"
_MIN_SENDFILE_BYTES = 64 << 10
"""Bytes: a smaller tensor is faster to copy than to send with ``sendfile``."""


class _Delivery(NamedTuple):
    """A snapshot that a joiner fetches."""

    outer_step: int
    joiner: str


class PeerServer:
    """Serves peers from background threads.

    ``/status?attempt=&dead=1,2``: this rank's status.
    ``/manifest?outer_step=&sections=a,b&wait_ms=&for=``: the layout of those sections.
    ``/part?outer_step=&section=&start=&stop=&for=``: a chunk and its checksum. With ``by=channel`` and an open channel,
    the chunk goes over the channel, and the response has only the checksums of its pieces.
    ``/channel`` (POST: library, bound_s): an invitation to a channel that lasts as long as this connection.
    ``/taken?outer_step=&for=``: the joiner confirms that it has loaded and verified the state.

    ``outer_step`` defaults to the newest; ``wait_ms`` limits the wait for it; ``for`` is the joiner,
    "<slot>.<incarnation>". For an outer step that is no longer kept, the manifest is empty and names the newest.
    """

    def __init__(
        self,
        host: str,
        token: str,
        status: Status,
        on_served: Served = lambda header, joiner: None,
        *,
        keep: int = 2,
        part_bytes: int = CHUNK_BYTES,
        memory: SharedMemory | None = None,
        channels: Channels | None = None,
        tls: Tls | None = None,
    ) -> None:
        """
        Args:
            host: name or address to listen at, and under which peers connect.
            status: called in a thread of the server; what it returns is sent as JSON.
            on_served: called in a thread of the server, once for a joiner and a snapshot.
            keep: snapshots that are served at the same time, the newest ones.
            part_bytes: maximum chunk size.
            memory: tensors in this memory are sent to other hosts without a copy, unless encrypted.
            channels: channels for sending chunks; None: HTTP only.
            tls: None: plain text, for private networks. Channels are never encrypted.

        Raises:
            OSError: it cannot listen there.
            ValueError: the token is empty, or ``keep`` or ``part_bytes`` is below 1.
        """
        if keep < 1 or part_bytes < 1:
            raise ValueError(f"{keep} snapshots in chunks of {part_bytes} bytes cannot be served")
        self.make_snapshot: MakeSnapshot | None = None
        """If set, it answers for the published snapshots. A request must then name one section."""
        self.constant: Snapshot | None = None
        """If set, it answers each request for a section of its own, whatever is published. Its outer step is 0."""
        self._status = status
        self._on_served = on_served
        self._keep = keep
        self._part_bytes = part_bytes
        self._memory = memory
        self._channels = channels
        self._changed = runtime.Condition()
        self._published: list[Snapshot] = []
        self._served_headers: OrderedDict[_Delivery, Mapping[str, Any]] = OrderedDict()
        self._requests_by_joiner: Counter[str] = Counter()
        self._closed = False
        self._server = TokenServer(host, 0, token, self._respond, tls=tls)

    @property
    def address(self) -> str:
        """``http://host:port``, or ``https://host:port``."""
        return self._server.address

    @property
    def load(self) -> int:
        """How many joiners are being sent something right now."""
        with self._changed:
            return len(self._requests_by_joiner)

    def publish(self, snapshot: Snapshot) -> None:
        """Serve a snapshot under its outer step, beside the latest ones that are not fully retired.

        An older one stays as long as it is being read.

        Raises:
            ValueError: its header has no outer step.
        """
        outer_step = _outer_step(snapshot)
        with self._changed:
            # A rank that resumes from an earlier state discards the later ones.
            older = [
                published
                for published in self._published
                if _outer_step(published) < outer_step and not all(map(published.is_retired, published.sections))
            ]
            candidates = [*older, snapshot]
            self._published = [
                published
                for published in candidates
                if published in candidates[-self._keep :] or published.is_being_read
            ]
            self._changed.notify_all()

    def close(self) -> None:
        """Stop serving and cut off every transfer. Idempotent."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._server.close()

    def _respond(self, request: HttpRequest) -> None:
        match request.path:
            case "/status":
                self._send_status(request)
            case "/manifest":
                self._send_manifest(request)
            case "/part":
                self._send_chunk(request)
            case "/channel":
                self._open_channel(request)
            case "/taken":
                self._confirm_taken(request)
            case other:
                request.refuse(HTTPStatus.NOT_FOUND, f"there is no {other}")

    def _send_status(self, request: HttpRequest) -> None:
        dead_text = request.arguments.get("dead", "")
        try:
            dead = frozenset(int(slot) for slot in dead_text.split(",") if slot)
        except ValueError as error:
            raise BadRequest(f"dead={dead_text} is not a list of slots") from error
        request.answer(dict(self._status(request.arguments.get("attempt", ""), dead)))

    def _send_manifest(self, request: HttpRequest) -> None:
        joiner = _joiner(request)
        sections = [section for section in request.arguments.get("sections", "").split(",") if section]
        if len(set(sections)) < len(sections):
            raise BadRequest("a section is listed twice")
        snapshots = self._wait_for_snapshots(request, ",".join(sections))
        if snapshots is None:
            return
        if (outer_step := _number(request, "outer_step", max(snapshots))) not in snapshots:
            # Name the newest outer step instead.
            self._send_layout(request, Layout(header={"outer_step": max(snapshots)}, sections=(), specs=()))
            return
        snapshot = snapshots[outer_step]
        if not _check_readable(request, snapshot, sections):
            return
        if joiner and snapshot is not self.constant:
            self._remember_header(snapshot, joiner)
        size = sum(tensor.nbytes for section in sections for tensor in snapshot.sections[section].values())
        layout = Layout.of(snapshot, sections, chunk_bytes_of(size, self._part_bytes))
        with self._sending_to(joiner):
            self._send_layout(request, layout)

    def _send_layout(self, request: HttpRequest, layout: Layout) -> None:
        manifest = encode_manifest(layout)
        request.begin_response(len(manifest), _BYTES)
        request.send(memoryview(manifest))

    def _send_chunk(self, request: HttpRequest) -> None:
        joiner = _joiner(request)
        section = request.arguments.get("section", "")
        chunk = Chunk(section=section, start=_number(request, "start"), stop=_number(request, "stop"))
        snapshots = self._wait_for_snapshots(request, section)
        if snapshots is None:
            return
        if (outer_step := _number(request, "outer_step", max(snapshots))) not in snapshots:
            request.refuse(HTTPStatus.GONE, f"outer step {outer_step} is not kept any more")
            return
        snapshot = snapshots[outer_step]
        if not _check_readable(request, snapshot, [section]):
            return
        if not chunk.start < chunk.stop <= sum(tensor.nbytes for tensor in snapshot.sections[section].values()):
            raise BadRequest(f"{section} has no bytes {chunk.start} to {chunk.stop}")
        try:
            with self._sending_to(joiner), snapshot.reading(section, request.cut_off) as tensors:
                tensor_list, chunk = _on_host(list(tensors.values()), chunk)
                if request.arguments.get("by") == _CHANNEL and _CHANNEL in request.connection_state:
                    _send_over_channel(request, pieces(tensor_list, chunk))
                    return
                request.begin_response(chunk.size + CHECKSUM_BYTES, _BYTES)
                digest = xxhash.xxh3_64()
                for index, start, stop in spans([tensor.nbytes for tensor in tensor_list], chunk):
                    self._send_bytes(request, tensor_list[index], start, stop, digest)
                # File pages may still be queued in the socket when the section is overwritten. This checksum then
                # fails, and the joiner discards the chunk.
                request.send(memoryview(digest.digest()))
        except Retired:
            request.refuse(HTTPStatus.GONE, f"being overwritten: {section}")

    def _send_bytes(
        self, request: HttpRequest, tensor: torch.Tensor, start: int, stop: int, digest: xxhash.xxh3_64
    ) -> None:
        """Send a byte range of a tensor, and add it to the checksum."""
        position = None
        if self._memory is not None and request.prefers_sendfile and stop - start >= _MIN_SENDFILE_BYTES:
            position = self._memory.locate(tensor)
        content = raw_bytes(tensor)[start:stop]
        for offset in range(0, len(content), _PIECE_BYTES):
            piece = content[offset : offset + _PIECE_BYTES]
            digest.update(piece)
            if position is None:
                request.send(piece)
            else:
                request.send_file(position.file, position.start + start + offset, len(piece))

    def _open_channel(self, request: HttpRequest) -> None:
        match request.read_json():
            case {"library": str(library), "bound_s": int() | float() as bound_s} if bound_s >= MIN_TIMEOUT_S:
                pass
            case _:
                raise BadRequest(f"a channel needs a library and a bound_s of {MIN_TIMEOUT_S} or more")
        if self._channels is None or library != self._channels.library:
            request.refuse(HTTPStatus.NOT_IMPLEMENTED, f"there are no channels of {library}")
            return
        if _CHANNEL in request.connection_state:
            request.refuse(HTTPStatus.CONFLICT, "this connection has a channel")
            return
        try:
            channel = self._channels.open(bound_s, lambda invitation: request.answer(invitation.to_json()))
        except ChannelBroken as error:
            if request.has_begun:
                raise
            request.refuse(HTTPStatus.SERVICE_UNAVAILABLE, str(error))
            return
        request.connection_state[_CHANNEL] = channel

    def _confirm_taken(self, request: HttpRequest) -> None:
        outer_step, joiner = _number(request, "outer_step"), _joiner(request)
        with self._changed:
            header = self._served_headers.pop(_Delivery(outer_step, joiner), None)
        if header is None:
            request.refuse(HTTPStatus.NOT_FOUND, f"{joiner} has taken nothing of outer step {outer_step} here")
            return
        self._on_served(header, joiner)
        request.answer({})

    def _wait_for_snapshots(self, request: HttpRequest, section: str) -> dict[int, Snapshot] | None:
        """Wait for the requested outer step and return all published snapshots; else refuse and return None."""
        if self.constant is not None and section in self.constant.sections:
            return {0: self.constant}
        outer_step = _number(request, "outer_step", 0)
        wait_s = min(_number(request, "wait_ms", 0) / 1000, _WAIT_S)
        if (make_snapshot := self.make_snapshot) is not None:
            if (made := make_snapshot(outer_step, section, _joiner(request), wait_s)) is None:
                request.refuse(HTTPStatus.GONE, f"there is no such section of outer step {outer_step} now")
            return None if made is None else {outer_step: made}
        with self._changed:
            self._changed.wait_for(lambda: self._closed or self._newest() >= outer_step, wait_s)
            snapshots = {_outer_step(snapshot): snapshot for snapshot in self._published}
        if not snapshots:
            request.refuse(HTTPStatus.SERVICE_UNAVAILABLE, "nothing is published yet")
            return None
        if max(snapshots) < outer_step:
            request.refuse(HTTPStatus.SERVICE_UNAVAILABLE, f"outer step {outer_step} is not published yet")
            return None
        return snapshots

    def _newest(self) -> int:
        return _outer_step(self._published[-1]) if self._published else -1

    def _remember_header(self, snapshot: Snapshot, joiner: str) -> None:
        """Keep the header for ``/taken``, which may arrive after the snapshot is gone."""
        with self._changed:
            self._served_headers[_Delivery(_outer_step(snapshot), joiner)] = snapshot.header
            while len(self._served_headers) > _MAX_SERVED_HEADERS:
                self._served_headers.popitem(last=False)

    @contextmanager
    def _sending_to(self, joiner: str) -> Iterator[None]:
        with self._changed:
            self._requests_by_joiner[joiner] += 1
        try:
            yield
        finally:
            with self._changed:
                self._requests_by_joiner[joiner] -= 1
                if not self._requests_by_joiner[joiner]:
                    del self._requests_by_joiner[joiner]


def _on_host(tensors: list[torch.Tensor], chunk: Chunk) -> tuple[list[torch.Tensor], Chunk]:
    """Return host tensors and the chunk's place in them. Of tensors on an accelerator, only the chunk is copied."""
    if all(tensor.is_cpu for tensor in tensors):
        return tensors, chunk
    with side_stream(tensors[0].device, after_main=False):
        copies = [
            tensors[index].view(-1).view(torch.uint8)[start:stop].cpu()
            for index, start, stop in spans([tensor.nbytes for tensor in tensors], chunk)
        ]
    return copies, Chunk(section=chunk.section, start=0, stop=chunk.size)


def _send_over_channel(request: HttpRequest, content: list[memoryview]) -> None:
    """Send pieces over the channel, and after each its checksum over the connection.

    Some pieces may be in transit when the section is retired. Their checksums predate that, and are never sent.
    """
    channel = request.connection_state[_CHANNEL]
    assert isinstance(channel, Channel)
    checksums: deque[bytes] = deque()

    def record_checksums() -> Iterator[memoryview]:
        for piece in content:
            checksums.append(xxhash.xxh3_64_digest(piece))
            yield piece

    request.begin_response(CHECKSUM_BYTES * len(content), CHECKSUMS)
    channel.send(record_checksums(), lambda: request.send(memoryview(checksums.popleft())))


def _check_readable(request: HttpRequest, snapshot: Snapshot, sections: list[str]) -> bool:
    """Return whether the sections can be sent. If not, refuse the request."""
    if unknown := [section for section in sections if section not in snapshot.sections]:
        request.refuse(HTTPStatus.NOT_FOUND, f"there is no section {', '.join(unknown)}")
        return False
    if retired := [section for section in sections if snapshot.is_retired(section)]:
        request.refuse(HTTPStatus.GONE, f"being overwritten: {', '.join(retired)}")
        return False
    return True


def _outer_step(snapshot: Snapshot) -> int:
    outer_step = snapshot.header.get("outer_step")
    if type(outer_step) is not int or outer_step < 0:
        raise ValueError(f"a snapshot of outer step {outer_step} cannot be published")
    return outer_step


def _number(request: HttpRequest, name: str, default: int | None = None) -> int:
    """Parse a query parameter as a non-negative integer."""
    text = request.arguments.get(name)
    if text is None and default is not None:
        return default
    if text is None or not _NUMBER.fullmatch(text):
        raise BadRequest(f"{name}={text} is not a number")
    return int(text)


def _joiner(request: HttpRequest) -> str:
    """Return the joiner named in the request, or ""."""
    joiner = request.arguments.get("for", "")
    if joiner and not _JOINER.fullmatch(joiner):
        raise BadRequest(f"for={joiner} is not <slot>.<incarnation>")
    return joiner
