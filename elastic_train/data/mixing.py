"""Which source of a mixture gives a reader's next sample, and how many tokens each source gets in a run."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

from elastic_train.data.sources import Source

# The fractions of 2^64 that are sqrt(2) - 1 and (sqrt(13) - 3) / 2. Their multiples spread evenly, also in sums.
_BY_SAMPLE = 0x6A09E667F3BCC908
_BY_READER = 0x4D82B446159F360F
_WHOLE = 1 << 64


def shares_at(sources: Sequence[Source], step: int) -> tuple[float, ...]:
    """Return the share of each source in an inner step."""
    weights = [[weight for first, weight in source.weights if first <= step][-1] for source in sources]
    scaled = [weight / max(weights) for weight in weights]
    return tuple(weight / sum(scaled) for weight in scaled)


def choose_source(shares: Sequence[float], reader: int, drawn: int) -> int:
    """Return the source of a reader's sample, after it has drawn that many of all sources.

    Random draws would miss a share by 1 % in one of four runs of 3,000 samples. These points cover [0, 1) evenly for
    any readers and any stretch of their samples, and need no state.
    """
    point = (drawn * _BY_SAMPLE + reader * _BY_READER) % _WHOLE / _WHOLE
    for source, border in enumerate(accumulate(shares)):
        if point < border:
            return source
    # Rounding has left the sum below 1.
    return max(source for source, share in enumerate(shares) if share)


def steps_by_source(sources: Sequence[Source], done: int, steps: int) -> list[float]:
    """Return how many of the inner steps after ``done`` and up to ``steps`` go to each source."""
    changes = {first for source in sources for first, _ in source.weights if done < first <= steps}
    totals = [0.0] * len(sources)
    for first, end in pairwise(sorted({done + 1, *changes, max(done, steps) + 1})):
        totals = [total + share * (end - first) for total, share in zip(totals, shares_at(sources, first), strict=True)]
    return totals
