"""Measure a reader's time to its first sample when it resumes early or late in the data.

The two cases are a stream of many compressed files, and a single long document.
"""

from __future__ import annotations

import gzip
import json
import shutil
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import click

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import datasets
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from elastic_train.data.host_cache.corpus import tokenizer_folder
from elastic_train.data.position import ShardPosition
from elastic_train.data.shards.documents import Documents
from elastic_train.data.shards.packing import PIECE_CHARS, ShardStream
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main

_WORDS = "a text of some words that returns, "
_DOCUMENTS = 10_000
"""In each file."""
_SEQ_LEN = 2048
_ROUNDS = 5

_COUNT = click.IntRange(min=2)


@click.command(context_settings=CONTEXT)
@click.option("--files", default=100, show_default=True, type=_COUNT, metavar="N", help="Files of 10,000 documents.")
@click.option("--megabytes", default=50, show_default=True, type=_COUNT, metavar="N", help="Size of the long document.")
@JSON
def bench(files: int, megabytes: int, as_json: bool) -> int:
    """Measure the return to positions early and late in the data."""
    with tempfile.TemporaryDirectory() as folder:
        measured = {
            "stream": {"files": files, **_compare(_write_stream(Path(folder), files), *_in_files(files))},
            "document": {"megabytes": megabytes, **_compare(_document(megabytes), *_in_pieces(megabytes))},
        }
    for name, figures in measured.items():
        click.echo(f"{name}: {figures}")
    if as_json:
        click.echo(json.dumps(measured))
    return PASSED


def _write_stream(folder: Path, files: int) -> Documents:
    """All files hold the same documents, as only their number matters."""
    first = folder / "0.json.gz"
    with gzip.open(first, "wt", compresslevel=1) as file:
        file.writelines(json.dumps({"text": f"{number} {_WORDS * 12}"}) + "\n" for number in range(_DOCUMENTS))
    paths = [first, *(folder / f"{number}.json.gz" for number in range(1, files))]
    for path in paths[1:]:
        shutil.copy(first, path)
    data = datasets.load_dataset("json", data_files=[str(path) for path in paths], split="train", streaming=True)
    return Documents(data, 1)


def _in_files(files: int) -> tuple[ShardPosition, ShardPosition]:
    middle = _DOCUMENTS // 2
    return ShardPosition(document=middle, samples=1), ShardPosition(document=middle, file=files - 1, samples=1)


def _document(megabytes: int) -> Documents:
    return Documents(datasets.Dataset.from_dict({"text": [_WORDS * (megabytes * 1_000_000 // len(_WORDS))]}), 1)


def _in_pieces(megabytes: int) -> tuple[ShardPosition, ShardPosition]:
    return ShardPosition(piece=1, samples=1), ShardPosition(piece=megabytes * 1_000_000 // PIECE_CHARS - 2, samples=1)


def _compare(documents: Documents, early: ShardPosition, late: ShardPosition) -> dict[str, Any]:
    """Median seconds to the first sample, by turns, and their ratio."""
    tokenizer = HuggingFaceTokenizer(tokenizer_path=str(tokenizer_folder("")))
    durations_s: dict[ShardPosition, list[float]] = {early: [], late: []}
    for _ in range(_ROUNDS):
        for start, seconds in durations_s.items():
            began = time.monotonic()
            ShardStream(documents.shard(0), tokenizer, seq_len=_SEQ_LEN, start=start).draw()
            seconds.append(time.monotonic() - began)
    early_s, late_s = (statistics.median(seconds) for seconds in durations_s.values())
    return {"early_s": round(early_s, 3), "late_s": round(late_s, 3), "ratio": round(late_s / early_s, 2)}


if __name__ == "__main__":
    main(bench)
