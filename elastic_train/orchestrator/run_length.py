"""Counts the steps that ``training.epochs`` takes. ``load_config`` calls it, before anything depends on the steps.

An epoch is as many tokens as the training data has: with the padding of conversations, and without what is held out.
Of a mixture, all sources count that have a weight at some step.

A resumed run keeps its steps unless the epochs have changed. Counting anew would move its learning rate whenever
a replica has missed steps, or the estimate of a size has changed.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Sequence
from contextlib import suppress
from typing import NamedTuple

from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig
from elastic_train.config.derived import global_step_tokens
from elastic_train.config.length import EPOCHS, MOST_STEPS, STEPS, Length
from elastic_train.config.mixture import training_sources
from elastic_train.data.host_cache.corpus import tokenizer_folder
from elastic_train.data.input_checks import check_tokenizer, check_tokens, with_holdout
from elastic_train.data.mixing import count_text, epochs_text
from elastic_train.data.resumed_data import resume_data, tokens_read
from elastic_train.data.run_data import RunData, data_of, pin_data
from elastic_train.data.sources import Source, check_source, find_training_sources
from elastic_train.orchestrator.inherited_changes import inherit
from elastic_train.orchestrator.resume import names_checkpoint
from elastic_train.orchestrator.resume_candidates import history, is_checkpoint, resumed_run
from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint, read_manifest
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.run_state.lineage import config_in, stored_settings
from elastic_train.storage.store_path import Location, StoreRefused


class Reached(NamedTuple):
    """How far a run has come."""

    step: int = 0
    tokens: int = 0


def find_length(config: RunConfig, resume: Location | None = None, flags: Collection[str] = ()) -> Length:
    """Return the length of a run that starts on this machine. ``flags`` is as for ``inherit``.

    Raises:
        ConfigError: the size of the data cannot be known, or the resumed run has made its epochs.
        EnvironmentProblem: the data or the tokenizer cannot be used.
    """
    if resume is not None:
        return _resumed_length(config, resume, flags)
    epochs = config.training.epochs
    return Length() if epochs is None else length_of(config, epochs, source_sizes(config))


def planned_length(config: RunConfig, resume: Location | None = None, flags: Collection[str] = ()) -> Length:
    """As ``find_length``, but data that cannot be read gives a note: a plan often precedes the download."""
    try:
        return find_length(config, resume, flags)
    except (EnvironmentProblem, StoreRefused):
        # The plan's own checks name the problem.
        return Length(notes=(f"{EPOCHS} needs the data and the tokenizer, so this plan assumes the default {STEPS}",))


def length_for_job(config: RunConfig) -> Length:
    """Leave the counting to a job's controller. This machine may see no data at those paths, or other data.

    Raises:
        ConfigError: the data is streamed.
    """
    if config.training.epochs is None:
        return Length()
    with suppress(EnvironmentProblem, StoreRefused):
        _read_sources(find_training_sources(config))
    return Length(notes=(f"the job counts the steps of {EPOCHS} = {config.training.epochs:g} when it starts",))


class RepeatedLengths:
    """Finds the lengths of many new runs, and reads the data once for all that differ only in other keys."""

    def __init__(self) -> None:
        self._sizes: dict[Hashable, list[int]] = {}

    def find(self, config: RunConfig) -> Length:
        """As ``find_length``."""
        if config.training.epochs is None:
            return Length()
        sources = repr(training_sources(config))
        data = (sources, config.model.hf_assets_path, config.training.seq_len, config.validation.holdout)
        if data not in self._sizes:
            self._sizes[data] = source_sizes(config)
        return length_of(config, config.training.epochs, self._sizes[data])


def source_sizes(config: RunConfig, resumed: RunData | None = None) -> list[int]:
    """Return the tokens in an epoch of each source that the run reads. Raises as ``find_length`` does.

    Args:
        resumed: the data of a resumed run, which has the files and the chat template that it began with.
    """
    # The imports take a quarter of a second.
    from elastic_train.data.size_estimate import estimated_sizes

    sources = _read_sources(resumed.training if resumed else find_training_sources(config))
    for source in sources:
        check_source(source)
    check_tokenizer(config.model.hf_assets_path)
    for source in sources:
        check_tokens(config, source, previews=False)
    trained = [with_holdout(config, source)[0] for source in sources]
    sizes = estimated_sizes(trained, tokenizer_folder(config.model.hf_assets_path), config.training.seq_len)
    # A source without tokens is for the run's checks to refuse, which can tell why.
    return [size or 1 for size in sizes]


def length_of(config: RunConfig, epochs: float, sizes: Sequence[int], done: Reached | None = None) -> Length:
    """Return the step by which all replicas together have read that many epochs of sources of these sizes.

    Raises:
        ConfigError: they have done so already, or the steps are beyond counting.
    """
    size, of_step, (step, read) = sum(sizes), global_step_tokens(config), done or Reached()
    setting = f"{EPOCHS} = {epochs:g}"
    if read >= epochs * size:
        raise ConfigError(
            f"the run has made {epochs_text(read / size)} by step {step}, and {setting}: raise it, as it "
            "counts from step 0"
        )
    to_come = (epochs * size - read) / of_step
    if to_come > MOST_STEPS:
        raise ConfigError(f"{setting} takes more than 2^53 steps: lower it")
    # Without rounding, the error of a float could add a step.
    steps = step + max(1, math.ceil(round(to_come, 6)))
    data = "the data has" if len(sizes) == 1 else f"the {len(sizes)} sources together have"
    note = f"{setting} takes {_steps_text(steps)}: {data} about {count_text(size)} tokens, and a step reads {of_step:,}"
    if done:
        note += f"; the {_steps_text(step)} before this resume made {epochs_text(read / size)}"
    return Length(steps, epochs, (note,))


def _read_sources(sources: Sequence[Source]) -> list[Source]:
    """Return the sources that have a weight at some step. Raise ConfigError if one of them is streamed."""
    read = [source for source in sources if any(weight for _, weight in source.weights)]
    for source in read:
        if source.is_streamed:
            raise ConfigError(
                f"{EPOCHS} needs the size of the data, but {source.name} is streamed: set {STEPS} instead, or "
                f"download it (hf download --repo-type dataset) and name its folder in {source.selection.key}"
            )
    return read


def _resumed_length(config: RunConfig, resume: Location, flags: Collection[str]) -> Length:
    epochs, folder = config.training.epochs, resumed_run(resume)
    earlier = Length() if folder is None else _stored_length(folder)
    if epochs is None and earlier.steps == config.training.steps:
        # A stored config has only the steps.
        epochs = earlier.epochs
    if epochs is None:
        return Length()
    old_config = (None if folder is None else config_in(folder)) or config
    if (checkpoint := likely_checkpoint(config, resume)) is not None:
        old_config = inherit(old_config, checkpoint.info, ()).config
        config = inherit(config, checkpoint.info, flags).config
    old_tokens, tokens = global_step_tokens(old_config), global_step_tokens(config)

    def counted() -> Length:
        if checkpoint is None:
            return length_of(config, epochs, source_sizes(config))
        info = checkpoint.info
        data, _ = resume_data(config, pin_data(config, resumes=True), checkpoint.path, info.origin)
        read = info.step * old_tokens if info.tokens is None else info.tokens
        if len(sources := _read_sources(data.training)) < len(data.training):
            # A source that has lost its weight is no part of an epoch. The import takes seconds.
            from elastic_train.replica.checkpoint.tensor_files import tensor_reader

            by_section = tokens_read(config, data, checkpoint.path, tensor_reader(checkpoint.path))
            read = sum(by_section[source.selection.section] for source in sources)
        return length_of(config, epochs, source_sizes(config, data), Reached(info.step, read))

    if earlier.steps is None or earlier.epochs != epochs:
        return counted()
    if checkpoint is not None and STEPS in checkpoint.info.history.changes:
        # `set` has replaced those steps, and `inherit` says so.
        return earlier._replace(notes=())
    note = f"the run keeps the {_steps_text(earlier.steps)} that were counted for {EPOCHS} = {epochs:g}"
    if tokens != old_tokens:
        note += f", though a step read {old_tokens:,} tokens and now reads {tokens:,}"
        # It is only advice, and the run's start names what is wrong.
        with suppress(ConfigError, EnvironmentProblem):
            note += f": --{STEPS} {counted().steps} would keep the epochs"
    return earlier._replace(notes=(note,))


def _stored_length(folder: Location) -> Length:
    try:
        data = data_of(folder)
    except EnvironmentProblem:
        # A resume needs only the checkpoint's copy of that file.
        data = None
    return Length(stored_settings(folder, "training").get("steps"), None if data is None else data.epochs)


def likely_checkpoint(config: RunConfig, resume: Location) -> Checkpoint | None:
    """Return the checkpoint that the run will resume, by the manifests alone: verifying one reads all its bytes.

    If the run takes another one of the same run, the count is off only by what replicas missed between the two.
    """
    if is_checkpoint(resume):
        paths = [resume]
    else:
        is_named, named = names_checkpoint(config, resume), config.checkpoint.load_step
        paths = [path for step, path in history(resume, config.checkpoint.folder) if not is_named or step == named]
    for path in paths:
        with suppress(CorruptCheckpoint):
            if (info := read_manifest(path).info).full:
                return Checkpoint(path=path, info=info)
    return None


def _steps_text(steps: int) -> str:
    return f"{steps:,} step{'s' * (steps != 1)}"
