"""Opens any kind of source as virtual shards of samples."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.tokenizer import BaseTokenizer

from elastic_train.data.balanced_shards import BalancedShards
from elastic_train.data.documents import open_documents, open_held_out
from elastic_train.data.encoding import Encoder
from elastic_train.data.position import ShardPosition
from elastic_train.data.preparation import ensure_counted, ensure_token_list
from elastic_train.data.run_data import settled
from elastic_train.data.sequence_shards import PackedConversations, SequenceShards, token_sample
from elastic_train.data.sequences import sequences_in, split_sequences
from elastic_train.data.sources import Source
from elastic_train.data.stream import Sample, ShardStream
from elastic_train.data.token_files import TokenFiles
from elastic_train.data.virtual_shards import Shard

logger = logging.getLogger(__name__)

Samples = Iterator[tuple[Sample, ShardPosition]]
"""Each sample comes with the position after it."""


@dataclass(frozen=True, kw_only=True)
class ShardSamples:
    """An open source. A sample depends on its shard and position alone."""

    samples: Callable[[int, ShardPosition], Samples]
    """Reads a shard from a position on."""
    filled: int
    """The shards from this one on are known to be empty."""
    tokens: int | None = None
    """In one epoch, if known."""
    shard_epochs: Callable[[ShardPosition], float] = lambda position: position.epoch
    """How often a shard has been read, if ``tokens`` is unknown."""


def open_source(
    source: Source, tokenizer: BaseTokenizer, *, seq_len: int, infinite: bool, held_out: bool = False
) -> ShardSamples:
    """Open a source in ``source.shards`` parts. The host has prepared it before; if not, that is done now.

    Args:
        tokenizer: torchtitan's, loaded from the host's copy (``preparation.ensure_tokenizer``).
        infinite: whether a shard goes on with its next epoch. Only then a data hub is waited for.
        held_out: read what ``source.holdout`` keeps out of training, instead of the rest.

    Raises:
        EnvironmentProblem: it cannot be read.
        DataError: it is read over the network, which failed.
    """
    if source.kind == "tokens":
        return _open_tokens(source, _encoder(source, tokenizer), seq_len=seq_len, infinite=infinite, held_out=held_out)
    encoder = _encoder(source, tokenizer) if source.begins_as_prompts or source.is_chat else tokenizer
    stream = partial(ShardStream, tokenizer=encoder, seq_len=seq_len, is_chat=source.is_chat, infinite=infinite)
    if held_out or source.is_streamed or source.seed is None:
        documents = (
            open_held_out(source, source.shards)
            if held_out
            else open_documents(source, source.shards, patient=infinite)
        )
        return ShardSamples(
            samples=partial(_packed, documents.shard, stream),
            filled=min(source.shards, documents.count or source.shards),
            shard_epochs=documents.epochs,
        )
    digest = Path(tokenizer.tokenizer_path).name
    texts, counts, starts = ensure_counted(
        source, lambda: encoder, tokenizer=digest, seq_len=seq_len, progress=logger.info
    )
    if starts is not None:
        read, count = PackedConversations(texts, starts, stream).sample, len(starts)
        packed = SequenceShards(read, count, range(count), shards=source.shards, seed=source.seed, infinite=infinite)
        return ShardSamples(samples=packed.samples, filled=source.shards, tokens=count * seq_len)
    shards = BalancedShards(
        texts, counts, shards=source.shards, seq_len=seq_len, seed=source.seed, divides=not source.is_chat
    )
    return ShardSamples(samples=partial(_packed, shards.shard, stream), filled=source.shards, tokens=counts.total)


def _encoder(source: Source, tokenizer: BaseTokenizer) -> Encoder:
    return Encoder(tokenizer.tokenizer, Path(tokenizer.tokenizer_path), source.chat_template)


def _open_tokens(source: Source, encoder: Encoder, *, seq_len: int, infinite: bool, held_out: bool) -> ShardSamples:
    listed = ensure_token_list(source if source.key else settled(source), logger.info)
    files = TokenFiles(listed, encoder.size, encoder.end_token)
    kept_out, trained = split_sequences(source, files.count, seq_len)
    part = kept_out if held_out else trained
    read, count = partial(token_sample, files, seq_len, wraps=infinite), sequences_in(files.count, seq_len)
    shards = SequenceShards(read, count, part, shards=source.shards, seed=source.seed or 0, infinite=infinite)
    filled = source.shards if infinite else min(source.shards, len(part))
    return ShardSamples(samples=shards.samples, filled=filled, tokens=len(part) * seq_len)


def _packed(
    open_shard: Callable[[int], Shard], open_stream: Callable[..., ShardStream], shard: int, start: ShardPosition
) -> Samples:
    stream = open_stream(open_shard(shard), start=start)
    while (sample := stream.draw()) is not None:
        yield sample, stream.position
