"""Check a config's data and tokenizer for a dry run, and describe what the run would read."""

from __future__ import annotations

from pathlib import Path

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.data.run_data import extent
from elastic_train.data.sources import (
    Source,
    check_source,
    check_tokenizer,
    preview_holdout,
    sections_read,
    source_of,
    trial_text,
    validation_warnings,
)


def input_notes(config: RunConfig) -> list[str]:
    """Return notes about data and tokenizer. A missing path is only a note: a plan often precedes the download.

    Raises:
        EnvironmentProblem: data or a tokenizer is there, and cannot be used.
    """
    notes, text = list[str](), ""
    found: list[Source] = []
    for settings in sections_read(config):
        try:
            source = source_of(settings)
        except EnvironmentProblem as problem:
            notes.append(_unless_present(settings.dataset, problem))
            continue
        check_source(source)
        found.append(source)
        if source.is_local:
            notes.append(f"{source.selection.key} reads {extent(source)}")
        if settings is config.training:
            text = trial_text(source)
            if config.validation.holdout:
                notes.append(preview_holdout(config, source).note(config))
    if len(found) > 1:
        notes += validation_warnings(config, *found)
    try:
        notes += check_tokenizer(config.model.hf_assets_path, config.model, text)
    except EnvironmentProblem as problem:
        notes.append(_unless_present(config.model.hf_assets_path, problem))
    return notes


def _unless_present(path: str, problem: EnvironmentProblem) -> str:
    if Path(path).expanduser().exists():
        raise problem
    return f"a run would not start: {problem}"
