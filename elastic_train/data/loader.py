"""The data loader of one rank, and its configs for training and for held-out data.

A dataset has a fixed number of virtual shards. Each reader (a data-parallel rank of a replica) owns the same shards in
every incarnation, plus a share of those of retired replicas. The positions alone determine the next sample. So only
they must survive a failure, and a peer can take them over.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import torch
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.components.tokenizer import BaseTokenizer

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.validation_checks import names_held_out_data
from elastic_train.data.documents import open_documents, open_held_out
from elastic_train.data.holdout import SEQUENCES
from elastic_train.data.position import PositionTable, ShardPosition, owners
from elastic_train.data.run_data import RunData
from elastic_train.data.sample_log import SampleLog
from elastic_train.data.selection import EVERYTHING, Selection
from elastic_train.data.sources import DataError, Source, find_source
from elastic_train.data.stream import Sample, ShardStream, empty_sample

__all__ = ["Batch", "DataError", "ElasticDataLoader", "PositionTable", "ShardPosition"]

Batch = tuple[dict[str, torch.Tensor], torch.Tensor]


class ElasticDataLoader(BaseDataLoader):
    """Batches of one reader. Reads in the process that trains: no workers and nothing read ahead."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        dataset: str = "stdlib"
        """Name of the dataset: see ``training.dataset``."""

        selection: Selection = EVERYTHING
        """Which part of that dataset is read."""

        source: Source | None = None
        """The dataset as the run found it; None: find it by its name."""

        holdout: float = 0.0
        """The share of its documents that is held out."""

        held_out: bool = False
        """Whether to read the held-out documents instead of the others."""

        samples: int | None = None
        """Of finite data: how many to read, an equal number of each shard, rounded up; None: all."""

        infinite: bool = True
        """Whether to begin anew, in another order, when all documents were read."""

        virtual_shards: int = 64
        """Parts of the dataset, however many replicas read it."""

        pin_memory: bool = False
        """Whether batches lie in page-locked memory, from which an accelerator copies faster."""

        replica: int = 0
        """Which replica this is."""

        replicas: int = 1
        """How many replicas the run has."""

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: BaseTokenizer,
        seq_len: int,
        local_batch_size: int,
        snapshot_every_n_steps: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Open the dataset. ``snapshot_every_n_steps`` is ignored, since the positions are always available.

        Raises:
            EnvironmentProblem: the dataset cannot be read, or is endless and leaves this reader without a document.
            DataError: it is read over the network, which failed.
        """
        readers = config.replicas * dp_world_size
        if readers > config.virtual_shards:
            raise EnvironmentProblem(
                f"training.dataloader.virtual_shards is {config.virtual_shards}, and {readers} readers "
                f"(replicas x data-parallel ranks) need at least one each: set it to {readers} or more"
            )
        source = config.source or find_source(config.dataset, config.dataset_path or "", config.selection)
        self._source = replace(source, holdout=config.holdout)
        if config.held_out:
            self._documents = open_held_out(self._source, config.virtual_shards)
        else:
            # An evaluation can be skipped, so do not wait for its data.
            self._documents = open_documents(self._source, config.virtual_shards, patient=config.infinite)
        filled = sum(not self._documents.is_empty(shard) for shard in range(config.virtual_shards))
        self._shard_samples = math.inf if config.samples is None else math.ceil(config.samples / filled)
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self._batch_size = local_batch_size
        self._infinite = config.infinite
        self._pin_memory = config.pin_memory and titan_fixes.DEVICE.pins_memory
        self._slot = config.replica
        self._replicas = config.replicas
        self._ranks = dp_world_size
        self._reader = config.replica * dp_world_size + dp_rank
        self._retired: frozenset[int] = frozenset()
        self._owned = self._shards_without(self._retired)
        if not self._owned and self._infinite:
            raise self._nothing_to_read()
        self._streams: dict[int, ShardStream] = {}
        self._log: SampleLog | None = None
        self._committed = PositionTable.start(config.virtual_shards)
        self.restore(self._committed)

    @property
    def reader(self) -> int:
        """The number of this reader among those of all replicas."""
        return self._reader

    @property
    def source(self) -> Source:
        """The dataset that it reads."""
        return self._source

    @property
    def committed(self) -> PositionTable:
        """The positions at the last committed sync."""
        return self._committed

    @property
    def retired(self) -> frozenset[int]:
        """Slots of the replicas that are given up for good."""
        return self._retired

    def positions(self) -> PositionTable:
        """Return the current positions of this reader's shards, and the committed positions of the others."""
        return self._committed.replace(self._own)

    def commit(self, table: PositionTable) -> None:
        """Take over the positions of a committed sync. Moves no shard: ``restore`` does.

        Raises:
            ValueError: the table has another number of virtual shards.
        """
        self._check(table)
        self._committed = table

    def restore(self, table: PositionTable) -> None:
        """Seek this reader's shards to the table's positions. An open iterator continues from there.

        Raises:
            ValueError: the table has another number of virtual shards.
        """
        self._check(table)
        self._own = {shard: table[shard] for shard in self._owned}
        self._streams = {
            shard: stream for shard, stream in self._streams.items() if stream.position == self._own[shard]
        }
        self._unfinished = set(self._owned)

    def retire(self, slots: Collection[int]) -> None:
        """Take over this reader's share of the shards of replicas that are given up for good.

        Such a shard starts at its committed position, since later reads were lost with its reader. An open iterator
        reads it too, unless it has reached the end of finite data. Slots accumulate over calls.

        Call this after applying the last commit that ``slots`` took part in. With an older table, samples would be read
        twice.

        Raises:
            ValueError: a slot is none of the run's, or this reader's own, or no slot would be left. Nothing changes.
        """
        retired = self._retired.union(slots)
        owned = self._shards_without(retired)
        if self._slot in retired:
            raise ValueError(f"replica {self._slot} is retired and others read its shards: it must end, not train on")
        # A reader that is not retired itself loses none of its shards.
        orphans = set(owned).difference(self._owned)
        self._own |= {shard: self._committed[shard] for shard in orphans}
        self._unfinished |= orphans
        self._owned = owned
        self._retired = retired

    def log_to(self, log: SampleLog) -> None:
        """Log every sample that is drawn from now on."""
        self._log = log

    def state_dict(self) -> dict[str, Any]:
        return self.positions().tensors()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        table = PositionTable.from_tensors(state_dict)
        self.commit(table)
        self.restore(table)

    def __iter__(self) -> Iterator[Batch]:
        """Batches ``{"input": int64 [b, s], "positions": int64 [b, s]}`` and labels int64 ``[b, s]``.

        The last batch of finite data is filled up with labels that the loss ignores.
        """
        while rows := list(islice(iter(self._draw, None), self._batch_size)):
            yield self._collate(rows)

    def empty_batch(self) -> Batch:
        """Return a padding batch, which the loss ignores."""
        return self._collate([])

    def _draw(self) -> Sample | None:
        """Return the next sample, from the owned shard that has given the fewest."""
        while self._unfinished:
            shard = min(self._unfinished, key=lambda shard: (self._own[shard].samples, shard))
            stream = self._stream(shard)
            sample = stream.draw() if self._own[shard].samples < self._shard_samples else None
            if sample is not None:
                if self._log is not None:
                    self._log.add(shard, self._own[shard].samples, sample)
                self._own[shard] = stream.position
                return sample
            self._unfinished.remove(shard)
        if self._infinite:
            raise self._nothing_to_read()
        return None

    def _stream(self, shard: int) -> ShardStream:
        if shard not in self._streams:
            self._streams[shard] = ShardStream(
                self._documents.shard(shard),
                self._tokenizer,
                seq_len=self._seq_len,
                infinite=self._infinite,
                start=self._own[shard],
            )
        return self._streams[shard]

    def _collate(self, rows: list[Sample]) -> Batch:
        rows += [empty_sample(self._seq_len)] * (self._batch_size - len(rows))
        inputs, labels = zip(*rows, strict=True)
        batch = {name: self._stack([row[name] for row in inputs]) for name in inputs[0]}
        return batch, self._stack(list(labels))

    def _stack(self, tensors: list[torch.Tensor]) -> torch.Tensor:
        stacked = torch.stack(tensors)
        return stacked.pin_memory() if self._pin_memory else stacked

    def _shards_without(self, retired: frozenset[int]) -> list[int]:
        """The shards of this reader that have documents, when these slots are retired."""
        shards = owners(self._documents.virtual_shards, replicas=self._replicas, ranks=self._ranks, retired=retired)
        return [
            shard
            for shard, reader in enumerate(shards)
            if reader == self._reader and not self._documents.is_empty(shard)
        ]

    def _check(self, table: PositionTable) -> None:
        if len(table) != self._documents.virtual_shards:
            raise ValueError(
                f"positions of {len(table)} virtual shards, and training.dataloader.virtual_shards is "
                f"{self._documents.virtual_shards}: it must stay what it was when the run began"
            )

    def _nothing_to_read(self) -> EnvironmentProblem:
        count = self._documents.count
        held = "without text" if count is None else f"of {count} documents"
        shards = self._documents.virtual_shards
        return EnvironmentProblem(
            f'training.dataset "{self._source.name}" {held} in {shards} virtual shards leaves reader {self._reader} '
            f"of {self._replicas * self._ranks} with nothing to read: use more data, or fewer replicas"
            + (", or set validation.holdout = 0" if self._source.holdout else "")
        )


