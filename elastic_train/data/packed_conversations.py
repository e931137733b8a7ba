"""Packs a small dataset of conversations once, so that its sequences can be dealt out like those of token files.

A conversation cannot be divided. With few of them, shards that each pack their own would end an epoch far apart.
Stored positions rely on these rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np

from elastic_train.data.encoding import Encoder
from elastic_train.data.shuffle import Indices, shuffle_key, shuffled
from elastic_train.data.stored_texts import StoredTexts
from elastic_train.data.token_counts import window_lengths

MOST_TOKENS = 1 << 24
"""Of such a dataset. Tokenizing them takes about half a minute."""


def rows_in_order(texts: StoredTexts, start: int = 0) -> Iterator[int]:
    """Yield the conversations in the order in which they are packed, from the ``start``-th on."""
    return shuffled(len(texts.offsets) - 1, shuffle_key("packing"), start)


def pack(texts: StoredTexts, encoder: Encoder, seq_len: int, progress: Callable[[float], None]) -> Indices:
    """Return where each sequence begins, int64 ``[sequences, 2]``: a place in ``rows_in_order``, and a window there.

    Raises:
        EnvironmentProblem: the chat template fails on a conversation.
    """
    starts, room = list[tuple[int, int]](), 0
    for number, row in enumerate(rows_in_order(texts)):
        for window, length in window_lengths(texts, row, encoder, seq_len).items():
            if length > room:
                starts.append((number, window))
                room = seq_len
            room -= length
        progress((number + 1) / (len(texts.offsets) - 1))
    return np.array(starts, "<i8")
