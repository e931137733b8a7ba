"""Opens a dataset with ``datasets``, whatever form it has."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from elastic_train.replica.titan import fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import datasets
from datasets.exceptions import DatasetNotFoundError
from torchtitan.hf_datasets.text_datasets import DATASETS

from elastic_train.config import EnvironmentProblem
from elastic_train.replica.data.corpus import ensure_corpus
from elastic_train.replica.data.hub import missing, patiently, reason_of, root_of
from elastic_train.replica.data.preparation import ensure_prepared
from elastic_train.replica.data.run_data import settled
from elastic_train.replica.data.sources import DataError, Source
from elastic_train.replica.data.text_files import TEXT_COLUMN
from elastic_train.replica.data.virtual_shards import AnyDataset, Documents, Record

logger = logging.getLogger(__name__)


def open_documents(source: Source, virtual_shards: int, *, patient: bool = True) -> Documents:
    """Open the dataset. Local files were converted before (``preparation``); if not, that is done now.

    Args:
        patient: wait for a data hub that does not answer, now and whenever the documents are read.

    Raises:
        EnvironmentProblem: it cannot be read, or has no documents.
        DataError: it is read over the network, which failed.
    """
    try:
        data, text, files = _open(source, patient)
    except (EnvironmentProblem, DataError):
        raise
    except Exception as error:
        raise _explained(source, error) from error
    if isinstance(data, datasets.Dataset) and not len(data):
        raise EnvironmentProblem(f'training.dataset "{source.name}" holds no documents')
    if text is None:
        _check_column(source, data)
    return Documents(data, virtual_shards, text, files, name=source.name, patient=patient)


def _open(source: Source, patient: bool) -> tuple[AnyDataset, Callable[[Record], str] | None, Sequence[str]]:
    """Return the dataset, a getter for a record's text, and its file names if it has the column ``file``."""
    datasets.disable_progress_bars()
    match source.kind:
        case "stdlib":
            return datasets.Dataset.from_file(str(ensure_corpus().documents)), None, ()
        case "text" | "json" | "parquet":
            prepared = ensure_prepared(source if source.key else settled(source), logger.info)
            parts = [datasets.table.MemoryMappedTable.from_file(str(path)) for path in prepared.parts]
            # The key identifies the content. Without a fingerprint, ``datasets`` would hash part of the data.
            return datasets.Dataset(datasets.table.concat_tables(parts), fingerprint=source.key), None, prepared.files
        case "torchtitan":
            entry = DATASETS[source.name]
            data = patiently(source.name, lambda: entry.loader(source.path or entry.path), patient=patient)
            return data, entry.sample_processor, ()
        case "hub":
            data = patiently(
                source.name,
                lambda: datasets.load_dataset(source.name, split="train", streaming=True, revision=source.key or None),
                patient=patient,
            )
            return data, None, ()


def _explained(source: Source, error: Exception) -> Exception:
    """Turn an exception of ``datasets`` into a one-line error for the user."""
    cause = root_of(error)
    if isinstance(cause, EnvironmentProblem):
        return cause
    reason = reason_of(error)
    if isinstance(error, DatasetNotFoundError):
        return EnvironmentProblem(missing(source.name))
    if source.kind in ("hub", "torchtitan") and not isinstance(error, ValueError):
        return DataError(f'training.dataset "{source.name}" cannot be reached: {reason}')
    return EnvironmentProblem(f'training.dataset "{source.name}" cannot be read: {reason}')


def _check_column(source: Source, data: AnyDataset) -> None:
    if data.column_names is not None and TEXT_COLUMN not in data.column_names:
        raise EnvironmentProblem(
            f'training.dataset "{source.name}" has no "{TEXT_COLUMN}" column but '
            f"{', '.join(data.column_names)}: use a dataset with one"
        )
