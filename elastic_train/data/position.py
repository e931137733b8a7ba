"""The position in each virtual shard.

Positions are part of the model's state: every replica holds those of all shards, and they advance only with a commit.
That is why each sample enters the model once, whichever replica dies:

1. At the last commit, replica 1's shard stood at sample 100. Replica 1 reads on to 130.
2. If it takes part in the next sync, its ``delta`` is summed along with its update, and all tables move to 130.
3. If it dies first, its update and its delta are lost together. Its next incarnation gets the table from a donor, and
   reads from 100 again.

That holds while each shard has one reader at a time (``owners``).

Checkpoints store the table as ``dataloader.positions`` and ``dataloader.more_positions``, with the sources in the order
of ``data.json``.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import torch

from elastic_train.config import ConfigError
from elastic_train.storage.store_path import Location

if TYPE_CHECKING:
    from torch.distributed.checkpoint import StorageReader

# Columns that the first release stored. In its states the later columns are 0, which means the same position.
_FIRST_COLUMNS = 4

POSITIONS = "positions"
MORE_POSITIONS = "more_positions"
"""Names in ``PositionTable.tensors``. States of the first release have only the first one."""


@dataclass(frozen=True, slots=True)
class ShardPosition:
    """Where the next sample of a virtual shard begins.

    A count that exceeds its unit carries over: documents into the next files, tokens into the next pieces.
    """

    epoch: int = 0
    """Completed passes over the shard."""

    document: int = 0
    """Index of the document in this epoch's order, counted from the beginning of ``file``; the number of documents at
    the end."""

    offset: int = 0
    """Tokens consumed, counted from the beginning of ``piece``."""

    samples: int = 0
    """Samples taken from the shard since the start of the run."""

    file: int = 0
    """Completed files of the shard; always 0 for data that is stored on this machine."""

    phase: int = 0
    """Where shards share files: how many rows later than in the first file the shard's first row comes, modulo the
    number of shards."""

    piece: int = 0
    """Completed pieces of the document (``packing.cut``)."""


_as_row = attrgetter(*(field.name for field in fields(ShardPosition)))
COLUMNS = len(fields(ShardPosition))
_SAMPLES = [field.name for field in fields(ShardPosition)].index("samples")


class PositionTable:
    """The positions of the virtual shards of all sources. Immutable; int64 ``[virtual_shards, 7]`` inside."""

    __slots__ = ("_rows",)

    def __init__(self, rows: torch.Tensor) -> None:
        """Copies ``rows``, int64 ``[virtual_shards, 7]``, or ``[virtual_shards, 4]`` of the first release.

        Raises:
            ValueError: another type or shape, or a negative number.
        """
        if rows.dtype != torch.int64 or rows.dim() != 2 or rows.shape[1] not in (_FIRST_COLUMNS, COLUMNS):
            given = f"{rows.dtype} {list(rows.shape)}"
            raise ValueError(f"positions are int64 [virtual_shards, {COLUMNS}], not {given}")
        if bool((rows < 0).any()):
            raise ValueError("a position is negative: a shard's progress was counted more than once")
        self._rows = torch.zeros(len(rows), COLUMNS, dtype=torch.int64)
        self._rows[:, : rows.shape[1]] = rows.detach()

    @classmethod
    def start(cls, virtual_shards: int) -> PositionTable:
        """Return the table of a new run, with nothing read."""
        return cls(torch.zeros(virtual_shards, COLUMNS, dtype=torch.int64))

    @classmethod
    def from_list(cls, rows: Sequence[Sequence[int]]) -> PositionTable:
        """The inverse of ``to_list``; also takes the shorter rows of the first release."""
        return cls(torch.tensor(rows, dtype=torch.int64))

    def to_list(self) -> list[list[int]]:
        """Plain integers, one row a shard."""
        rows: list[list[int]] = self._rows.tolist()
        return rows

    @property
    def samples(self) -> int:
        """The samples that were taken from all shards."""
        return int(self._rows[:, _SAMPLES].sum())

    @property
    def rows(self) -> torch.Tensor:
        """A copy, int64 ``[virtual_shards, 7]``, with the fields of ``ShardPosition`` as columns."""
        return self._rows.clone()

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the table as snapshots and checkpoints store it: the first release's columns, and the rest apart."""
        first, more = self._rows[:, :_FIRST_COLUMNS], self._rows[:, _FIRST_COLUMNS:]
        return {POSITIONS: first.clone(), MORE_POSITIONS: more.clone()}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, torch.Tensor]) -> PositionTable:
        """The inverse of ``tensors``."""
        return cls(torch.cat([tensors[name] for name in (POSITIONS, MORE_POSITIONS) if name in tensors], dim=1))

    def __len__(self) -> int:
        return self._rows.shape[0]

    def __getitem__(self, shard: int) -> ShardPosition:
        return ShardPosition(*self._rows[shard].tolist())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PositionTable) and torch.equal(self._rows, other._rows)

    def __hash__(self) -> int:
        return hash(self._rows.numpy().tobytes())

    def __repr__(self) -> str:
        return f"PositionTable({self.to_list()})"

    def extended(self, virtual_shards: int) -> PositionTable:
        """Return a copy with at least that many shards. Nothing is read of the added ones."""
        added = torch.zeros(max(0, virtual_shards - len(self)), COLUMNS, dtype=torch.int64)
        return PositionTable(torch.cat([self._rows, added]))

    def replace(self, positions: Mapping[int, ShardPosition]) -> PositionTable:
        """Return a copy with new positions for the given shards."""
        rows = self.rows
        if positions:
            # In one operation: averaged gradients need this at every step.
            rows[list(positions)] = torch.tensor([_as_row(position) for position in positions.values()])
        return PositionTable(rows)

    def delta(self, since: PositionTable) -> torch.Tensor:
        """Return this table minus ``since``: int64 ``[virtual_shards, 7]``, 0 for shards that did not move.

        Deltas of readers that moved different shards add up: their sum is what a sync exchanges.

        Raises:
            ValueError: the tables have different numbers of shards.
        """
        self.check_size(len(since))
        return self._rows - since._rows

    def plus(self, delta: torch.Tensor) -> PositionTable:
        """Return this table plus ``delta``, a sum of deltas since this table.

        Raises:
            ValueError: another number of shards, or the result is no position.
        """
        self.check_size(delta.shape[0])
        return PositionTable(self._rows + delta.to("cpu"))

    def check_size(self, shards: int) -> None:
        """Raise ValueError unless the table has that many shards."""
        if shards != len(self):
            raise ValueError(
                f"positions of {shards} virtual shards do not fit a table of {len(self)}: "
                "training.dataloader.virtual_shards must stay what it was when the run began"
            )


def stored_samples(checkpoint: Location, reader: StorageReader) -> list[int]:
    """Return the samples of each virtual shard that are in a checkpoint, which ``reader`` reads.

    Raises:
        ConfigError: it has no positions that can be read.
    """
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.api import CheckpointException

    key = f"dataloader.{POSITIONS}"
    try:
        stored: Mapping[str, Any] = reader.read_metadata().state_dict_metadata
        rows = torch.zeros(stored[key].size, dtype=torch.int64)
        # torch warns that it assumes a single process, which is intended.
        with warnings.catch_warnings(action="ignore"):
            dcp.load({key: rows}, storage_reader=reader, no_dist=True)
    except (CheckpointException, OSError, KeyError) as error:
        raise ConfigError(
            f"the checkpoint {checkpoint} has no positions that can be read: put back what the run wrote or began with"
        ) from error
    return [int(count) for count in rows[:, _SAMPLES]]
