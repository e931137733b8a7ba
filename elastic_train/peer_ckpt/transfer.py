"""Fetches one state from several donors at once. Any of them may die, stall or send corrupt data.

Shared sections come from all donors, chunk by chunk. The others come from one donor, the primary. A failed donor is
dropped, and the others take its unfinished chunks. If it was the primary, the unshared sections restart with the next
one. Each chunk is written straight into the new tensors, and counts once its checksum matches.

The caller's thread accepts layouts, assigns work and replaces donors. Each donor's threads read, verify and report.
They stop writing to the tensors before their work is reassigned.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import urlencode

import torch

from elastic_train import runtime
from elastic_train.net.http_client import Connection, RequestFailed
from elastic_train.peer_ckpt.chunk_stream import ChunkStream
from elastic_train.peer_ckpt.layout import Chunk, Layout, LayoutError, TensorSpec, read_manifest
from elastic_train.peer_ckpt.snapshot import Snapshot

logger = logging.getLogger(__name__)

_POLL_S = 0.1
"""Poll interval of the caller's thread."""
_PUBLISH_WAIT_FRACTION = 0.8
"""Fraction of the idle timeout that a donor may wait for a state that it is about to publish."""


@dataclass(frozen=True, kw_only=True)
class Donor:
    """One rank of a replica that holds the requested state."""

    slot: int
    incarnation: int
    address: str
    """``http://host:port`` of that rank's server."""


@dataclass(frozen=True, kw_only=True)
class Fetched:
    """A state that arrived completely."""

    snapshot: Snapshot
    primary: Donor
    """The source of the header and of the unshared sections."""
    donors: Mapping[Donor, int]
    """The bytes that came from each; donors that gave none are not listed."""
    refetched: int
    """Bytes that were discarded and fetched again."""
    by_channel: int = 0
    """Bytes received over channels, including discarded ones."""


class TransferFailed(Exception):
    """A state arrived incomplete and must not be used. The message gives the cause for each donor."""


class Unwanted(TransferFailed):
    """Every donor has gone past the outer step that was asked for, up to ``outer_step``."""

    def __init__(self, text: str, outer_step: int) -> None:
        super().__init__(text)
        self.outer_step = outer_step


Replace = Callable[[Collection[Donor]], Sequence[Donor]]
"""Returns replacements for the lost donors, if any. Donors already known are ignored."""

OnProgress = Callable[[int, int, Mapping[Donor, int]], None]
"""Called with the verified bytes, the total (0: not known yet), and the bytes per donor."""

Destination = Callable[[TensorSpec], torch.Tensor]
"""Returns the contiguous host tensor into which that one is received."""


class _Progress(NamedTuple):
    """The arguments of ``OnProgress``."""

    verified: int
    total: int
    by_donor: Mapping[Donor, int]


class _Download:
    """Sections that are fetched together, and their progress. Guarded by the transfer's lock."""

    def __init__(self, sections: Sequence[str]) -> None:
        self.sections = tuple(sections)
        self.layout: Layout | None = None
        self.tensors: dict[str, dict[str, torch.Tensor]] = {}
        self.verified: Counter[_DonorSession] = Counter()
        """Verified bytes per donor."""
        self.missing: deque[Chunk] = deque()
        self.in_flight = 0

    @property
    def finished(self) -> bool:
        """Whether all chunks are verified."""
        return not self.sections or (self.layout is not None and not self.missing and not self.in_flight)

    def begin(self, layout: Layout, into: Destination) -> None:
        """Queue all chunks. Allocate the tensors, unless those of an earlier start fit."""
        if self.layout is None or self.layout.specs != layout.specs:
            # Free the old tensors first: there is no room for both.
            self.tensors = {section: {} for section in self.sections}
            for spec in layout.specs:
                tensor = into(spec)
                if (tuple(tensor.shape), tensor.dtype) != (spec.shape, spec.dtype):
                    raise ValueError(
                        f"{spec.section}/{spec.name} cannot be received into {tensor.dtype}{list(tensor.shape)}"
                    )
                self.tensors[spec.section][spec.name] = tensor
        self.layout = layout
        self.missing = deque(layout.chunks())
        self.verified.clear()


