"""The weighted mean of a bucket of pseudo-gradients over the members of a quorum, compressed if asked for.

Compression is not linear, so the sum cannot be left to an all-reduce: encoded numbers are exchanged, and every sum
is made here in float32, of what was decoded, always in rank order. Whatever a member decodes, all decode, so the
result is bitwise the same on all of them.

The collectives of the outer sync, with their buffers and a count of what they send.

Every operation raises ``ExchangeError`` if it fails. Its tensors must not be used again then (``exchange/group.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from elastic_train.device import cache_spans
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
            group: its owner sets it up; after that, ``set_members``.
            pin_memory: page-lock buffers that lie on the host.
            on_operation: called before each operation, so that a watchdog sees progress.
        """
        self.device = group.device
        self.pin_memory = pin_memory and group.device.type == "cpu"
        self.rank = 0
        self.world = 1
        self.names: tuple[str, ...] = ()
        self.operations = 0
        """Begun so far: it rises as long as a sync gets somewhere."""
        self._group = group
        self._on_operation = on_operation
        self._buffers: dict[str, torch.Tensor] = {}
        self._bytes = 0

    def set_members(self, rank: int, world: int, names: Sequence[str] = ()) -> None:
        """The group was set up anew: this rank's place in it, the number of members, and their names."""
        self.rank = rank
        self.world = world
        self.names = tuple(names)

    def buffer(self, name: str, numel: int, dtype: torch.dtype) -> torch.Tensor:
        """Return memory for operations, with any content: the same for a name, until an operation has failed."""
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
        """Bytes that this rank sent since it was last asked, by the algorithms that need the fewest."""
        sent, self._bytes = self._bytes, 0
        return sent

    def abort(self) -> None:
        """Give the group up, so that no peer waits for this rank in it. Every operation fails from here on."""
        self._group.abort()

    def _run(self, operation: Operation, size: int, metadata: bool) -> None:
        """All but this rank's own part of ``size`` bytes leaves it."""
        self.operations += 1
        self._on_operation()
        try:
            self._group.start(operation, metadata=metadata).wait()
        except ExchangeError:
            self._buffers = {}
            raise
        self._bytes += size * (self.world - 1) // self.world


class Feedback:
    """Error feedback of one fragment: what the codec lost in one sync is added to what is sent in the next.

    It belongs to this rank alone and is no part of the state that all replicas share. A sync holds its new errors
    back until it is known whether it counts. The memory is that of two copies of the fragment, plus two of the part
    that this rank sums up for all.
    """

    def __init__(self) -> None:
        self.sent = Residual()
        """Errors of this rank's own pseudo-gradient."""
        self.summed = Residual()
        """Errors of the sums that this rank made for all members, in its place among them."""
        self._place: tuple[int, int, tuple[str, ...]] | None = None

    def commit(self) -> None:
        """The sync counts, and with it what it lost."""
        self.sent.commit()
        self.summed.commit()

    def abort(self) -> None:
        """The sync does not count: whatever it lost, nobody used."""
        self.sent.abort()
        self.summed.abort()

    def reset(self) -> None:
        """This replica has taken over another's state: its own errors are not part of it."""
        self.sent.reset()
        self.summed.reset()

    def members_changed(self) -> None:
        """Others take part: the sums that this rank made for the earlier ones end here."""
        self.summed = Residual()

    def take_place(self, rank: int, world: int, names: tuple[str, ...] = ()) -> None:
        """This rank's place among the members, for the next bucket. In another place, or among others, it makes other
        sums."""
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
        """Return what the last committed sync lost of the bucket at offset ``at``."""
        return self._kept.get(at)

    def held(self, at: int, like: torch.Tensor) -> torch.Tensor:
        """Return the memory for what this sync loses of that bucket. It counts from ``commit`` on."""
        if at not in self._held:
            self._held[at] = self._free.pop(at) if at in self._free else torch.empty_like(like)
        return self._held[at]

    def commit(self) -> None:
        """What was held back replaces what was kept of the same buckets."""
        for at in self._held:
            if at in self._kept:
                self._free[at] = self._kept[at]
        self._kept.update(self._held)
        self._held.clear()

    def abort(self) -> None:
        """Forget what was held back."""
        self._free.update(self._held)
        self._held.clear()

    def reset(self) -> None:
        """Forget everything."""
        self.abort()
        self._free.update(self._kept)
        self._kept.clear()


class Reducer:
    """Reduces buckets over a wire. All members use the same codec and bucket sizes."""

    def __init__(self, wire: PeerGroup, codec: Codec | None) -> None:
        """``codec`` is this reducer's own; None sends float32."""
        self._wire = wire
        self._codec = codec
        self._decoded = Scratch(torch.float32)

    @torch.no_grad()
    def reduce(
        self, bucket: torch.Tensor, weights: Sequence[float], *, feedback: Feedback | None = None, at: int = 0
    ) -> None:
        """Replace ``bucket`` by sum_i w_i d_i over the members, bitwise the same on all.

        Two members send each other all they have. From three on, each sums up one part for all (all-to-all, then
        all-gather of the sums, encoded once more), so that what a rank sends does not grow with their number. A
        rank that is alone encodes nothing, and its feedback waits.

        Args:
            bucket: this rank's unweighted pseudo-gradient d, float32 ``[n]``, contiguous, on the wire's device. With
                weight 0 it may hold anything.
            weights: w_i >= 0 in rank order, the same on all members. What a member with weight 0 has is not looked
                at, and its feedback stays as it is.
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
            # 0 times what is not a number would not be 0.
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
            for span in cache_spans(part):
                self._codec.decode(encoded, part[span], span.start, part.numel())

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
            for span in cache_spans(part):
                piece, place = part[span], slice(number * size + span.start, number * size + span.stop)
                if kept is not None:
                    piece.add_(kept[place])
                codec.encode(part, row, span)
                if held is not None:
                    lost = held[place]
                    codec.decode(row, lost, span.start, part.numel())
                    torch.sub(piece, lost, out=lost)

    def _add_up(self, codec: Codec, encoded: torch.Tensor, weights: Sequence[float], out: torch.Tensor) -> None:
        """Sum over the members of weight times what row i of ``encoded`` says, into ``out``."""
        rows = [(row, weight) for row, weight in zip(encoded, weights, strict=True) if weight > 0]
        for span in cache_spans(out):
            total = out[span].zero_()
            decoded = self._decoded.take(total.numel(), out.device)
            for row, weight in rows:
                codec.decode(row, decoded, span.start, out.numel())
                total.add_(decoded, alpha=weight)
