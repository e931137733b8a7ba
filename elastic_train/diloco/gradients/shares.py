"""Deals the micro-batches of a step among the participants. Every member computes the same deal.

A micro-batch belongs to a slot, whichever replica trains it. So a step has the same samples with any participants.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple

_MOST_PARTS = 4
"""A replica gets at most about this many parts of a split micro-batch. Smaller ones would use a GPU badly."""

_BITS = 63
"""Of an integer that a collective carries."""


class MicroBatch(NamedTuple):
    """The data of one forward and backward pass."""

    slot: int
    """The replica that trains it in a run without failures."""
    number: int
    """Counts that replica's passes in the step."""


Share = frozenset[MicroBatch]


@dataclass(frozen=True, kw_only=True)
class BatchShape:
    """The batch of one step, over all replicas."""

    replicas: int
    passes: int
    """Micro-batches of each replica."""
    pass_tokens: int
    """Tokens of one micro-batch."""

    @property
    def tokens(self) -> int:
        return self.replicas * self.passes * self.pass_tokens

    def of_slots(self, slots: Iterable[int]) -> Share:
        return frozenset(MicroBatch(slot, number) for slot in slots for number in range(self.passes))

    def split(self, passes: int) -> BatchShape:
        """Return the same batch with ``passes`` micro-batches of each replica."""
        return replace(self, passes=passes, pass_tokens=self.passes * self.pass_tokens // passes)

    def split_for(self, replicas: int, rows: int) -> BatchShape:
        """Return the same batch in the micro-batches with which so many replicas train it soonest.

        With more replicas than the batch was made for, some would else have nothing to train, or half as much.

        Args:
            rows: the sequences of a rank in one micro-batch, which can be divided.
        """
        most = min(rows, _MOST_PARTS * replicas // self.replicas) if replicas > self.replicas else 1
        divisors = (parts for parts in range(1, most + 1) if rows % parts == 0)
        splits = (self.split(self.passes * parts) for parts in divisors)
        return min(splits, key=lambda shape: shape.largest_share(replicas))

    def largest_share(self, replicas: int) -> float:
        """Return the part of the batch that the busiest of so many replicas trains."""
        count = self.replicas * self.passes
        return -(-count // replicas) / count

    def to_ints(self, share: Share, slots: int) -> list[int]:
        """Encode micro-batches of the first ``slots`` slots as one bit each."""
        bits = sum(1 << (slot * self.passes + number) for slot, number in share)
        return [bits >> start & (1 << _BITS) - 1 for start in range(0, slots * self.passes, _BITS)]

    def from_ints(self, values: Sequence[int]) -> Share:
        """Invert ``to_ints``."""
        return frozenset(
            MicroBatch(*divmod(index * _BITS + bit, self.passes))
            for index, value in enumerate(values)
            for bit in range(value.bit_length())
            if value >> bit & 1
        )


def deal(
    wanted: Share,
    participants: Collection[int],
    held: Mapping[int, Share],
    spared: int | None = None,
    *,
    whole_slots: bool = False,
) -> dict[int, Share]:
    """Return each participant's share, so that each wanted micro-batch is in exactly one.

    A participant keeps what it holds, and gets the rest of its own up to an equal share. The others go to those that
    have the fewest.

    Args:
        held: the micro-batches whose gradients each participant has. They are summed, so none can be taken out. Of two
            that hold the same micro-batch, the one that holds fewer starts again.
        spared: a participant that gets no more of the others', since they may kill it. Not the only one.
        whole_slots: whether all micro-batches of a slot must go to one participant.
    """
    if whole_slots:
        return _deal_slots(wanted, participants, held, spared)
    shares: dict[int, set[MicroBatch]] = {slot: set() for slot in sorted(participants)}
    missing = set(wanted)
    for slot in sorted(shares, key=lambda slot: -len(held.get(slot, ()))):
        if held.get(slot, frozenset()) <= missing:
            shares[slot].update(held.get(slot, ()))
            missing -= shares[slot]
    orphaned, most = [], -(-len(wanted) // (len(shares) - (spared is not None)))
    for micro_batch in sorted(missing):
        if micro_batch.slot in shares and len(shares[micro_batch.slot]) < most:
            shares[micro_batch.slot].add(micro_batch)
        else:
            orphaned.append(micro_batch)
    loads = sorted((len(share), slot) for slot, share in shares.items() if slot != spared)
    for _ in orphaned:
        heapq.heapreplace(loads, (loads[0][0] + 1, loads[0][1]))
    # Consecutive ones, since a replica reads all micro-batches of each slot that it stands in for.
    in_order = iter(orphaned)
    for load, slot in sorted(loads, key=lambda entry: entry[1]):
        shares[slot].update(islice(in_order, load - len(shares[slot])))
    return {slot: frozenset(share) for slot, share in shares.items()}


def divides_slots(shares: Mapping[int, Share]) -> bool:
    """Return whether two participants have micro-batches of the same slot."""
    slots = [slot for share in shares.values() for slot in {micro_batch.slot for micro_batch in share}]
    return len(slots) > len(set(slots))


def _deal_slots(
    wanted: Share, participants: Collection[int], held: Mapping[int, Share], spared: int | None
) -> dict[int, Share]:
    """Deal the first micro-batch of each slot, and let the others follow it. One that holds a part starts again."""

    def firsts(share: Share) -> Share:
        return frozenset(MicroBatch(slot, 0) for slot, _ in share)

    def whole(share: Share) -> Share:
        slots = {slot for slot, _ in share}
        return frozenset(micro_batch for micro_batch in wanted if micro_batch.slot in slots)

    kept = {slot: firsts(share) for slot, share in held.items() if share == whole(share)}
    return {slot: whole(share) for slot, share in deal(firsts(wanted), participants, kept, spared).items()}
