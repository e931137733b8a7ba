"""Check a config's data and tokenizer for a dry run, and describe what the run would read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.derived import global_step_tokens
from elastic_train.config.errors import WARNING
from elastic_train.config.mixture import source_names, training_sources
from elastic_train.config.scheduler.mounts import is_mounted
from elastic_train.config.script import reads_own_dataset
from elastic_train.data.host_cache.corpus import tokenizer_folder
from elastic_train.data.input_checks import (
    check_tokenizer,
    check_tokens,
    sections_read,
    source_warnings,
    trial_texts,
    validation_warnings,
    with_holdout,
)
from elastic_train.data.mixing import epochs_note, tokens_to_come
from elastic_train.data.run_data import RunData, count_shards, describe_source
from elastic_train.data.selection import VALIDATION
from elastic_train.data.sources import NothingAtUrl, Source, check_source, source_of
from elastic_train.observe import messages
from elastic_train.storage.store_path import is_url
from elastic_train.tools.planning.phases import phases_of
from elastic_train.tools.planning.traffic import position_bytes, traffic_of

_NOTABLE_SHARE = 0.01
"""Of the bytes of a sync."""


class Resumed(NamedTuple):
    """What a resumed run begins with."""

    data: RunData
    step: int
    tokens: Mapping[str, int]
    """Read by then, by the section of each source."""


def input_notes(config: RunConfig, resumed: Resumed | None = None) -> list[str]:
    """Return notes about data and tokenizer. A missing path is only a note: a plan often precedes the download.

    Raises:
        EnvironmentProblem: data or a tokenizer is there, and cannot be used.
    """
    if reads_own_dataset(config):
        return []
    notes, sources = list[str](), dict[str, Source]()
    kept = {source.selection.section: source for source in resumed.data.sources} if resumed else {}
    for section, source_config in sections_read(config).items():
        try:
            source = kept.get(section) or source_of(config, section)
        except EnvironmentProblem as problem:
            path = source_config.dataset_path if is_url(source_config.dataset_path) else source_config.dataset
            notes.append(_unless_present(config, path, problem))
            continue
        check_source(source)
        if source.is_local:
            notes.append(f"{source.selection.key} reads {describe_source(source)}")
        sources[section], held_out = with_holdout(config, source)
        notes += held_out
    notes += source_warnings(config, list(sources.values()))
    training = [source for section, source in sources.items() if section != VALIDATION]
    if VALIDATION in sources:
        notes += validation_warnings(config, training, sources[VALIDATION])
    texts, has_all_data = trial_texts(training), len(training) == len(training_sources(config))
    # A script has its model and its batch in no config.
    has_all_data &= not config.job.script
    if has_all_data:
        notes += _position_notes(config, training, is_resumed=resumed is not None)
    try:
        notes += check_tokenizer(config.model.hf_assets_path, config.model, texts)
    except EnvironmentProblem as problem:
        notes.append(_unless_present(config, config.model.hf_assets_path, problem))
        return notes + (epochs_warnings(config, training, resumed, has_tokenizer=False) if has_all_data else [])
    notes += [note for source in sources.values() for note in check_tokens(config, source)]
    return notes + (_epochs_notes(config, training, resumed) if has_all_data else [])


def _position_notes(config: RunConfig, training: Sequence[Source], *, is_resumed: bool) -> list[str]:
    """Say what the data's positions add to a sync, if that is notable: with many shards and a small model."""
    usual = config.training.dataloader.virtual_shards
    shards = sum(
        (source.shards or usual) if is_resumed else count_shards(config, source, len(training)) for source in training
    )
    size = position_bytes(shards, config.orchestrator.replicas)
    if size <= _NOTABLE_SHARE * traffic_of(config).sync_rank:
        return []
    when = "step" if phases_of(config)[-1].diloco.traits.averages_gradients else "sync"
    return [f"in each {when} a rank also sends {messages.size(size)} for the positions of {shards:,} virtual shards"]


def epochs_warnings(
    config: RunConfig, training: Sequence[Source], resumed: Resumed | None = None, *, has_tokenizer: bool
) -> list[str]:
    """Return a warning for each checked training source that the run would memorize.

    Args:
        has_tokenizer: whether it is on this machine. If not, the embedded one counts. Its vocabulary is small, so it
            finds more tokens and fewer epochs.
    """
    if not has_tokenizer:
        if config.training.epochs is not None:
            # The steps will follow from the real tokenizer's count.
            return []
        config = replace(config, model=replace(config.model, hf_assets_path=""))
    try:
        notes = _epochs_notes(config, training, resumed)
    except EnvironmentProblem:
        # The estimate may need a cache or a chat template, which only the hosts must have.
        return []
    is_exact = has_tokenizer or all(source.kind == "tokens" for source in training)
    remark = "" if is_exact else " (counted with the embedded tokenizer)"
    return [note + remark for note in notes if note.startswith(WARNING)]


def _epochs_notes(config: RunConfig, training: Sequence[Source], resumed: Resumed | None = None) -> list[str]:
    """Say how often the run reads each of its checked training sources."""
    # The imports take a quarter of a second.
    from elastic_train.data.size_estimate import estimated_sizes

    sources = [
        replace(source, weights=source_config.weights)
        for source, source_config in zip(training, training_sources(config).values(), strict=True)
    ]
    try:
        folder = tokenizer_folder(config.model.hf_assets_path)
    except EnvironmentProblem as problem:
        # The hosts may have a cache of their own.
        return [f"the epochs cannot be told: {problem}"]
    step, read = (resumed.step, resumed.tokens) if resumed else (0, {})
    sizes, to_come = (
        estimated_sizes(sources, folder, config.training.seq_len),
        tokens_to_come(sources, [(step, config.training.steps, global_step_tokens(config))]),
    )
    return [
        epochs_note(name, tokens, size, read.get(source.selection.section, 0))
        for source, name, tokens, size in zip(sources, source_names(config), to_come, sizes, strict=True)
    ]


def _unless_present(config: RunConfig, path: str, problem: EnvironmentProblem) -> str:
    if Path(path).expanduser().exists() or (is_url(path) and not isinstance(problem, NothingAtUrl)):
        raise problem
    return missing_note(config, path, str(problem))


def missing_note(config: RunConfig, path: str, problem: str) -> str:
    """Return the note on a path that this machine lacks. A controller in a pod sees other folders."""
    if config.scheduler.kind == "kubernetes" and is_mounted(config, path):
        return f"{path} is on a volume of the pods, so it could not be checked here"
    return f"a run would not start: {problem}"
