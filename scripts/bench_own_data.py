"""Compare the reading of a script's data by ``run.batches`` with that of a plain ``DataLoader``."""

from __future__ import annotations

import statistics
import sysconfig
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import count, islice
from pathlib import Path
from typing import Any

import click
import datasets
import torch
from datasets.distributed import split_dataset_by_node
from tokenizers import ByteLevelBPETokenizer
from torch.utils.data import DataLoader, DistributedSampler

from elastic_train.data.own.given import GivenData
from elastic_train.replica.script.data import OwnData, StepShape
from scripts.benchmarks.comparisons import ratio, report
from scripts.testbed.command_line import CONTEXT, JSON, main

_CHARACTERS, _SHARDS, _BATCHES_OF_TURN = 8000, 64, 8
_KINDS = ("loader", "stream", "stream_collated")


@click.command(context_settings=CONTEXT)
@click.option("--batch", default=4, show_default=True, type=click.IntRange(1, 64), help="Documents of a rank.")
@click.option("--rounds", default=15, show_default=True, type=click.IntRange(min=1), help="Timed turns of each arm.")
@click.option("--replicas", multiple=True, default=(2, 8, 32), show_default=True, type=click.IntRange(1, _SHARDS))
@JSON
def bench_own_data(batch: int, rounds: int, replicas: tuple[int, ...], as_json: bool) -> int:
    """Time how long one rank takes to read and tokenize its batches, without a model and without workers.

    The documents are pieces of Python's standard library, in a dataset of `datasets`. The plain arm reads a rank's
    share as under torchrun, with a DistributedSampler or split_dataset_by_node. The arms take turns. The kinds are:

    \b
    loader           a shuffled DataLoader, whose dataset tokenizes
    stream           a stream that tokenizes in `map`
    stream_collated  a stream of texts, which collate_fn tokenizes

    With --json the last line has `cases`, each with kind, replicas, the median plain_ms and ours_ms of a batch, and
    their ratio; and batch, tokens (of a batch, on average), failed.

    Exit code 0: measured; 2: wrong use; 130: interrupted.
    """
    corpus = _Corpus(batch)
    cases = [_compare(corpus, kind, number, rounds) for kind in _KINDS for number in replicas]
    return report({"cases": cases, "batch": batch, "tokens": corpus.tokens, "failed": []}, _show, as_json=as_json)


class _Corpus:
    def __init__(self, batch: int) -> None:
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        text = "".join(file.read_text(encoding="utf-8") for file in files)
        texts = [text[at : at + _CHARACTERS] for at in range(0, len(text), _CHARACTERS)]
        self._tokenizer = ByteLevelBPETokenizer()
        self._tokenizer.train_from_iterator(texts, vocab_size=8192, show_progress=False)
        self._batch = batch
        # No arm comes to the end of its epoch.
        self._documents = datasets.Dataset.from_dict({"text": texts * 32})
        self.tokens = round(batch * statistics.fmean(len(self._tokenizer.encode(each)) for each in texts))

    def loader(self, kind: str, ranks: int) -> DataLoader[Any]:
        """Return the loader of the first of so many ranks."""
        if kind == "loader":
            dataset = self._documents.with_transform(lambda rows: {"ids": list(map(self._ids, rows["text"]))})
            return DataLoader(dataset, self._batch, sampler=DistributedSampler(dataset, ranks, 0), collate_fn=_joined)
        stream = split_dataset_by_node(self._documents.to_iterable_dataset(_SHARDS), 0, ranks)
        if kind == "stream":
            return DataLoader(stream.map(self._tokenized), self._batch, collate_fn=_joined)
        return DataLoader(stream, self._batch, collate_fn=lambda rows: _joined(list(map(self._tokenized, rows))))

    def _ids(self, text: str) -> list[int]:
        return self._tokenizer.encode(text).ids

    def _tokenized(self, row: Mapping[str, Any]) -> dict[str, Any]:
        return {"ids": self._ids(row["text"])}


def _joined(rows: list[Mapping[str, Any]]) -> torch.Tensor:
    return torch.tensor([token for row in rows for token in row["ids"]])


def _compare(corpus: _Corpus, kind: str, replicas: int, rounds: int) -> dict[str, Any]:
    given, shape = GivenData.of(corpus.loader(kind, 1), None, None, 0), StepShape(1, replicas=replicas)
    with closing(OwnData(given, shape, lambda text: [text], seed=0, order_seed=0, skips=True)) as data:
        loader = corpus.loader(kind, replicas)
        plain, ours = (batch for _ in count() for batch in loader), (data.read((at,)) for at in count(0, replicas))
        turns = [(_time_turn(plain), _time_turn(ours)) for _ in range(rounds)]
    plain_ms, ours_ms = (round(statistics.median(each), 2) for each in zip(*turns, strict=True))
    return {
        "kind": kind,
        "replicas": replicas,
        "plain_ms": plain_ms,
        "ours_ms": ours_ms,
        "ratio": ratio(ours_ms, plain_ms),
    }


def _time_turn(batches: Iterator[Any]) -> float:
    began = time.perf_counter()
    for _ in islice(batches, _BATCHES_OF_TURN):
        pass
    return 1000 * (time.perf_counter() - began) / _BATCHES_OF_TURN


def _show(figures: Mapping[str, Any]) -> None:
    for case in figures["cases"]:
        click.echo(
            "{kind}, {replicas} replicas: {ours_ms} ms against {plain_ms} ms, {ratio:.2f} times".format_map(case)
        )


if __name__ == "__main__":
    main(bench_own_data)
