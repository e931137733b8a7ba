"""The program that searches a streamed dataset for its held-out documents (``holdout_files.write_streamed``).

It takes a folder and a dataset from standard input, writes progress and problems to standard output, and ends when its
input does.
"""

from __future__ import annotations

import json
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from elastic_train.config import EnvironmentProblem
from elastic_train.data import read_monitor
from elastic_train.data.holdout import STREAMED_BUDGET
from elastic_train.data.host_cache import holdout_files
from elastic_train.data.position import ShardPosition
from elastic_train.data.shards.documents import Shard
from elastic_train.data.shards.opening import open_documents
from elastic_train.data.sources import DataError, Source

_REGIONS = 32


def search(folder: Path, source: Source) -> None:
    """Write the record of a streamed dataset, from the beginnings of files that are spread over it.

    Raises:
        EnvironmentProblem, DataError: it cannot be read, or nothing can be held out.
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


def main() -> None:
    """Serve one request."""
    # Keep the output of libraries out of the replies.
    replies = os.fdopen(os.dup(1), "w", encoding="utf-8", buffering=1)
    os.dup2(2, 1)
    folder, source = pickle.load(sys.stdin.buffer)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    read_monitor.install(_Retries(lambda text: print(json.dumps({"progress": text}), file=replies)))
    try:
        search(folder, source)
    except (EnvironmentProblem, DataError, OSError) as problem:
        print(json.dumps({"problem": str(problem)}), file=replies)
    # The threads of files that were read in part would delay the interpreter's end, or abort it.
    os._exit(0)


def _end_with_parent() -> None:
    os.read(0, 1)
    os._exit(1)


if __name__ == "__main__":
    main()
