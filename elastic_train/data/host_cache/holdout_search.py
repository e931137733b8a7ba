"""Searches a streamed dataset for its held-out documents, in a helper process (``holdout_files.write_streamed``)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from elastic_train.data import read_monitor
from elastic_train.data.holdout import STREAMED_BUDGET
from elastic_train.data.host_cache import holdout_files
from elastic_train.data.position import ShardPosition
from elastic_train.data.shards.documents import Shard
from elastic_train.data.shards.opening import open_documents
from elastic_train.data.sources import Source
from elastic_train.helper_process import Parent

_REGIONS = 32


def search(folder: Path, source: Source) -> None:
    """Write the record of a streamed dataset, from the beginnings of files that are spread over it.

    Raises:
        EnvironmentProblem, DataError: it cannot be read.
    """
    documents = open_documents(replace(source, holdout=0.0, seed=None), 1)
    regions = [_texts(part) for part in documents.spread(_REGIONS)]
    holdout_files.write(folder, source, lambda: _texts(documents.shard(0)), regions, STREAMED_BUDGET)


def _texts(shard: Shard) -> Iterator[str]:
    for document in shard.documents(ShardPosition()):
        yield document.text or ""


class _Retries(read_monitor.ReadMonitor):
    def __init__(self, progress: Callable[[str], None]) -> None:
        self._progress = progress

    def report_retry(self, source: str, error: str) -> None:
        self._progress(f"data: {source} does not answer, and is tried again: {error}")


def search_in_helper(parent: Parent, folder: Path, source: Source) -> None:
    """As ``search``. The parent hears of each read that is tried again."""
    read_monitor.install(_Retries(parent.report))
    search(folder, source)
