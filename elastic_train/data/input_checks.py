"""The quick checks of a config's datasets against each other, the holdout and the tokenizer.

The command line runs them before it starts a process, so nothing heavy is imported here.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from elastic_train.config import EnvironmentProblem, RunConfig, ValidationConfig
from elastic_train.config.mixture import training_sources
from elastic_train.config.model_schema import ModelConfig, shape_of
from elastic_train.config.source_schema import SourceConfig
from elastic_train.config.validation_checks import names_held_out_data
from elastic_train.data.holdout import Holdout, choose
from elastic_train.data.selection import VALIDATION, listed
from elastic_train.data.sources import (
    Source,
    check_source,
    first_texts,
    name_bad_encodings,
    source_of,
    spread_files,
    texts_in,
    training_sources_found,
)
from elastic_train.data.tokenizer import Tokenizer
from elastic_train.data.tokenizer_trial import refuse_bare_vocabulary, try_tokenizer

_TRIAL_FILES = 4
_TRIAL_RECORDS = 16
_TRIAL_CHARS = 500
"""Of each record."""
_PREVIEW_BYTES = 1 << 25
_PREVIEW_CHARS = 1 << 28
"""Compressed files hold more text than their size says."""
_PREVIEW_ROWS = 256
_NAMED_FILES = 3
_ENGLISH = "The quick brown fox jumps over the lazy dog, and then it reads 3 books about the history of the world."


def check_inputs(config: RunConfig) -> list[str]:
    """Run the quick checks of training data, validation data and tokenizer, and return notes for the user.

    Raises:
        EnvironmentProblem: one of them cannot be used.
    """
    training, notes = training_sources_found(config), list[str]()
    for source in training:
        check_source(source)
    if names_held_out_data(config):
        check_source(validation := source_of(config.validation))
        notes += validation_warnings(config, training, validation)
    if config.validation.holdout:
        for source in training:
            preview_holdout(config, source)
    assets = config.model.hf_assets_path
    return notes + (check_tokenizer(assets, config.model, trial_texts(training)) if assets else [])


def sections_read(config: RunConfig) -> dict[str, SourceConfig | ValidationConfig]:
    """Return the sections of a config whose datasets are read, by name. Validation is the last."""
    return {**training_sources(config), **({VALIDATION: config.validation} if names_held_out_data(config) else {})}


def preview_holdout(config: RunConfig, training: Source) -> Holdout:
    """Return what will be held out, without converting anything. Only small local data is counted out here.

    Raises:
        EnvironmentProblem: it has too few documents, or a file cannot be read.
    """
    share = config.validation.holdout
    if not training.is_local or sum(file.size for file in training.files) > _PREVIEW_BYTES:
        return Holdout(share=share)
    paths = spread_files(training, len(training.files))
    with name_bad_encodings(training):
        texts = (text for path in paths for text in texts_in(training, path, _PREVIEW_ROWS))
        return choose(texts, share, _PREVIEW_CHARS, training.selection.key)


def validation_warnings(config: RunConfig, training: Sequence[Source], validation: Source) -> list[str]:
    """Return what is surprising about evaluating on the dataset ``validation``."""
    notes, settings = list[str](), config.validation
    if settings.holdout:
        notes.append(
            f"evaluations read {validation.subject}, not what validation.holdout keeps out of training: set that "
            "to 0 to train on all documents"
        )
    remedy = "remove the validation.dataset keys" + ("" if settings.holdout else ", and set validation.holdout = 0.01")
    notes += [
        f"validation.dataset and {source.selection.key} both read {shared}, so the loss is not of held-out "
        f"data: {remedy}"
        for source in training
        if (shared := _shared(source, validation))
    ]
    if validation.is_streamed and settings.steps == -1:
        notes.append(
            f"each evaluation streams all of {validation.subject}, every {settings.freq} inner steps: limit it with "
            "validation.steps"
            + ("" if settings.holdout else ", or evaluate on training data with validation.holdout = 0.01")
        )
    return notes


def _shared(training: Source, validation: Source) -> str:
    """Name what both datasets read; empty: nothing, as far as names show."""
    if training.is_local and validation.is_local:
        # Links share size and time, and resolving every path of a large dataset would be slow.
        stamps = {(file.size, file.modified_ns) for file in validation.files}
        ours, theirs = (
            {
                os.path.realpath(file.place(source.path))
                for file in source.files
                if (file.size, file.modified_ns) in stamps
            }
            for source in (training, validation)
        )
        return listed(map(os.path.basename, sorted(ours & theirs)), _NAMED_FILES)
    one, other = training.selection, validation.selection
    splits = {one.split or "train", other.split or "train"}
    same_part = (one.subset, one.files) == (other.subset, other.files) and (len(splits) == 1 or "all" in splits)
    return training.name if same_part and (training.name, training.path) == (validation.name, validation.path) else ""


def trial_texts(sources: Sequence[Source]) -> dict[str, str]:
    """Return some text like that of each dataset, by its key, to try a tokenizer on.

    Raises:
        EnvironmentProblem: a file cannot be read.
    """
    return {source.selection.key: text for source in sources if (text := _trial_text(source))}


def _trial_text(source: Source) -> str:
    """Empty for a hub dataset, which may be anything."""
    if not source.is_local:
        return "" if source.kind == "hub" else _ENGLISH
    texts = (text for path in spread_files(source, _TRIAL_FILES) for text in first_texts(source, path, _TRIAL_RECORDS))
    return "\n".join(text[:_TRIAL_CHARS] for text in texts).encode(errors="ignore").decode()


def check_tokenizer(
    hf_assets_path: str, model: ModelConfig | None = None, texts: Mapping[str, str] | None = None
) -> list[str]:
    """Check the tokenizer in the folder, and return notes. An empty path stands for the embedded one.

    Args:
        texts: the result of ``trial_texts``.

    Raises:
        EnvironmentProblem: the folder has none that can be read, it names no token that ends a document, it has more
            tokens than the model, or it loses much of the text.
    """
    if not hf_assets_path:
        return []
    refuse_bare_vocabulary(Path(hf_assets_path).expanduser())
    tokenizer = Tokenizer.read(hf_assets_path)
    if model is not None and tokenizer.size > (room := shape_of(model).vocabulary):
        raise EnvironmentProblem(
            f'the tokenizer in model.hf_assets_path "{hf_assets_path}" has {tokenizer.size} tokens, and the model '
            f"has room for {room}: set model.vocab_size to {tokenizer.size} or more"
        )
    # Without a text the trial still shows that the tokenizer loads.
    trials = (texts or {"": ""}).items()
    return [note for key, text in trials for note in try_tokenizer(Path(tokenizer.folder), text, key)]
