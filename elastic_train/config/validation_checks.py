"""Checks of [validation]."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from elastic_train.config.keys import Problem, setting_text
from elastic_train.config.schema import RunConfig


def validation_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [validation]."""
    setting = partial(setting_text, config)
    training, validation = config.training, config.validation
    if validation.enable:
        if validation.steps != -1 and validation.steps < 1:
            yield Problem(
                ("validation.steps",),
                f"{setting('validation.steps')} must be at least 1, or -1 for all",
            )
        for name in ("local_batch_size", "seq_len"):
            own = getattr(validation, name)
            if own is not None and own != getattr(training, name):
                yield Problem(
                    (f"validation.{name}", f"training.{name}"),
                    f"{setting(f'validation.{name}')} differs from {setting(f'training.{name}')}, with which "
                    "torchtitan evaluates; leave it out",
                )
