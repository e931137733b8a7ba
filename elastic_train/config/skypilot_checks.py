"""Checks of [scheduler.skypilot]."""

from __future__ import annotations

import re
from collections.abc import Iterator

from elastic_train.config.keys import Problem, setting_text
from elastic_train.config.schema import RunConfig

_SKYPILOT = "scheduler.skypilot"
_AT_LEAST = r"[0-9]+(?:\.[0-9]+)?\+?"


def skypilot(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler.skypilot]. SkyPilot itself checks later what each cloud offers."""
    settings = config.scheduler.skypilot
    for name, value in (("cpus", settings.cpus), ("memory", settings.memory)):
        if value and not re.fullmatch(_AT_LEAST, value):
            key = f"{_SKYPILOT}.{name}"
            yield Problem((key,), f'{setting_text(config, key)} is not an amount: write "16", or "16+" for at least 16')
    if settings.accelerators and not re.fullmatch(r"[A-Za-z0-9._-]+(?::\d+(?:\.\d+)?)?", settings.accelerators):
        key = f"{_SKYPILOT}.accelerators"
        yield Problem((key,), f'{setting_text(config, key)} is not understood: write name:number, as "H100:8"')
    if settings.image_id and not config.scheduler.python:
        yield Problem(
            ("scheduler.python", f"{_SKYPILOT}.image_id"),
            f"{setting_text(config, f'{_SKYPILOT}.image_id')} needs scheduler.python, the interpreter in that image",
        )
