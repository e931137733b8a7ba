"""The data that a run leaves out after it has gone back to a checkpoint.

A skip says: once a shard has given as many samples as it had in that checkpoint, pass over so many. A position's
``samples`` still counts only what was trained, so tokens and the balance of shards stay right. The jump reaches the
committed positions with the next sample, in the usual way. So it does not matter which replica reads that.

Checkpoints carry all skips so far, since a source needs them to find a position's sample.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from elastic_train.config import ConfigError

SKIPS = "data.skips"
"""Their name in a checkpoint's origin. One without any lacks it."""


class DataSkip(NamedTuple):
    """One stretch of all sources."""

    at: tuple[int, ...]
    """By row of the table of positions, the samples that the checkpoint had."""
    samples: tuple[int, ...]
    """By source, how many to pass over. Its shards take equal parts, rounded up."""


def skips_in(origin: Mapping[str, Any]) -> tuple[DataSkip, ...]:
    """Return the skips of a checkpoint, or raise ConfigError."""
    try:
        skips = tuple(DataSkip(*map(tuple, skip)) for skip in origin.get(SKIPS, ()))
    except TypeError:
        skips = None
    if skips is None or not all(type(n) is int and n >= 0 for skip in skips for n in (*skip.at, *skip.samples)):
        raise ConfigError(
            f"the checkpoint's {SKIPS} are not counts of samples: put back the manifest that the run wrote"
        )
    return skips


def skips_of_shard(skips: Sequence[DataSkip], row: int, source: int, shards: int) -> dict[int, int]:
    """Return how many samples a shard passes over, by the number that it has given before.

    Args:
        shards: of that source that have data.
    """
    counts: dict[int, int] = {}
    # A resume may have added the source since.
    for skip in (skip for skip in skips if row < len(skip.at) and source < len(skip.samples)):
        counts[skip.at[row]] = counts.get(skip.at[row], 0) + -(-skip.samples[source] // shards)
    return counts
