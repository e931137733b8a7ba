"""Reads and writes a large object with several requests in flight, because one connection gives only about 80 MB/s."""

from __future__ import annotations

import io
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from elastic_train import runtime
from elastic_train.futures import in_daemon_thread

PIECE = 8 << 20
"""Bytes of one request."""
IN_FLIGHT = 12
"""Pieces of one object. They bound the memory of a transfer."""
WHOLE = (range(1 << 62),)
"""The expected spans of a reader that takes an object from its beginning to its end."""
ONE_REQUEST_BYTES = 50 << 20
"""A smaller object is sent at once, which also works on a store that takes no parts."""

_PARTS = 9000
"""A store takes 10,000, and an object may be larger than expected."""
_REQUESTS_PER_PIECE = 3
"""Small requests take little memory, so more of them may be in flight."""
_GAP = 1 << 16
"""To read so many bytes in vain is faster than another request."""
_LARGEST_READ = 64 << 20


class Download(io.RawIOBase):
    """Reads an object by ranges, so that an outage repeats only one of them."""

    def __init__(self, read: Callable[[int, int], bytes], size: int, expected: Iterable[range]) -> None:
        """
        Args:
            read: returns the bytes from a start to before a stop, in any thread.
            expected: the spans that will be read, in that order. They are fetched ahead, and each is kept until the
                reader needs a new one that lies behind it. Any other read makes a request of its own.
        """
        self._read, self._size, self._offset = read, size, 0
        self._planned = deque(_pieces_of(expected, size))
        self._in_flight: deque[tuple[range, runtime.Future[bytes]]] = deque()
        self._held: dict[range, bytes] = {}

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._offset = offset + (0, self._offset, self._size)[whence]
        return self._offset

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self._read_next(_LARGEST_READ), b""))

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        piece = self._read_next(min(len(view), _LARGEST_READ))
        view[: len(piece)] = piece
        return len(piece)

    def _read_next(self, limit: int) -> bytes | memoryview:
        start, stop = self._offset, min(self._offset + limit, self._size)
        if start >= stop:
            return b""
        piece: bytes | memoryview
        if (span := self._hold(start)) is None:
            piece = self._read(start, stop)
        else:
            piece = memoryview(self._held[span])[start - span.start : stop - span.start]
        self._offset += len(piece)
        return piece

    def _hold(self, offset: int) -> range | None:
        """Wait for the expected piece that has an offset, and return its span; None if there is none."""
        while (span := next((span for span in self._held if offset in span), None)) is None:
            if not any(offset in span for span, _ in self._in_flight) and not any(offset in s for s in self._planned):
                return None
            self._held = {span: content for span, content in self._held.items() if span.start > offset}
            self._request_more()
            span, content = self._in_flight.popleft()
            self._held[span] = content.result()
        return span

    def _request_more(self) -> None:
        room = IN_FLIGHT * PIECE - sum(len(span) for span, _ in self._in_flight)
        while self._planned and room >= PIECE and len(self._in_flight) < IN_FLIGHT * _REQUESTS_PER_PIECE:
            span = self._planned.popleft()
            self._in_flight.append((span, in_daemon_thread(self._read, span.start, span.stop)))
            room -= len(span)


def _pieces_of(spans: Iterable[range], size: int) -> Iterator[range]:
    """Yield what to request: the long spans cut up, and short neighbours joined."""
    pending = range(0)
    for span in spans:
        for start in range(span.start, min(span.stop, size), PIECE):
            stop = min(start + PIECE, span.stop, size)
            if pending and 0 <= start - pending.stop <= _GAP and stop - pending.start <= PIECE:
                pending = range(pending.start, stop)
                continue
            if pending:
                yield pending
            pending = range(start, stop)
    if pending:
        yield pending


class PartUpload:
    """Writes an object in parts of one size, as Cloudflare R2 demands. fsspec's files send one part at a time."""

    def __init__(self, call: Callable[..., Any], size: int) -> None:
        """
        Args:
            call: makes a request about the object, given the name of botocore's method and its further arguments.
            size: about how many bytes will be written; 0: unknown.
        """
        self._call = call
        self._part_size = max(PIECE, size // _PARTS) if size > ONE_REQUEST_BYTES else ONE_REQUEST_BYTES
        self._buffer = io.BytesIO()
        self._in_flight: deque[runtime.Future[dict[str, Any]]] = deque()
        self._parts: list[dict[str, Any]] = []
        self.upload_id = ""
        """Empty until the first part is full."""

    def write(self, content: bytes | memoryview) -> int:
        """Take the next bytes. Wait while too many parts are in flight."""
        view = memoryview(content)
        while len(view) > (room := self._part_size - self._buffer.tell()):
            self._buffer.write(view[:room])
            view = view[room:]
            self._wait_until_in_flight(IN_FLIGHT - 1)
            self.begin()
            number = len(self._parts) + len(self._in_flight) + 1
            self._in_flight.append(in_daemon_thread(self._send, number, self._buffer.getvalue()))
            self._buffer = io.BytesIO()
        self._buffer.write(view)
        return len(content)

    def begin(self) -> None:
        """Send the object in parts, however small it is."""
        self.upload_id = self.upload_id or self._call("create_multipart_upload")["UploadId"]

    def close(self) -> None:
        """Send the rest, and let the object appear."""
        if not self.upload_id:
            self._call("put_object", Body=self._buffer.getvalue())
            return
        # The one short part must not overtake the others: a store may compare their sizes as they arrive.
        self._wait_until_in_flight(0)
        self._parts.append(self._send(len(self._parts) + 1, self._buffer.getvalue()))
        self._call("complete_multipart_upload", UploadId=self.upload_id, MultipartUpload={"Parts": self._parts})

    def _wait_until_in_flight(self, most: int) -> None:
        while len(self._in_flight) > most:
            self._parts.append(self._in_flight.popleft().result())

    def _send(self, number: int, content: bytes) -> dict[str, Any]:
        answer = self._call("upload_part", UploadId=self.upload_id, PartNumber=number, Body=content)
        return {"PartNumber": number} | {key: answer[key] for key in ("ETag", "ChecksumSHA256") if key in answer}
