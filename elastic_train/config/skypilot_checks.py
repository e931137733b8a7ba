"""What the keys of [scheduler.skypilot] must look like."""

from __future__ import annotations

import re
from collections.abc import Iterator

from elastic_train.config.problem import Problem, said_of
from elastic_train.config.schema import RunConfig

_SKYPILOT = "scheduler.skypilot"
_AT_LEAST = r"\d+(?:\.\d+)?\+?"


def skypilot(config: RunConfig) -> Iterator[Problem]:
    """Everything that is wrong with them before SkyPilot is asked, which knows what each cloud has."""
    settings = config.scheduler.skypilot
    for name, value in (("cpus", settings.cpus), ("memory", settings.memory)):
        if value and not re.fullmatch(_AT_LEAST, value):
            key = f"{_SKYPILOT}.{name}"
            yield Problem((key,), f'{said_of(config, key)} is no amount: write "16", or "16+" for at least so many')
    if settings.accelerators and not re.fullmatch(r"[A-Za-z0-9._-]+(?::\d+(?:\.\d+)?)?", settings.accelerators):
        key = f"{_SKYPILOT}.accelerators"
        yield Problem((key,), f'{said_of(config, key)} is not understood: write name:number, as "H100:8"')
    if settings.image_id and not config.scheduler.python:
        yield Problem(
            ("scheduler.python", f"{_SKYPILOT}.image_id"),
            f"{said_of(config, f'{_SKYPILOT}.image_id')} needs scheduler.python, the interpreter in that image",
        )
