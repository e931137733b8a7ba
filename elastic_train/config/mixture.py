"""The sources of a run's training data, whether one dataset or a mixture: their names, and checks between them."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath

from elastic_train.config.keys import Problem, setting_text, value_text
from elastic_train.config.schema import RunConfig
from elastic_train.config.source_schema import DATASET_FIELDS, SourceConfig

SOURCES = "training.sources"

_DETAILS = ("dataset_subset", "dataset_split", "dataset_files", "dataset_column", "dataset_path")


def training_sources(config: RunConfig) -> dict[str, SourceConfig]:
    """Return the sources by the section that messages name: ``training``, or ``training.sources[0]`` and so on."""
    training = config.training
    if not training.sources:
        return {"training": SourceConfig(**{name: getattr(training, name) for name in DATASET_FIELDS})}
    return {f"{SOURCES}[{number}]": source for number, source in enumerate(training.sources)}


def source_names(config: RunConfig) -> list[str]:
    """Return a short name for each source, all different, in the order of ``training_sources``."""
    sources = list(training_sources(config).values())
    datasets = {source.dataset for source in sources}
    names = [_end(source.dataset, datasets - {source.dataset}) + _details(source, sources) for source in sources]
    # Names can still meet, as a file may be called like another source with its details.
    while len(set(names)) < len(names):
        count = Counter(names)
        names = [f"{name} #{number}" if count[name] > 1 else name for number, name in enumerate(names)]
    return names


def _end(dataset: str, others: set[str]) -> str:
    """Return the shortest end of a path that no other has. A name on the hub stays whole."""
    parts = PurePosixPath(dataset).parts
    # Paths that exist here were made absolute when the config was loaded.
    is_on_hub = len(parts) == 2 and dataset == "/".join(parts) and parts[0] not in ("~", "..")
    if is_on_hub:
        return dataset
    ends = [PurePosixPath(other).parts for other in others]
    for length in range(1, len(parts)):
        if all(other[-length:] != parts[-length:] for other in ends):
            return os.path.join(*parts[-length:])
    return dataset


def _details(source: SourceConfig, sources: Sequence[SourceConfig]) -> str:
    """Return what tells a source from the others of its dataset, as in `` (en, train)``; empty if there are none."""
    alike = [other for other in sources if other.dataset == source.dataset]
    usual, words = SourceConfig(dataset=source.dataset), []
    for name in _DETAILS:
        value = getattr(source, name)
        same = [other for other in alike if getattr(other, name) == value]
        if len(same) < len(alike) and value != getattr(usual, name):
            words.append(value)
        alike = same
    return f" ({', '.join(words)})" if words else ""


def source_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems between the sources of a mixture. Their paths must be resolved, so that a equals ./a."""
    first: dict[tuple[str, ...], str] = {}
    for section, source in training_sources(config).items():
        earlier = first.setdefault(tuple(getattr(source, name) for name in DATASET_FIELDS), section)
        if earlier != section:
            yield Problem(
                (section,),
                f"{section} reads the same data as {earlier}, {value_text(source.dataset)}: keep one of them, with "
                "the sum of their weights",
            )
    yield from _weights(config)


def _weights(config: RunConfig) -> Iterator[Problem]:
    """Yield a problem for the first step whose weights give no shares."""
    changes: dict[int, dict[str, float]] = {}
    for section, source in training_sources(config).items():
        for step, weight in source.weights:
            changes.setdefault(step, {})[section] = weight
    weights: dict[str, float] = {}
    for step in sorted(changes):
        weights |= changes[step]
        total = sum(weights.values())
        if 0 < total < math.inf:
            continue
        key, when = ("weight_from_step", f" from step {step}") if step else ("weight", "")
        fault = "too large to add up: write smaller ones" if total else "all 0: give at least one source more"
        yield Problem(
            (*(f"{section}.{key}" for section in changes[step]), SOURCES), f"the weights of {SOURCES}{when} are {fault}"
        )
        return


def source_notes(config: RunConfig) -> Iterator[str]:
    """Yield notes on weights that the run does not reach, and on sources that it never reads."""
    last = config.training.steps
    for section, source in training_sources(config).items():
        if late := [str(step) for step, _ in source.weights if step > last]:
            yield (
                f"{section}.weight_from_step names step {', '.join(late)}, which this run does not reach: "
                f"{setting_text(config, 'training.steps')}"
            )
        if not any(weight for step, weight in source.weights if step <= last):
            yield f"{section} has weight 0 at every step, so nothing of {value_text(source.dataset)} is trained on"
