"""Which reader owns each virtual shard, and how shards change hands when replicas come and go.

A *reader* is a data-parallel rank of a replica: number ``slot * ranks + rank``. The owners are part of the committed
state, as the positions are. A shard must not get a new owner while the old one has read beyond its position:

1. Replica 1 is late. It has read a shard from sample 100 to 130, and the others commit without it.
2. That commit gives the shard to the new replica 2, which reads from sample 100.
3. Replica 1 catches up, and brings its update into the next sync. Thirty samples are in the model twice.

So each reader has a *quota*, and reads only that many of its shards. It gives up the others in a commit that has all
its samples of them. Only the shards of a replica that has ended are taken without it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

_NOTED_MISS = 0.02


@dataclass(frozen=True, kw_only=True)
class ShardOwners:
    """The owners of the shards that have documents. Every replica computes the same."""

    ranks: int
    """Readers of each replica."""
    slots: tuple[int, ...]
    """The replicas that have a quota."""
    readers: tuple[tuple[int, ...], ...]
    """By source and shard."""

    @classmethod
    def dealt(cls, shards: Sequence[int], ranks: int, slots: Sequence[int]) -> ShardOwners:
        """Deal so many ``shards`` of each source in turn, as at the start of a run."""
        readers = _readers_of(slots, ranks)
        by_source = (tuple(readers[shard % len(readers)] for shard in range(count)) for count in shards)
        return cls(ranks=ranks, slots=tuple(slots), readers=tuple(by_source))

    def to_json(self) -> dict[str, Any]:
        return {"slots": self.slots, "readers": self.readers}

    def from_json(self, value: Mapping[str, Any]) -> ShardOwners:
        """Invert ``to_json``, for the owners of the same run."""
        return replace(self, slots=tuple(value["slots"]), readers=tuple(map(tuple, value["readers"])))

    def owned_by(self, reader: int, source: int) -> list[int]:
        """Return a reader's shards of a source, ascending."""
        return self._owned[source].get(reader, [])

    def read_by(self, reader: int, source: int) -> list[int]:
        """Return those within its quota."""
        return self.owned_by(reader, source)[: self._quotas[source].get(reader, 0)]

    def has_data(self, slot: int) -> bool:
        """Return whether each reader of a replica has something to read of each source."""
        sources = range(len(self.readers))
        return all(self.read_by(reader, source) for reader in _readers_of([slot], self.ranks) for source in sources)

    def handed_over(
        self, slots: Sequence[int], *, leaving: Collection[int], settled: Collection[int], reading: Collection[int] = ()
    ) -> ShardOwners:
        """Return the owners after a commit: as close to equal shares for ``slots`` as is safe.

        Args:
            leaving: the other replicas that may be alive.
            settled: the replicas that have read nothing beyond the commit.
            reading: the participants that have, during its sync. They have done so only within their old quota.
        """
        if not slots or (self.slots == tuple(slots) and self._is_even):
            return self
        after, by_source = replace(self, slots=self.with_quota(slots)), []
        living, settled, reading = {*slots, *leaving}, set(settled), set(reading)
        for source, owned in enumerate(self._owned):
            quotas, counts, free = after._quotas[source], dict[int, int](), list[int]()
            for reader, shards in owned.items():
                slot, count = reader // self.ranks, len(shards)
                if slot not in living:
                    count = 0
                elif slot in settled:
                    count = min(count, quotas.get(reader, 0))
                elif slot in reading:
                    count = min(count, max(quotas.get(reader, 0), self._quotas[source].get(reader, 0)))
                counts[reader] = count
                free += shards[count:]
            # Those with the fewest come first, so that each can train even if only some shards are free.
            places = sorted(
                (place, reader) for reader, quota in quotas.items() for place in range(counts.get(reader, 0), quota)
            )
            heirs = {shard: reader for shard, (_, reader) in zip(sorted(free), places, strict=False)}
            by_source.append(tuple(heirs.get(shard, reader) for shard, reader in enumerate(self.readers[source])))
        return replace(after, readers=tuple(by_source))

    def with_quota(self, slots: Sequence[int]) -> tuple[int, ...]:
        """Return those slots that the smallest source has room for. A replica trains only with shards of each."""
        room = max(len(self.slots), min(map(len, self.readers)) // self.ranks)
        chosen = set(sorted(slots, key=lambda slot: slot not in self.slots)[:room])
        return tuple(slot for slot in slots if slot in chosen)

    @cached_property
    def _owned(self) -> list[dict[int, list[int]]]:
        by_source: list[dict[int, list[int]]] = [defaultdict(list) for _ in self.readers]
        for owned, readers in zip(by_source, self.readers, strict=True):
            for shard, reader in enumerate(readers):
                owned[reader].append(shard)
        return by_source

    @cached_property
    def _quotas(self) -> list[dict[int, int]]:
        readers = _readers_of(self.slots, self.ranks)
        return [
            {reader: len(range(index, len(shards), len(readers))) for index, reader in enumerate(readers)}
            for shards in self.readers
        ]

    @cached_property
    def _is_even(self) -> bool:
        return all(
            len(shards) == quotas.get(reader)
            for owned, quotas in zip(self._owned, self._quotas, strict=True)
            for reader, shards in owned.items()
        )


def uneven_notes(shards: int, readers: int) -> Iterator[str]:
    """Yield a note if much of an epoch is unread when the readers with the fewest shards begin the next."""
    per_reader, remainder = divmod(shards, readers)
    if (missed := remainder * (per_reader + 1 - shards / readers) / shards) > _NOTED_MISS:
        yield (
            f"{readers} data-parallel ranks cannot share the {shards} parts of the data equally: some begin a second "
            f"epoch while {missed:.0%} of the first is unread. A number of ranks that divides {shards} avoids that"
        )


def _readers_of(slots: Sequence[int], ranks: int) -> list[int]:
    return [slot * ranks + rank for slot in slots for rank in range(ranks)]
