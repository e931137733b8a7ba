"""The sequences of token files: how many there are, and how many of them are held out."""

from __future__ import annotations

from elastic_train.data.holdout import KEY, TooFewDocuments
from elastic_train.data.sources import Source


def sequences_in(tokens: int, seq_len: int) -> int:
    """Return the sequences in which each token but the first is a label."""
    return max(1, -(-(tokens - 1) // seq_len))


def split_sequences(source: Source, tokens: int, seq_len: int) -> tuple[range, range]:
    """Return the held-out sequences and the others, by their places in a fixed shuffled order.

    Raises:
        TooFewDocuments: none would be left to train on.
    """
    count = sequences_in(tokens, seq_len)
    held = max(1, round(source.holdout * count)) if source.holdout else 0
    if held >= count:
        raise TooFewDocuments(
            f"{KEY} = {source.holdout:g} leaves none of the {tokens:,} tokens of {source.subject} to train on, in "
            f"sequences of {seq_len:,}: add data, or set {KEY} = 0"
        )
    return range(held), range(held, count)


def holdout_note(source: Source) -> str:
    """Tell the user what is held out of token files."""
    return f"{KEY} keeps {100 * source.holdout:g} % of the sequences of {source.selection.key} out of training"
