"""Opens a dataset with ``datasets``, whatever form it has."""

from __future__ import annotations

import logging
import re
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
from elastic_train.replica.data.selection import listed
from elastic_train.replica.data.sources import DataError, Source
from elastic_train.replica.data.virtual_shards import AnyDataset, Documents, Record

logger = logging.getLogger(__name__)

_NO_SUBSET = re.compile("Config name is missing|BuilderConfig .* not found")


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
        raise EnvironmentProblem(f"{source.subject} holds no documents")
    if source.kind != "hub":
        return Documents(data, virtual_shards, text, files, name=source.name, patient=patient)
    if data.column_names is not None and source.selection.column not in data.column_names:
        raise EnvironmentProblem(f"{source.subject} has {source.selection.lacks_column('column', data.column_names)}")
    return Documents(data, virtual_shards, name=source.name, patient=patient, selection=source.selection)


def _open(source: Source, patient: bool) -> tuple[AnyDataset, Callable[[Record], str] | None, Sequence[str]]:
    """Return the dataset, a getter for a record's text, and its file names if it has the column ``file``."""
    datasets.disable_progress_bars()
    match source.kind:
        case "stdlib":
            return datasets.Dataset.from_file(str(ensure_corpus().documents)), None, ()
        case "text" | "json" | "csv" | "parquet" | "arrow":
            prepared = ensure_prepared(source if source.key else settled(source), logger.info)
            parts = [datasets.table.MemoryMappedTable.from_file(str(path)) for path in prepared.parts]
            # The key identifies the content. Without a fingerprint, ``datasets`` would hash part of the data.
            return datasets.Dataset(datasets.table.concat_tables(parts), fingerprint=source.key), None, prepared.files
        case "torchtitan":
            entry = DATASETS[source.name]
            data = patiently(source.name, lambda: entry.loader(source.path or entry.path), patient=patient)
            return data, entry.sample_processor, ()
        case "hub":
            return patiently(source.name, lambda: _from_hub(source), patient=patient), None, ()


def _from_hub(source: Source) -> datasets.IterableDataset:
    selection = source.selection
    splits = datasets.load_dataset(
        source.name,
        name=selection.subset or None,
        data_files=selection.files or None,
        streaming=True,
        revision=source.key or None,
    )
    wanted = selection.split or "train"
    if wanted == "all":
        return datasets.concatenate_datasets(list(splits.values()))
    if wanted not in splits:
        raise EnvironmentProblem(
            f'{source.subject} has no split "{wanted}" but {listed(map(str, splits))}: set {selection.key}_split to one'
        )
    return splits[wanted]


def _explained(source: Source, error: Exception) -> Exception:
    """Turn an exception of ``datasets`` into a one-line error for the user."""
    cause = root_of(error)
    if isinstance(cause, EnvironmentProblem):
        return cause
    reason = reason_of(error)
    if isinstance(error, DatasetNotFoundError):
        return EnvironmentProblem(missing(source.name, source.selection.key))
    if source.kind == "hub" and isinstance(error, ValueError) and _NO_SUBSET.search(str(error)):
        choices = " ".join(str(error).partition("Example of usage")[0].split())[:500]
        return EnvironmentProblem(f"{source.subject} needs another {source.selection.key}_subset: {choices}")
    if source.kind in ("hub", "torchtitan") and not isinstance(error, ValueError):
        return DataError(f"{source.subject} cannot be reached: {reason}")
    return EnvironmentProblem(f"{source.subject} cannot be read: {reason}")
