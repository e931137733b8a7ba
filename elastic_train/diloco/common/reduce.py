"""The weighted mean of the members' pseudo-gradients, with optional compression and error feedback.

Compression is not linear, so an all-reduce cannot compute the sum. Members exchange encoded numbers, decode them, and
sum in float32 in rank order. All decode the same bytes, so all get bitwise the same result.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import NamedTuple

import torch

from elastic_train.diloco.common.arithmetic import Difference, WeightedSum, encode
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.compress import BLOCK, FLOAT32, Codec


class _Members(NamedTuple):
    rank: int
    world: int
    names: tuple[str, ...]


class ErrorFeedback:
    """Error feedback of one fragment: each sync's compression error is added to the next sync's data.

    It is local to this rank, and not part of the shared state. New errors are held back until the sync commits. It
    needs two copies of the fragment, plus two of the part that this rank sums for all members.
    """

    def __init__(self) -> None:
        self.sent = Residual()
        """Errors of this rank's own pseudo-gradient."""
        self.summed = Residual()
        """Errors of the sums that this rank computed for all members."""
        self._members: _Members | None = None

    def commit(self) -> None:
        """Keep the errors of a committed sync."""
        self.sent.commit()
        self.summed.commit()

    def abort(self) -> None:
        """Discard the errors of an aborted sync."""
        self.sent.abort()
        self.summed.abort()

    def reset(self) -> None:
        """Discard all errors after a heal. They do not belong to the peer's state."""
        self.sent.reset()
        self.summed.reset()

    def discard_sums(self) -> None:
        """Discard the errors of the sums for the previous members."""
        self.summed = Residual()

    def set_members(self, rank: int, world: int, names: tuple[str, ...] = ()) -> None:
        """Set this rank's position for the next bucket. Another position or other members mean other sums."""
        if self._members != (rank, world, names):
            self._members = _Members(rank, world, names)
            self.discard_sums()


class Residual:
    """Errors by their bucket's offset. Three sets of buffers: committed, pending, and free."""

    def __init__(self) -> None:
        self._committed: dict[int, torch.Tensor] = {}
        self._pending: dict[int, torch.Tensor] = {}
        self._free: dict[int, torch.Tensor] = {}

    def committed(self, at: int) -> torch.Tensor | None:
        """Return the last committed sync's error for the bucket at offset ``at``."""
        return self._committed.get(at)

    def reserve(self, at: int, allocate: Callable[[], torch.Tensor]) -> torch.Tensor:
        """Return the buffer for this sync's error for that bucket. It takes effect with ``commit``."""
        if at not in self._pending:
            self._pending[at] = self._free.pop(at) if at in self._free else allocate()
        return self._pending[at]

    def commit(self) -> None:
        """Replace the committed errors with the pending ones, bucket by bucket."""
        for at in self._pending:
            if at in self._committed:
                self._free[at] = self._committed[at]
        self._committed.update(self._pending)
        self._pending.clear()

    def abort(self) -> None:
        """Discard the pending errors."""
        self._free.update(self._pending)
        self._pending.clear()

    def reset(self) -> None:
        """Discard all errors."""
        self.abort()
        self._free.update(self._committed)
        self._committed.clear()


