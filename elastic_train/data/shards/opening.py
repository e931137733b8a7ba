"""Opens any kind of source as virtual shards: of samples for the loader, or of documents."""

from __future__ import annotations

import errno
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.layouts import has_fields
from elastic_train.data.files.token_files import TokenFiles
from elastic_train.data.files.token_formats import TokenFile
from elastic_train.data.holdout import NOTHING, Holdout, holdout_of_tokens, sequences_in, split_sequences
from elastic_train.data.host_cache import hub_answers
from elastic_train.data.host_cache.arrow_conversion import ensure_prepared
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.host_cache.holdout_files import HeldOut
from elastic_train.data.host_cache.preparation import ensure_counted, ensure_holdout, ensure_token_list
from elastic_train.data.hub import missing_dataset_message, open_stream, read_with_retries, reason_of, root_of
from elastic_train.data.position import ShardPosition
from elastic_train.data.run_data import pin_source
from elastic_train.data.shards.balanced import BalancedShards
from elastic_train.data.shards.documents import Documents, Record, Shard
from elastic_train.data.shards.packing import Sample, ShardStream
from elastic_train.data.shards.sequences import PackedConversations, SequenceShards, token_sample
from elastic_train.data.sources import DataError, Source, with_template
from elastic_train.data.tokenization.encoder import Encoder
from elastic_train.storage.full_disk import NO_ROOM

if TYPE_CHECKING:
    from torchtitan.components.tokenizer import BaseTokenizer

    from elastic_train.data.shards.documents import AnyDataset

logger = logging.getLogger(__name__)


Samples = Iterator[tuple[Sample, ShardPosition]]
"""Each sample comes with the position after it."""

