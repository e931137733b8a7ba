"""A mixture's sources: which gives a reader's next sample, and how many tokens and epochs each gets in a run.

Each sample is of one source. Over any 3,000 samples of the living replicas, each share holds within one percentage
point. With hundreds of readers it may be two, after a retirement or a resume with other readers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise

from elastic_train.config import RunConfig
from elastic_train.config.errors import WARNING
from elastic_train.config.mixture import source_names, training_sources
from elastic_train.data.sources import Source

# The fractions of 2^64 that are sqrt(2) - 1 and (sqrt(13) - 3) / 2. Their multiples spread evenly, also in sums.
_BY_SAMPLE = 0x6A09E667F3BCC908
_BY_READER = 0x4D82B446159F360F
_MODULUS = 1 << 64

_REPEATS = 1.02
"""Sizes are estimates, so a run of about one epoch gets no remark."""
_MEMORIZES = 40
"""Epochs beyond which a model only learns its data by heart. It is a judgement."""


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
    point = (drawn * _BY_SAMPLE + reader * _BY_READER) % _MODULUS / _MODULUS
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


def names_of(config: RunConfig, sources: Sequence[Source]) -> list[str]:
    """Return the name under which each source is reported. After a resume their order may not be the config's."""
    names = dict(zip(training_sources(config), source_names(config), strict=True))
    return [names[source.selection.section] for source in sources]


def tokens_to_come(sources: Sequence[Source], batches: Iterable[tuple[int, int, int]]) -> list[float]:
    """Return the tokens that each source gives in these steps (``LiveConfig.batches_after``)."""
    parts = [[steps * tokens for steps in steps_by_source(sources, first, last)] for first, last, tokens in batches]
    return [sum(part[number] for part in parts) for number in range(len(sources))]


def epochs_note(name: str, tokens: float, epoch_tokens: int | None, before: int) -> str:
    """Say how often a run reads a source.

    Args:
        tokens: that the run will read of it.
        epoch_tokens: its size; None: unknown.
        before: tokens that the runs before it have read.
    """
    if not tokens:
        return f"the run reads nothing{' more' * bool(before)} of {name}: its weight is 0"
    if epoch_tokens is None:
        return f"the run reads {count_text(tokens)} tokens of {name}, whose size is unknown: a note comes if it repeats"
    epochs = (before + tokens) / epoch_tokens
    so_far = f", {_figure(before / epoch_tokens)} of them before this resume" if before else ""
    plan = f"the run makes {epochs_text(epochs)} of {name} (about {count_text(epoch_tokens)} tokens){so_far}"
    if epochs > _MEMORIZES:
        return f"{WARNING}{plan}, so it repeats that data until the model memorizes it: add data, or train fewer steps"
    return plan + ", so it repeats that data" * (epochs > _REPEATS)


def epochs_text(epochs: float) -> str:
    """Return "1 epoch", "0.56 epochs" and so on."""
    figure = _figure(epochs)
    return f"{figure} epoch{'s' * (figure != '1')}"


def _figure(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}" if number >= 1 else f"{number:.2g}"


def count_text(tokens: float) -> str:
    """Return a number of tokens to three digits, as in "2.02 k"."""
    for unit, size in (("T", 1e12), ("B", 1e9), ("M", 1e6), ("k", 1e3)):
        if tokens >= size:
            return f"{_figure(tokens / size)} {unit}"
    return f"{tokens:.0f}"
