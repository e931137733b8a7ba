"""Checks of [validation], and which data it evaluates."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields
from functools import partial
from typing import Any

from elastic_train.config.keys import Problem, keys, setting_text, value_of
from elastic_train.config.schema import RunConfig
from elastic_train.config.torchtitan_schema import ValidationConfig

_DATA_KEYS = tuple(f"validation.{field.name}" for field in fields(ValidationConfig) if field.name.startswith("dataset"))


def names_dataset(values: Mapping[str, Any]) -> bool:
    """Return whether the values, by key, choose other held-out data than the default."""
    return any(key in values and values[key] != keys()[key].default for key in _DATA_KEYS)


def names_held_out_data(config: RunConfig) -> bool:
    """Return whether evaluations read ``validation.dataset``. With ``validation.holdout``, only if it is set."""
    validation = config.validation
    is_named = names_dataset({key: value_of(config, key) for key in _DATA_KEYS})
    # A script evaluates on data of its own.
    return validation.enable and not config.job.script and (not validation.holdout or is_named)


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
            value = getattr(validation, name)
            if value is not None and value != getattr(training, name):
                yield Problem(
                    (f"validation.{name}", f"training.{name}"),
                    f"{setting(f'validation.{name}')} differs from {setting(f'training.{name}')}, with which "
                    "torchtitan evaluates; leave it out",
                )
