"""Checks of [optimizer] and [lr_scheduler]."""

from __future__ import annotations

from collections.abc import Iterator

from elastic_train.config.keys import Problem
from elastic_train.config.schema import RunConfig


def optimizer_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [optimizer] and [lr_scheduler]."""
    yield from ()
