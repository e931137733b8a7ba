"""Logs one line per drawn sample, to check that a run used each sample once.

``training.dataloader.log_samples`` turns it on. A line is written before its sample is trained on, so the log has every
trained sample. A sample that was lost and read again has a line for each read.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import xxhash

from elastic_train.storage.line_file import LineFile, Lines

if TYPE_CHECKING:
    from elastic_train.data.shards.packing import Sample

FOLDER = "samples"
"""In a run's folder. It has one file per reader, shared by the reader's incarnations."""


class SampleLog:
    """Logs the samples that one incarnation of one reader draws.

    A line has: replica, incarnation, reader, shard, index (samples that were taken from the shard before this one,
    since the start of the run) and hash (``sample_hash``).
    """

    def __init__(
        self,
        run_dir: Path,
        *,
        replica: int,
        incarnation: int,
        reader: int,
        open_file: Callable[[Path], Lines] = LineFile,
    ) -> None:
        """Raises what ``open_file`` does."""
        self._file = open_file(run_dir / FOLDER / f"reader_{reader}.jsonl")
        self._identity = {"replica": replica, "incarnation": incarnation, "reader": reader}

    def add(self, shard: int, index: int, sample: Sample) -> None:
        """Log a sample before it is handed out."""
        self._file.append({**self._identity, "shard": shard, "index": index, "hash": sample_hash(sample)})

    def close(self) -> None:
        """Close the file; a second call does nothing."""
        self._file.close()


def sample_hash(sample: Sample) -> str:
    """Return the xxh3 of a sample's inputs and labels, as 16 hexadecimal digits."""
    inputs, labels = sample
    digest = xxhash.xxh3_64(inputs["input"].numpy().data)
    digest.update(labels.numpy().data)
    return digest.hexdigest()
