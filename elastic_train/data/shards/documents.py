"""Cuts a dataset into virtual shards by documents or files. Each shard can be read from any document on.

That serves streams, held-out data, and the runs of earlier releases. Other training data has ``balanced``.

A shard returns to a position in a stream without opening its completed files. Earlier rows of the current file are
parsed, but not decoded or tokenized.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate, islice, pairwise
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
import pyarrow as pa

from elastic_train.data import read_monitor
from elastic_train.data.files.parquet_and_arrow import records_of
from elastic_train.data.hub import read_with_retries, reason_of
from elastic_train.data.position import ShardPosition
from elastic_train.data.selection import TEXT_COLUMN
from elastic_train.data.shuffle import permutation, shuffle_key, shuffled
from elastic_train.data.sources import DataError, Source

if TYPE_CHECKING:
    import datasets

    AnyDataset: TypeAlias = datasets.Dataset | datasets.IterableDataset

logger = logging.getLogger(__name__)

# torchtitan's: the epochs of a shard come in the order that its own loader gives them.
_SHUFFLE_SEED = 42

# Rows of a streamed file that are decoded, skipped or shuffled together. Stored positions rely on it.
_TABLE_ROWS = 1000
_FEW_FILES = 8
"""So few may differ much in size and kind. Of more, reading all in each shard would download too much."""
_UNLUCKY_EPOCHS = 8
"""A shard may be dealt only empty files."""

Record = dict[str, Any]


class Document(NamedTuple):
    """A document of a shard."""

    at: ShardPosition
    """Where it begins; ``samples`` is 0."""
    name: str
    """``<file>, record <number>``, the same in every epoch and for every reader."""
    text: str | None
    """None: the record is held out, or skipped (``ReadMonitor.skipped``)."""
    opens: bool = True
    following: str = ""
    """If the text is only a part of the record's: as in ``stored_texts.TextPart``."""


_MakeDocument: TypeAlias = Callable[[ShardPosition, str, int, Record], Document]


class Shard(ABC):
    """The documents of one virtual shard, epoch by epoch."""

    empty_epochs = 0
    """How many epochs in a row may have no token although later ones do."""

    @abstractmethod
    def documents(self, start: ShardPosition) -> Iterator[Document]:
        """Yield an epoch's documents in order, beginning with the one that contains ``start``.

        Raises:
            DataError: the shard has fewer documents, or one cannot be read.
        """


class _StoredShard(Shard):
    """A contiguous part of a dataset that lies on this machine; shuffled from the second epoch on."""

    def __init__(self, data: datasets.Dataset, rows: range, document: _MakeDocument) -> None:
        self._data = data
        self._rows = rows
        self._document = document

    def documents(self, start: ShardPosition) -> Iterator[Document]:
        first, count = start.document, len(self._rows)
        if first > count:
            raise DataError(
                f"the data position is document {first} of a shard with {count} documents: "
                "the dataset is not the one that the run began with"
            )
        if first == count:
            return
        rows: Any = self._rows[first:]
        if start.epoch:
            order = np.random.default_rng(_SHUFFLE_SEED + start.epoch).permutation(count)
            rows = self._rows.start + order[first:]
        # In memory: a cache file per shard and epoch would be left beside the dataset otherwise.
        records = self._data.select(rows, keep_in_memory=True)
        for number, (row, record) in enumerate(zip(rows, records, strict=True), start=first):
            yield self._document(ShardPosition(start.epoch, number), "", row, record)


class _StreamedShard(Shard):
    """A part of a dataset that is read while it is used, file by file, in the same order in every epoch.

    The shard has every ``step``-th row of its files, counted over all of them, from row ``index`` on.
    """

    def __init__(
        self, data: _StreamedData, files: range, document: _MakeDocument, *, index: int = 0, step: int = 1
    ) -> None:
        self._data = data
        self._files = files
        self._document = document
        self._index = index
        self._step = step

    def documents(self, start: ShardPosition) -> Iterator[Document]:
        phase, document = start.phase, start.document
        for file in range(start.file, len(self._files)):
            row = (self._index + phase) % self._step + document * self._step
            rows = 0
            for table in self._data.tables(self._files[file]):
                while row < rows + len(table):
                    at = ShardPosition(start.epoch, document, file=file, phase=phase)
                    record = self._data.record(table, row - rows)
                    yield self._document(at, f" file {self._files[file] + 1}", row, record)
                    document, row = document + 1, row + self._step
                rows += len(table)
            # Carry the remainder over to the next file.
            phase, document = (phase - rows) % self._step, (row - rows) // self._step