class Reducer:
    """Averages buckets over a peer group. All members use the same codec and bucket sizes.

    Two members exchange whole buckets. More use an all-reduce. With a codec each of them sums one part instead: an
    all-to-all, then an all-gather of the re-encoded sums. So a rank's traffic does not grow with the number of members.
    A single member encodes nothing, and its feedback stays unchanged.
    """

    def __init__(self, peer_group: PeerGroup, codec: Codec | None, *, adds_in_order: bool = False) -> None:
        """
        Args:
            codec: None sends float32.
            adds_in_order: use no all-reduce even then. Its order of summation may differ between the ranks' groups.
        """
        self.peer_group = peer_group
        codec = codec or (FLOAT32 if adds_in_order else None)
        # The stages run in different threads, and a codec is not thread-safe.
        self._codecs = None if codec is None else _Codecs(codec, deepcopy(codec), deepcopy(codec))

    def bucket(
        self, span: slice, weights: Sequence[float], *, feedback: ErrorFeedback | None = None, buffer_index: int = 0
    ) -> Bucket:
        """Return the bucket for a range of a fragment.

        Args:
            weights: w_i >= 0 in rank order, the same on all members. With weight 0, a member's data is ignored and its
                feedback stays unchanged.
            feedback: errors of the fragment; must be committed or aborted when the sync is decided. None: they are
                lost. Without a codec there are none.
            buffer_index: buckets with the same index share their buffers.

        Raises:
            ValueError: the number of weights is not that of the members.
        """
        peer_group = self.peer_group
        if len(weights) != peer_group.world:
            raise ValueError(f"{len(weights)} weights for {peer_group.world} members")
        if feedback is not None:
            feedback.set_members(peer_group.rank, peer_group.world, peer_group.names)
        if self._codecs is None or peer_group.world == 1:
            return (_GatheredBucket if peer_group.world == 2 else _AllReduceBucket)(
                peer_group, _UNCOMPRESSED, span, weights, None, buffer_index
            )
        feedback = feedback if weights[peer_group.rank] else None
        return (_GatheredBucket if peer_group.world == 2 else _ScatteredBucket)(
            peer_group, self._codecs, span, weights, feedback, buffer_index
        )

    def gathered_bucket(self, span: slice, weights: Sequence[float], *, buffer_index: int = 0) -> Bucket:
        """As ``bucket``, but uncompressed and summed in the members' order. Each member receives all buckets."""
        kind = _GatheredBucket if self.peer_group.world > 1 else _AllReduceBucket
        return kind(self.peer_group, _UNCOMPRESSED, span, weights, None, buffer_index)


class _Codecs(NamedTuple):
    """The codec of each stage."""

    fill: Codec
    exchange: Codec
    mean: Codec


_UNCOMPRESSED = _Codecs(FLOAT32, FLOAT32, FLOAT32)


class _Errors(NamedTuple):
    old: torch.Tensor | None
    new: torch.Tensor | None


class Bucket(ABC):
    """A range of a fragment on its way from this rank's pseudo-gradient d to sum_i w_i d_i over the members.

    Call ``fill``, ``exchange`` and ``mean`` in this order, each in any thread. The mean is bitwise the same on all.
    """

    _outgoing: torch.Tensor

    def __init__(
        self,
        peer_group: PeerGroup,
        codecs: _Codecs,
        span: slice,
        weights: Sequence[float],
        feedback: ErrorFeedback | None,
        buffer_index: int,
    ) -> None:
        self.span = span
        self.buffer_index = buffer_index
        self._peer_group = peer_group
        self._codecs = codecs
        self._numel: int = span.stop - span.start
        self._weights = weights
        self._sent: Residual | None = feedback.sent if feedback else None
        self._summed: Residual | None = feedback.summed if feedback else None
        self._take_buffers()

    def fill(self, differences: Sequence[Difference] = ()) -> None:
        """Encode this rank's unweighted pseudo-gradient. With weight 0 it is not read, and may be left out."""
        if self._weights[self._peer_group.rank]:
            self._encode(differences)
        else:
            self._outgoing.zero_()

    @abstractmethod
    def exchange(self) -> None:
        """Exchange it with all members, or raise ``ExchangeError``."""

    @abstractmethod
    def mean(self) -> list[WeightedSum]:
        """Return the pieces of the mean, in order. They are valid until the next bucket reuses the buffers."""

    @abstractmethod
    def _take_buffers(self) -> None: ...

    @abstractmethod
    def _encode(self, differences: Sequence[Difference]) -> None: ...

    def _message_buffer(self, name: str, count: int, numel: int) -> torch.Tensor:
        """Return room for ``count`` messages of ``numel`` numbers."""
        size = self._codecs.fill.encoded_size(numel)
        return self._peer_group.buffer(f"{name} {self.buffer_index}", count * size, torch.uint8).view(count, size)

    def _errors(self, residual: Residual | None, numel: int) -> _Errors:
        """Return the errors of the last sync, and room for those of this one."""
        if residual is None:
            return _Errors(None, None)
        return _Errors(
            residual.committed(self.span.start),
            residual.reserve(self.span.start, lambda: self._peer_group.allocate(numel)),
        )


