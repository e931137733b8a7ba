"""A script's own data as one endless sequence: of a dataset's samples, or of the batches of a loader or a stream.

A *place* is a number in that sequence, and shard s of S has the places s, s + S, s + 2 S and so on. So the run's loader
deals out places as it does any samples, and needs nothing of the data. All readers together get the places in their
order, which is that of a single process. ``own/`` reads what lies at a place.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import count
from typing import TYPE_CHECKING

import numpy as np
import torch

from elastic_train.data.position import ShardPosition
from elastic_train.data.shuffle import permuted, shuffle_key

if TYPE_CHECKING:
    from elastic_train.data.shards.opening import Samples

Places = tuple[int, ...]

_NO_LABELS = torch.zeros(1, dtype=torch.int64)


def places_of_shard(shards: int, shard: int, start: ShardPosition) -> Samples:
    """Yield a shard's places as samples of one token."""
    for taken in count(start.samples):
        yield ({"input": torch.tensor([taken * shards + shard])}, _NO_LABELS), ShardPosition(samples=taken + 1)


def indices_at(places: Sequence[int], size: int, seed: int) -> list[int]:
    """Return the indices of the samples at these places, in a dataset of that size. Each epoch has another order."""
    epochs, offsets = np.divmod(np.array(places, dtype=np.int64), size)
    for epoch in set(epochs.tolist()):
        offsets[epochs == epoch] = permuted(offsets[epochs == epoch], size, shuffle_key(seed, epoch))
    indices: list[int] = offsets.tolist()
    return indices


def seed_generators(*parts: int | str) -> None:
    """Seed the generators of Python, numpy and torch, with those of the accelerators."""
    seed = shuffle_key(*parts)
    random.seed(seed)
    np.random.seed(seed % 2**32)
    # torch.manual_seed takes a millisecond, for the backends that are not in use.
    torch.default_generator.manual_seed(seed)
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        # A script need not have made its model's device the current one.
        torch.cuda.manual_seed_all(seed)