class _ShuffledStream(Shard):
    """A part of a dataset that is read while it is used. Each epoch shuffles the files, and the rows of each table.

    The rows of a file are dealt to as many stripes as there are shards. A shard reads all stripes of some files, and
    shares the files that are left over with other shards.
    """

    def __init__(self, data: _StreamedData, document: _MakeDocument, *, index: int, shards: int, seed: int) -> None:
        self._data = data
        self._document = document
        self._index = index
        self._shards = shards
        self._seed = seed
        self.empty_epochs = 0 if _reads_all_files(data.files, shards) else _UNLUCKY_EPOCHS

    def documents(self, start: ShardPosition) -> Iterator[Document]:
        document = start.document
        for number, (file, stripes) in enumerate(self._files(start.epoch)[start.file :], start=start.file):
            # Otherwise the first shard would get the first row of every file.
            shift = shuffle_key(self._seed, "stripes", file) % self._shards
            rows = passed = 0
            for table in self._data.tables(file):
                stripe = (rows + shift + np.arange(len(table))) % self._shards
                shard_rows = np.flatnonzero((stripes.start <= stripe) & (stripe < stripes.stop)).tolist()
                key = shuffle_key(self._seed, "rows", start.epoch, file, rows)
                for index in shuffled(len(shard_rows), key, document - passed):
                    record = self._data.record(table, shard_rows[index])
                    at = ShardPosition(start.epoch, document, file=number)
                    yield self._document(at, f" file {file + 1}", rows + shard_rows[index], record)
                    document += 1
                rows, passed = rows + len(table), passed + len(shard_rows)
            document = 0

    def _files(self, epoch: int) -> list[tuple[int, range]]:
        """Return the shard's files of an epoch in order, each with the stripes that it reads."""
        left = self._data.files % self._shards
        if not _reads_all_files(self._data.files, self._shards):
            files = permutation(self._data.files, shuffle_key(self._seed, "files", epoch))
            shard_files = [(file, range(self._shards)) for file in files[left + self._index :: self._shards].tolist()]
            # The stripes of the other files, in a row, are cut into equal parts.
            start, stop = self._index * left, (self._index + 1) * left
            shard_files += [
                (int(files[number]), range(start - number * self._shards, stop - number * self._shards))
                for number in range(start // self._shards, -(-stop // self._shards))
            ]
        else:
            shard_files = [(file, range(self._index, self._index + 1)) for file in range(left)]
        return [
            shard_files[index]
            for index in shuffled(len(shard_files), shuffle_key(self._seed, "order", epoch, self._index))
        ]


def _reads_all_files(files: int, shards: int) -> bool:
    """Return whether each shard of a shuffled stream takes some rows of every file."""
    return files < shards and files <= _FEW_FILES


class _StreamedData:
    """Opens one file of a streamed dataset at a time."""

    def __init__(self, data: datasets.IterableDataset, name: str, patient: bool, is_raw: bool) -> None:
        self.files: int = data.num_shards
        self._data = data.with_format("arrow")
        self._name = name
        self._patient = patient
        self._is_raw = is_raw

    def record(self, table: pa.Table, row: int) -> Record:
        """Return a row of one of its tables."""
        rows = table.slice(row, 1)
        return (rows.to_pylist() if self._is_raw else records_of(rows))[0]

    def tables(self, file: int) -> Iterator[pa.Table]:
        """Yield the rows of a file as tables. Retry while the source does not respond.

        Raises:
            DataError: the file cannot be read further.
        """
        read = 0
        tables: Iterator[pa.Table] | None = None

        def read_on() -> pa.Table | None:
            nonlocal tables
            if tables is None:
                file_data = self._data.shard(self._data.num_shards, file)
                tables = islice(file_data.iter(batch_size=_TABLE_ROWS), read, None)
            try:
                return next(tables, None)
            except Exception:
                # It would be taken for the end of the file otherwise.
                tables = None
                raise

        while True:
            try:
                table = read_with_retries(self._name, read_on, patient=self._patient)
            except Exception as error:
                raise DataError(f"{self._name} file {file + 1} cannot be read further: {reason_of(error)}") from error
            if table is None:
                return
            read += 1
            yield table


class Documents:
    """A dataset in ``virtual_shards`` parts. The parts do not depend on how many replicas read them."""

    def __init__(
        self,
        data: AnyDataset,
        virtual_shards: int,
        text: Callable[[Record], Any] | None = None,
        files: Sequence[str] = (),
        *,
        name: str = "dataset",
        hub: Source | None = None,
        is_held_out: Callable[[str], bool] | None = None,
        seed: int | None = None,
        readers: int = 0,
        patient: bool = True,
    ) -> None:
        """
        Args:
            text: gives a record's text; by default its column "text". Null is an empty text.
            files: names that the records' "file" indexes, if they have this field and "record", the number in the file.
            name: of the dataset; stands for the files if there are none.
            hub: the dataset on the hub that these are the records of. It says how they are read.
            is_held_out: says of a text that its document is skipped.
            seed: shuffles a streamed dataset; None: it comes in the order of its files.
            readers: how many the run began with. A stream that is too small to shuffle among them is not shuffled.
            patient: whether failed reads of a streamed dataset are retried (``hub.read_with_retries``).
        """
        self.virtual_shards = virtual_shards
        import datasets

        self._data = data
        self._is_stored = isinstance(data, datasets.Dataset)
        self._text = text or (lambda record: record.get(TEXT_COLUMN, record))
        self._reader = None if hub is None else hub.reader()
        self._is_raw = hub is None or not hub.renders
        self._files = files
        self._name = name
        self._is_held_out = is_held_out
        self._seed = seed
        self._readers = readers
        self._patient = patient
        streamed = data.num_shards if isinstance(data, datasets.IterableDataset) else virtual_shards
        self._reads_all = streamed < virtual_shards if seed is None else _reads_all_files(streamed, virtual_shards)
        if self._reads_all:
            logger.warning(
                "the dataset is streamed from %d files, fewer than the %d virtual shards, so every shard "
                "reads all of it: download it, or begin with a lower training.dataloader.virtual_shards",
                data.num_shards,
                virtual_shards,
            )

    @property
    def count(self) -> int | None:
        """The number of documents; None for a streamed dataset."""
        return len(self._data) if self._is_stored else None

    def _stream(self) -> _StreamedData:
        return _StreamedData(self._data, self._name, self._patient, self._is_raw)

    @cached_property
    def _is_tiny(self) -> bool:
        """Whether shards share files, each with fewer rows than readers. Shuffled, a reader might get none of them."""
        data = self._stream()
        if self._readers <= 1 or data.files >= self.virtual_shards:
            return False
        return all(
            rows < self._readers for file in range(data.files) for rows in accumulate(map(len, data.tables(file)))
        )

    def epochs(self, position: ShardPosition) -> float:
        """Return how often a shard at this position has been read, by its completed files or documents."""
        if self.count is not None:
            return position.epoch + min(1.0, position.document * self.virtual_shards / self.count)
        files = self._data.num_shards if self._reads_all else -(-self._data.num_shards // self.virtual_shards)
        return position.epoch + min(1.0, position.file / files)

    def shard(self, index: int) -> Shard:
        """Open one virtual shard, ``0 <= index < virtual_shards``."""
        if self._is_stored:
            size, more = divmod(len(self._data), self.virtual_shards)
            first = index * size + min(index, more)
            return _StoredShard(self._data, range(first, first + size + (index < more)), self._document)
        data = self._stream()
        if self._seed is not None and not self._is_tiny:
            return _ShuffledStream(data, self._document, index=index, shards=self.virtual_shards, seed=self._seed)
        if self._data.num_shards >= self.virtual_shards:
            return _StreamedShard(data, range(index, self._data.num_shards, self.virtual_shards), self._document)
        files = range(self._data.num_shards)
        return _StreamedShard(data, files, self._document, index=index, step=self.virtual_shards)

    def spread(self, count: int) -> list[Shard]:
        """Open up to ``count`` parts that begin evenly spread over the dataset. Those of a stream are single files."""
        if self._is_stored:
            borders = [len(self._data) * number // count for number in range(count + 1)]
            return [_StoredShard(self._data, range(*border), self._document) for border in pairwise(borders)]
        data, files = self._stream(), self._data.num_shards
        chosen = sorted({files * (2 * number + 1) // (2 * count) for number in range(count)})
        return [_StreamedShard(data, range(file, file + 1), self._document) for file in chosen]

    def _document(self, at: ShardPosition, file_label: str, row: int, record: Record) -> Document:
        """Report a record and take its text.

        Args:
            file_label: the file of a record that does not name it itself.
            row: its index there.
        """
        if self._files:
            name = f"{self._files[record['file']]}, record {record['record']}"
        else:
            name = f"{self._name}{file_label}, record {row + 1}"
        if not read_monitor.begin_record(name):
            return Document(at, name, None)
        try:
            text = self._text(record) if self._reader is None else self._reader.streamed(name, record)
        except ValueError as error:
            raise DataError(f"{name}: {error}") from error
        if text is not None and not isinstance(text, str):
            raise DataError(f'{name} has no text in its "{TEXT_COLUMN}" field: {str(record)[:200]}')
        text = text or ""
        return Document(at, name, None if self._is_held_out is not None and self._is_held_out(text) else text)