class _DonorSession:
    """The connections, threads and state of one donor."""

    def __init__(self, donor: Donor) -> None:
        self.donor = donor
        self.drop_reason: str | None = None
        """Why the donor was dropped."""
        self.newer_step: int | None = None
        """The outer step that it has instead, if that is the reason."""
        self.layouts: dict[_Download, Layout] = {}
        """The donor's layout of each download."""
        self.serves: set[_Download] = set()
        """The downloads whose chunks this donor may serve."""
        self.connections: list[Connection] = []
        self.threads: list[runtime.Thread] = []
        self.running = 0
        """Threads that may still touch the new tensors."""
        self.streams: list[ChunkStream] = []
        self.offers_channels = True
        """False once opening a channel has failed."""


class Transfer:
    """One fetch. It is used once, by :meth:`run`."""

    def __init__(
        self,
        connect: Callable[[str], Connection],
        sections: Sequence[str],
        *,
        want: int,
        shared: Collection[str],
        joiner: str,
        timeout_s: float,
        idle_s: float,
        streams: int,
        into: Destination,
        channel_device: torch.device | None = None,
    ) -> None:
        """
        Args:
            connect: returns an unopened connection to an address, with the idle timeout ``idle_s``.
            channel_device: where the tensors of channels are; None: chunks come over the connections.

        The others are those of ``PeerClient.fetch``.
        """
        if not sections or len(set(sections)) < len(sections):
            raise ValueError(f"the sections {list(sections)} cannot be fetched")
        if streams < 1:
            raise ValueError(f"nothing can be fetched over {streams} connections")
        self._connect = connect
        self._sections = tuple(sections)
        self._want = want
        self._joiner = joiner
        self._timeout_s = timeout_s
        self._idle_s = idle_s
        self._wait_ms = int(idle_s * 1000 * _PUBLISH_WAIT_FRACTION)
        self._streams = streams
        self._into = into
        self._channel_device = channel_device
        self._deadline = runtime.monotonic() + timeout_s
        self._shared = _Download([section for section in sections if section in shared])
        self._unshared = _Download([section for section in sections if section not in shared])
        self._primary: _DonorSession | None = None
        self._reference: _DonorSession | None = None
        self._sessions: dict[Donor, _DonorSession] = {}
        self._changed = runtime.Condition()
        self._replaced: set[Donor] = set()
        self._has_changed = False
        self._has_ended = False

    def run(
        self, donors: Sequence[Donor], replace: Replace, on_progress: OnProgress, alive: Callable[[], None]
    ) -> Fetched:
        """Run the transfer. All its threads end before this returns or raises.

        Raises:
            TransferFailed: it did not arrive completely.
        """
        try:
            self._add_donors(donors)
            while True:
                self._poll(replace)
                finished = self._is_finished()
                alive()
                on_progress(*self._progress())
                if finished:
                    break
                with self._changed:
                    self._changed.wait_for(lambda: self._has_changed, _POLL_S)
                    self._has_changed = False
                if runtime.monotonic() > self._deadline:
                    raise TransferFailed(f"it did not arrive within {self._timeout_s:g} s{self._reasons()}")
        finally:
            self._end()
        return self._fetched()

    # In the caller's thread.

    def _add_donors(self, donors: Iterable[Donor]) -> None:
        for donor in donors:
            if donor not in self._sessions:
                session = self._sessions[donor] = _DonorSession(donor)
                if self._shared.sections:
                    self._request_manifest(session, self._shared)

    def _poll(self, replace: Replace) -> None:
        """Accept new layouts, and replace lost donors."""
        for session in self._living():
            with self._changed:
                layouts = [
                    (download, layout) for download, layout in session.layouts.items() if download not in session.serves
                ]
            for download, layout in layouts:
                self._accept_layout(session, download, layout)
        lost = {session.donor for session in self._sessions.values() if session.drop_reason is not None}
        if lost != self._replaced and not self._is_finished():
            self._replaced = lost
            self._add_donors(replace(lost))
        self._find_primary()
        # A donor lost since the check above gets its replacement in the next poll.
        if len(self._replaced) == len(self._sessions) and not self._is_finished():
            text = f"no peer is left to send the state{self._reasons()}"
            newer_step = [session.newer_step for session in self._sessions.values() if session.newer_step is not None]
            if newer_step and len(newer_step) == len(self._sessions):
                raise Unwanted(text, max(newer_step))
            raise TransferFailed(text)

    def _accept_layout(self, session: _DonorSession, download: _Download, layout: Layout) -> None:
        """Start fetching from a donor, if its layout matches the other donors'."""
        if download is self._shared and self._reference is not None:
            reference = self._reference.layouts[download]
            if (layout.specs, layout.part_bytes) != (reference.specs, reference.part_bytes):
                self._drop(session, f"it has other tensors than replica {self._reference.donor.slot}")
                return
        else:
            # No other thread uses the download until a donor serves it.
            try:
                download.begin(layout, self._into)
            except (RuntimeError, MemoryError, OverflowError) as error:
                raise TransferFailed(f"there is no memory for {layout.size} bytes: {error}") from error
            if download is self._shared:
                self._reference = session
        with self._changed:
            is_fetching = bool(session.serves)
            session.serves.add(download)
            self._changed.notify_all()
        if not is_fetching:
            for number in range(self._streams):
                self._start_thread(session, f"chunks {number}", self._fetch_chunks)

    def _find_primary(self) -> None:
        """Choose a primary for the unshared sections, if one is needed.

        Each replica has its own inner moments, so a new primary sends them all again, into the same tensors. It must
        wait until the threads of the dropped one have ended. Otherwise a late write of theirs could overwrite a chunk
        that the new primary has delivered, after its checksum has passed.
        """
        primary = self._primary
        if self._unshared.finished or (primary is not None and (primary.drop_reason is None or primary.running)):
            return
        for session in self._living():
            self._primary = session
            self._request_manifest(session, self._unshared)
            return

    def _request_manifest(self, session: _DonorSession, download: _Download) -> None:
        self._start_thread(
            session, "manifest", lambda session, connection: self._read_manifest(session, download, connection)
        )

    def _start_thread(
        self, session: _DonorSession, name: str, run: Callable[[_DonorSession, Connection], None]
    ) -> None:
        """Start a thread with its own connection. Both end with the session."""
        connection = self._connect(session.donor.address)

        def run_session() -> None:
            try:
                with connection:
                    run(session, connection)
            except (RequestFailed, OSError, ValueError) as error:
                self._drop(session, str(error))
            except Exception as error:
                logger.exception("fetching from replica %d broke", session.donor.slot)
                self._drop(session, repr(error))
            finally:
                with self._changed:
                    session.running -= 1
                    self._notify()

        thread = runtime.Thread(target=run_session, name=f"{name} of replica {session.donor.slot}", daemon=True)
        with self._changed:
            if session.drop_reason is not None:
                return
            session.connections.append(connection)
            session.running += 1
        try:
            thread.start()
        except RuntimeError as error:
            with self._changed:
                session.running -= 1
            self._drop(session, str(error))
        else:
            session.threads.append(thread)

    def _living(self) -> list[_DonorSession]:
        return [session for session in self._sessions.values() if session.drop_reason is None]

    def _is_finished(self) -> bool:
        with self._changed:
            return self._shared.finished and self._unshared.finished

    def _progress(self) -> _Progress:
        with self._changed:
            verified = self._shared.verified + self._unshared.verified
            total = sum(
                download.layout.size for download in (self._shared, self._unshared) if download.layout is not None
            )
        return _Progress(verified.total(), total, {session.donor: size for session, size in verified.items()})

    def _reasons(self) -> str:
        lost = [
            f"replica {session.donor.slot}: {session.drop_reason}"
            for session in self._sessions.values()
            if session.drop_reason is not None
        ]
        return f": {'; '.join(lost)}" if lost else ""

    def _fetched(self) -> Fetched:
        source = self._primary if self._unshared.sections else self._reference
        assert source is not None, "nothing is finished before it was described"
        header = source.layouts[self._unshared if self._unshared.sections else self._shared].header
        tensors = self._unshared.tensors | self._shared.tensors
        progress = self._progress()
        streams = [stream for session in self._sessions.values() for stream in session.streams]
        by_channel = sum(stream.by_channel for stream in streams)
        if self._channel_device is not None:
            logger.info("%d bytes of outer step %d came over channels", by_channel, self._want)
        return Fetched(
            snapshot=Snapshot(header, {section: tensors[section] for section in self._sections}),
            primary=source.donor,
            donors=progress.by_donor,
            refetched=sum(stream.arrived for stream in streams) - progress.verified,
            by_channel=by_channel,
        )

    def _end(self) -> None:
        """Stop and join all threads, so that none touches the tensors."""
        with self._changed:
            self._has_ended = True
            for session in self._sessions.values():
                for connection in session.connections:
                    connection.close()
            self._changed.notify_all()
        for session in self._sessions.values():
            for thread in session.threads:
                thread.join()

    # In the donors' threads.

    def _read_manifest(self, session: _DonorSession, download: _Download, connection: Connection) -> None:
        """Read a manifest."""
        target = self._target("manifest", sections=",".join(download.sections), wait_ms=self._wait_ms)
        with connection.request(target, deadline=self._deadline) as response:
            layout = read_manifest(response)
            outer_step = layout.header.get("outer_step")
            if outer_step != self._want:
                if type(outer_step) is int and outer_step > self._want:
                    session.newer_step = outer_step
                raise LayoutError(f"it has outer step {outer_step}, not {self._want}")
            if layout.sections != download.sections:
                raise LayoutError(f"it has the sections {', '.join(map(str, layout.sections))}")
        with self._changed:
            session.layouts[download] = layout
            self._notify()

    def _fetch_chunks(self, session: _DonorSession, connection: Connection) -> None:
        """Fetch chunks, as long as there are any that this donor can give."""
        stream = ChunkStream(connection, self._deadline, f"replica {session.donor.slot}")
        with self._changed:
            session.streams.append(stream)
        with closing(stream):
            self._open_channel(session, stream)
            while (assignment := self._take_chunk(session)) is not None:
                download, chunk = assignment
                is_verified = False
                try:
                    target = self._target("part", section=chunk.section, start=chunk.start, stop=chunk.stop)
                    stream.fetch(target, list(download.tensors[chunk.section].values()), chunk)
                    is_verified = True
                finally:
                    with self._changed:
                        download.in_flight -= 1
                        if is_verified and not self._is_over(session):
                            download.verified[session] += chunk.size
                        else:
                            download.missing.appendleft(chunk)
                        self._notify()

    def _open_channel(self, session: _DonorSession, stream: ChunkStream) -> None:
        """Open a channel if configured. Fall back to the connection if the donor offers none."""
        if self._channel_device is None or not session.offers_channels:
            return
        try:
            stream.open_channel(self._target("channel"), self._channel_device, self._idle_s)
        except RequestFailed as error:
            self._disable_channels(session, str(error))

    def _disable_channels(self, session: _DonorSession, reason: str) -> None:
        with self._changed:
            is_known = not session.offers_channels or self._is_over(session)
            session.offers_channels = False
        if not is_known:
            logger.info("chunks of replica %d come over connections, not channels: %s", session.donor.slot, reason)

    def _take_chunk(self, session: _DonorSession) -> tuple[_Download, Chunk] | None:
        """Wait for this donor's next chunk. Return None when the session is over."""
        with self._changed:
            while not self._is_over(session):
                # The primary serves the unshared sections first, and waits for their manifest. Other donors serve the
                # rest meanwhile.
                waits = (
                    session is self._primary and self._unshared not in session.serves and not self._unshared.finished
                )
                for download in (self._unshared,) if waits else (self._unshared, self._shared):
                    if download in session.serves and download.missing:
                        download.in_flight += 1
                        return download, download.missing.popleft()
                self._changed.wait()
        return None

    def _drop(self, session: _DonorSession, reason: str) -> None:
        """Drop a donor and abort its requests."""
        with self._changed:
            if self._is_over(session):
                return
            session.drop_reason = reason
            for connection in session.connections:
                connection.close()
            self._notify()
        logger.info("dropped replica %d as a donor: %s", session.donor.slot, reason)

    def _is_over(self, session: _DonorSession) -> bool:
        return self._has_ended or session.drop_reason is not None

    def _notify(self) -> None:
        """Wake all threads, including the caller's."""
        self._has_changed = True
        self._changed.notify_all()

    def _target(self, route: str, **arguments: object) -> str:
        joiner = {"for": self._joiner} if self._joiner else {}
        return f"/{route}?{urlencode({'outer_step': self._want, **arguments, **joiner})}"
