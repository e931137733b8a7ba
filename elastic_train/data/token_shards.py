"""Deals the sequences of token files to the virtual shards.

The files' ids in a row are cut into sequences of ``seq_len``. Each epoch shuffles them all, and the shards take them
in turn. So the number of a shard's samples is its whole position. Stored positions rely on these rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import numpy as np
import torch
from torchtitan.components.loss import IGNORE_INDEX

from elastic_train.data.position import ShardPosition
from elastic_train.data.sequences import sequences_in
from elastic_train.data.shuffle import Indices, permuted, shuffle_key
from elastic_train.data.sources import DataError
from elastic_train.data.stream import Sample
from elastic_train.data.token_files import TokenError, TokenFiles

_CHUNK = 64
"""Samples whose places are computed together."""


class TokenShards:
    """The virtual shards of one dataset of tokens."""

    def __init__(self, files: TokenFiles, *, shards: int, seq_len: int, seed: int, part: range, infinite: bool) -> None:
        """``part``: which of the sequences to read, counted in a fixed shuffled order (``split_sequences``)."""
        self._files = files
        self._shards = shards
        self._seq_len = seq_len
        self._seed = seed
        self._part = part
        self._infinite = infinite

    def samples(self, shard: int, start: ShardPosition) -> Iterator[tuple[Sample, ShardPosition]]:
        """Yield a shard's samples from a position on, each with the position after it.

        Raises:
            DataError: a file has changed, or has an id beyond the vocabulary.
        """
        size = len(self._part)
        for first in count(start.samples, _CHUNK):
            epochs, places = np.divmod(np.arange(first, first + _CHUNK) * self._shards + shard, size)
            for taken, epoch, sequence in zip(
                count(first + 1), epochs.tolist(), self._sequences(epochs, places).tolist()
            ):
                if epoch and not self._infinite:
                    return
                yield self._sample(sequence), ShardPosition(epoch=(taken * self._shards + shard) // size, samples=taken)

    def _sequences(self, epochs: Indices, places: Indices) -> Indices:
        for epoch in np.unique(epochs).tolist():
            own = epochs == epoch
            places[own] = permuted(places[own], len(self._part), shuffle_key(self._seed, "sequences", epoch))
        return permuted(
            self._part.start + places, sequences_in(self._files.count, self._seq_len), shuffle_key("holdout")
        )

    def _sample(self, sequence: int) -> Sample:
        start = sequence * self._seq_len
        try:
            ids, beginnings = self._files.read(start, self._seq_len + 1)
        except TokenError as error:
            raise DataError(str(error)) from error
        # Positions count from the document's beginning, or from the sample's if that comes later.
        origins = np.zeros(self._seq_len + 1, np.int64)
        origins[beginnings] = beginnings
        positions = (np.arange(self._seq_len + 1) - np.maximum.accumulate(origins))[:-1]
        labels = ids[1:].copy()
        if not self._infinite:
            # The last sequence goes on with the first file.
            labels[self._files.count - 1 - start :] = IGNORE_INDEX
        return {"input": torch.from_numpy(ids[:-1]), "positions": torch.from_numpy(positions)}, torch.from_numpy(labels)
