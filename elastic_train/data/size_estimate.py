"""Estimates the tokens of a dataset without converting it, from the beginnings of some files. The dry run uses it."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.formats import TABLES
from elastic_train.data.files.ranges import size_of
from elastic_train.data.files.token_formats import describe
from elastic_train.data.holdout import split_sequences
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.host_cache.stored_texts import open_parts
from elastic_train.data.host_cache.token_counts import padded_length, windows
from elastic_train.data.selection import TEXT_COLUMN
from elastic_train.data.sources import Source, spread_files, texts_in
from elastic_train.data.tokenization.encoder import Encoder, chat_template_of
from elastic_train.storage.store_path import Location

_FILES = 64
_READ_BYTES = 1 << 25
"""Of all those files together."""
_TABLE_ROWS = 1 << 14
_SAMPLES = 1024
"""Of all those files together."""
_SAMPLE_CHARS = 1024


def estimated_sizes(sources: Sequence[Source], tokenizer: Path, seq_len: int) -> list[int | None]:
    """Return `estimated_tokens` of each source, by the tokenizer in a folder."""
    chats = [source for source in sources if source.is_chat]
    encoder = Encoder.load(tokenizer, (chats[0].chat_template or chat_template_of(tokenizer)) if chats else "")
    return [estimated_tokens(source, encoder, seq_len) for source in sources]


def estimated_tokens(source: Source, encoder: Encoder, seq_len: int) -> int | None:
    """Return about how many tokens an epoch of a checked source has; None if that cannot be told, as of a stream.

    Raises:
        EnvironmentProblem: a file cannot be read.
    """
    if source.is_streamed:
        return None
    if source.kind == "tokens":
        tokens = sum(file.tokens for file in describe(source.paths))
        return len(split_sequences(source, tokens, seq_len).trained) * seq_len
    if source.kind == "stdlib":
        total = _text_tokens(open_parts([ensure_corpus().documents])[TEXT_COLUMN].to_pylist(), encoder, _SAMPLES)
    else:
        paths, total = spread_files(source, _FILES), 0.0
        for path in paths:
            texts, share = _beginning(source, path, len(paths))
            if source.is_chat:
                total += _chat_tokens(texts, encoder, _SAMPLES // len(paths), seq_len) / share
            else:
                total += _text_tokens(texts, encoder, _SAMPLES // len(paths)) / share
        total *= sum(file.size for file in source.files) / max(1, sum(size_of(path) for path in paths))
    return round(total * (1 - source.holdout)) or None


def _beginning(source: Source, path: Location, files: int) -> tuple[list[str], float]:
    """Return the first documents of one of that many files, and which share of it they are."""
    size, most = size_of(path), _READ_BYTES // files
    if size <= most:
        return _first(texts_in(source, path, _SAMPLES), most)
    if source.kind in TABLES:
        texts, _ = _first(islice(texts_in(source, path, _SAMPLES), _TABLE_ROWS // files), most)
        return texts, max(1, len(texts)) / max(1, _rows(path, source.kind, size, most))
    # No reader tells how far it is in a compressed file. In a copy of the beginning it comes to a known end.
    with tempfile.TemporaryDirectory() as folder, path.open("rb") as file:
        (copy := Path(folder, path.name)).write_bytes(file.read(most))
        texts, share = _first(texts_in(source, copy, _SAMPLES), most)
    return texts, share * most / size


def _first(texts: Iterable[str], most: int) -> tuple[list[str], float]:
    """Return the texts up to about ``most`` characters, and their share of all up to the first that cannot be read."""
    kept, chars, total = list[str](), 0, 0
    with suppress(EnvironmentProblem):
        for text in texts:
            total += len(text) + 1
            if chars < most:
                kept.append(text)
                chars = total
    return kept, chars / total if total else 1.0


def _rows(path: Location, kind: str, size: int, most: int) -> float:
    import pyarrow as pa
    import pyarrow.parquet as pq

    from elastic_train.data.files.parquet_and_arrow import ARROW_FILE, arrow_input, parquet_input

    if kind == "parquet":
        with parquet_input(path) as opened:
            return int(pq.read_metadata(opened).num_rows)
    with arrow_input(path) as file:
        is_stream = file.read(len(ARROW_FILE)) != ARROW_FILE
        file.seek(0)
        reader = (pa.ipc.open_stream if is_stream else pa.ipc.open_file)(file)
        if isinstance(path, Path):
            return len(reader.read_all())
        # Arrow stores no count, and a store would have to send the whole file.
        rows = read = 0
        for batch in reader if is_stream else map(reader.get_batch, range(reader.num_record_batches)):
            rows, read = rows + batch.num_rows, file.tell() if is_stream else read + batch.nbytes
            if read >= most:
                return rows * size / read
        return rows


def _text_tokens(texts: Sequence[str], encoder: Encoder, samples: int) -> float:
    joined = "".join(texts)
    starts = range(0, len(joined), max(_SAMPLE_CHARS, len(joined) // samples))
    # A cut may have left half of a surrogate pair.
    parts = [joined[start : start + _SAMPLE_CHARS].encode(errors="replace").decode() for start in starts]
    tokens = sum(len(encoder.encode(part, add_bos=False, add_eos=False)) for part in parts)
    begin_tokens = len(texts) * len(encoder.encode("", add_bos=True, add_eos=False))
    return tokens * len(joined) / max(1, sum(map(len, parts))) + begin_tokens


def _chat_tokens(texts: Sequence[str], encoder: Encoder, samples: int, seq_len: int) -> float:
    sampled, lengths = texts[:: max(1, len(texts) // samples)], list[int]()
    for text in sampled:
        # The run's start names a conversation on which the template fails.
        with suppress(ValueError):
            ids, mask = encoder.conversation(text)
            lengths += [len(window.loss_mask) for window in windows(ids, mask, seq_len)]
    return padded_length(lengths, seq_len) * len(texts) / max(1, len(sampled))
