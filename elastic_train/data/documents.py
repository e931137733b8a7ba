"""Opens a dataset with ``datasets``, whatever form it has."""

from __future__ import annotations

import errno
import logging
import re
from collections.abc import Callable, Sequence

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import datasets
from datasets.exceptions import DatasetNotFoundError
from torchtitan.hf_datasets.text_datasets import DATASETS

from elastic_train.config import EnvironmentProblem
from elastic_train.data.converted import ensure_prepared
from elastic_train.data.corpus import ensure_corpus
from elastic_train.data.holdout_files import HeldOut
from elastic_train.data.hub import missing, patiently, reason_of, root_of
from elastic_train.data.preparation import ensure_holdout
from elastic_train.data.run_data import settled
from elastic_train.data.selection import EVERYTHING, listed
from elastic_train.data.sources import DataError, Source
from elastic_train.data.virtual_shards import AnyDataset, Documents, Record

logger = logging.getLogger(__name__)

_UNWRITABLE = (errno.EACCES, errno.EROFS, errno.ENOSPC, errno.EDQUOT)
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
    selection = source.selection if source.kind == "hub" else EVERYTHING
    if source.kind == "hub" and data.column_names is not None and selection.column not in data.column_names:
        raise EnvironmentProblem(f"{source.subject} has {selection.lacks_column('column', data.column_names)}")
    holdout = held_out_of(source).holdout if source.holdout else None
    if holdout is not None and holdout.rows and not source.is_streamed:
        # Of few documents, a shard might have only held-out ones, and its reader nothing to read.
        data = data.select(sorted(set(range(len(data))).difference(holdout.rows)), keep_in_memory=True)
    is_held_out = None if holdout is None else holdout.holds
    return Documents(
        data,
        virtual_shards,
        text,
        files,
        name=source.name,
        selection=selection,
        # Converted files have the JSON text already.
        is_chat=source.is_chat and source.is_streamed,
        is_held_out=is_held_out,
        seed=source.seed,
        patient=patient,
    )


def open_held_out(source: Source, virtual_shards: int) -> Documents:
    """Open the held-out documents of a training dataset that evaluations read. Raises as ``held_out_of`` does."""
    data = datasets.Dataset.from_file(str(held_out_of(source).documents))
    return Documents(data, virtual_shards, name=f"the held-out documents of {source.name}")


def held_out_of(source: Source) -> HeldOut:
    """Return what is held out of a dataset. The host has searched it before (``preparation``); if not, it does now.

    Raises:
        EnvironmentProblem: it cannot be read, or nothing can be held out.
    """
    return ensure_holdout(source if source.key or source.is_streamed else settled(source), logger.info)


def _open(source: Source, patient: bool) -> tuple[AnyDataset, Callable[[Record], str] | None, Sequence[str]]:
    """Return the dataset, a getter for a record's text, and its file names if it has the column ``file``."""
    datasets.disable_progress_bars()
    match source.kind:
        case "tokens":
            raise AssertionError("token files have no documents")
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
    if isinstance(cause, OSError) and cause.errno in _UNWRITABLE and source.is_streamed:
        return EnvironmentProblem(
            f"the cache of Hugging Face cannot be written ({reason}): set HF_HOME to a folder that can be written"
        )
    if isinstance(error, DatasetNotFoundError):
        return EnvironmentProblem(missing(source.name, source.selection.key))
    if source.kind == "hub" and isinstance(error, ValueError) and _NO_SUBSET.search(str(error)):
        choices = " ".join(str(error).partition("Example of usage")[0].split())[:500]
        return EnvironmentProblem(f"{source.subject} needs another {source.selection.key}_subset: {choices}")
    if source.kind in ("hub", "torchtitan") and not isinstance(error, ValueError):
        return DataError(f"{source.subject} cannot be reached: {reason}")
    return EnvironmentProblem(f"{source.subject} cannot be read: {reason}")