class _AllReduceBucket(Bucket):
    def exchange(self) -> None:
        if self._peer_group.world > 1:
            self._peer_group.all_reduce(self._outgoing[0].view(torch.float32))

    def mean(self) -> list[WeightedSum]:
        return [WeightedSum(FLOAT32, self._outgoing, [1.0], self._numel)]

    def _take_buffers(self) -> None:
        self._outgoing = self._message_buffer("incoming", 1, self._numel)

    def _encode(self, differences: Sequence[Difference]) -> None:
        encode(FLOAT32, differences, self._outgoing[0], factor=self._weights[self._peer_group.rank])


class _GatheredBucket(Bucket):
    def exchange(self) -> None:
        self._peer_group.all_gather(self._outgoing, out=self._incoming)

    def mean(self) -> list[WeightedSum]:
        return [WeightedSum(self._codecs.mean, self._incoming, self._weights, self._numel)]

    def _take_buffers(self) -> None:
        self._incoming = self._message_buffer("incoming", self._peer_group.world, self._numel)
        self._outgoing = self._incoming[self._peer_group.rank]

    def _encode(self, differences: Sequence[Difference]) -> None:
        old_error, new_error = self._errors(self._sent, self._numel)
        encode(self._codecs.fill, differences, self._outgoing, old_error=old_error, new_error=new_error)


class _ScatteredBucket(Bucket):
    def exchange(self) -> None:
        peer_group, codec, part = self._peer_group, self._codecs.exchange, self._parts[self._peer_group.rank]
        peer_group.all_to_all(self._outgoing.view(-1), out=self._incoming.view(-1))
        if numel := part.stop - part.start:
            total = self._total[:numel]
            WeightedSum(codec, self._incoming, self._weights, numel).write(total)
            old_error, new_error = self._errors(self._summed, numel)
            encode(codec, [Difference(total)], self._outgoing[0], old_error=old_error, new_error=new_error)
        peer_group.all_gather(self._outgoing[0], out=self._incoming)

    def mean(self) -> list[WeightedSum]:
        return [
            WeightedSum(self._codecs.mean, self._incoming[rank : rank + 1], [1.0], part.stop - part.start)
            for rank, part in enumerate(self._parts)
            if part.stop > part.start
        ]

    def _take_buffers(self) -> None:
        world, numel = self._peer_group.world, self._numel
        # Every part begins at a block. The last ones may be short or empty.
        size = -(-numel // (world * BLOCK)) * BLOCK
        self._parts = [slice(min(rank * size, numel), min((rank + 1) * size, numel)) for rank in range(world)]
        self._outgoing, self._incoming = (
            self._message_buffer("outgoing", world, size),
            self._message_buffer("incoming", world, size),
        )
        self._total = self._peer_group.buffer("total", size, torch.float32)

    def _encode(self, differences: Sequence[Difference]) -> None:
        errors = self._errors(self._sent, self._numel)
        for part, message in zip(self._parts, self._outgoing, strict=True):
            old_error, new_error = (None if error is None else error[part] for error in errors)
            encode(self._codecs.fill, _within(differences, part), message, old_error=old_error, new_error=new_error)


def _within(differences: Sequence[Difference], span: slice) -> list[Difference]:
    """Return a range of consecutive differences."""
    pieces, at = [], 0
    for difference in differences:
        part = slice(max(span.start - at, 0), min(span.stop - at, difference.numel))
        if part.stop > part.start:
            minuend, subtrahend = difference
            pieces.append(Difference(minuend[part], None if subtrahend is None else subtrahend[part]))
        at += difference.numel
    return pieces
