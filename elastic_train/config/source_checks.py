"""Checks of [[training.sources]]."""

from __future__ import annotations

import math
from collections.abc import Iterator

from elastic_train.config.keys import Problem, setting_text, value_text
from elastic_train.config.mixture import SOURCES, training_sources
from elastic_train.config.schema import RunConfig
from elastic_train.config.source_schema import DATASET_FIELDS


def source_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems between the sources of a mixture. Their paths must be settled, so that a equals ./a."""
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
        what = "too large to add up: write smaller ones" if total else "all 0: give at least one source more"
        yield Problem(
            (*(f"{section}.{key}" for section in changes[step]), SOURCES), f"the weights of {SOURCES}{when} are {what}"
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