_UNWRITABLE = (errno.EACCES, errno.EROFS, *NO_ROOM)
_NO_SUBSET = re.compile("Config name is missing|BuilderConfig .* not found")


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
    source = with_template(source, Path(tokenizer.tokenizer_path)) if source.is_chat else source
    encoder = _encoder(source, tokenizer) if source.begins_as_prompts or source.is_chat else tokenizer
    stream = partial(
        ShardStream,
        tokenizer=encoder,
        seq_len=seq_len,
        is_chat=source.is_chat,
        is_streamed=source.is_streamed,
        splits=source.selection.as_release_0_4,
        infinite=infinite,
    )
    if held_out or source.is_streamed or source.seed is None:
        documents = (
            open_held_out(source, source.shards)
            if held_out
            else open_documents(source, source.shards, patient=infinite)
        )
        return ShardSamples(
            samples=partial(_packed_samples, documents.shard, stream),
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
    return ShardSamples(
        samples=partial(_packed_samples, shards.shard, stream), filled=source.shards, tokens=counts.total
    )


def _encoder(source: Source, tokenizer: BaseTokenizer) -> Encoder:
    return Encoder(tokenizer.tokenizer, Path(tokenizer.tokenizer_path), source.encoder_template)


def _token_list(source: Source) -> list[TokenFile]:
    return ensure_token_list(source if source.key else pin_source(source), logger.info)


def _open_tokens(source: Source, encoder: Encoder, *, seq_len: int, infinite: bool, held_out: bool) -> ShardSamples:
    files = TokenFiles(_token_list(source), encoder.size, encoder.end_token, encoder.begin_token)
    kept_out, trained = split_sequences(source, files.count, seq_len)
    part = kept_out if held_out else trained
    read, count = partial(token_sample, files, seq_len, wraps=infinite), sequences_in(files.count, seq_len)
    shards = SequenceShards(read, count, part, shards=source.shards, seed=source.seed or 0, infinite=infinite)
    filled = source.shards if infinite else min(source.shards, len(part))
    return ShardSamples(samples=shards.samples, filled=filled, tokens=len(part) * seq_len)


def _packed_samples(
    open_shard: Callable[[int], Shard], pack: Callable[..., ShardStream], shard: int, start: ShardPosition
) -> Samples:
    stream = pack(open_shard(shard), start=start)
    while (sample := stream.draw()) is not None:
        yield sample, stream.position


def open_documents(source: Source, virtual_shards: int, *, patient: bool = True) -> Documents:
    """Open the dataset. Local files were converted before (``preparation``); if not, that is done now.

    Args:
        patient: wait for a data hub that does not answer, now and whenever the documents are read.

    Raises:
        EnvironmentProblem: it cannot be read, or has no documents.
        DataError: it is read over the network, which failed.
    """
    import datasets

    try:
        data, text, files = _open_dataset(source, patient)
    except (EnvironmentProblem, DataError):
        raise
    except Exception as error:
        raise _user_error(source, error) from error
    if isinstance(data, datasets.Dataset) and not len(data):
        raise EnvironmentProblem(f"{source.subject} holds no documents")
    selection, columns = source.selection, data.column_names
    if source.kind == "hub" and columns is not None and not has_fields(columns, selection.column):
        raise EnvironmentProblem(f"{source.subject} has {selection.lacks_column('column', columns)}")
    holdout = held_out_of(source).holdout if source.holdout else NOTHING
    if holdout.rows and not source.is_streamed:
        # Of few documents, a shard might have only held-out ones, and its reader nothing to read.
        data = data.select(sorted(set(range(len(data))).difference(holdout.rows)), keep_in_memory=True)
    return Documents(
        data,
        virtual_shards,
        text,
        files,
        name=source.name,
        # Converted files have their documents already.
        hub=source if source.kind == "hub" else None,
        is_held_out=holdout.holds if holdout.share else None,
        seed=source.seed,
        readers=source.first_readers,
        patient=patient,
    )


def open_held_out(source: Source, virtual_shards: int) -> Documents:
    """Open the held-out documents of a training dataset that evaluations read. Raises as ``held_out_of`` does."""
    import datasets

    data = datasets.Dataset.from_file(str(held_out_of(source).documents))
    return Documents(data, virtual_shards, name=f"{source.name}, among its held-out documents")


def held_out_of(source: Source) -> HeldOut:
    """Return what is held out of a dataset. The host has searched it before (``preparation``); if not, it does now.

    Raises:
        EnvironmentProblem: it cannot be read.
    """
    return ensure_holdout(source if source.key or source.is_streamed else pin_source(source), logger.info)


def holdout_of(source: Source, seq_len: int) -> Holdout:
    """Return what is held out of any kind of training dataset. Raises as ``held_out_of`` does."""
    if source.kind == "tokens":
        return holdout_of_tokens(source, sum(file.tokens for file in _token_list(source)), seq_len)
    return held_out_of(source).holdout


class _OpenedDataset(NamedTuple):
    dataset: AnyDataset
    text_of: Callable[[Record], str] | None
    files: Sequence[str]


def _open_dataset(source: Source, patient: bool) -> _OpenedDataset:
    """Return the dataset, a getter for a record's text, and its file names if it has the column ``file``."""
    import datasets

    datasets.disable_progress_bars()
    match source.kind:
        case "tokens" | "script":
            raise AssertionError("token files and a script's dataset have no documents")
        case "stdlib":
            return _OpenedDataset(datasets.Dataset.from_file(str(ensure_corpus().documents)), None, ())
        case "text" | "json" | "csv" | "parquet" | "arrow":
            prepared = ensure_prepared(source if source.key else pin_source(source), logger.info)
            parts = [datasets.table.MemoryMappedTable.from_file(str(path)) for path in prepared.parts]
            # The key identifies the content. Without a fingerprint, ``datasets`` would hash part of the data.
            return _OpenedDataset(
                datasets.Dataset(datasets.table.concat_tables(parts), fingerprint=source.key),
                None,
                prepared.files,
            )
        case "torchtitan":
            from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest)
            from torchtitan.hf_datasets.text_datasets import DATASETS

            entry = DATASETS[source.name]
            hub_answers.install()
            data = read_with_retries(source.name, lambda: entry.loader(source.path or entry.path), patient=patient)
            return _OpenedDataset(data, entry.sample_processor, ())
        case "hub":
            opening = partial(open_stream, source.name, source.selection, source.key)
            return _OpenedDataset(read_with_retries(source.name, opening, patient=patient), None, ())


def _user_error(source: Source, error: Exception) -> Exception:
    """Turn an exception of ``datasets`` into a one-line error for the user."""
    from datasets.exceptions import DatasetNotFoundError

    cause = root_of(error)
    if isinstance(cause, EnvironmentProblem):
        return cause
    reason = reason_of(error)
    if isinstance(cause, OSError) and cause.errno in _UNWRITABLE and source.is_streamed:
        return EnvironmentProblem(
            f"the cache of Hugging Face cannot be written ({reason}): set HF_HOME to a folder that can be written"
        )
    if isinstance(error, DatasetNotFoundError):
        return EnvironmentProblem(missing_dataset_message(source.name, source.selection.key))
    if source.kind == "hub" and isinstance(error, ValueError) and _NO_SUBSET.search(str(error)):
        choices = " ".join(str(error).partition("Example of usage")[0].split())[:500]
        return EnvironmentProblem(f"{source.subject} needs another {source.selection.key}_subset: {choices}")
    if source.kind in ("hub", "torchtitan") and not isinstance(error, ValueError):
        return DataError(f"{source.subject} cannot be reached: {reason}")
    return EnvironmentProblem(f"{source.subject} cannot be read: {reason}")
