"""The collectives between replicas, and the weighted mean of their pseudo-gradients with optional compression.

Compression is not linear, so an all-reduce cannot compute the sum. Members exchange encoded numbers, decode them, and
sum in float32 in rank order. All decode the same bytes, so all get bitwise the same result.

A failed collective raises ``ExchangeError``, and its tensors must not be reused (``exchange/group.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from elastic_train.diloco.compress import BLOCK, Codec, Scratch
from elastic_train.exchange.communicator import Collective, ExchangeError, Operation
from elastic_train.exchange.group import Group


class PeerGroup:
    """The connection of one rank to the same rank of the other replicas.

    All members call the same operations in the same order, with tensors of the same sizes.
    """

    def __init__(
        self, group: Group, *, pin_memory: bool = False, on_operation: Callable[[], None] = lambda: None
    ) -> None:
        """
        Args:
            group: the caller configures it, and then calls ``set_members``.
            pin_memory: page-lock buffers that lie on the host.
            on_operation: called before each operation, so that a watchdog sees progress.
        """
        self.device = group.device
        self.pin_memory = pin_memory and group.device.type == "cpu"
        self.rank = 0
        self.world = 1
        self.names: tuple[str, ...] = ()
        self.operations = 0
        """Operations started so far. It rises while a sync makes progress."""
        self._group = group
        self._on_operation = on_operation
        self._buffers: dict[str, torch.Tensor] = {}
        self._bytes = 0

    def set_members(self, rank: int, world: int, names: Sequence[str] = ()) -> None:
        """Record this rank's position, the number of members and their names, after a new set-up of the group."""
        self.rank = rank
        self.world = world
        self.names = tuple(names)

    def buffer(self, name: str, numel: int, dtype: torch.dtype) -> torch.Tensor:
        """Return a buffer with undefined contents. A name keeps its buffer until an operation fails."""
        if name not in self._buffers or self._buffers[name].numel() < numel:
            self._buffers[name] = torch.empty(numel, dtype=dtype, device=self.device, pin_memory=self.pin_memory)
        return self._buffers[name][:numel]

    def all_reduce(self, tensor: torch.Tensor, *, metadata: bool = False) -> None:
        """Replace ``tensor`` by the sum over the members. Metadata lies on the host."""
        self._run(Operation(Collective.ALL_REDUCE, tensor), 2 * tensor.nbytes, metadata)

    def all_gather(
        self, tensor: torch.Tensor, out: torch.Tensor | None = None, *, metadata: bool = False
    ) -> torch.Tensor:
        """Return every member's ``tensor`` as a row, in rank order; in ``out``, if given."""
        rows = tensor.new_empty((self.world, *tensor.shape)) if out is None else out
        self._run(Operation(Collective.ALL_GATHER, tensor, rows), rows.nbytes, metadata)
        return rows

    def all_to_all(self, tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        """Send the i-th of ``world`` equal parts of ``tensor`` to member i; get its part for this rank in place i."""
        received = torch.empty_like(tensor) if out is None else out
        self._run(Operation(Collective.ALL_TO_ALL, tensor, received), tensor.nbytes, metadata=False)
        return received

    def gather_rows(self, row: Sequence[int]) -> list[list[int]]:
        """Return every member's ``row`` of 64-bit integers, in rank order. All have the same length."""
        return self.all_gather(torch.tensor(row, dtype=torch.int64), metadata=True).tolist()

    def take_bytes(self) -> int:
        """Return the bytes sent since the last call, assuming the algorithms that send the fewest."""
        sent, self._bytes = self._bytes, 0
        return sent

    def abort(self) -> None:
        """Abort the group, so that no peer waits for this rank. Every later operation fails."""
        self._group.abort()

    def _run(self, operation: Operation, size: int, metadata: bool) -> None:
        """Run an operation. Count ``size`` bytes as sent, less this rank's own share."""
        self.operations += 1
        self._on_operation()
        try:
            self._group.start(operation, metadata=metadata).wait()
        except ExchangeError:
            self._buffers = {}
            raise
        self._bytes += size * (self.world - 1) // self.world


class Feedback:
    """Error feedback of one fragment: each sync's compression error is added to the next sync's data.

    It is local to this rank, and not part of the shared state. New errors are held back until the sync commits. It
    needs two copies of the fragment, plus two of the part that this rank sums for all members.
    """

    def __init__(self) -> None:
        self.sent = Residual()
        """Errors of this rank's own pseudo-gradient."""
        self.summed = Residual()
        """Errors of the sums that this rank computed for all members."""
        self._place: tuple[int, int, tuple[str, ...]] | None = None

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

    def members_changed(self) -> None:
        """Discard the errors of the sums for the previous members."""
        self.summed = Residual()

    def take_place(self, rank: int, world: int, names: tuple[str, ...] = ()) -> None:
        """Set this rank's position for the next bucket. Another position or other members mean other sums."""
        if self._place != (rank, world, names):
            self._place = (rank, world, names)
            self.members_changed()


class Residual:
    """Errors by the offset of the bucket that they come from. Three sets of buffers: kept, held back, and free."""

    def __init__(self) -> None:
        self._kept: dict[int, torch.Tensor] = {}
        self._held: dict[int, torch.Tensor] = {}
        self._free: dict[int, torch.Tensor] = {}

    def kept(self, at: int) -> torch.Tensor | None:
        """Return the last committed sync's error for the bucket at offset ``at``."""
        return self._kept.get(at)

    def held(self, at: int, like: torch.Tensor) -> torch.Tensor:
        """Return the buffer for this sync's error for that bucket. It takes effect with ``commit``."""
        if at not in self._held:
            self._held[at] = self._free.pop(at) if at in self._free else torch.empty_like(like)
        return self._held[at]

    def commit(self) -> None:
        """Replace the kept errors with the held ones, bucket by bucket."""
        for at in self._held:
            if at in self._kept:
                self._free[at] = self._kept[at]
        self._kept.update(self._held)
        self._held.clear()

    def abort(self) -> None:
        """Discard the held errors."""
        self._free.update(self._held)
        self._held.clear()

    def reset(self) -> None:
        """Discard all errors."""
        self.abort()
        self._free.update(self._kept)
        self._kept.clear()


class Reducer:
    """Reduces buckets over a peer group. All members use the same codec and bucket sizes."""

    def __init__(self, wire: PeerGroup, codec: Codec | None) -> None:
        """``codec`` must not be shared. None sends float32."""
        self._wire = wire
        self._codec = codec
        self._decoded = Scratch(torch.float32)

    @torch.no_grad()
    def reduce(
        self, bucket: torch.Tensor, weights: Sequence[float], *, feedback: Feedback | None = None, at: int = 0
    ) -> None:
        """Replace ``bucket`` by sum_i w_i d_i over the members, bitwise the same on all.

        Two members exchange whole buckets. With more, each sums one part: an all-to-all, then an all-gather of the
        re-encoded sums. So a rank's traffic does not grow with the number of members. A single member encodes
        nothing, and its feedback stays unchanged.

        Args:
            bucket: this rank's unweighted pseudo-gradient d, float32 ``[n]``, contiguous, on the wire's device. With
                weight 0 it may hold anything.
            weights: w_i >= 0 in rank order, the same on all members. With weight 0, a member's data is ignored and its
                feedback stays unchanged.
            feedback: errors of the fragment; must be committed or aborted when the sync is decided. None: they are
                lost. Without a codec there are none.
            at: the bucket's offset in the fragment.

        Raises:
            ValueError: the number of weights is not that of the members.
            ExchangeError: a peer failed; what ``bucket`` holds is undefined.
        """
        wire = self._wire
        if len(weights) != wire.world:
            raise ValueError(f"{len(weights)} weights for {wire.world} members")
        if feedback is not None:
            feedback.take_place(wire.rank, wire.world, wire.names)
        own = weights[wire.rank]
        if own == 0:
            # 0 times NaN would not be 0.
            bucket.zero_()
            feedback = None
        if self._codec is None or wire.world == 1:
            bucket.mul_(own)
            if wire.world > 1:
                wire.all_reduce(bucket)
            return
        sent, summed = (feedback.sent, feedback.summed) if feedback is not None else (None, None)
        if wire.world == 2:
            outgoing, incoming = self._buffers(self._codec.encoded_size(bucket.numel()), 1)
            self._encode(self._codec, bucket, bucket.numel(), outgoing, sent, at)
            wire.all_gather(outgoing[0], out=incoming)
            self._add_up(self._codec, incoming, weights, bucket)
            return
        # Every part begins at a block. The last ones may be short or empty.
        size = -(-bucket.numel() // (wire.world * BLOCK)) * BLOCK
        parts = [bucket[rank * size : (rank + 1) * size] for rank in range(wire.world)]
        outgoing, incoming = self._buffers(self._codec.encoded_size(size), wire.world)
        self._encode(self._codec, bucket, size, outgoing, sent, at)
        wire.all_to_all(outgoing.view(-1), out=incoming.view(-1))
        self._add_up(self._codec, incoming, weights, parts[wire.rank])
        self._encode(self._codec, parts[wire.rank], size, outgoing[:1], summed, at)
        wire.all_gather(outgoing[0], out=incoming)
        for part, encoded in zip(parts, incoming, strict=True):
            for span in self._codec.spans(part):
                self._codec.decode_span(encoded, part[span], span.start, part.numel())

    def _buffers(self, size: int, sent: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return rows of ``size`` bytes: ``sent`` outgoing ones, and an incoming one for each member."""
        wire = self._wire
        outgoing = wire.buffer("outgoing", sent * size, torch.uint8).view(sent, size)
        return outgoing, wire.buffer("incoming", wire.world * size, torch.uint8).view(wire.world, size)

    def _encode(
        self, codec: Codec, values: torch.Tensor, size: int, rows: torch.Tensor, residual: Residual | None, at: int
    ) -> None:
        """Encode ``size`` of ``values`` into each row, with the errors of the last sync, and hold back the new ones."""
        kept, held = (residual.kept(at), residual.held(at, values)) if residual is not None else (None, None)
        for number, row in enumerate(rows):
            part = values[number * size : (number + 1) * size]
            for span in codec.spans(part):
                piece, place = part[span], slice(number * size + span.start, number * size + span.stop)
                if kept is not None:
                    piece.add_(kept[place])
                codec.encode_span(part, row, span)
                if held is not None:
                    lost = held[place]
                    codec.decode_span(row, lost, span.start, part.numel())
                    torch.sub(piece, lost, out=lost)

    def _add_up(self, codec: Codec, encoded: torch.Tensor, weights: Sequence[float], out: torch.Tensor) -> None:
        """Write the weighted sum of the decoded rows of ``encoded`` into ``out``."""
        rows = [(row, weight) for row, weight in zip(encoded, weights, strict=True) if weight > 0]
        for span in codec.spans(out):
            total = out[span].zero_()
            decoded = self._decoded.take(total.numel(), out.device)
            for row, weight in rows:
                codec.decode_span(row, decoded, span.start, out.numel())
                total.add_(decoded, alpha=weight)
