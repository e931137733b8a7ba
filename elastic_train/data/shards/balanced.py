"""Deals each epoch of a converted dataset to the virtual shards: shuffled, and the same number of tokens to each.

The dataset is cut into blocks: a few short documents in a row, one longer one, or a part of a very long one. An epoch
shuffles the blocks, and cuts that order into one part for each shard. A shard reads the documents of its part in
shuffled order again. All of it is computed from seed and epoch, and takes the same memory for any size of the data.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from elastic_train.data import read_monitor
from elastic_train.data.host_cache.stored_texts import StoredTexts
from elastic_train.data.host_cache.token_counts import TokenCounts
from elastic_train.data.position import ShardPosition
from elastic_train.data.shards.documents import Document, Shard
from elastic_train.data.shuffle import Indices, permutation, shuffle_key, shuffled
from elastic_train.data.sources import DataError

_LONG_SEQUENCES = 16
"""A long document is cut into blocks of this many sequences. Shorter ones would take context from more tokens."""
_UNLUCKY_EPOCHS = 1000
"""A shard's part may be without tokens by chance, as when one conversation is all that the shards have to share."""


class _EpochLayout(NamedTuple):
    """The order of an epoch's blocks, and each shard's part of it."""

    blocks: Indices
    tokens_before_block: Indices
    tokens_before_shard: Indices


class ByteRanges(NamedTuple):
    """Ranges of bytes in the stored texts."""

    starts: Indices
    stops: Indices


class _Cut(NamedTuple):
    block: int
    offset: int


class BalancedShards:
    """The virtual shards of one dataset. Stored positions rely on these rules: never change them."""

    def __init__(
        self, texts: StoredTexts, counts: TokenCounts, *, shards: int, seq_len: int, seed: int, divides: bool = True
    ) -> None:
        """``divides``: whether a document may be divided between shards."""
        self.texts = texts
        self.seed = seed
        self._counts = counts
        self._shards = shards
        self._seq_len = seq_len
        self._divides = divides
        self._borders = _block_borders(texts, counts, _LONG_SEQUENCES * seq_len)
        # Shards pass from one epoch to the next at about the same time.
        self._layout = lru_cache(4)(self._lay_out)

    def shard(self, index: int) -> Shard:
        """Open one virtual shard."""
        epochs_per_round = self._shards * self._seq_len // self._counts.total
        return _BalancedShard(self, index, empty_epochs=epochs_per_round + _UNLUCKY_EPOCHS)

    def ranges(self, shard: int, epoch: int) -> ByteRanges:
        """Return where the ranges of bytes begin and end that a shard reads in an epoch."""
        size = int(self._quota(shard, epoch))
        if not size:
            return ByteRanges(np.zeros(0, np.int64), np.zeros(0, np.int64))
        layout = self._layout(epoch)
        start = int(layout.tokens_before_shard[shard])
        (first, first_offset), (last, last_offset) = self._cut(epoch, start), self._cut(epoch, start + size)
        blocks = layout.blocks[first : last + 1]
        starts, stops = self._counts.offsets[self._borders[blocks]], self._counts.offsets[self._borders[blocks + 1]]
        starts[0], stops[-1] = first_offset, last_offset
        return ByteRanges(starts[starts < stops], stops[starts < stops])

    def _quota(self, shard: int | Indices, epoch: int) -> Indices:
        """Return a shard's tokens in an epoch, as if all epochs were one stream whose samples go to the shards in turn.

        So a part ends where a sample does. Equal parts would leave up to a sample of each shard for the next epoch.
        """

        def until(tokens: int) -> Indices:
            rounds, rest = divmod(tokens, self._shards * self._seq_len)
            return np.asarray(rounds * self._seq_len + np.clip(rest - shard * self._seq_len, 0, self._seq_len))

        return until((epoch + 1) * self._counts.total) - until(epoch * self._counts.total)

    def _lay_out(self, epoch: int) -> _EpochLayout:
        blocks = permutation(len(self._borders) - 1, shuffle_key(self.seed, "blocks", epoch))
        sizes = np.diff(self._counts.tokens[self._borders])[blocks]
        # Neighboring parts may be of one block, and neighboring shards are of one replica.
        shards = permutation(self._shards, shuffle_key(self.seed, "parts", epoch))
        quotas = self._quota(shards, epoch)
        return _EpochLayout(blocks, np.cumsum(sizes) - sizes, (np.cumsum(quotas) - quotas)[np.argsort(shards)])

    def _cut(self, epoch: int, token: int) -> _Cut:
        """Return which block in an epoch's order has that token of the epoch, and its byte offset."""
        blocks, before, _ = self._layout(epoch)
        # Blocks that seem to have no tokens are read too, also at both ends.
        if token == 0:
            return _Cut(0, int(self._counts.offsets[self._borders[blocks[0]]]))
        if token == self._counts.total:
            return _Cut(len(blocks) - 1, int(self._counts.offsets[self._borders[blocks[-1] + 1]]))
        number = int(np.searchsorted(before, token, "right")) - 1
        offset = self._counts.offset_of(
            int(self._counts.tokens[self._borders[blocks[number]]] + token - before[number])
        )
        return _Cut(number, offset if self._divides else int(self.texts.offsets[self.texts.rows_at(np.array(offset))]))


class _BalancedShard(Shard):
    def __init__(self, shards: BalancedShards, index: int, *, empty_epochs: int) -> None:
        self.empty_epochs = empty_epochs
        self._shards = shards
        self._index = index

    def documents(self, start: ShardPosition) -> Iterator[Document]:
        texts = self._shards.texts
        starts, stops = self._shards.ranges(self._index, start.epoch)
        firsts = texts.rows_at(starts)
        counts = texts.rows_at(stops - 1) + 1 - firsts
        before, total = np.cumsum(counts) - counts, int(counts.sum())
        if start.document > total:
            raise DataError(
                f"the data position is document {start.document} of a shard with {total} documents: "
                "the dataset is not the one that the run began with"
            )
        order = shuffled(total, shuffle_key(self._shards.seed, "documents", start.epoch, self._index), start.document)
        for number, index in enumerate(order, start=start.document):
            range_index = before.searchsorted(index, "right") - 1
            row = int(firsts[range_index] + index - before[range_index])
            position, name = ShardPosition(start.epoch, number), texts.name(row)
            is_read = read_monitor.begin_record(name) and not texts.is_held_out(row)
            part = texts.part(row, int(starts[range_index]), int(stops[range_index])) if is_read else None
            yield Document(position, name, None) if part is None else Document(position, name, *part)


def _block_borders(texts: StoredTexts, counts: TokenCounts, long: int) -> Indices:
    """Return which counted offsets are borders of blocks: beginnings of documents, and a few inside long ones."""
    is_beginning = texts.offsets[texts.rows_at(counts.offsets)] == counts.offsets
    inside = counts.tokens - np.maximum.accumulate(np.where(is_beginning, counts.tokens, 0))
    return np.flatnonzero(is_beginning | (np.diff(inside // long, prepend=0) > 0))
