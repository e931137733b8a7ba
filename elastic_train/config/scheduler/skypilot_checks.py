"""Checks of [scheduler.skypilot]."""

from __future__ import annotations

import re
from collections.abc import Iterator

from elastic_train.config.keys import Problem, setting_text
from elastic_train.config.scheduler.skypilot_schema import mount_of
from elastic_train.config.schema import RunConfig

_SKYPILOT = "scheduler.skypilot"
_AT_LEAST = r"[0-9]+(?:\.[0-9]+)?\+?"
_ACCELERATORS = re.compile(r"[A-Za-z0-9._-]+(?::(?P<number>[0-9]+(?:\.[0-9]+)?))?")
_URL = r"[a-z0-9]+://.+"
_MOUNTS = {
    "file_mounts": (rf"~?/.*|{_URL}", '"~/data=/home/me/data" or "/data=s3://bucket/data"'),
    "buckets": (_URL, '"/shared=s3://bucket"'),
    "volumes": (r"[A-Za-z0-9._-]+", '"/shared=name"'),
}
"""For each key, the pattern of a source and an example."""


def skypilot_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler.skypilot]. SkyPilot itself checks later what each cloud offers."""
    settings = config.scheduler.skypilot
    for name, value in (("cpus", settings.cpus), ("memory", settings.memory)):
        if value and not re.fullmatch(_AT_LEAST, value):
            key = f"{_SKYPILOT}.{name}"
            yield Problem((key,), f'{setting_text(config, key)} is not an amount: write "16", or "16+" for at least 16')
    if settings.accelerators and not _ACCELERATORS.fullmatch(settings.accelerators):
        key = f"{_SKYPILOT}.accelerators"
        yield Problem((key,), f'{setting_text(config, key)} is not understood: write name:number, as "H100:8"')
    if settings.image_id and not config.scheduler.python:
        yield Problem(
            ("scheduler.python", f"{_SKYPILOT}.image_id"),
            f"{setting_text(config, f'{_SKYPILOT}.image_id')} needs scheduler.python, the interpreter in that image",
        )
    if config.scheduler.python.startswith(("~", "$")):
        yield Problem(
            ("scheduler.python", "scheduler.kind"),
            f"{setting_text(config, 'scheduler.python')} is not expanded on the machines: write an absolute path, as "
            '"/var/tmp/venv/bin/python"',
        )
    yield from _fallbacks(config)
    yield from _mounts(config)


def _fallbacks(config: RunConfig) -> Iterator[Problem]:
    settings = config.scheduler.skypilot
    for name, first, others in (
        ("infra", settings.infra, settings.fallback_infra),
        ("accelerators", settings.accelerators, settings.fallback_accelerators),
    ):
        key = f"{_SKYPILOT}.fallback_{name}"
        if others and not first:
            message = f"{setting_text(config, key)} needs a first choice: set {_SKYPILOT}.{name}"
            yield Problem((key, f"{_SKYPILOT}.{name}"), message)
        if not all(other.strip() for other in others):
            yield Problem((key,), f"{setting_text(config, key)} has an empty entry: remove it")
    key, wanted = f"{_SKYPILOT}.fallback_accelerators", accelerator_count(settings.accelerators)
    for other in filter(str.strip, settings.fallback_accelerators):
        if (number := accelerator_count(other)) is None:
            yield Problem((key,), f'{key} has {other!r}, which is not understood: write name:number, as "H100:8"')
        elif wanted not in (None, number):
            message = f"{key} has {other!r}, but each machine needs {wanted:g}, as in {_SKYPILOT}.accelerators"
            yield Problem((key, f"{_SKYPILOT}.accelerators"), message)
    if settings.fallback_accelerators and settings.instance_type:
        fixed = f"{_SKYPILOT}.instance_type"
        yield Problem((key, fixed), f"{setting_text(config, fixed)} fixes the accelerators: remove it, or {key}")


def accelerator_count(accelerators: str) -> float | None:
    """Return the 8 of "H100:8"; None if the text has another form."""
    match = _ACCELERATORS.fullmatch(accelerators)
    return float(match["number"] or 1) if match else None


def _mounts(config: RunConfig) -> Iterator[Problem]:
    taken = set()
    for name, (pattern, example) in _MOUNTS.items():
        key = f"{_SKYPILOT}.{name}"
        for entry in getattr(config.scheduler.skypilot, name):
            target, source = mount_of(entry)
            if not (target.startswith(("/", "~/")) and re.fullmatch(pattern, source)):
                message = f"{key} has {entry!r}: write PLACE=SOURCE, as {example}; paths start with / or ~/"
                yield Problem((key,), message)
            elif target in taken:
                yield Problem((key,), f"{key} has {entry!r}, but {target!r} has a source already: choose another place")
            taken.add(target)