def training_loader(config: RunConfig, data: RunData | None, *, slot: int) -> ElasticDataLoader.Config:
    """Return the config for the replica in ``slot``. Without ``data`` the loader finds the dataset by its name."""
    training = config.training
    return ElasticDataLoader.Config(
        dataset=training.dataset,
        dataset_path=training.dataset_path or None,
        selection=Selection.of(training),
        source=data.training.brief() if data is not None else None,
        holdout=config.validation.holdout,
        virtual_shards=training.dataloader.virtual_shards,
        pin_memory=training.dataloader.pin_memory,
        replica=slot,
        replicas=config.orchestrator.replicas,
        infinite=True,
    )


def held_out_loader(config: RunConfig, data: RunData | None) -> ElasticDataLoader.Config:
    """Return the config for evaluations, in which one replica reads all of the data."""
    validation = config.validation
    if validation.holdout and not names_held_out_data(config):
        return replace(
            training_loader(config, data, slot=0),
            held_out=True,
            samples=SEQUENCES if validation.steps == -1 else None,
            pin_memory=validation.dataloader.pin_memory,
            replicas=1,
            infinite=False,
        )
    return ElasticDataLoader.Config(
        dataset=validation.dataset,
        dataset_path=validation.dataset_path or None,
        selection=Selection.of(validation),
        source=data.validation.brief() if data is not None and data.validation is not None else None,
        pin_memory=validation.dataloader.pin_memory,
        infinite=False,
    )
